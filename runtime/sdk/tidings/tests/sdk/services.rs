//! Tests of the promises to service authors, on a whole node with a paused clock.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::json;
use tidings::api::{AttemptOutcome, DeadLetterReason};
use tidings::metadata::Metadata;
use tidings::prelude::*;
use tidings::testkit::TestNode;
use tidings_admin::NodeInternals;

#[derive(Event, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[event(topic = "jobs", type = "job.asked.v1", key = who)]
struct Asked {
    who: String,
    what: String,
}

#[derive(Event, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[event(topic = "done", type = "job.done.v1", key = who)]
struct Done {
    who: String,
    attempt: u32,
}

/// Another version of a handled type.
#[derive(Event, Serialize, Deserialize, Clone, Debug)]
#[event(topic = "jobs", type = "job.asked.v2", key = who)]
struct AskedNewly {
    who: String,
}

/// A type without a handler.
#[derive(Event, Serialize, Deserialize, Clone, Debug)]
#[event(topic = "jobs", type = "job.forgotten.v1", unordered)]
struct Forgotten;

/// Has the wire name of [`Asked`] but other content.
#[derive(Event, Serialize, Deserialize, Clone, Debug)]
#[event(topic = "jobs", type = "job.asked.v1", unordered)]
struct Garbled(u8);

fn ask(who: &str, what: &str) -> Asked {
    Asked { who: who.to_owned(), what: what.to_owned() }
}

const POISON: &str = "nobody panics while holding the lock";

type Seen = Arc<Mutex<Vec<String>>>;

fn see(seen: &Seen, text: impl Into<String>) {
    seen.lock().expect(POISON).push(text.into());
}

fn seen(seen: &Seen) -> Vec<String> {
    seen.lock().expect(POISON).clone()
}

/// Does what each event asks for.
struct Obedient {
    seen: Seen,
}

impl Service for Obedient {
    const NAME: &'static str = "obedient";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let retry = Retry::exponential(100.millis()..=30.secs()).attempts(5);
        plan.workers(4).on(Self::asked.timeout(10.secs()).retry(retry).on_max_attempts(DeadLetter))
    }
}

impl Obedient {
    async fn asked(&mut self, asked: Asked, cx: &mut Cx) -> Handled {
        see(&self.seen, format!("{} {} {}", asked.who, asked.what, cx.attempt()));
        assert_eq!(cx.key(), asked.who.as_bytes());
        assert_eq!(
            (cx.topic(), cx.event_type(), cx.service()),
            ("jobs", "job.asked.v1", "obedient")
        );
        assert!(!cx.event_id().is_empty());
        cx.emit(Done { who: asked.who, attempt: cx.attempt() });
        match asked.what.as_str() {
            "fail twice" if cx.attempt() <= 2 => Err(Failure::retryable("not yet")),
            "fail" => Err(Failure::retryable("never")),
            "give up" => {
                "x".parse::<u8>().fatal()?;
                Ok(())
            }
            "come back" if cx.attempt() <= 2 => {
                "x".parse::<u8>().retry_in(10.mins())?;
                Ok(())
            }
            "skip" => {
                None::<()>.skip("the user is gone")?;
                Ok(())
            }
            "panic once" if cx.attempt() == 1 => panic!("meant to happen"),
            "hang once" if cx.attempt() == 1 => std::future::pending().await,
            "emit too much" => {
                let who = "w".repeat(2 * 1024 * 1024);
                cx.emit(Done { who, attempt: 0 });
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

async fn obedient() -> (TestNode, Seen) {
    let seen = Seen::default();
    let handlers = Arc::clone(&seen);
    let node = TestNode::start(move || Obedient { seen: Arc::clone(&handlers) }).await;
    (node, seen)
}

struct Failing;

impl Service for Failing {
    const NAME: &'static str = "failing";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::asked.retry(Retry::exponential(1.millis()..=1.millis()).attempts(2)))
    }
}

impl Failing {
    async fn asked(&mut self, _: Asked, _: &mut Cx) -> Handled {
        Err(anyhow::anyhow!("no route to host").context("mail was not sent"))?
    }
}

/// An `anyhow::Error` must be retried like any other error, and its causes must reach the operator.
#[tokio::test(start_paused = true)]
async fn dead_letter_has_the_causes_of_an_anyhow_error() {
    let node = TestNode::start(|| Failing).await;
    node.publish(ask("ann", "anything")).await;
    node.wait_until_settled("failing").await;
    let dead_letter = node.dead_letters().await.remove(0);
    assert_eq!(dead_letter.attempts, 2);
    assert_eq!(dead_letter.message, "mail was not sent: no route to host");
}

/// A failed event must be retried in order within its key, and events that it emitted must not be
/// published. The first of two events of a key fails twice, beside another key.
#[tokio::test(start_paused = true)]
async fn failed_event_is_retried_and_blocks_only_its_key() {
    let (node, seen_by) = obedient().await;
    node.publish(ask("ann", "fail twice")).await;
    node.publish(ask("ann", "next")).await;
    node.publish(ask("bob", "first")).await;
    node.wait_until_settled("obedient").await;

    let of = |who: &str| -> Vec<String> {
        seen(&seen_by).into_iter().filter(|line| line.starts_with(who)).collect()
    };
    assert_eq!(
        of("ann"),
        ["ann fail twice 1", "ann fail twice 2", "ann fail twice 3", "ann next 1"]
    );
    assert_eq!(of("bob"), ["bob first 1"]);
    assert_eq!(node.attempts(), 5);
    let mut emitted = node.published::<Done>().await;
    emitted.sort_by_key(|done| (done.who.clone(), done.attempt));
    let done = |who: &str, attempt| Done { who: who.to_owned(), attempt };
    assert_eq!(emitted, [done("ann", 1), done("ann", 3), done("bob", 1)]);
    assert!(node.dead_letters().await.is_empty());
}

/// An event must become a dead letter with its reason: at once after a fatal error, otherwise after
/// its last attempt. Later events of its key must be handled.
#[tokio::test(start_paused = true)]
async fn dead_letters_have_their_reason() {
    let (node, _) = obedient().await;
    node.publish(ask("ann", "give up")).await;
    node.publish(ask("ann", "next")).await;
    node.publish(ask("bob", "fail")).await;
    node.publish(ask("cid", "emit too much")).await;
    node.wait_until_settled("obedient").await;

    let mut dead_letters = node.dead_letters().await;
    dead_letters.sort_by_key(|dead_letter| dead_letter.event.offset);
    let reasons: Vec<_> = dead_letters
        .iter()
        .map(|dead_letter| (&dead_letter.reason, dead_letter.attempts))
        .collect();
    assert_eq!(
        reasons,
        [
            (&DeadLetterReason::Fatal, 1),
            (&DeadLetterReason::AttemptsExhausted, 5),
            (&DeadLetterReason::Unstorable, 1)
        ]
    );
    let messages: Vec<_> =
        dead_letters.iter().map(|dead_letter| dead_letter.message.as_str()).collect();
    assert_eq!(messages[..2], ["invalid digit found in string", "never"]);
    assert!(messages[2].starts_with("emitting job.done.v1: "), "{}", messages[2]);
    assert_eq!(node.published::<Done>().await, [Done { who: "ann".to_owned(), attempt: 1 }]);
}

/// A panic or a hanging handler must cost one attempt of its event and lose nothing.
#[tokio::test(start_paused = true)]
async fn panics_and_hangs_cost_one_attempt() {
    let (node, seen_by) = obedient().await;
    node.publish(ask("ann", "panic once")).await;
    node.publish(ask("bob", "hang once")).await;
    node.publish(ask("cid", "first")).await;
    node.wait_until_settled("obedient").await;
    let mut lines = seen(&seen_by);
    lines.sort();
    let expected = [
        "ann panic once 1",
        "ann panic once 2",
        "bob hang once 1",
        "bob hang once 2",
        "cid first 1",
    ];
    assert_eq!(lines, expected);
    assert!(node.dead_letters().await.is_empty());
}

/// Undecodable events must become dead letters, and those of an unknown version only after their retries. Events of
/// unknown types must be ignored. None of them may reach the handler.
#[tokio::test(start_paused = true)]
async fn unknown_versions_wait_and_unknown_types_are_ignored() {
    let (node, seen_by) = obedient().await;
    node.publish(AskedNewly { who: "ann".to_owned() }).await;
    node.publish(Forgotten).await;
    node.publish(Garbled(7)).await;
    node.publish(ask("ann", "next")).await;
    node.publish(ask("bob", "other")).await;
    node.advance(5.mins()).await;

    assert_eq!(seen(&seen_by), ["bob other 1"]);
    let [garbled] = &node.dead_letters().await[..] else { panic!("expected one dead letter") };
    assert_eq!(garbled.reason, DeadLetterReason::Undecodable);
    assert_eq!(garbled.event.data.as_ref().unwrap().get(), "7");
    let group = tidings_types::name::GroupName::new("obedient").unwrap();
    let (retrying, _) = node.admin().groups().retrying(&group, 10).await.unwrap();
    assert_eq!(retrying[0].message, "version job.asked.v2 is unknown; job.asked.v1 is handled");
}

/// Handles batches, in which single events can fail.
struct Sink {
    seen: Seen,
}

impl Service for Sink {
    const NAME: &'static str = "sink";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        // A short delay, so that events that failed together are retried together.
        plan.resume_on_start()
            .workers(1)
            .on(Self::asked.retry(Retry::exponential(1.millis()..=1.millis()).attempts(3)))
    }
}

impl Sink {
    async fn asked(&mut self, batch: Batch<Asked>, cx: &mut BatchCx) -> Handled {
        let whats: Vec<_> = batch.iter().map(|item| item.event.what.as_str()).collect();
        see(&self.seen, whats.join(","));
        // Lets the next events queue up, so that they form a batch.
        tokio::time::sleep(Duration::from_millis(5)).await;
        for item in &batch {
            let attempt = item.attempt();
            match item.event.what.as_str() {
                "alone" if attempt == 1 => cx.fail(item.idx(), Failure::retryable("this one")),
                "poison" => return Err(Failure::fatal("all of them")),
                "panic" => panic!("meant to happen"),
                _ => cx.emit(item.idx(), Done { who: item.event.who.clone(), attempt }),
            }
        }
        Ok(())
    }
}

async fn sink() -> (TestNode, Seen) {
    let seen = Seen::default();
    let handlers = Arc::clone(&seen);
    let node = TestNode::start(move || Sink { seen: Arc::clone(&handlers) }).await;
    (node, seen)
}

/// Queued events must be handled as a batch. One event must be able to fail alone, and later events
/// of its key must be redelivered after it.
#[tokio::test(start_paused = true)]
async fn one_event_of_a_batch_fails_alone() {
    let (node, seen_by) = sink().await;
    let events = [ask("ann", "a"), ask("bob", "b"), ask("bob", "alone"), ask("bob", "behind")];
    let published = node.publisher().publish_all(&events).await.unwrap();
    assert_eq!(published.len(), 4);
    node.wait_until_settled("sink").await;

    let batches = seen(&seen_by);
    let all = batches.join(",");
    let position = |what: &str| all.rfind(what).unwrap();
    assert!(batches.len() < 6, "{batches:?}");
    assert!(position("alone") < position("behind"), "{batches:?}");
    assert!(node.dead_letters().await.is_empty());
    assert_eq!(node.published::<Done>().await.len(), 4, "{batches:?}");
}

/// Notes the metadata that its two kinds of handler get.
struct Describer(Seen);

impl Service for Describer {
    const NAME: &'static str = "describer";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::asked).on(Self::done)
    }
}

impl Describer {
    async fn asked(&mut self, batch: Batch<Asked>, _: &mut BatchCx) -> Handled {
        batch.iter().for_each(|item| self.describe(item));
        Ok(())
    }

    async fn done(&mut self, _: Done, cx: &mut Cx) -> Handled {
        self.describe(cx);
        Ok(())
    }

    fn describe(&self, event: &Metadata) {
        let position = format!("{}/{}/{}", event.topic(), event.partition(), event.offset());
        see(&self.0, format!("{} at {position}", event.event_type()));
    }
}

/// One function must serve the items of a batch and `Cx`, and each item must have its own position.
#[tokio::test(start_paused = true)]
async fn items_of_a_batch_have_the_metadata_of_single_events() {
    let seen_by = Seen::default();
    let handlers = Arc::clone(&seen_by);
    let node = TestNode::start(move || Describer(Arc::clone(&handlers))).await;
    node.publisher().publish_all(&[ask("ann", "a"), ask("ann", "b")]).await.unwrap();
    node.publish(Done { who: "ann".to_owned(), attempt: 1 }).await;
    node.wait_until_settled("describer").await;
    assert_eq!(
        seen(&seen_by),
        ["job.asked.v1 at jobs/0/0", "job.asked.v1 at jobs/0/1", "job.done.v1 at done/0/0"]
    );
}

/// If a whole batch fails, each event must be retried alone, so that only the one that fails alone
/// becomes a dead letter.
#[tokio::test(start_paused = true)]
async fn failed_batch_dead_letters_only_the_failing_event() {
    let (node, _) = sink().await;
    let events = ["a", "b", "poison", "c", "d", "e", "f"].map(|what| ask(what, what));
    node.publisher().publish_all(&events).await.unwrap();
    node.wait_until_settled("sink").await;
    let dead_letters = node.dead_letters().await;
    assert_eq!(dead_letters.len(), 1);
    assert_eq!(
        (&dead_letters[0].reason, dead_letters[0].message.as_str()),
        (&DeadLetterReason::Fatal, "all of them")
    );
    let content = json!({"who": "poison", "what": "poison"});
    let data: serde_json::Value =
        serde_json::from_str(dead_letters[0].event.data.as_ref().unwrap().get()).unwrap();
    assert_eq!(data, content);
    assert_eq!(node.published::<Done>().await.len(), 6);
}

/// A panic must neither dead-letter the rest of its batch nor stop the service.
#[tokio::test(start_paused = true)]
async fn panic_in_a_batch_dead_letters_only_the_failing_event() {
    let (node, _) = sink().await;
    let whats = (0..40).map(|n| if n == 30 { "panic".to_owned() } else { format!("w-{n}") });
    let events: Vec<_> = whats.map(|what| ask(&what, &what)).collect();
    node.publisher().publish_all(&events).await.unwrap();
    node.wait_until_settled("sink").await;
    let dead_letters = node.dead_letters().await;
    assert_eq!(dead_letters.len(), 1);
    assert_eq!(
        (&dead_letters[0].reason, dead_letters[0].attempts),
        (&DeadLetterReason::AttemptsExhausted, 4),
        "the failure of the whole batch opens the circuit breaker, so three more calls count"
    );
    assert_eq!(dead_letters[0].event.key.as_deref(), Some("panic"));
    assert_eq!(node.published::<Done>().await.len(), 39);
}

#[derive(Event, Serialize, Deserialize, Clone, Debug)]
#[event(topic = "jobs", type = "job.answered.v1", key = who)]
struct Answered {
    who: String,
}

/// Handles batches of two event types.
struct Ledger {
    seen: Seen,
    n_batches: Arc<Mutex<usize>>,
}

impl Service for Ledger {
    const NAME: &'static str = "ledger";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(1).on(Self::asked).on(Self::answered)
    }
}

impl Ledger {
    async fn note(&self, lines: Vec<String>) {
        *self.n_batches.lock().expect(POISON) += 1;
        self.seen.lock().expect(POISON).extend(lines);
        tokio::time::sleep(Duration::from_millis(1)).await;
    }

    async fn asked(&mut self, batch: Batch<Asked>, cx: &mut BatchCx) -> Handled {
        for item in &batch {
            if item.event.what == "fail once" && item.attempt() == 1 {
                cx.fail(item.idx(), Failure::retryable("not yet"));
            }
        }
        self.note(batch.iter().map(|item| format!("{} asked", item.event.who)).collect()).await;
        Ok(())
    }

    async fn answered(&mut self, batch: Batch<Answered>, _: &mut BatchCx) -> Handled {
        self.note(batch.iter().map(|item| format!("{} answered", item.event.who)).collect()).await;
        Ok(())
    }
}

/// Interleaved events of two types must be handled in large batches and in order per key, also
/// after a failed event. Each of fifty keys asks, gets an answer and asks again.
#[tokio::test(start_paused = true)]
async fn interleaved_types_are_handled_in_large_batches_and_in_order() {
    let seen_by = Seen::default();
    let n_batches = Arc::new(Mutex::new(0));
    let for_workers = Arc::clone(&seen_by);
    let n_for_workers = Arc::clone(&n_batches);
    let node = TestNode::start(move || Ledger {
        seen: Arc::clone(&for_workers),
        n_batches: Arc::clone(&n_for_workers),
    });
    let node = node.await;
    let publisher = node.publisher();
    let mut receipts = Vec::new();
    for n in 0..50 {
        let who = format!("who-{n}");
        let what = if n % 10 == 0 { "fail once" } else { "" };
        receipts.push(publisher.submit(&ask(&who, what)).await.unwrap());
        receipts.push(publisher.submit(&Answered { who: who.clone() }).await.unwrap());
        receipts.push(publisher.submit(&ask(&who, "")).await.unwrap());
    }
    for receipt in receipts {
        receipt.await.unwrap();
    }
    node.wait_until_settled("ledger").await;

    let lines = seen(&seen_by);
    for n in 0..50 {
        let who = format!("who-{n} ");
        let of_key: Vec<_> = lines.iter().filter_map(|line| line.strip_prefix(&who)).collect();
        let expected: &[_] = match n % 10 {
            0 => &["asked", "asked", "answered", "asked"],
            _ => &["asked", "answered", "asked"],
        };
        assert_eq!(of_key, expected, "{who}");
    }
    let n_batches = *n_batches.lock().expect(POISON);
    assert!(n_batches < 50, "{n_batches} batches for {} events", lines.len());
}

/// Publishing must return the event's position, or an error that says why the event is invalid.
#[tokio::test(start_paused = true)]
async fn publishing_returns_the_position_or_the_reason() {
    let (node, _) = obedient().await;
    let publisher = node.publisher();
    let receipts =
        [publisher.submit(&ask("ann", "1")).await, publisher.try_submit(&ask("ann", "2")).await];
    for (n, receipt) in (0..).zip(receipts) {
        let receipt = receipt.unwrap();
        let id = receipt.id().clone();
        let published = receipt.await.unwrap();
        assert_eq!((published.id, published.topic, published.offset.get()), (id, "jobs", n));
    }
    let error = publisher.publish(&ask(&"k".repeat(2_000), "")).await.unwrap_err();
    assert_eq!(error.to_string(), "key of 2000 bytes exceeds 1024 bytes");
    let error = publisher.publish(&ask("a\nb", "")).await.unwrap_err();
    assert_eq!(error.to_string(), "key has the control character 0x0a");
    let error = publisher.publish(&ask("ann", &"x".repeat(2 << 20))).await.unwrap_err();
    assert!(error.to_string().contains("exceeds 1048576 bytes"), "{error}");
}

/// Its constructor fails at first.
struct Late;

impl Service for Late {
    const NAME: &'static str = "late";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(1).on(Self::asked)
    }
}

impl Late {
    async fn asked(&mut self, _: Asked, _: &mut Cx) -> Handled {
        Ok(())
    }
}

/// If the constructor of a service fails, it must be retried, and the events must queue up.
#[tokio::test(start_paused = true)]
async fn failed_constructor_of_a_service_is_retried() {
    let n_tries = Arc::new(Mutex::new(0));
    let tries = Arc::clone(&n_tries);
    let node = TestNode::builder().service_with(move |cx| {
        assert!(cx.data_dir().ends_with("services"));
        let mut n_tries = tries.lock().unwrap();
        *n_tries += 1;
        std::future::ready(if *n_tries < 3 { Err("not yet".into()) } else { Ok(Late) })
    });
    let node = node.start().await;
    node.publish(ask("ann", "x")).await;
    node.wait_until_settled("late").await;
    assert_eq!((*n_tries.lock().unwrap(), node.attempts()), (3, 1));
}

mod slow {
    use super::*;

    /// A handler can choose the retry delay or skip the event. The delay must be kept and block only
    /// its own key. A skipped event must be settled with its reason, without the events that it
    /// emitted.
    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn handlers_can_set_the_retry_delay_and_skip_events() {
        let (node, seen_by) = obedient().await;
        let started = tokio::time::Instant::now();
        node.publish(ask("ann", "come back")).await;
        node.publish(ask("ann", "next")).await;
        let skipped = node.publish(ask("bob", "skip")).await;
        node.publish(ask("bob", "next")).await;
        node.wait_until_settled("obedient").await;
        let minutes = started.elapsed().as_secs_f64() / 60.0;
        // Cluster time may run up to 10 % fast or slow.
        assert!((18.0..23.0).contains(&minutes), "two delays of ten minutes took {minutes:.1}");
        let of_ann: Vec<_> =
            seen(&seen_by).into_iter().filter(|line| line.starts_with("ann")).collect();
        let expected = ["ann come back 1", "ann come back 2", "ann come back 3", "ann next 1"];
        assert_eq!(of_ann, expected);
        let of_bob =
            node.published::<Done>().await.into_iter().filter(|done| done.who == "bob").count();
        assert_eq!(of_bob, 1, "the skipped event emitted nothing");
        assert!(node.dead_letters().await.is_empty());
        let history =
            node.admin().deliveries().history(&skipped.id.to_string(), false).await.unwrap();
        let attempt = &history.services[0].attempt_history[0];
        assert_eq!(attempt.outcome, AttemptOutcome::Skipped);
        assert!(attempt.message.as_ref().unwrap().starts_with("the user is gone: "), "{attempt:?}");
    }
}
