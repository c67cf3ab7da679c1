//! A request gets the reply of its own handler call, wherever it is sent and whatever fails.

use std::sync::{Arc, OnceLock};

use tidings::prelude::*;
use tidings::testkit::TestNode;
use tidings_admin::{NodeInternals, SeekTo};
use tidings_types::layout::command::Command;
use tidings_types::limits::{DUPLICATE_WINDOW, REPLY_BYTES_MAX};
use tidings_types::name::{GroupName, TopicName};
use tokio::join;
use tokio::time::{Instant, sleep};

#[derive(Event, Serialize, Deserialize, Clone, Debug)]
#[event(topic = "draws", type = "ticket.drawn.v1", key = queue, reply = u64)]
struct Drawn {
    queue: u64,
    script: Script,
}

#[derive(Serialize, Deserialize, Clone, Copy, Debug, PartialEq)]
enum Script {
    Reply,
    Slow,
    Later,
    FailOnce,
    Skip,
    Fatal,
    Ask,
}

/// The same event for a caller that expects another reply.
#[derive(Event, Serialize, Deserialize)]
#[event(topic = "draws", type = "ticket.drawn.v1", key = queue, reply = bool)]
struct Misread {
    queue: u64,
    script: Script,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "draws", type = "ticket.printed.v1", key = n_bytes, reply = String)]
struct Printed {
    n_bytes: usize,
}

const fn drawn(script: Script) -> Drawn {
    Drawn { queue: 1, script }
}

async fn draw(publisher: &Publisher, script: Script, id: &str) -> Result<u64, AskError> {
    publisher.ask("tickets", &drawn(script).with_id(id), 60.secs()).await
}

/// Replies with the next number of the queue.
struct Tickets;

impl Service for Tickets {
    const NAME: &'static str = "tickets";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::drawn).on(Self::printed.on_max_attempts(DeadLetter))
    }
}

impl Stateful for Tickets {
    type State = u64;
}

impl Tickets {
    async fn drawn(&mut self, last: &mut u64, event: Drawn, cx: &mut Cx) -> Handled<u64> {
        *last += 1;
        match event.script {
            Script::Slow => sleep(3.secs()).await,
            Script::FailOnce if cx.attempt() == 1 => {
                return Err(Failure::retryable("not yet"));
            }
            Script::Later if cx.attempt() == 1 => {
                return Err(Failure::retryable_in(13.mins(), "closed"));
            }
            Script::Skip => return Err(Failure::skip("closed")),
            Script::Fatal => return Err(Failure::fatal("out of paper")),
            Script::Ask => {
                _ = draw(cx.publisher(), Script::Reply, "inner").await.map_err(Failure::fatal)?
            }
            _ => {}
        }
        Ok(*last)
    }

    async fn printed(&mut self, _: &mut u64, event: Printed, _: &mut Cx) -> Handled<String> {
        Ok("a".repeat(event.n_bytes))
    }
}

/// Has no state, and replies with the number of its calls.
struct Calls(u64);

impl Service for Calls {
    const NAME: &'static str = "calls";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(1).on(Self::drawn)
    }
}

impl Calls {
    async fn drawn(&mut self, _: Drawn, _: &mut Cx) -> Handled<u64> {
        self.0 += 1;
        Ok(self.0)
    }
}

/// Replies to each item of a batch with its queue.
struct Echo;

impl Service for Echo {
    const NAME: &'static str = "echo";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(1).batch(3, 1.secs()).on(Self::drawn)
    }
}

impl Echo {
    async fn drawn(&mut self, batch: Batch<Drawn>, cx: &mut BatchCx) -> Handled<Vec<u64>> {
        let mut replies = Vec::new();
        for item in &batch {
            match item.event.script {
                Script::Fatal => cx.fail(item.idx(), Failure::fatal("no")),
                // It forgets the reply.
                Script::Skip => {}
                _ => replies.push(item.event.queue),
            }
        }
        Ok(replies)
    }
}

/// The clock is virtual, so any timer on the way of a reply would move it.
#[tokio::test(start_paused = true)]
async fn concurrent_callers_of_one_key_get_their_own_replies_without_a_timer() {
    let node = TestNode::start(|| Tickets).await;
    assert_eq!(node.ask("tickets", drawn(Script::FailOnce)).await, 1);
    let ask = |id| draw(node.publisher(), Script::Reply, id);
    assert_eq!(join!(biased; ask("a"), ask("a"), ask("b")), (Ok(2), Ok(2), Ok(3)));
    let began = Instant::now();
    assert_eq!(ask("c").await, Ok(4));
    let published = node.publish(drawn(Script::Reply)).await;
    node.publisher().wait_for("tickets", &published, 1.secs()).await.unwrap();
    assert_eq!(node.state::<Tickets>(1).await, Some(5));
    assert_eq!(began.elapsed(), 0.secs());
}

#[tokio::test(start_paused = true)]
async fn every_end_without_a_reply_has_its_error() {
    let node = TestNode::start(|| Tickets).await;
    let too_large = Printed { n_bytes: REPLY_BYTES_MAX };
    node.publisher().publish(&too_large).await.unwrap();
    node.wait_until_settled("tickets").await;
    assert!(node.dead_letters().await.is_empty(), "nobody has asked");
    let error = node.publisher().ask("tickets", &too_large, 1.secs()).await.unwrap_err();
    assert!(error.to_string().contains("reply of 65538 bytes exceeds 65536 bytes"), "{error}");
    let misread = Misread { queue: 2, script: Script::Reply };
    let asked = node.publisher().ask("tickets", &misread, 1.secs()).await;
    assert!(matches!(asked, Err(AskError::Undecodable { .. })), "{asked:?}");
    for (script, expected) in [
        (Script::Skip, "without a reply"),
        (Script::Fatal, "out of paper"),
        (Script::Ask, "a handler cannot ask"),
    ] {
        let asked = node.publisher().ask("tickets", &drawn(script), 100.millis()).await;
        assert!(asked.as_ref().is_err_and(|it| it.to_string().contains(expected)), "{asked:?}");
    }
    let asked = node.publisher().ask("nobody", &drawn(Script::Reply), 1.secs()).await;
    assert!(matches!(asked, Err(AskError::NotSubscribed { .. })), "{asked:?}");
    assert_eq!(node.published::<Drawn>().await.len(), 4);
}

#[tokio::test(start_paused = true)]
async fn the_id_of_a_timeout_fetches_the_reply() {
    let node = TestNode::start(|| Tickets).await;
    let asked = node.publisher().ask("tickets", &drawn(Script::Slow), 1.secs()).await;
    let Err(AskError::Timeout { id, .. }) = asked else { panic!("{asked:?}") };
    assert_eq!(draw(node.publisher(), Script::Slow, id.as_str()).await, Ok(1));
    assert_eq!(node.attempts(), 1);
}

/// The first attempt postpones the request for longer than ids are remembered.
#[tokio::test(start_paused = true)]
async fn a_request_is_one_event_however_long_its_caller_waits() {
    let node = TestNode::start(|| Tickets).await;
    let publisher = node.publisher();
    let Err(AskError::Timeout { id, offset, .. }) = draw(publisher, Script::Later, "a").await
    else {
        panic!("the request is postponed");
    };
    let wait = |id| publisher.wait_for_reply::<Drawn>("tickets", id, offset, 1.hours());
    let repeat = async {
        sleep(DUPLICATE_WINDOW).await;
        draw(publisher, Script::Later, "a").await
    };
    let (reply, repeated) = join!(wait(id.as_str()), repeat);
    assert_eq!(reply, Ok(1));
    assert!(matches!(repeated, Err(AskError::Timeout { offset: same, .. }) if same == offset));
    assert!(matches!(wait("b").await, Err(AskError::Unavailable { .. })));
    assert_eq!(node.published::<Drawn>().await.len(), 1);
}

/// Asks with a publisher that does not come from its context.
struct Impatient(Arc<OnceLock<Publisher>>);

impl Service for Impatient {
    const NAME: &'static str = "tickets";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(1).on(Self::drawn)
    }
}

impl Impatient {
    async fn drawn(&mut self, _: Drawn, _: &mut Cx) -> Handled<u64> {
        draw(self.0.get().expect("the test has set it"), Script::Reply, "inner")
            .await
            .map_err(Failure::fatal)
    }
}

#[tokio::test(start_paused = true)]
async fn a_handler_cannot_ask_with_any_publisher() {
    let publisher = Arc::new(OnceLock::new());
    let for_workers = Arc::clone(&publisher);
    let node = TestNode::start(move || Impatient(Arc::clone(&for_workers))).await;
    let asked = draw(publisher.get_or_init(|| node.publisher().clone()), Script::Reply, "a").await;
    assert!(
        asked.as_ref().is_err_and(|it| it.to_string().contains("a handler cannot ask")),
        "{asked:?}"
    );
}

/// Another group handles the same events, and replies too.
#[tokio::test(start_paused = true)]
async fn each_item_of_a_batch_has_its_own_answer() {
    let node = TestNode::builder().service(|| Calls(0)).service(|| Echo).start().await;
    let ask = async |queue, script| {
        node.publisher().ask("echo", &Drawn { queue, script }, 9.secs()).await
    };
    let answers = join!(ask(7, Script::Reply), ask(8, Script::Fatal), ask(9, Script::Reply));
    assert!(matches!(answers, (Ok(7), Err(AskError::DeadLetter { .. }), Ok(9))), "{answers:?}");

    let (first, forgotten, last) =
        join!(ask(7, Script::Reply), ask(8, Script::Skip), ask(9, Script::Reply));
    assert_eq!((first, last), (Ok(7), Ok(9)));
    assert!(forgotten.unwrap_err().to_string().contains("0 replies for 1 events"));
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "draws", type = "queue.opened.v1", unordered, reply = ())]
struct Opened {
    is_refused: bool,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "draws", type = "queue.closed.v1", unordered)]
struct Closed;

/// The same event for a caller that takes it for a request.
#[derive(Event, Serialize, Deserialize)]
#[event(topic = "draws", type = "queue.closed.v1", unordered, reply = ())]
struct ClosedAsRequest;

/// Its handlers return nothing, and its hook forgives their failures.
struct Board;

impl Service for Board {
    const NAME: &'static str = "board";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let plan = plan.on(Self::drawn.without_reply().timeout(1.secs()));
        plan.on(Self::opened).on(Self::closed).around(forgive)
    }
}

impl Board {
    async fn drawn(&mut self, _: Drawn, _: &mut Cx) -> Handled {
        Ok(())
    }

    async fn opened(&mut self, event: Opened, _: &mut Cx) -> Handled {
        if event.is_refused { Err(Failure::fatal("no")) } else { Ok(()) }
    }

    async fn closed(&mut self, _: Closed, _: &mut Cx) -> Handled {
        Ok(())
    }
}

async fn forgive(_: Call, next: Next<'_>) -> Handled {
    next.run().await.or(Ok(()))
}

#[tokio::test(start_paused = true)]
async fn only_a_successful_handler_of_a_declared_request_replies_with_nothing() {
    let node = TestNode::start(|| Board).await;
    let publisher = node.publisher();
    assert_eq!(publisher.ask("board", &Opened { is_refused: false }, 9.secs()).await, Ok(()));
    for asked in [
        publisher.ask("board", &Opened { is_refused: true }, 9.secs()).await,
        publisher.ask("board", &ClosedAsRequest, 9.secs()).await,
        publisher.ask("board", &drawn(Script::Reply), 9.secs()).await.map(drop),
    ] {
        assert!(matches!(asked, Err(AskError::NoReply { .. })), "{asked:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_seek_does_not_change_the_answer() {
    let node = TestNode::start(|| Calls(0)).await;
    let ask = |id| node.ask("calls", drawn(Script::Reply).with_id(id));
    assert_eq!(ask("a").await, 1);
    let group = GroupName::new("calls").unwrap();
    let topic = TopicName::new("draws").unwrap();
    node.admin().seeks().seek(&group, &topic, SeekTo::Start, false).await.unwrap();
    assert_eq!((ask("b").await, ask("a").await), (3, 1));
}

/// The handler may publish nothing, and the callers may read nothing.
#[tokio::test(start_paused = true)]
async fn callers_at_followers_and_instances_outlast_the_leader() {
    let mut cluster = TestNode::builder().start_cluster(3).await;
    let own = cluster.create_credential("tickets", &["tickets=draws"], &[]).await;
    let _tickets =
        cluster.start_instance(&own, TestNode::builder().service(|| Tickets)).await.unwrap();
    let start = async |name| {
        let credential = cluster.create_credential(name, &[], &["draws"]).await;
        cluster.start_instance(&credential, TestNode::builder()).await.unwrap()
    };
    let web = start("web").await;
    let other = start("other").await;
    let leader = cluster.leader().await;
    let follower = cluster.node(leader % 3 + 1).publisher().clone();
    let second = async {
        sleep(500.millis()).await;
        draw(&follower, Script::Reply, "b").await
    };
    let crash = async {
        sleep(1.secs()).await;
        cluster.crash(leader).await;
    };
    assert_eq!(join!(draw(web.publisher(), Script::Slow, "a"), second, crash), (Ok(1), Ok(2), ()));
    assert_eq!(draw(web.publisher(), Script::Slow, "a").await, Ok(1));
    for id in ["a", "b"] {
        let guessed = draw(other.publisher(), Script::Reply, id).await;
        assert!(matches!(guessed, Err(AskError::Unavailable { .. })), "{guessed:?}");
    }
}

/// The entry with the reply is purged, so each node must read it from its store file.
#[tokio::test(start_paused = true)]
async fn an_answer_survives_a_restart_and_reaches_a_new_node() {
    let mut cluster = TestNode::builder().service(|| Tickets).start_cluster(1).await;
    assert_eq!(cluster.ask("tickets", drawn(Script::Reply).with_id("a")).await, 1);
    let node = cluster.node(1);
    node.core().command(Command::Checkpoint).await.unwrap();
    let index = node
        .handle()
        .read_state(|state| state.retention().checkpoints().last())
        .await
        .unwrap()
        .unwrap();
    node.core().command(Command::Purge { index }).await.unwrap();
    sleep(1.secs()).await;
    cluster.crash(1).await;
    cluster.restart(1).await;
    cluster.add_node().await;
    for node in cluster.running() {
        assert_eq!(draw(node.publisher(), Script::Reply, "a").await, Ok(1));
    }
}
