//! A plain ractor actor as a supervised child, while it crashes, hangs or cannot start.

use std::cell::{Cell, RefCell};
use std::future::pending;

use tidings::api::WorkersState;
use tidings::prelude::*;
use tidings::ractor::{self, Actor, ActorProcessingErr, ActorRef, RpcReplyPort};
use tidings::testkit::TestNode;
use tidings_admin::NodeInternals;
use tidings_types::name::GroupName;
use tokio::time::sleep;

thread_local! {
    static IS_DATABASE_DOWN: Cell<bool> = const { Cell::new(false) };
    /// What the actors of this test have done.
    static DONE: RefCell<Vec<&'static str>> = const { RefCell::new(Vec::new()) };
}

#[derive(Event, Serialize, Deserialize, Clone, Copy, PartialEq)]
#[event(topic = "jobs", type = "job.v1", unordered)]
enum Job {
    Good,
    /// Its handler waits a second before it calls the actor.
    Late,
    Poison,
    Hang,
    NoReply,
}

struct Clerk;

struct Work(Job, RpcReplyPort<()>);

impl ractor::Message for Work {}

impl Actor for Clerk {
    type Msg = Work;
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<Work>, (): ()) -> Result<(), ActorProcessingErr> {
        if IS_DATABASE_DOWN.get() { Err("no database".into()) } else { Ok(()) }
    }

    async fn handle(
        &self,
        _: ActorRef<Work>,
        Work(job, reply): Work,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        sleep(20.millis()).await;
        match job {
            Job::Good | Job::Late => DONE.with_borrow_mut(|done| done.push("job")),
            Job::Poison => panic!("poisoned"),
            Job::Hang => pending().await,
            Job::NoReply => return Ok(()),
        }
        Ok(reply.send(())?)
    }

    async fn post_stop(&self, _: ActorRef<Work>, (): &mut ()) -> Result<(), ActorProcessingErr> {
        DONE.with_borrow_mut(|done| done.push("post_stop"));
        Ok(())
    }
}

/// Each event has one attempt, so any unjust blame shows as a dead letter.
struct Office;

impl Service for Office {
    const NAME: &'static str = "office";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let retry = Retry::exponential(1.secs()..=1.secs()).attempts(1);
        plan.actor("clerk", |_| (Clerk, ())).on(Self::job.retry(retry))
    }
}

impl Office {
    async fn job(&mut self, job: Job, cx: &mut Cx) -> Handled {
        if job == Job::Late {
            sleep(1.secs()).await;
        }
        cx.actor::<Clerk>().call(|reply| Work(job, reply)).await
    }
}

async fn errors_after(node: &TestNode, jobs: &[Job]) -> Vec<String> {
    node.publisher().publish_all(jobs).await.expect("the node runs");
    node.wait_until_settled("office").await;
    node.dead_letters().await.into_iter().map(|dead| dead.message).collect()
}

#[tokio::test(start_paused = true)]
async fn a_poison_message_costs_its_neighbours_no_attempt() {
    let node = TestNode::start(|| Office).await;
    let mut jobs = [Job::Good; 20];
    jobs[2] = Job::Poison;
    assert_eq!(errors_after(&node, &jobs).await, ["actor clerk crashed: poisoned"]);
    assert_eq!(DONE.take().len(), 19);
}

#[tokio::test(start_paused = true)]
async fn an_event_without_a_reply_is_not_acknowledged() {
    let node = TestNode::start(|| Office).await;
    let errors = errors_after(&node, &[Job::NoReply]).await;
    assert_eq!(errors, ["actor clerk dropped the reply port without replying"]);
}

#[tokio::test(start_paused = true)]
async fn a_stuck_actor_is_restarted() {
    let node = TestNode::start(|| Office).await;
    assert_eq!(errors_after(&node, &[Job::Hang]).await.len(), 1);
    assert_eq!(errors_after(&node, &[Job::Good]).await.len(), 1);
    assert_eq!(DONE.take(), ["job"]);
    let clerk = node.admin().services().list().remove(0).children.remove(0);
    assert!(clerk.last_reason.unwrap().starts_with("stuck"));
}

/// The crash makes all three events retry, so the good one queues behind a retry that hangs.
#[tokio::test(start_paused = true)]
async fn a_hanging_retry_does_not_time_out_its_neighbours() {
    let node = TestNode::start(|| Office).await;
    assert_eq!(errors_after(&node, &[Job::Poison, Job::Hang, Job::Good]).await.len(), 2);
    assert_eq!(DONE.take(), ["job"]);
}

#[tokio::test(start_paused = true)]
async fn any_erasure_redacts_the_reason_for_a_crash() {
    let node = TestNode::start(|| Office).await;
    errors_after(&node, &[Job::Poison]).await;
    let is_shown = || format!("{:?}", node.admin().services().list()).contains("poisoned");
    assert!(is_shown());
    node.handle().forget_erased(1, &|_| false);
    assert!(!is_shown());
}

#[tokio::test(start_paused = true)]
async fn events_wait_while_the_actor_cannot_start() {
    IS_DATABASE_DOWN.set(true);
    let node = TestNode::start(|| Office).await;
    node.publish(Job::Good).await;
    sleep(10.mins()).await;
    let problems = node.admin().health().status().await.unwrap().problems;
    assert!(format!("{problems:?}").contains("no database"), "{problems:?}");
    IS_DATABASE_DOWN.set(false);
    assert!(errors_after(&node, &[Job::Good]).await.is_empty());
    assert_eq!(DONE.take(), ["job", "job"]);
}

#[tokio::test(start_paused = true)]
async fn the_actor_stops_gracefully_after_the_workers() {
    let node = TestNode::start(|| Office).await;
    node.publish(Job::Late).await;
    sleep(500.millis()).await;
    node.admin().services().restart(&GroupName::new("office").unwrap()).await.unwrap();
    sleep(2.secs()).await;
    assert_eq!(DONE.take(), ["job", "post_stop"]);
    node.stop().await;
    assert_eq!(DONE.take(), ["post_stop"]);
}

/// The crash happens in one process, and each node must show it.
#[tokio::test(start_paused = true)]
async fn every_node_shows_the_whole_tree() {
    let office = || TestNode::builder().service(|| Office);
    let mut cluster = office().start_cluster(3).await;
    let credential = cluster.create_credential("office", &["office=jobs"], &[]).await;
    let _instance = cluster.start_instance(&credential, office()).await.unwrap();
    errors_after(cluster.node(1), &[Job::Poison]).await;
    sleep(5.secs()).await;
    for node in cluster.running() {
        let tree = node.admin().services().supervision_tree(None).await.unwrap();
        assert_eq!(tree.iter().map(|one| &one.node).collect::<Vec<_>>(), ["n1", "n2", "n3", "i1"]);
        assert!(tree.iter().all(|one| one.children[0].name == "actor clerk"), "{tree:?}");
        let mut reasons = tree.iter().filter_map(|one| one.children[0].last_reason.as_deref());
        assert_eq!(reasons.next(), Some("poisoned"));
    }
    cluster.crash(3).await;
    let tree = cluster.node(1).admin().services().supervision_tree(None).await.unwrap();
    assert_eq!(tree[2].state, WorkersState::Unreachable);
}
