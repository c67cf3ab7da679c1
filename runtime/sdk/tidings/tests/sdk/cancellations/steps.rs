//! A cancelled job with steps compensates exactly once, whichever node leads.

use std::future::pending;

use tidings::api::ProblemKind;
use tidings::prelude::*;
use tidings::testkit::{TestNode, TestNodeBuilder};
use tidings_admin::error::SeekError;
use tidings_admin::{DeadLetterSelection, NodeInternals, SeekTo};
use tidings_types::name::{GroupName, TopicName};
use tokio::time::sleep;

use super::{Booked, Calls, JOBS};

const CHARGE: u32 = 1;
const SHIP: u32 = 2;
const REFUND: u32 = 3;
const REACTION: u32 = 4;

struct Checkout(Calls);

impl Service for Checkout {
    const NAME: &'static str = JOBS;

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::booked.timeout(1.hours())).on_dead_letter(Self::react)
    }
}

impl Checkout {
    async fn booked(&mut self, _: Booked, cx: &mut Cx) -> Handled {
        cx.step("charge", |_| call(&self.0, CHARGE)).await?;
        let shipped = cx.step("ship", |_| call(&self.0, SHIP)).await;
        if shipped.is_err() {
            cx.step("refund", |_| call(&self.0, REFUND)).await?;
        }
        shipped
    }

    async fn react(&mut self, _: Booked, _: &FinalError, _: &mut Cx) -> Handled {
        call(&self.0, REACTION).await
    }
}

async fn call(calls: &Calls, number: u32) -> Handled {
    calls.add(number);
    match number {
        SHIP => pending().await,
        REFUND => sleep(5.secs()).await,
        _ => {}
    }
    Ok(())
}

fn checkout(calls: &Calls) -> TestNodeBuilder {
    let calls = calls.clone();
    TestNode::builder().service(move || Checkout(calls.clone()))
}

#[tokio::test(start_paused = true)]
async fn a_compensation_survives_a_failover_and_runs_no_reaction() {
    let calls = Calls::default();
    let mut cluster = TestNode::builder().start_cluster(3).await;
    let worker = cluster.create_credential("worker", &["jobs=jobs"], &[]).await;
    let _instance = cluster.start_instance(&worker, checkout(&calls)).await.unwrap();
    let job = cluster.publish(Booked { key: "ann".to_owned() }).await;
    calls.wait_for(SHIP).await;
    let leader = cluster.leader().await;
    let cancelled = cluster.node(leader).cancel_event(JOBS, &job).await;
    assert_eq!(cancelled.outcome, CancelOutcome::Cancelling);
    calls.wait_for(REFUND).await;
    cluster.crash(leader).await;

    cluster.wait_until_settled(JOBS).await;
    assert_eq!(calls.all(), [CHARGE, SHIP, REFUND]);
    assert!(cluster.dead_letters().await.is_empty());
}

#[tokio::test]
async fn an_operator_can_end_a_running_compensation() {
    let calls = Calls::default();
    let node = checkout(&calls).start().await;
    let job = node.publish(Booked { key: "ann".to_owned() }).await;
    calls.wait_for(SHIP).await;
    node.cancel_event(JOBS, &job).await;
    calls.wait_for(REFUND).await;
    assert_eq!(node.cancel_event(JOBS, &job).await.outcome, CancelOutcome::Cancelling);
    let forced = node.force_cancel_event(JOBS, &job).await;
    assert_eq!((forced.outcome, forced.was_running), (CancelOutcome::Cancelled, true));
}

#[tokio::test(start_paused = true)]
async fn a_cancellation_that_does_not_finish_becomes_a_problem() {
    let calls = Calls::default();
    let node = checkout(&calls).start().await;
    node.fail_step("refund").during(1.hours());
    let job = node.publish(Booked { key: "ann".to_owned() }).await;
    calls.wait_for(SHIP).await;
    node.cancel_event(JOBS, &job).await;
    let problem = async || {
        let problems = node.admin().health().status().await.unwrap().problems;
        problems.into_iter().find(|it| it.kind == ProblemKind::StuckCancellation)
    };
    assert_eq!(problem().await, None);
    sleep(185.secs()).await;
    assert!(problem().await.unwrap().detail.contains("The first is jobs@0."));
    node.force_cancel_event(JOBS, &job).await;
    assert_eq!(problem().await, None);
}

#[tokio::test(start_paused = true)]
async fn a_replay_is_rejected_until_a_dead_letter_has_compensated() {
    let calls = Calls::default();
    let node = checkout(&calls).start().await;
    node.fail_step("refund").fatal().times(1);
    let job = node.publish(Booked { key: "ann".to_owned() }).await;
    calls.wait_for(SHIP).await;
    node.cancel_event(JOBS, &job).await;
    node.wait_until_settled(JOBS).await;

    let group = GroupName::new(JOBS).unwrap();
    let topic = TopicName::new(JOBS).unwrap();
    let admin = node.admin();
    let seek = |dry_run| admin.seeks().seek(&group, &topic, SeekTo::Start, dry_run);
    assert!(matches!(seek(false).await, Err(SeekError::UnfinishedCompensation { .. })));
    admin.dead_letters().redrive(&group, DeadLetterSelection::All).await.unwrap();
    calls.wait_for(REFUND).await;
    assert!(matches!(seek(true).await, Err(SeekError::UnfinishedCompensation { .. })));
    node.wait_until_settled(JOBS).await;
    assert_eq!(seek(false).await.unwrap().cancelled, 1);
}
