//! Fault tests on a whole node in memory: clock changes, poison events, panics and purges.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tidings::api::{DeadLetterReason, ProblemKind, ServiceState};
use tidings::prelude::*;
use tidings::testkit::TestNode;
use tidings_admin::NodeInternals;
use tidings_node::error::ReadError;
use tidings_types::layout::command::Command;
use tidings_types::name::TopicName;
use tidings_types::offset::Offset;
use tokio::time::{Instant, sleep};

mod clocks;
mod compaction;
mod dead_letters;
mod delivery;
mod ignored;
mod long_jobs;
mod pausing;
mod projection;
mod reactions;
mod read_models;
mod scheduled;
mod supervision;
mod unattended;

#[derive(Event, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[event(topic = "doses", type = "dose.given.v1", key = who)]
struct Dose {
    who: String,
    number: u32,
}

fn dose(who: &str, number: u32) -> Dose {
    Dose { who: who.to_owned(), number }
}

const LOCK: &str = "nobody panics while holding the lock";

/// One attempt as a handler saw it: key, number, attempt and time.
type Seen = (String, u32, u32, Instant);

/// Records all attempts of the handlers, across restarts of the node.
#[derive(Clone, Default)]
struct Journal(Arc<Mutex<Vec<Seen>>>);

impl Journal {
    fn note(&self, dose: &Dose, cx: &Cx) {
        let seen = (dose.who.clone(), dose.number, cx.attempt(), Instant::now());
        self.0.lock().expect(LOCK).push(seen);
    }

    fn all(&self) -> Vec<Seen> {
        self.0.lock().expect(LOCK).clone()
    }

    /// Attempt numbers of one event.
    fn attempts(&self, who: &str, number: u32) -> Vec<u32> {
        let of_event = |seen: &Seen| seen.0 == who && seen.1 == number;
        self.all().into_iter().filter(of_event).map(|seen| seen.2).collect()
    }

    /// Waits, in virtual time, for the first matching attempt.
    async fn until(&self, matches: impl Fn(&Seen) -> bool) {
        for _ in 0..100_000 {
            if self.all().iter().any(&matches) {
                return;
            }
            sleep(Duration::from_millis(1)).await;
        }
        panic!("no attempt matches: {:?}", self.all());
    }
}

/// Always fails on number 13, and always asks to wait on [`PATIENT`].
struct Drinker {
    journal: Journal,
}

const ATTEMPTS: u32 = 5;
const PATIENT: u32 = u32::MAX;

impl Service for Drinker {
    const NAME: &'static str = "drinkers";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let retry = Retry::exponential(10.secs()..=10.secs()).attempts(ATTEMPTS);
        plan.workers(2).on(Self::dose.retry(retry).wait_limit(35.secs()))
    }
}

impl Drinker {
    async fn dose(&mut self, dose: Dose, cx: &mut Cx) -> Handled {
        self.journal.note(&dose, cx);
        match dose.number {
            13 => Err(Failure::retryable("thirteen")),
            // Without jitter, so that tests can tell a wrong delay.
            PATIENT => Err(Failure::retryable_in(10.secs(), "not yet")),
            _ => Ok(()),
        }
    }
}

fn drinkers(journal: &Journal) -> impl Fn() -> Drinker + Send + Sync + 'static {
    let journal = journal.clone();
    move || Drinker { journal: journal.clone() }
}

/// A poison event must block only its own key, and its attempts must be counted across a crash
/// of the node. Then it must become a dead letter with payload, reason and attempts, and its key
/// must continue. The power fails during the third attempt, whose outcome is lost, and again at the
/// end.
#[tokio::test(start_paused = true)]
async fn poison_event_blocks_only_its_key_and_keeps_its_attempts_after_a_crash() {
    let journal = Journal::default();
    let node = TestNode::start(drinkers(&journal)).await;
    node.publish(dose("ann", 13)).await;
    node.publish(dose("ann", 14)).await;
    for number in 0..20 {
        node.publish(dose("bob", number + 100)).await;
    }
    journal.until(|seen| seen.1 == 13 && seen.2 == 3).await;
    assert_eq!(journal.all().iter().filter(|seen| seen.0 == "bob").count(), 20);
    let stopped = node.crash().await;

    let node = TestNode::builder().service(drinkers(&journal)).start_on(stopped).await;
    node.publish(dose("cid", 1)).await;
    journal.until(|seen| seen.0 == "cid").await;
    assert!(node.dead_letters().await.is_empty(), "dead-lettered too early");
    node.wait_until_settled("drinkers").await;
    assert_eq!(journal.attempts("ann", 13), [1, 2, 3, 3, 4, 5]);
    assert_eq!(journal.attempts("ann", 14), [1]);
    let order: Vec<_> = journal.all().into_iter().filter(|seen| seen.0 == "ann").collect();
    assert_eq!(order.last().map(|seen| seen.1), Some(14), "the key continued too early");
    assert_eq!(journal.all().iter().filter(|seen| seen.0 == "bob").count(), 20, "handled twice");

    let stopped = node.crash().await;
    let node = TestNode::builder().service(drinkers(&journal)).start_on(stopped).await;
    let dead_letters = node.dead_letters().await;
    assert_eq!(dead_letters.len(), 1);
    let dead_letter = &dead_letters[0];
    assert_eq!(
        (dead_letter.attempts, &dead_letter.reason),
        (ATTEMPTS, &DeadLetterReason::AttemptsExhausted)
    );
    assert_eq!(
        (dead_letter.message.as_str(), dead_letter.event.key.as_deref()),
        ("thirteen", Some("ann"))
    );
    let payload: Dose =
        serde_json::from_str(dead_letter.event.data.as_ref().unwrap().get()).unwrap();
    assert_eq!(payload, dose("ann", 13));
}

/// Panics when it is dropped, if `may_explode` is set. That clears the flag.
struct Grenade {
    may_explode: Arc<AtomicBool>,
}

impl Drop for Grenade {
    fn drop(&mut self) {
        let explodes = self.may_explode.swap(false, Ordering::Relaxed);
        assert!(!explodes || std::thread::panicking(), "meant to happen in a drop");
    }
}

/// Panics on some events: in the handler, in a `Drop`, or when the worker's value is dropped.
struct Clumsy {
    journal: Journal,
    may_explode: Arc<AtomicBool>,
    /// Dropped together with the worker's value.
    _grenade: Grenade,
}

impl Service for Clumsy {
    const NAME: &'static str = "clumsy";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let retry = Retry::exponential(100.millis()..=1.secs()).attempts(3);
        plan.workers(4).on(Self::dose.retry(retry))
    }
}

impl Clumsy {
    async fn dose(&mut self, dose: Dose, cx: &mut Cx) -> Handled {
        self.journal.note(&dose, cx);
        match dose.number % 100 {
            13 => panic!("meant to happen"),
            // The panic drops the worker's value, which panics again.
            26 if cx.attempt() == 1 => {
                self.may_explode.store(true, Ordering::Relaxed);
                panic!("meant to happen, followed by a panic in a drop")
            }
            39 if cx.attempt() == 1 => {
                let may_explode = Arc::new(AtomicBool::new(true));
                drop(Grenade { may_explode });
            }
            52 if cx.attempt() == 1 => {
                let _later = Grenade { may_explode: Arc::new(AtomicBool::new(true)) };
                tokio::task::yield_now().await;
            }
            _ => {}
        }
        Ok(())
    }
}

/// A panic, also one in a `Drop`, must cost one attempt of the running event and lose nothing
/// else. A thousand events of fifty keys are queued; some always panic and some only at first.
#[tokio::test(start_paused = true)]
async fn panic_costs_only_one_attempt_of_its_event() {
    const N_EVENTS: u32 = 1_000;
    let journal = Journal::default();
    let may_explode = Arc::new(AtomicBool::new(false));
    let for_workers = journal.clone();
    let grenades = Arc::clone(&may_explode);
    let node = TestNode::start(move || Clumsy {
        journal: for_workers.clone(),
        may_explode: Arc::clone(&grenades),
        _grenade: Grenade { may_explode: Arc::clone(&grenades) },
    });
    let node = node.await;
    let events: Vec<_> = (0..N_EVENTS).map(|n| dose(&format!("key-{}", n % 50), n)).collect();
    node.publisher().publish_all(&events).await.unwrap();
    node.wait_until_settled("clumsy").await;

    for number in 0..N_EVENTS {
        let attempts = journal.attempts(&format!("key-{}", number % 50), number);
        let expected: &[u32] = match number % 100 {
            13 => &[1, 2, 3],
            26 | 39 | 52 => &[1, 2],
            _ => &[1],
        };
        assert_eq!(attempts, expected, "event {number}");
    }
    let mut dead: Vec<_> = node.dead_letters().await.iter().map(|d| d.event.offset).collect();
    dead.sort_unstable();
    assert_eq!(dead, (0..10).map(|n| n * 100 + 13).collect::<Vec<_>>());
    // Events with the same key must be handled one after the other.
    for key in 0..50 {
        let who = format!("key-{key}");
        let numbers: Vec<_> =
            journal.all().into_iter().filter(|s| s.0 == who).map(|s| s.1).collect();
        assert!(numbers.is_sorted(), "{who}: {numbers:?}");
    }
}

/// Its constructor panics after the first worker has crashed.
struct Broken {
    _value: (),
}

impl Service for Broken {
    const NAME: &'static str = "broken";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(1).on(Self::dose)
    }
}

impl Broken {
    async fn dose(&mut self, _: Dose, _: &mut Cx) -> Handled {
        panic!("meant to happen");
    }
}

/// A service that crashes again and again must back off, show the reason and keep its events,
/// while the node and other services keep running. The worker's value cannot be created after the
/// first panic. A node with a fixed service then handles the queued events.
#[tokio::test(start_paused = true)]
#[ignore = "takes seconds"]
async fn crash_looping_service_harms_no_other() {
    let journal = Journal::default();
    let n_made = Arc::new(AtomicU32::new(0));
    let made = Arc::clone(&n_made);
    let broken = move || {
        assert_eq!(made.fetch_add(1, Ordering::Relaxed), 0, "meant to happen");
        Broken { _value: () }
    };
    let node = TestNode::builder().service(broken).service(drinkers(&journal)).start().await;
    let events: Vec<_> = (100..200).map(|n| dose("ann", n)).collect();
    node.publisher().publish_all(&events).await.unwrap();
    sleep(Duration::from_secs(600)).await;
    let groups = node.admin().groups().list().await.unwrap();
    let group = groups.iter().find(|group| group.name == "broken").unwrap();
    assert_eq!((group.lag, &group.state), (100, &ServiceState::Restarting));
    assert!(group.reason.as_ref().unwrap().contains("meant to happen"), "{group:?}");
    let n_starts = n_made.load(Ordering::Relaxed);
    assert!((60..=70).contains(&n_starts), "created {n_starts} times");
    node.publish(dose("bob", 1)).await;
    node.wait_until_settled("drinkers").await;
    assert_eq!(journal.all().len(), 101);
    assert!(node.dead_letters().await.is_empty());

    let stopped = node.stop().await;
    let fixed = Journal::default();
    let for_workers = fixed.clone();
    let node = TestNode::builder().service(move || Fixed { journal: for_workers.clone() });
    let node = node.start_on(stopped).await;
    node.wait_until_settled("broken").await;
    assert_eq!(fixed.all().len(), 101);
    assert_eq!(fixed.attempts("ann", 100), [2], "the panic cost one attempt");
}

/// The broken service after its fault was fixed.
struct Fixed {
    journal: Journal,
}

impl Service for Fixed {
    const NAME: &'static str = "broken";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(1).on(Self::dose)
    }
}

impl Fixed {
    async fn dose(&mut self, dose: Dose, cx: &mut Cx) -> Handled {
        self.journal.note(&dose, cx);
        Ok(())
    }
}

/// Deletes the settled events, and purges the whole log.
async fn purge(node: &TestNode) {
    node.core().trim().await;
    node.core().command(Command::Checkpoint).await.expect("the node runs");
    let index = *node.core().checkpoints().await.last().expect("it was just made");
    node.core().command(Command::Purge { index }).await.expect("it is a checkpoint");
}

async fn read(node: &TestNode, from: u64) -> Result<usize, ReadError> {
    let topic = TopicName::new("doses").expect("the name is valid");
    node.admin().events().read(&topic, Offset::new(from), 100).await.map(|events| events.len())
}

/// No event may be deleted while a group needs it, and a reader of deleted events must
/// get an error instead of later events. The group lags because of a retrying event. After the
/// purge, dead letters can still be redriven, and a new group reads from the first retained event,
/// also after a restart.
#[tokio::test(start_paused = true)]
async fn events_are_kept_while_a_lagging_group_needs_them() {
    let journal = Journal::default();
    let node = TestNode::start(drinkers(&journal)).await;
    node.publish(dose("ann", 13)).await;
    for number in 0..9 {
        node.publish(dose("bob", number + 20)).await;
    }
    journal.until(|seen| seen.1 == 28).await;
    purge(&node).await;
    assert_eq!(read(&node, 0).await.unwrap(), 10);

    node.wait_until_settled("drinkers").await;
    purge(&node).await;
    node.publish(dose("bob", 40)).await;
    let ReadError::BelowStart { from, start, .. } = read(&node, 3).await.unwrap_err() else {
        panic!("purged events can be read");
    };
    assert_eq!((from, start, read(&node, 10).await.unwrap()), (3, 10, 1));
    let dead_letter = &node.dead_letters().await[0];
    assert_eq!((dead_letter.event.offset, dead_letter.attempts), (0, ATTEMPTS));
    let stopped = node.crash().await;

    let new_group = Journal::default();
    let for_workers = new_group.clone();
    let node = TestNode::builder()
        .service(drinkers(&journal))
        .service(move || Fixed { journal: for_workers.clone() });
    let node = node.start_on(stopped).await;
    node.wait_until_settled("broken").await;
    assert_eq!(new_group.all().iter().map(|seen| seen.1).collect::<Vec<_>>(), [40]);
    let problems = node.admin().health().overview().await.unwrap().problems;
    let missed = problems.iter().find(|problem| problem.kind == ProblemKind::EventsMissed).unwrap();
    assert!(missed.detail.starts_with("broken starts at offset 10 of doses"), "{missed:?}");
    let group = tidings_types::name::GroupName::new("drinkers").unwrap();
    let redriven =
        node.admin().dead_letters().redrive(&group, tidings_admin::DeadLetterSelection::All).await;
    assert_eq!(redriven, Ok(1));
    node.wait_until_settled("drinkers").await;
    assert_eq!(journal.attempts("ann", 13).len(), 2 * ATTEMPTS as usize);
}

mod slow {
    use super::*;

    /// Changes of the wall clock must neither shorten nor extend a back-off, and must not expire a
    /// producer that was idle for less than an hour. The test moves the clock by an hour back and forth
    /// while an event is retrying. Cluster time may run up to 10 % fast.
    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn wall_clock_changes_do_not_change_the_back_off() {
        const HOUR_MS: i64 = 3_600_000;
        let journal = Journal::default();
        let node = TestNode::start(drinkers(&journal)).await;
        let started = Instant::now();
        node.publish(dose("ann", PATIENT)).await;
        let mut turn = HOUR_MS;
        while node.dead_letters().await.is_empty() {
            node.set_wall_clock(turn);
            turn = -turn;
            sleep(Duration::from_millis(70)).await;
            assert!(started.elapsed() < Duration::from_secs(70), "the event is not retried");
        }
        let at: Vec<_> = journal.all().into_iter().map(|seen| seen.3).collect();
        assert_eq!(at.len(), 5, "the wait limit is over at the fifth call");
        for pair in at.windows(2) {
            let waited = pair[1] - pair[0];
            assert!(waited >= Duration::from_secs(9), "an attempt came after {waited:?}");
            assert!(waited <= Duration::from_secs(12), "an attempt came only after {waited:?}");
        }

        // The clock is an hour ahead while the producer is idle for 50 minutes.
        node.set_wall_clock(HOUR_MS);
        sleep(Duration::from_secs(50 * 60)).await;
        node.set_wall_clock(-2 * HOUR_MS);
        node.publish(dose("ann", 1)).await;
        node.wait_until_settled("drinkers").await;
        assert_eq!(journal.attempts("ann", 1), [1]);
        assert_eq!(node.published::<Dose>().await, [dose("ann", PATIENT), dose("ann", 1)]);
    }
}
