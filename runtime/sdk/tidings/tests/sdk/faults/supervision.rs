//! Supervision on a whole node: strategies, tasks and the state of children.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tidings::api::{ChildInfo, ChildState, SupervisorInfo, WorkersState};
use tidings::prelude::*;
use tidings::testkit::TestNode;
use tidings_admin::NodeInternals;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::{Dose, Journal, dose};

fn tree(node: &TestNode, group: &str) -> SupervisorInfo {
    let services = node.admin().services().list();
    services
        .into_iter()
        .find(|service| service.service == group)
        .expect("the service runs on this node")
}

/// Waits, in virtual time, for a matching supervision tree.
async fn tree_when(
    node: &TestNode,
    group: &str,
    matches: impl Fn(&SupervisorInfo) -> bool,
) -> SupervisorInfo {
    for _ in 0..100_000 {
        let tree = tree(node, group);
        if matches(&tree) {
            return tree;
        }
        sleep(Duration::from_millis(1)).await;
    }
    panic!("no supervision tree matches: {:?}", tree(node, group));
}

fn child<'a>(tree: &'a SupervisorInfo, name: &str) -> &'a ChildInfo {
    tree.children.iter().find(|child| child.name == name).expect("the child is in the tree")
}

/// Its workers need a connection that a task holds.
struct Connected {
    journal: Journal,
}

static DISCONNECT: Notify = Notify::const_new();
static N_CONNECTED: AtomicU32 = AtomicU32::new(0);

impl Service for Connected {
    const NAME: &'static str = "connected";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(2).on(Self::dose).strategy(Strategy::RestForOne).task(
            "connection",
            Restart::Permanent,
            |_| async {
                N_CONNECTED.fetch_add(1, Ordering::Relaxed);
                DISCONNECT.notified().await;
                Err(Failure::retryable("lost its connection"))
            },
        )
    }
}

impl Connected {
    async fn dose(&mut self, dose: Dose, cx: &mut Cx) -> Handled {
        sleep(Duration::from_millis(10)).await;
        self.journal.note(&dose, cx);
        Ok(())
    }
}

/// If a task crashes, the workers after it must restart, too. They must finish their running event,
/// and no event may lose an attempt. The test closes the connection while a hundred events are
/// queued.
#[tokio::test(start_paused = true)]
async fn crashed_task_restarts_the_workers_after_it_without_failed_attempts() {
    let journal = Journal::default();
    let n_created = std::sync::Arc::new(AtomicU32::new(0));
    let for_workers = journal.clone();
    let created = n_created.clone();
    let connected = move || {
        created.fetch_add(1, Ordering::Relaxed);
        Connected { journal: for_workers.clone() }
    };
    let node = TestNode::builder().service(connected).start().await;
    let events: Vec<_> = (0..100).map(|n| dose(&format!("u{}", n % 7), n)).collect();
    node.publisher().publish_all(&events).await.unwrap();
    journal.until(|seen| seen.1 == 40).await;
    DISCONNECT.notify_one();
    node.wait_until_settled("connected").await;
    assert_eq!(journal.all().len(), 100, "no event was handled twice");
    assert!(journal.all().iter().all(|seen| seen.2 == 1), "no attempt failed");
    let n_starts = (n_created.load(Ordering::Relaxed), N_CONNECTED.load(Ordering::Relaxed));
    assert_eq!(n_starts, (4, 2));
    let tree = tree_when(&node, "connected", |tree| tree.restarts == 3).await;
    let names: Vec<_> = tree.children.iter().map(|child| child.name.as_str()).collect();
    assert_eq!(names, ["task connection", "worker 0", "worker 1"]);
    let task = child(&tree, "task connection");
    assert_eq!((&task.state, task.restarts), (&ChildState::Running, 1));
    assert_eq!(task.last_reason.as_deref(), Some("lost its connection"));
    let worker = child(&tree, "worker 0");
    assert_eq!((worker.restarts, &worker.last_reason), (1, &None), "it stopped on request");
}

/// Has a task that finishes and one that panics; neither is restarted.
struct Ending;

impl Service for Ending {
    const NAME: &'static str = "ending";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(1).on(Self::dose).task("once", Restart::Transient, |_| async { Ok(()) }).task(
            "never",
            Restart::Temporary,
            |_| async { panic!("meant to happen") },
        )
    }
}

impl Ending {
    async fn dose(&mut self, _: Dose, _: &mut Cx) -> Handled {
        Ok(())
    }
}

/// A transient task that finished and a temporary task that crashed must not restart, and the
/// service must keep running.
#[tokio::test(start_paused = true)]
async fn finished_tasks_are_restarted_only_if_their_type_requires_it() {
    let node = TestNode::start(|| Ending).await;
    let are_gone = |tree: &SupervisorInfo| {
        ["task once", "task never"]
            .iter()
            .all(|name| child(tree, name).state == ChildState::Stopped)
    };
    let tree = tree_when(&node, "ending", are_gone).await;
    assert_eq!((&tree.state, tree.restarts), (&WorkersState::Running, 0));
    let reason = child(&tree, "task never").last_reason.clone().expect("the task crashed");
    assert!(reason.contains("meant to happen"), "{reason}");
    node.publish(dose("ann", 1)).await;
    node.wait_until_settled("ending").await;
}

/// Has a task that always fails.
struct Hopeless;

impl Service for Hopeless {
    const NAME: &'static str = "hopeless";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(1)
            .on(Self::dose)
            .task("poll", Restart::Permanent, |_| async { Err(Failure::retryable("no such host")) })
    }
}

impl Hopeless {
    async fn dose(&mut self, _: Dose, _: &mut Cx) -> Handled {
        Ok(())
    }
}

/// A task that crashes again and again must show the reason, also if it belongs to no group. Workers go on.
#[tokio::test(start_paused = true)]
async fn crash_looping_tasks_are_problems_and_stop_nothing() {
    let time_out = |_| async {
        sleep(30.secs()).await;
        Err(Failure::retryable("timed out"))
    };
    let node = TestNode::builder().service(|| Hopeless).task("sync", Restart::Permanent, time_out);
    let node = node.start().await;
    sleep(2.mins()).await;
    node.publish(dose("ann", 1)).await;
    node.wait_until_settled("hopeless").await;
    for _ in 0..10 {
        let problems = node.admin().health().overview().await.unwrap().problems;
        let errors: Vec<_> = problems.iter().filter_map(|it| it.error.as_deref()).collect();
        assert_eq!(errors, ["task sync: timed out", "task poll: no such host"]);
        sleep(4.secs()).await;
    }
}

/// Waits for a signal from the test.
struct Patient;

static CONTINUE: Notify = Notify::const_new();

impl Service for Patient {
    const NAME: &'static str = "patient";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(1).on(Self::dose)
    }
}

impl Patient {
    async fn dose(&mut self, _: Dose, _: &mut Cx) -> Handled {
        CONTINUE.notified().await;
        Ok(())
    }
}

/// The supervision tree must show a worker's running event, its attempt and its duration.
#[tokio::test(start_paused = true)]
async fn tree_shows_the_running_event_of_a_worker() {
    let node = TestNode::start(|| Patient).await;
    node.publish(dose("ann", 1)).await;
    let is_old = |tree: &SupervisorInfo| {
        let running = &child(tree, "worker 0").running;
        running.as_ref().is_some_and(|running| running.running_ms >= 2_000)
    };
    let tree = tree_when(&node, "patient", is_old).await;
    let worker = child(&tree, "worker 0");
    let running = worker.running.as_ref().expect("`is_old` checked it");
    assert_eq!((running.topic.as_str(), running.offset, running.attempt), ("doses", 0, 1));
    assert_eq!((running.kind.as_str(), worker.in_flight), ("dose.given.v1", 1));
    assert_eq!(worker.blocked_ms, None, "a handler that awaits blocks no thread");
    CONTINUE.notify_one();
    node.wait_until_settled("patient").await;
    tree_when(&node, "patient", |tree| child(tree, "worker 0").running.is_none()).await;
}
