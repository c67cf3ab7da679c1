//! An ask ends with one event that has each outcome, and a late answer follows once.

use std::time::Duration;

use tidings::api::{EraseInfo, EraseRequest, ResetRequest};
use tidings::prelude::*;
use tidings::testkit::{TestNode, TestNodeBuilder};
use tidings_admin::error::SeekError;
use tidings_admin::{DeadLetterSelection, NodeInternals};
use tidings_types::name::GroupName;
use tokio::time::sleep;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Its reply is its key.
#[derive(Event, Serialize, Deserialize, Clone)]
#[event(topic = "stock", type = "stock.reserve.v1", key = sku, reply = String)]
struct Reserve {
    sku: String,
}

/// The stock replies with a text, which is no number.
#[derive(Event, Serialize, Deserialize)]
#[event(topic = "stock", type = "stock.count.v1", unordered, reply = u32)]
struct Count;

/// The same event, as the stock knows it.
#[derive(Event, Serialize, Deserialize)]
#[event(topic = "stock", type = "stock.count.v1", unordered, reply = String)]
struct CountInWords;

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "stock", type = "stock.weigh.v1", unordered, reply = u32)]
struct Weigh;

struct Stock;

impl Service for Stock {
    const NAME: &'static str = "stock";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::reserve).on(Self::count)
    }
}

impl Stock {
    /// The key says how it ends.
    async fn reserve(&mut self, Reserve { sku }: Reserve, cx: &mut Cx) -> Handled<Reply<String>> {
        match sku.as_str() {
            "skip" => Err(Failure::skip("sold out")),
            "fatal" => Err(Failure::fatal("burnt down")),
            "expire" => Ok(Reply::Later(cx.ticket(10.secs()))),
            "slow" if cx.attempt() == 1 => Err(Failure::retryable_in(TIMEOUT / 2, "closed")),
            "late" if cx.attempt() == 1 => Err(Failure::retryable_in(2 * TIMEOUT, "closed")),
            _ => Ok(Reply::Now(sku)),
        }
    }

    async fn count(&mut self, _: CountInWords, _: &mut Cx) -> Handled<String> {
        Ok("many".to_owned())
    }
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "orders", type = "order.place.v1", key = order, reply = Summary)]
struct Place {
    order: String,
    skus: Vec<String>,
    script: Script,
}

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq)]
enum Script {
    Plain,
    /// It adds a request of a second type.
    AlsoCount,
    /// The handler of the answers fails, as long as its key has no state.
    Fatal,
    UnknownGroup,
    ChosenId,
    WithoutHandler,
    /// It adds a request whose answers the handler does not take.
    AlsoWeigh,
    ManyGroups,
    LargeContext,
    /// The handler of the answers reads a type that it does not take.
    ReadWeigh,
}

#[derive(Serialize, Deserialize, Debug, PartialEq)]
struct Summary {
    n_answers: usize,
    n_pages: usize,
    have_all_replied: bool,
    /// The outcomes that are not the expected reply.
    others: Vec<String>,
}

#[derive(Serialize, Deserialize)]
struct Context {
    ticket: Ticket<Summary>,
    script: Script,
}

struct Orders;

impl Service for Orders {
    const NAME: &'static str = "orders";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let retry = Retry::exponential(1.millis()..=1.millis()).attempts(2);
        plan.on(Self::place.retry(retry).on_max_attempts(DeadLetter))
            .on(Self::answered.on_max_attempts(DeadLetter))
            .on_dead_letter(Self::given_up)
    }
}

impl Stateful for Orders {
    /// A line for each event with answers.
    type State = Vec<String>;
}

impl Orders {
    async fn place(
        &mut self,
        _: &mut Vec<String>,
        Place { skus, script, .. }: Place,
        cx: &mut StateCx,
    ) -> Handled<Ticket<Summary>> {
        let ticket = cx.ticket(10 * TIMEOUT);
        let group = if script == Script::UnknownGroup { "stokc" } else { "stock" };
        let requests = skus.into_iter().map(|sku| Reserve { sku });
        let ask = cx.ask_all(group, requests, TIMEOUT).with_context(Context { ticket, script });
        match script {
            Script::AlsoCount => _ = ask.and("stock", Count),
            Script::ChosenId => _ = ask.and("stock", Count.with_id("mine")),
            Script::LargeContext => _ = ask.with_context("a".repeat(70_000)),
            Script::AlsoWeigh => _ = ask.and("stock", Weigh),
            Script::ManyGroups => _ = cx.ticket_for::<()>("a b c d e f g h i".split(' '), TIMEOUT),
            Script::WithoutHandler => _ = cx.ask("stock", Weigh, TIMEOUT),
            _ => {}
        }
        Ok(ticket)
    }

    async fn answered(
        &mut self,
        lines: &mut Vec<String>,
        answers: Answers<(Reserve, Count)>,
        cx: &mut Cx,
    ) -> Handled {
        let Context { ticket, script } = answers.context().await?;
        if script == Script::Fatal && lines.is_empty() {
            return Err(Failure::fatal("as told"));
        }
        if script == Script::ReadWeigh {
            answers.of::<Weigh>().await?;
        }
        let when = if answers.is_late() { "late" } else { "on time" };
        let summary = summarize(&answers).await?;
        let n_found = summary.n_answers + answers.of::<Count>().await?.len();
        let erased = if n_found < answers.len() { ", some erased" } else { "" };
        lines.push(format!("{} {when}{erased}, others: {:?}", answers.len(), summary.others));
        cx.reply_to(ticket, summary);
        Ok(())
    }

    async fn given_up(
        &mut self,
        answers: Answers<(Reserve, Count)>,
        error: &FinalError,
        cx: &mut Cx,
    ) -> Handled {
        let Context { ticket, .. } = answers.context().await?;
        let mut summary = summarize(&answers).await?;
        summary.others.push(error.message.clone());
        cx.reply_to(ticket, summary);
        Ok(())
    }
}

async fn summarize(answers: &Answers<(Reserve, Count)>) -> Handled<Summary> {
    let have_all_replied = answers.have_all_replied().await?;
    let mut summary = Summary { n_answers: 0, n_pages: 0, have_all_replied, others: Vec::new() };
    let mut pages = answers.pages_of::<Reserve>();
    let mut previous = None;
    while let Some(page) = pages.next_page().await? {
        summary.n_pages += 1;
        for Answer { index, request, outcome, .. } in page {
            assert!(previous.replace(index) < Some(index), "answers have the order of requests");
            summary.n_answers += 1;
            if outcome != Ok(request.sku) {
                summary.others.push(format!("{index}: {outcome:?}"));
            }
        }
    }
    for Answer { index, outcome, .. } in answers.of::<Count>().await? {
        summary.others.push(format!("{index}: {outcome:?}"));
    }
    Ok(summary)
}

fn shop() -> TestNodeBuilder {
    TestNode::builder().service(|| Orders).service(|| Stock)
}

async fn start() -> TestNode {
    let node = shop().start().await;
    node.wait_until_settled("stock").await;
    node
}

fn place(skus: &[&str], script: Script) -> Place {
    Place { order: "o".to_owned(), skus: skus.iter().map(ToString::to_string).collect(), script }
}

async fn lines(node: &TestNode) -> Vec<String> {
    node.state::<Orders>("o").await.unwrap_or_default()
}

#[tokio::test(start_paused = true)]
async fn each_request_has_its_outcome_in_one_event() {
    let node = start().await;
    let skus = ["tea", "skip", "fatal", "expire", "slow"];
    let summary = node.ask("orders", place(&skus, Script::AlsoCount)).await;
    let others = [
        "1: Err(NoReply)",
        r#"2: Err(DeadLetter("burnt down"))"#,
        "3: Err(Expired)",
        "5: Err(Undecodable)",
    ];
    assert_eq!(summary.others, others);
    assert_eq!((summary.n_answers, summary.have_all_replied), (5, false));
    sleep(3 * TIMEOUT).await;
    assert_eq!(lines(&node).await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn all_have_replied_only_if_each_reply_can_be_decoded() {
    let node = start().await;
    assert!(node.ask("orders", place(&["tea", "tea"], Script::Plain)).await.have_all_replied);
    assert!(!node.ask("orders", place(&["tea"], Script::AlsoCount)).await.have_all_replied);
    let empty = Summary { n_answers: 0, n_pages: 0, have_all_replied: true, others: Vec::new() };
    assert_eq!(node.ask("orders", place(&[], Script::Plain)).await, empty);
}

const TIMED_OUT: &str = r#"2 on time, others: ["1: Err(Timeout)"]"#;
const LATE: &str = "1 late, others: []";

#[tokio::test(start_paused = true)]
async fn an_answer_after_the_timeout_follows_once_and_other_events_of_the_key_go_on() {
    let node = start().await;
    node.publish(place(&["tea", "late"], Script::Plain)).await;
    node.ask("orders", place(&["rice"], Script::Plain)).await;
    assert_eq!(lines(&node).await, ["1 on time, others: []"]);
    sleep(TIMEOUT + 10.secs()).await;
    assert_eq!(lines(&node).await[1..], [TIMED_OUT]);
    sleep(10 * TIMEOUT).await;
    assert_eq!(lines(&node).await[1..], [TIMED_OUT, LATE]);
}

#[tokio::test(start_paused = true)]
async fn an_ask_survives_crashes_before_its_end_and_before_its_late_answer() {
    let mut node = start().await;
    node.publish(place(&["tea", "late"], Script::Plain)).await;
    for pause in [10.secs(), TIMEOUT, 3 * TIMEOUT] {
        sleep(pause).await;
        node = shop().start_on(node.crash().await).await;
    }
    node.wait_until_settled("orders").await;
    assert_eq!(lines(&node).await, [TIMED_OUT, LATE]);
}

/// The events of these requests would not fit into one transaction.
#[tokio::test(start_paused = true)]
async fn an_ask_of_5000_keys_is_read_in_pages() {
    let node = start().await;
    let skus = (0..5_000).map(|number| format!("sku-{number}")).collect();
    let summary = node.ask("orders", Place { skus, ..place(&[], Script::Plain) }).await;
    assert_eq!((summary.n_answers, summary.have_all_replied), (5_000, true));
    assert!(summary.n_pages >= 5 && summary.others.is_empty(), "{summary:?}");
    assert_eq!(node.published::<Reserve>().await.len(), 5_000);
}

#[tokio::test(start_paused = true)]
async fn a_reaction_reads_the_answers_that_its_handler_has_given_up() {
    let node = start().await;
    let summary = node.ask("orders", place(&["tea"], Script::Fatal)).await;
    assert_eq!((summary.n_answers, summary.others), (1, vec!["as told".to_owned()]));
}

#[tokio::test(start_paused = true)]
async fn reading_a_type_that_the_handler_does_not_take_is_an_error() {
    let node = start().await;
    let summary = node.ask("orders", place(&["tea"], Script::ReadWeigh)).await;
    let reason =
        "the handler reads the answers to stock.weigh.v1, but its `Answers` lacks that type";
    assert_eq!(summary.others, [reason]);
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "1 dead letter")]
async fn a_test_that_gets_no_reply_learns_the_problems_of_its_node() {
    start().await.ask("orders", place(&["tea"], Script::ChosenId)).await;
}

#[tokio::test(start_paused = true)]
async fn a_wrong_ask_sends_no_request_and_its_error_names_the_mistake() {
    let node = start().await;
    for (script, expected) in [
        (Script::ChosenId, "cannot have a custom ID"),
        (Script::WithoutHandler, "Weigh>` with `plan.on`"),
        (Script::AlsoWeigh, "stock.weigh.v1: the ask also has stock.reserve.v1"),
        (Script::ManyGroups, "a ticket names 9 services; the limit is 8"),
        (Script::LargeContext, "context of 70002 bytes exceeds 65536 bytes"),
    ] {
        let asked = node.publisher().ask("orders", &place(&["tea"], script), TIMEOUT).await;
        let is_expected = |error: &AskError| matches!(error, AskError::DeadLetter { message, .. } if message.contains(expected));
        assert!(asked.as_ref().is_err_and(is_expected), "{asked:?}");
    }
    assert!(node.published::<Reserve>().await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn an_ask_of_an_unknown_service_is_reported_and_becomes_unavailable_at_its_timeout() {
    let node = start().await;
    node.publish(place(&["tea"], Script::UnknownGroup)).await;
    sleep(TIMEOUT - 1.secs()).await;
    assert!(lines(&node).await.is_empty());
    let problems = format!("{:?}", node.admin().health().status().await.unwrap().problems);
    assert!(problems.contains("the asked service stokc does not exist"), "{problems}");

    sleep(5.secs()).await;
    assert_eq!(lines(&node).await, [r#"1 on time, others: ["0: Err(Unavailable)"]"#]);
    assert!(node.published::<Reserve>().await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn an_erased_key_leaves_the_answers_and_counts_as_missing() {
    let node = start().await;
    let erasing = async {
        sleep(TIMEOUT / 4).await;
        erase(&node, "ann").await;
    };
    let (summary, ()) =
        tokio::join!(node.ask("orders", place(&["ann", "slow"], Script::Plain)), erasing);
    assert_eq!((summary.n_answers, summary.have_all_replied), (1, false));
    assert_eq!(lines(&node).await, [WITH_ERASED]);
}

const WITH_ERASED: &str = "2 on time, some erased, others: []";
const FIXED: &str = "0 on time, others: []";

async fn erase(node: &TestNode, key: &str) {
    let keys = vec![key.to_owned()];
    let mut request = EraseRequest {
        keys,
        topics: Some(vec!["*".to_owned()]),
        discard_unhandled: true,
        ..EraseRequest::default()
    };
    while let EraseInfo { cursor: cursor @ Some(_), .. } =
        node.admin().erasures().erase(request.clone(), None).await.expect("the node leads")
    {
        request.cursor = cursor;
    }
}

fn orders() -> GroupName {
    GroupName::new("orders").expect("the name is valid")
}

/// Waits until the orders have these numbers of open and of complete asks.
async fn wait_for_asks(node: &TestNode, n_open: u64, n_complete: u64) {
    for _ in 0..600 {
        let counted = node.handle().read_state(|state| {
            let group = state.group(&orders())?.id;
            Some((state.asks().request_totals(group).n_open_asks, state.asks().n_kept(group)))
        });
        if counted.await.expect("the node runs") == Some((n_open, n_open + n_complete)) {
            return;
        }
        sleep(100.millis()).await;
    }
    panic!("the orders do not get {n_open} open and {n_complete} complete asks");
}

/// Follows "Repair a service that asks" in `docs/recipes/replay.md`.
#[tokio::test(start_paused = true)]
async fn a_service_that_asks_cannot_be_reset_and_is_repaired_in_place() {
    let node = start().await;
    node.ask("orders", place(&["tea"], Script::Plain)).await;
    node.publish(place(&["rice", "slow"], Script::Plain)).await;
    wait_for_asks(&node, 1, 0).await;
    for emit_again in [false, true] {
        let request = ResetRequest { emit_again, ..ResetRequest::default() };
        let refused = node.admin().seeks().reset_state(&orders(), request).await;
        assert!(matches!(refused, Err(SeekError::Asks { .. })), "{refused:?}");
    }

    node.admin().groups().pause(&orders()).await.unwrap();
    let before = node.admin().keyed_states().get(&orders(), "o", None, false).await.unwrap();
    // The open ask is answered between the read and the write.
    wait_for_asks(&node, 0, 1).await;
    let repaired = before.state.unwrap().get().replace("on time", "repaired");
    node.admin().keyed_states().set(&orders(), "o", &repaired, None, None).await.unwrap();
    node.admin().groups().resume(&orders()).await.unwrap();

    wait_for_asks(&node, 0, 0).await;
    assert_eq!(lines(&node).await, ["1 repaired, others: []", "2 on time, others: []"]);
    assert_eq!(node.published::<Reserve>().await.len(), 3);
}

/// A node on which the key `o` has a complete ask to `ann` and one more key, and its group is paused.
async fn with_unhandled_answers() -> TestNode {
    let node = start().await;
    node.publish(place(&["ann", "slow"], Script::Plain)).await;
    wait_for_asks(&node, 1, 0).await;
    node.admin().groups().pause(&orders()).await.expect("the group exists");
    wait_for_asks(&node, 0, 1).await;
    node
}

/// A node on which the event with the answers of such an ask is a dead letter.
async fn with_dead_answers() -> TestNode {
    let node = start().await;
    node.ask("orders", place(&["ann", "tea"], Script::Fatal)).await;
    assert_eq!(node.dead_letters().await.len(), 1);
    wait_for_asks(&node, 0, 1).await;
    node
}

/// Lets the handler of the answers succeed from now on, and redrives them. The sweep that removes the fixing ask
/// must leave the other one.
async fn fix_and_redrive(node: &TestNode) {
    node.ask("orders", place(&[], Script::Plain)).await;
    wait_for_asks(node, 0, 1).await;
    assert_eq!(
        node.admin().dead_letters().redrive(&orders(), DeadLetterSelection::All).await,
        Ok(1)
    );
    wait_for_asks(node, 0, 0).await;
}

#[tokio::test(start_paused = true)]
async fn an_erased_key_leaves_answers_that_are_unhandled_or_a_dead_letter() {
    let node = with_unhandled_answers().await;
    erase(&node, "ann").await;
    node.admin().groups().resume(&orders()).await.unwrap();
    wait_for_asks(&node, 0, 0).await;
    assert_eq!(lines(&node).await, [WITH_ERASED]);

    let node = with_dead_answers().await;
    erase(&node, "ann").await;
    fix_and_redrive(&node).await;
    assert_eq!(lines(&node).await, [FIXED, WITH_ERASED]);
}

#[tokio::test(start_paused = true)]
async fn a_complete_ask_goes_with_the_erasure_of_its_key() {
    for node in [with_unhandled_answers().await, with_dead_answers().await] {
        erase(&node, "o").await;
        wait_for_asks(&node, 0, 0).await;
        node.admin().groups().resume(&orders()).await.unwrap();
        node.wait_until_settled("orders").await;
        assert!(lines(&node).await.is_empty());
        assert!(node.dead_letters().await.is_empty());
    }
}

/// A new leader sweeps all offsets.
#[tokio::test(start_paused = true)]
async fn answers_that_are_a_dead_letter_can_be_redriven_after_a_restart() {
    let node = shop().start_on(with_dead_answers().await.crash().await).await;
    fix_and_redrive(&node).await;
    assert_eq!(lines(&node).await, [FIXED, "2 on time, others: []"]);
}

#[tokio::test(start_paused = true)]
async fn an_instance_asks_and_reads_its_answers_although_the_leader_crashes() {
    let mut cluster = TestNode::builder().service(|| Stock).start_cluster(3).await;
    let credential = cluster.create_credential("orders", &["orders=orders"], &["stock"]).await;
    let services = TestNode::builder().service(|| Orders);
    let _instance = cluster.start_instance(&credential, services).await.unwrap();
    cluster.wait_until_settled("stock").await;
    cluster.publish(place(&["tea", "slow"], Script::Plain)).await;
    cluster.wait_until_settled("orders").await;
    cluster.crash(cluster.leader().await).await;
    sleep(2 * TIMEOUT).await;
    assert_eq!(cluster.state::<Orders>("o").await.unwrap(), ["2 on time, others: []"]);
}

/// A release that knows only one of the two types of requests.
struct OlderOrders;

impl Service for OlderOrders {
    const NAME: &'static str = "orders";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let once = Retry::exponential(1.millis()..=1.millis()).attempts(1);
        plan.on(Self::place.without_reply())
            .on(Self::answered.retry(once).on_max_attempts(DeadLetter))
    }
}

impl Stateful for OlderOrders {
    type State = Vec<String>;
}

impl OlderOrders {
    async fn place(&mut self, _: &mut Vec<String>, _: Place, _: &mut Cx) -> Handled {
        Ok(())
    }

    async fn answered(
        &mut self,
        lines: &mut Vec<String>,
        answers: Answers<Reserve>,
        _: &mut Cx,
    ) -> Handled {
        lines.push(format!("{:?}", answers.have_all_replied().await.ok()));
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn an_answer_of_a_type_that_the_handler_lacks_fails_it_although_it_ignores_the_error() {
    let node = start().await;
    node.publish(place(&["slow"], Script::AlsoCount)).await;
    node.wait_until_settled("orders").await;
    let older = TestNode::builder().service(|| OlderOrders).service(|| Stock);
    let node = older.start_on(node.crash().await).await;
    sleep(2 * TIMEOUT).await;
    let dead_letters = format!("{:?}", node.dead_letters().await);
    assert!(dead_letters.contains("does not accept answers to stock.count.v1"), "{dead_letters}");
    assert!(lines(&node).await.is_empty());
}

/// Anybody who may publish to a topic of the service can choose the type of an event.
#[tokio::test(start_paused = true)]
async fn answers_from_another_topic_reach_no_handler() {
    let node = start().await;
    let payload = br#"{"key":"o","ask":1,"requests":0,"timed_out":false}"#;
    let event_type = "tidings.answers.stock.reserve.v1";
    let event = RawEvent { event_type, key: "o", payload, ..RawEvent::default() };
    node.publisher().publish_raw("orders", &event).await.unwrap();
    let message = crate::skip_paused_event(&node, "orders").await;
    assert!(message.contains("does not take it from orders"), "{message}");
    assert_eq!(node.attempts(), 0);
}
