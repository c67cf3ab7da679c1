//! What keeps one event from stopping the others, on a whole node in memory.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

use tidings::api::DeadLetterReason;
use tidings::prelude::*;
use tidings::testkit::TestNode;
use tidings_actors::error::CommandError;
use tidings_admin::NodeInternals;
use tidings_admin::error::FindError;
use tidings_types::effect::{OutcomeRefused, Refused};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::Offset;
use tokio::time::sleep;

use super::{Dose, Journal, LOCK, dose};

/// Fails for ever on number 13, and blocks its key.
struct Stuck {
    journal: Journal,
}

impl Service for Stuck {
    const NAME: &'static str = "stuck";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(2).on(Self::dose.on_max_attempts(PauseKey))
    }
}

impl Stuck {
    async fn dose(&mut self, dose: Dose, cx: &mut Cx) -> Handled {
        self.journal.note(&dose, cx);
        if dose.number == 13 { Err(Failure::retryable("not today")) } else { Ok(()) }
    }
}

/// An operator must be able to give up a retrying event without touching the others: it becomes a
/// dead letter with the reason, and its key goes on. Settled and unknown events must be refused.
#[tokio::test(start_paused = true)]
async fn an_operators_dead_letter_unblocks_its_key() {
    let journal = Journal::default();
    let for_workers = journal.clone();
    let node = TestNode::start(move || Stuck { journal: for_workers.clone() }).await;
    for number in [1, 13, 14] {
        node.publish(dose("ann", number)).await;
    }
    journal.until(|seen| seen.1 == 13 && seen.2 == 3).await;
    assert_eq!(journal.attempts("ann", 14), [0; 0], "the key is blocked");

    let group = GroupName::new("stuck").unwrap();
    let topic = TopicName::new("doses").unwrap();
    let give_up = async |offset| {
        let offset = Offset::new(offset);
        node.admin().dead_letters().add(&group, &topic, offset.into(), "customer has left").await
    };
    let dead_letter = give_up(1).await.unwrap();
    assert_eq!(
        (&dead_letter.reason, dead_letter.message.as_str(), dead_letter.event.offset),
        (&DeadLetterReason::Operator, "customer has left", 1)
    );
    node.wait_until_settled("stuck").await;
    assert_eq!(journal.attempts("ann", 14), [1]);

    let settled = Refused::Outcome(OutcomeRefused::AlreadySettled);
    for offset in [0, 1] {
        let refused = give_up(offset).await.map(drop);
        assert_eq!(refused, Err(FindError::Command(CommandError::Refused(settled.clone()))));
    }
    assert!(matches!(give_up(7).await, Err(FindError::NotFound { .. })));
}

/// Sums up what it has seen since the process started.
struct Cache {
    numbers: Arc<Mutex<Vec<u32>>>,
}

impl Service for Cache {
    const NAME: &'static str = "cache";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(1).replay_on_start().on(Self::dose)
    }
}

impl Cache {
    async fn dose(&mut self, dose: Dose, cx: &mut Cx) -> Handled {
        assert!(cx.now().duration_since(cx.time()).is_ok(), "an event cannot come from the future");
        self.numbers.lock().expect(LOCK).push(dose.number);
        Ok(())
    }
}

/// A cache in memory must be complete after each start: all retained events come again.
#[tokio::test(start_paused = true)]
async fn replayed_group_sees_all_events_after_each_start() {
    let cache = |numbers: &Arc<Mutex<Vec<u32>>>| {
        let numbers = Arc::clone(numbers);
        move || Cache { numbers: Arc::clone(&numbers) }
    };
    let seen = Arc::default();
    let mut node = TestNode::start(cache(&seen)).await;
    for start in 1..=3 {
        node.publish(dose("ann", start)).await;
        node.wait_until_settled("cache").await;
        let stopped = if start == 2 { node.crash().await } else { node.stop().await };
        let seen = Arc::default();
        node = TestNode::builder().service(cache(&seen)).start_on(stopped).await;
        node.wait_until_settled("cache").await;
        let expected: Vec<u32> = (1..=start).collect();
        assert_eq!(*seen.lock().expect(LOCK), expected);
    }
}

/// A task of the node must run without a service, keep the values that it captured, and restart
/// after a crash.
#[tokio::test(start_paused = true)]
#[ignore = "takes seconds"]
async fn task_of_the_node_runs_without_a_service() {
    let n_runs = Arc::new(AtomicU32::new(0));
    let counted = Arc::clone(&n_runs);
    let node = TestNode::builder().task("sweeper", Restart::Transient, move |context| {
        let n_runs = Arc::clone(&counted);
        async move {
            let number = n_runs.fetch_add(1, Ordering::Relaxed);
            context.publisher().publish(&dose("sweeper", number)).await?;
            if number < 2 { Err(Failure::retryable("not yet")) } else { Ok(()) }
        }
    });
    let node = node.start().await;
    while n_runs.load(Ordering::Relaxed) < 3 {
        sleep(10.millis()).await;
    }
    sleep(10.mins()).await;
    assert_eq!(n_runs.load(Ordering::Relaxed), 3, "it had finished");
    assert_eq!(node.published::<Dose>().await.len(), 3);
    let services = node.admin().services().list();
    let names: Vec<_> = services.iter().map(|service| service.service.as_str()).collect();
    assert_eq!(names, ["sweeper"]);
    assert_eq!(node.admin().groups().list().await.unwrap().len(), 0, "it needs no group");
}
