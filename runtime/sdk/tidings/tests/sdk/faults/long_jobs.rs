//! A long job shows its progress, and does not look stuck while it makes any.

use tidings::api::{DeliveryState, ProblemKind, WaitReason, WorkPart, WorkState};
use tidings::prelude::*;
use tidings::testkit::TestNode;
use tidings_admin::NodeInternals;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::Offset;
use tokio::time::sleep;

use super::{Dose, dose};

/// Takes a second for each unit of a dose, and reports its progress unless the dose is for `mute`.
struct Drip;

impl Service for Drip {
    const NAME: &'static str = "drip";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(2).on(Self::dose.timeout(10.mins()))
    }
}

impl Drip {
    async fn dose(&mut self, dose: Dose, cx: &mut Cx) -> Handled {
        for done in 0..dose.number {
            if dose.who != "mute" {
                cx.progress_message("dripping");
                cx.progress(done.into(), dose.number.into());
            }
            sleep(1.secs()).await;
        }
        Ok(())
    }
}

/// A node that has run a job of 20 s for 15 s, with 25 events of its key behind it.
async fn in_a_long_job(who: &str) -> TestNode {
    let node = TestNode::start(|| Drip).await;
    node.publish(dose(who, 20)).await;
    for _ in 0..25 {
        node.publish(dose(who, 0)).await;
    }
    sleep(15.secs()).await;
    node
}

async fn has_hot_key(node: &TestNode) -> bool {
    let problems = node.admin().health().status().await.expect("the node runs").problems;
    problems.iter().any(|it| it.kind == ProblemKind::HotKey)
}

#[tokio::test(start_paused = true)]
async fn a_job_is_shown_while_it_runs_and_when_it_is_done() {
    let node = in_a_long_job("ann").await;
    let name = GroupName::new("drip").unwrap();
    let work = node.admin().work().list(&name, None, 1).await.unwrap();
    assert_eq!((work.counts.running, work.counts.waiting), (1, 25));
    let [running, waiting] = &work.items[..] else { panic!("{work:?}") };
    assert_eq!((&running.state, running.attempt), (&WorkState::Running, Some(1)));
    assert!(running.duration_ms.unwrap() >= 14_000, "{running:?}");
    let progress = running.progress.clone().unwrap();
    assert_eq!((progress.total, progress.message.as_deref()), (Some(20.into()), Some("dripping")));
    let wait = waiting.waits_for.clone().unwrap();
    assert_eq!((wait.reason, wait.offset), (WaitReason::EarlierEvent, Some(0)));
    let doses = TopicName::new("doses").unwrap();
    let history = node.admin().deliveries().history_at(&doses, Offset::ZERO, false).await.unwrap();
    assert_eq!(history.services[0].state, DeliveryState::Running);
    assert!(!has_hot_key(&node).await);

    node.admin().groups().pause(&name).await.unwrap();
    sleep(6.secs()).await;
    let done = node.admin().work().list(&name, Some(WorkPart::Done), 1).await.unwrap().items;
    assert!(done[0].duration_ms.unwrap() >= 20_000, "{done:?}");
    let waiting = node.admin().work().list(&name, Some(WorkPart::Waiting), 1).await.unwrap().items;
    assert_eq!(waiting[0].waits_for.as_ref().unwrap().reason, WaitReason::Paused);
}

#[tokio::test(start_paused = true)]
async fn a_job_without_progress_holds_up_its_key_as_a_problem() {
    assert!(has_hot_key(&in_a_long_job("mute").await).await);
}

/// Takes a minute for a batch of doses, of which it reports the first half.
struct Infusion;

impl Service for Infusion {
    const NAME: &'static str = "infusion";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(1).on(Self::doses.timeout(10.mins()))
    }
}

impl Infusion {
    async fn doses(&mut self, _: Batch<Dose>, cx: &mut BatchCx) -> Handled {
        cx.progress(30, 60);
        sleep(60.secs()).await;
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn the_progress_of_a_batch_is_shown_at_each_of_its_events() {
    let node = TestNode::start(|| Infusion).await;
    node.publisher().publish_all(&["ann", "bob", "cy"].map(|who| dose(who, 1))).await.unwrap();
    sleep(15.secs()).await;
    let name = GroupName::new("infusion").unwrap();
    let work = node.admin().work().list(&name, Some(WorkPart::Running), 10).await.unwrap();
    assert!(work.items.len() > 1, "{work:?}");
    for item in work.items {
        assert_eq!(item.progress.and_then(|it| it.done), Some(30.into()));
    }
}
