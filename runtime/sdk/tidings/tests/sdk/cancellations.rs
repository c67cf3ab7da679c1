//! A cancelled event commits nothing, its handler ends at once, and its key goes on.
#![expect(clippy::unwrap_used, reason = "a test's helper may panic")]

mod asks;
mod steps;

use std::future::pending;
use std::sync::{Arc, Mutex};

use tidings::api::ResetRequest;
use tidings::prelude::*;
use tidings::testkit::{TestNode, TestNodeBuilder};
use tidings_admin::NodeInternals;
use tidings_types::name::GroupName;
use tokio::join;
use tokio::time::{Instant, sleep, timeout};

const JOBS: &str = "jobs";

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "jobs", type = "job.requested.v1", key = key, reply = u32)]
struct Job {
    key: String,
    number: u32,
    script: Script,
}

#[derive(Serialize, Deserialize, Clone, Copy)]
enum Script {
    Finish,
    Hang,
    Fail,
    /// The handler waits for a second, and then cancels its own key.
    CancelOthers,
    CancelOthersAtOnce,
    /// The handler sets a timer, whose handler hangs.
    SetTimer,
}

/// An event whose handler is not cancellable.
#[derive(Event, Serialize, Deserialize)]
#[event(topic = "jobs", type = "job.booked.v1", key = key)]
struct Booked {
    key: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "results", type = "job.started.v1", unordered)]
struct Started {
    number: u32,
}

/// The numbers of the jobs whose handlers have started. A timer has the number 0.
#[derive(Clone, Default)]
struct Calls(Arc<Mutex<Vec<u32>>>);

struct Jobs {
    calls: Calls,
    /// Whether a call has not come to its end.
    is_half_changed: bool,
}

impl Service for Jobs {
    const NAME: &'static str = JOBS;

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(1)
            .on(Self::job.cancellable().timeout(2.hours()))
            .on(Self::booked)
            .on(Self::timer.timeout(2.hours()))
    }
}

impl Stateful for Jobs {
    type State = Vec<u32>;
}

impl Jobs {
    async fn job(&mut self, done: &mut Vec<u32>, job: Job, cx: &mut StateCx) -> Handled<u32> {
        assert!(!self.is_half_changed, "the value of an interrupted call is used again");
        self.calls.add(job.number);
        done.push(job.number);
        cx.emit(Started { number: job.number });
        match job.script {
            Script::Finish => {}
            Script::Hang => {
                self.is_half_changed = true;
                pending::<()>().await;
            }
            Script::Fail => Err::<(), _>(std::io::Error::other("not yet")).retry_in(1.hours())?,
            Script::CancelOthers => {
                sleep(1.secs()).await;
                cx.cancel_key(JOBS, &job.key).await?;
            }
            Script::CancelOthersAtOnce => {
                cx.cancel_key(JOBS, &job.key).await?;
            }
            Script::SetTimer => cx.set_timer("later", 1.secs()),
        }
        Ok(job.number)
    }

    async fn booked(&mut self, done: &mut Vec<u32>, _: Booked, _: &mut StateCx) -> Handled {
        done.push(99);
        Ok(())
    }

    async fn timer(&mut self, _: &mut Vec<u32>, _: Timer, _: &mut StateCx) -> Handled {
        self.calls.add(0);
        pending().await
    }
}

impl Calls {
    fn add(&self, number: u32) {
        self.0.lock().unwrap().push(number);
    }

    fn all(&self) -> Vec<u32> {
        self.0.lock().unwrap().clone()
    }

    async fn wait_for(&self, number: u32) {
        let started = async {
            while !self.all().contains(&number) {
                sleep(10.millis()).await;
            }
        };
        timeout(60.secs(), started).await.unwrap();
    }

    fn service(&self) -> TestNodeBuilder {
        let calls = self.clone();
        TestNode::builder().service(move || Jobs { calls: calls.clone(), is_half_changed: false })
    }
}

fn job(number: u32, script: Script) -> Job {
    Job { key: "ann".to_owned(), number, script }
}

#[tokio::test]
async fn a_running_handler_ends_within_a_second_commits_nothing_and_its_key_goes_on() {
    let calls = Calls::default();
    let node = calls.service().start().await;
    let running = node.publish(job(1, Script::Hang)).await;
    let waiting = node.publish(job(2, Script::Finish)).await;
    let last = node.publish(job(3, Script::Finish)).await;
    calls.wait_for(1).await;
    let publisher = node.publisher();
    let id = waiting.id.to_string();
    assert_eq!(publisher.cancel_event_by_id(JOBS, "jobs", &id).await.unwrap().count, 1);

    let began = Instant::now();
    let cancelled = publisher.cancel_event(JOBS, &running).await.unwrap();
    assert_eq!((cancelled.outcome, cancelled.was_running), (CancelOutcome::Cancelled, true));
    calls.wait_for(3).await;
    assert!(began.elapsed() < 1.secs());
    node.wait_until_settled(JOBS).await;
    assert_eq!(calls.all(), [1, 3]);
    assert_eq!(node.state::<Jobs>("ann").await, Some(vec![3]));
    let started = node.published::<Started>().await;
    assert_eq!(started.iter().map(|it| it.number).collect::<Vec<_>>(), [3]);
    assert!(node.dead_letters().await.is_empty());

    for (event, outcome) in [(running, CancelOutcome::Cancelled), (last, CancelOutcome::TooLate)] {
        assert_eq!(publisher.cancel_event(JOBS, &event).await.unwrap().outcome, outcome);
    }
}

#[tokio::test]
async fn only_an_operator_cancels_the_event_of_a_handler_that_is_not_cancellable() {
    let calls = Calls::default();
    let node = calls.service().start().await;
    node.publish(job(1, Script::Fail)).await;
    let first = node.publish(Booked { key: "ann".to_owned() }).await;
    node.publish(Booked { key: "ann".to_owned() }).await;
    node.publish(job(2, Script::Finish)).await;
    node.publish(Job { key: "bob".to_owned(), number: 3, script: Script::Fail }).await;
    calls.wait_for(3).await;

    let refused = node.publisher().cancel_event(JOBS, &first).await;
    assert!(matches!(refused, Err(CancelError::NotCancellable { .. })), "{refused:?}");
    assert_eq!(node.cancel_event(JOBS, &first).await.count, 1);
    let cancelled = node.publisher().cancel_key(JOBS, "ann").await.unwrap();
    assert_eq!((cancelled.count, cancelled.refused), (2, 1));
    assert_eq!(node.cancel_key(JOBS, "bob").await.count, 1);
    node.wait_until_settled(JOBS).await;
    assert_eq!(node.state::<Jobs>("ann").await, Some(vec![99]));
}

#[tokio::test]
async fn the_caller_of_a_cancelled_request_learns_of_it() {
    let calls = Calls::default();
    let node = calls.service().start().await;
    let request = job(1, Script::Hang);
    let cancel = async {
        calls.wait_for(1).await;
        node.cancel_key(JOBS, "ann").await
    };
    let (asked, _) = join!(node.publisher().ask(JOBS, &request, 60.secs()), cancel);
    assert!(matches!(asked, Err(AskError::Cancelled { .. })), "{asked:?}");
}

#[tokio::test]
async fn a_handler_that_cancels_its_own_key_goes_on() {
    let calls = Calls::default();
    let node = calls.service().start().await;
    node.publish(job(1, Script::CancelOthers)).await;
    node.publish(job(2, Script::Finish)).await;
    node.wait_until_settled(JOBS).await;
    assert_eq!(calls.all(), [1]);
    assert_eq!(node.state::<Jobs>("ann").await, Some(vec![1]));
}

#[tokio::test]
async fn a_handler_that_cancels_its_own_key_keeps_the_handled_events_of_its_batch() {
    let calls = Calls::default();
    let node = calls.service().start().await;
    // A service whose handlers are fast gets several events of a key in one batch.
    for _ in 0..50 {
        node.publish(Booked { key: "bob".to_owned() }).await;
        node.wait_until_settled(JOBS).await;
    }
    let jobs = [job(1, Script::Finish), job(2, Script::CancelOthersAtOnce), job(3, Script::Finish)];
    node.publisher().publish_all(jobs.as_slice()).await.unwrap();
    node.wait_until_settled(JOBS).await;
    assert_eq!(node.state::<Jobs>("ann").await, Some(vec![1, 2]));
}

#[tokio::test]
async fn a_cancelled_timer_leaves_its_row() {
    let calls = Calls::default();
    let node = calls.service().start().await;
    node.publish(job(1, Script::SetTimer)).await;
    calls.wait_for(0).await;
    assert!(node.cancel_key(JOBS, "ann").await.was_running);
    node.publish(job(2, Script::Finish)).await;
    node.wait_until_settled(JOBS).await;
    assert_eq!(calls.all(), [1, 0, 2]);
    let totals =
        node.handle().read_state(|state| state.groups().all().find_map(|it| it.state)).await;
    assert_eq!(totals.unwrap().unwrap().n_timers, 0);
}

#[tokio::test]
async fn a_reset_keeps_cancelled_events_and_timers_cancelled() {
    let calls = Calls::default();
    let node = calls.service().start().await;
    node.publish(job(1, Script::SetTimer)).await;
    calls.wait_for(0).await;
    node.publish(job(900, Script::Finish)).await;
    assert_eq!(node.cancel_key(JOBS, "ann").await.count, 2);
    node.publish(job(5, Script::Finish)).await;
    node.wait_until_settled(JOBS).await;

    let group = GroupName::new(JOBS).unwrap();
    for emit_again in [false, false, true] {
        calls.0.lock().unwrap().clear();
        for dry_run in [true, false] {
            let reset = node
                .admin()
                .seeks()
                .reset_state(&group, ResetRequest { emit_again, dry_run, accept_gap: false })
                .await
                .unwrap();
            assert_eq!((reset.topics[0].delivers, reset.topics[0].cancelled), (2, 1));
        }
        calls.wait_for(5).await;
        // The replay has set the timer again.
        sleep(3.secs()).await;
        assert_eq!(calls.all(), [1, 5]);
        assert_eq!(node.state::<Jobs>("ann").await, Some(vec![1, 5]));
        let totals =
            node.handle().read_state(|state| state.groups().all().find_map(|it| it.state)).await;
        assert_eq!(totals.unwrap().unwrap().n_timers, 0);
    }
}

/// The key has more events than one command takes, and no instance runs when they are cancelled.
#[tokio::test]
async fn an_instance_cancels_a_long_queue_only_if_it_may_publish_its_events() {
    const N_JOBS: u32 = 2_100;
    let calls = Calls::default();
    let cluster = TestNode::builder().start_cluster(3).await;
    let worker = cluster.create_credential("worker", &["jobs=jobs"], &["results"]).await;
    let instance = cluster.start_instance(&worker, calls.service()).await.unwrap();
    cluster.publish(job(1, Script::Finish)).await;
    cluster.wait_until_settled(JOBS).await;
    instance.stop().await;
    let jobs: Vec<_> = (0..N_JOBS).map(|_| job(2, Script::Hang)).collect();
    for jobs in jobs.chunks(300) {
        cluster.node(1).publisher().publish_all(jobs).await.unwrap();
    }

    for (name, topic, count) in [("stranger", "other", None), ("web", "jobs", Some(N_JOBS))] {
        let credential = cluster.create_credential(name, &[], &[topic]).await;
        let caller = cluster.start_instance(&credential, TestNode::builder()).await.unwrap();
        match caller.publisher().cancel_key(JOBS, "ann").await {
            Ok(cancelled) => assert_eq!(Some(cancelled.count), count.map(u64::from)),
            Err(CancelError::Forbidden { .. }) => assert_eq!(count, None),
            Err(error) => panic!("{error}"),
        }
        caller.stop().await;
    }
    cluster.wait_until_settled(JOBS).await;
    assert_eq!(calls.all(), [1]);
}
