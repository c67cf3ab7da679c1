//! Retry, discard, pause, resume and seek on a whole node, and the circuit breaker.

use std::sync::atomic::{AtomicBool, Ordering};

use tidings::api::ServiceState;
use tidings::prelude::*;
use tidings::testkit::TestNode;
use tidings_admin::NodeInternals;
use tidings_admin::error::SeekError;
use tidings_admin::{DeadLetterSelection, RetrySelection, SeekTo};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::Offset;
use tokio::time::sleep;

use super::{Dose, Journal, dose};

/// Fails on number 13 until it is fixed, and pauses the key after the last attempt.
struct Careful {
    journal: Journal,
}

static IS_FIXED: AtomicBool = AtomicBool::new(false);

impl Service for Careful {
    const NAME: &'static str = "careful";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let retry = Retry::exponential(1.secs()..=1.secs()).attempts(3);
        plan.workers(2).on(Self::dose.retry(retry).on_max_attempts(PauseKey))
    }
}

impl Careful {
    async fn dose(&mut self, dose: Dose, cx: &mut Cx) -> Handled {
        self.journal.note(&dose, cx);
        match dose.number {
            13 if !IS_FIXED.load(Ordering::Relaxed) => Err(Failure::retryable("thirteen")),
            _ => Ok(()),
        }
    }
}

fn group(name: &str) -> GroupName {
    GroupName::new(name).expect("the name is valid")
}

/// Dead-letters number 666, and retries odd numbers after an hour.
struct Picky {
    journal: Journal,
}

impl Service for Picky {
    const NAME: &'static str = "picky";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(2).on(Self::dose)
    }
}

impl Picky {
    async fn dose(&mut self, dose: Dose, cx: &mut Cx) -> Handled {
        self.journal.note(&dose, cx);
        match (dose.number, cx.attempt()) {
            (666, _) => Err(Failure::fatal("never")),
            (number, 1) if number % 2 == 1 => {
                Err(Failure::retryable_in(60.mins(), "the shop is closed"))
            }
            _ => Ok(()),
        }
    }
}

/// An operator must be able to retry an event before its back-off is over, and to delete a dead
/// letter permanently. Events that do not exist must be ignored.
#[tokio::test(start_paused = true)]
async fn operator_can_retry_early_and_discard_dead_letters() {
    let journal = Journal::default();
    let for_workers = journal.clone();
    let node = TestNode::start(move || Picky { journal: for_workers.clone() }).await;
    let started = tokio::time::Instant::now();
    node.publish(dose("ann", 1)).await;
    node.publish(dose("bob", 666)).await;
    node.publish(dose("cid", 666)).await;
    journal.until(|seen| seen.1 == 1).await;
    let name = group("picky");
    while node.admin().groups().retrying(&name, 9).await.unwrap().1 == 0 {
        sleep(10.millis()).await;
    }
    assert_eq!(node.admin().groups().retry_now(&name, RetrySelection::All).await, Ok(1));
    node.wait_until_settled("picky").await;
    assert!(started.elapsed() < 5.mins(), "the event was not retried early");

    assert_eq!(node.dead_letters().await.len(), 2);
    let doses = TopicName::new("doses").unwrap();
    let dead_letters = [1, 1, 0, 77].map(|offset| (doses.clone(), Offset::new(offset).into()));
    let discarded = node
        .admin()
        .dead_letters()
        .discard(&name, DeadLetterSelection::These(dead_letters.to_vec()))
        .await;
    assert_eq!(discarded, Ok(1), "one of them exists and is listed twice");
    let stopped = node.crash().await;
    let for_workers = journal.clone();
    let picky = move || Picky { journal: for_workers.clone() };
    let node = TestNode::builder().service(picky).start_on(stopped).await;
    let remaining: Vec<_> =
        node.dead_letters().await.iter().map(|dead_letter| dead_letter.event.offset).collect();
    assert_eq!(remaining, [2]);
    assert_eq!(node.admin().dead_letters().discard(&name, DeadLetterSelection::All).await, Ok(1));
    assert!(node.dead_letters().await.is_empty());
}

/// After a seek back, the group must handle the later events again, starting at attempt 1 and
/// including dead letters. After a seek forward, it must skip the earlier ones. A dry run must
/// change nothing, and an invalid offset must be refused. All of this must survive a restart.
#[tokio::test(start_paused = true)]
async fn seek_moves_the_group_position() {
    let journal = Journal::default();
    let picky = |journal: &Journal| {
        let journal = journal.clone();
        move || Picky { journal: journal.clone() }
    };
    let numbers = |journal: &Journal, n_seen: usize| -> Vec<u32> {
        journal.all().into_iter().skip(n_seen).map(|seen| seen.1).collect()
    };
    let node = TestNode::start(picky(&journal)).await;
    let name = group("picky");
    let doses = TopicName::new("doses").unwrap();
    let started_ms = node.handle().wall_ms();
    for number in [0, 2, 666, 4, 6] {
        node.publish(dose("ann", number)).await;
        sleep(1.secs()).await;
    }
    node.wait_until_settled("picky").await;
    let seek = async |node: &TestNode, to: SeekTo, dry_run: bool| {
        node.admin().seeks().seek(&name, &doses, to, dry_run).await
    };
    let preview = seek(&node, SeekTo::Offset(Offset::new(1)), true).await.unwrap();
    assert_eq!((preview.from, preview.to, preview.redelivers, preview.skips), (5, 1, 4, 0));
    assert_eq!((preview.discards_dead_letters, preview.dry_run), (1, true));
    assert_eq!((journal.all().len(), node.dead_letters().await.len()), (5, 1));
    let preview = seek(&node, SeekTo::Time(started_ms + 2_500), true).await.unwrap();
    assert_eq!((preview.to, preview.redelivers), (3, 2), "one was published each second");
    let beyond = seek(&node, SeekTo::Offset(Offset::new(6)), false).await;
    assert!(matches!(beyond, Err(SeekError::NoSuchOffset { start: 0, end: 5, .. })), "{beyond:?}");

    seek(&node, SeekTo::Offset(Offset::new(1)), false).await.unwrap();
    node.wait_until_settled("picky").await;
    assert_eq!(numbers(&journal, 5), [2, 666, 4, 6]);
    assert_eq!(node.dead_letters().await.len(), 1, "it is dead-lettered again");
    assert_eq!(journal.attempts("ann", 666), [1, 1]);

    node.admin().groups().pause(&name).await.unwrap();
    node.publish(dose("ann", 8)).await;
    node.publish(dose("ann", 10)).await;
    let result = seek(&node, SeekTo::Offset(Offset::new(6)), false).await.unwrap();
    assert_eq!((result.redelivers, result.skips), (0, 1));
    let node = TestNode::builder().service(picky(&journal)).start_on(node.crash().await).await;
    assert_eq!(
        node.admin().groups().get(&name).await.unwrap().state,
        ServiceState::Paused,
        "still paused"
    );
    node.admin().groups().resume(&name).await.unwrap();
    node.wait_until_settled("picky").await;
    assert_eq!(numbers(&journal, 9), [10]);

    seek(&node, SeekTo::Start, false).await.unwrap();
    node.wait_until_settled("picky").await;
    assert_eq!(numbers(&journal, 10), [0, 2, 666, 4, 6, 8, 10]);
    let result = seek(&node, SeekTo::End, false).await.unwrap();
    assert_eq!((result.redelivers, result.skips, result.discards_dead_letters), (0, 0, 0));
}

/// Sleeps as many seconds as the event's number.
struct Slow;

impl Service for Slow {
    const NAME: &'static str = "slow";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(1).on(Self::dose.timeout(5.mins()))
    }
}

impl Slow {
    async fn dose(&mut self, dose: Dose, _: &mut Cx) -> Handled {
        sleep(u64::from(dose.number).secs()).await;
        Ok(())
    }
}

/// A seek must not redeliver an event whose handler is still running. It must fail after 5 s
/// without a change if the handler keeps running, and succeed if the handler finishes in time, even
/// if the caller has gone.
#[tokio::test(start_paused = true)]
async fn seek_waits_for_running_handlers() {
    let node = TestNode::start(|| Slow).await;
    let name = group("slow");
    let doses = TopicName::new("doses").unwrap();
    node.publish(dose("ann", 30)).await;
    sleep(1.secs()).await;
    let refused = node.admin().seeks().seek(&name, &doses, SeekTo::Start, false).await;
    assert!(matches!(refused, Err(SeekError::HandlersRunning { .. })), "{refused:?}");
    assert!(refused.unwrap_err().to_string().contains("`tidings service pause slow`"));
    assert_eq!(node.admin().groups().get(&name).await.unwrap().state, ServiceState::Running);
    node.wait_until_settled("slow").await;
    node.publish(dose("ann", 5)).await;
    sleep(1.secs()).await;
    let result = node.admin().seeks().seek(&name, &doses, SeekTo::Start, false).await.unwrap();
    assert_eq!(
        (result.from, result.redelivers, result.skips),
        (2, 2, 0),
        "the seek waited for the handler"
    );
    node.wait_until_settled("slow").await;

    node.publish(dose("ann", 4)).await;
    sleep(1.secs()).await;
    let seek = node.admin().seeks().seek(&name, &doses, SeekTo::Offset(Offset::new(1)), false);
    assert!(tokio::time::timeout(1.secs(), seek).await.is_err(), "the caller gives up");
    sleep(4.secs()).await;
    let shown = node.admin().groups().get(&name).await.unwrap();
    assert_eq!((shown.state, shown.reason, shown.lag), (ServiceState::Running, None, 2));
    node.wait_until_settled("slow").await;
}

/// Fails while a server is down.
struct Dependent {
    journal: Journal,
}

static IS_DOWN: AtomicBool = AtomicBool::new(true);

impl Service for Dependent {
    const NAME: &'static str = "dependent";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(4).on(Self::dose)
    }
}

impl Dependent {
    async fn dose(&mut self, dose: Dose, cx: &mut Cx) -> Handled {
        self.journal.note(&dose, cx);
        if IS_DOWN.load(Ordering::Relaxed) {
            Err(Failure::retryable("connection refused"))
        } else {
            Ok(())
        }
    }
}

mod slow {
    use super::*;

    /// A paused key must stay blocked until an operator retries its event: for hours, after a restart
    /// and without a dead letter, while other keys continue. If the event fails again, the key must be
    /// paused again. Once it succeeds, the key must continue in order.
    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn paused_key_stays_blocked_until_an_operator_retries_it() {
        let journal = Journal::default();
        let new_service = |journal: &Journal| {
            let journal = journal.clone();
            move || Careful { journal: journal.clone() }
        };
        let node = TestNode::start(new_service(&journal)).await;
        for (who, number) in [("ann", 13), ("ann", 14), ("bob", 1)] {
            node.publish(dose(who, number)).await;
        }
        sleep(3.mins()).await;
        let node =
            TestNode::builder().service(new_service(&journal)).start_on(node.crash().await).await;
        sleep(40.mins()).await;
        assert_eq!(journal.attempts("ann", 13), [1, 2, 3]);
        assert_eq!((journal.attempts("ann", 14).len(), journal.attempts("bob", 1).len()), (0, 1));
        let name = group("careful");
        let shown = node.admin().groups().get(&name).await.unwrap();
        assert_eq!(
            (shown.lag, shown.retrying, shown.paused_events, shown.dead_letters),
            (2, 1, 1, 0)
        );
        let (retrying, n_all) = node.admin().groups().retrying(&name, 9).await.unwrap();
        let paused = &retrying[0];
        assert_eq!((n_all, paused.offset, paused.failed_attempts), (1, 0, 3));
        assert_eq!((&paused.next_attempt_at, paused.message.as_str()), (&None, "thirteen"));

        let these =
            RetrySelection::These(vec![(TopicName::new("doses").unwrap(), Offset::new(0).into())]);
        assert_eq!(node.admin().groups().retry_now(&name, these).await, Ok(1));
        sleep(40.mins()).await;
        assert_eq!(
            journal.attempts("ann", 13),
            [1, 2, 3, 4],
            "one more attempt, then paused again"
        );
        assert_eq!(node.admin().groups().get(&name).await.unwrap().paused_events, 1);

        IS_FIXED.store(true, Ordering::Relaxed);
        assert_eq!(node.admin().groups().retry_now(&name, RetrySelection::All).await, Ok(1));
        node.wait_until_settled("careful").await;
        assert_eq!((journal.attempts("ann", 13).len(), journal.attempts("ann", 14).len()), (5, 1));
        assert_eq!(node.admin().groups().retry_now(&name, RetrySelection::All).await, Ok(0));
    }

    /// A long outage must not use up the attempts of the queued events. The group must retry
    /// one event per second, and go on by itself afterwards, in order per key.
    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn outage_holds_back_retries_and_makes_no_dead_letters() {
        let journal = Journal::default();
        let for_workers = journal.clone();
        let node = TestNode::start(move || Dependent { journal: for_workers.clone() }).await;
        let events: Vec<_> = (0..600).map(|n| dose(&format!("u{}", n % 100), n)).collect();
        node.publisher().publish_all(&events).await.unwrap();
        sleep(15.mins()).await;
        let name = group("dependent");
        let shown = node.admin().groups().get(&name).await.unwrap();
        assert_eq!((shown.dead_letters, shown.lag), (0, 600));
        let n_attempts = journal.all().len();
        // Each key has its first attempt; then there is at most one probe per second.
        assert!((150..1_500).contains(&n_attempts), "{n_attempts} attempts");

        IS_DOWN.store(false, Ordering::Relaxed);
        node.wait_until_settled("dependent").await;
        assert!(node.dead_letters().await.is_empty());
        assert_eq!(node.admin().groups().get(&name).await.unwrap().state, ServiceState::Running);
        for n in 0..100 {
            let who = format!("u{n}");
            let of_key = journal.all().into_iter().filter(|seen| seen.0 == who).map(|seen| seen.1);
            assert!(of_key.collect::<Vec<_>>().is_sorted(), "{who} is out of order");
        }
    }

    /// A paused group must stay paused after a restart. Events that were published in the meantime must
    /// be delivered in order once it is resumed.
    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn paused_group_stays_paused_after_a_restart() {
        let journal = Journal::default();
        let picky = |journal: &Journal| {
            let journal = journal.clone();
            move || Picky { journal: journal.clone() }
        };
        let node = TestNode::start(picky(&journal)).await;
        let name = group("picky");
        node.publish(dose("ann", 0)).await;
        node.wait_until_settled("picky").await;
        assert_eq!(node.admin().groups().pause(&name).await.unwrap().state, ServiceState::Paused);
        node.publish(dose("ann", 2)).await;
        let node = TestNode::builder().service(picky(&journal)).start_on(node.crash().await).await;
        node.publish(dose("ann", 4)).await;
        sleep(30.mins()).await;
        let shown = node.admin().groups().get(&name).await.unwrap();
        assert_eq!((shown.state, shown.lag, journal.all().len()), (ServiceState::Paused, 2, 1));
        node.admin().groups().resume(&name).await.unwrap();
        node.wait_until_settled("picky").await;
        let numbers: Vec<_> = journal.all().into_iter().map(|seen| seen.1).collect();
        assert_eq!(numbers, [0, 2, 4]);
    }
}
