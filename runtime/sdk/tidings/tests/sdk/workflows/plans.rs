//! Invalid plans fail at startup, and open runs survive hooks and changed plans.

use std::cell::Cell;
use std::panic::catch_unwind;

use tidings::prelude::*;
use tidings::testkit::{TestNode, TestNodeBuilder};

use super::{FLOWS, Nap, Say, Start, Told, listen, outcome, say, start};

type Planner = fn(Plan<Planned>) -> Plan<Planned>;

thread_local! {
    static PLANNER: Cell<Planner> = Cell::new(|plan| plan);
}

/// A service without a state, whose plan each test chooses.
struct Planned;

impl Service for Planned {
    const NAME: &'static str = FLOWS;

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        PLANNER.get()(plan)
    }
}

fn planned(planner: Planner) -> TestNodeBuilder {
    PLANNER.set(planner);
    TestNode::builder().service(|| Planned)
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "flows", type = "flow.start.v2", key = name, reply = String, upgrades = Start)]
struct NewStart {
    name: String,
}

impl From<Start> for NewStart {
    fn from(old: Start) -> Self {
        Self { name: old.key }
    }
}

async fn run(_: &mut Planned, _: Start, wf: &mut Workflow) -> Handled<String> {
    wf.step("call", |_| async { Handled::Ok(()) }).await?;
    listen(wf, "wait").await
}

async fn new_run(_: &mut Planned, start: NewStart, wf: &mut Workflow) -> Handled<String> {
    Ok(format!("{} {}", listen(wf, "wait").await?, start.name))
}

async fn nap(_: &mut Planned, _: Nap, _: &mut Workflow) -> Handled {
    Ok(())
}

async fn batch(_: &mut Planned, _: Batch<Told>, _: &mut BatchCx) -> Handled {
    Ok(())
}

#[test]
fn an_invalid_plan_names_the_alternative() {
    let mistakes: [(Planner, &str); 7] = [
        (|plan| plan.workflow(run).broadcast(), "a broadcast cannot have; move"),
        (|plan| plan.workflow(run).on(batch), "a batch handler cannot have; move"),
        (|plan| plan.workflow(run).database(|_| unreachable!()), "a database cannot have; move"),
        (|plan| plan.workflow(run.receives::<Told>()), "`key = field`"),
        (|plan| plan.workflow(run.receives::<Nap>()).workflow(nap), "separate event type"),
        (|plan| plan.workflow(run.on_max_attempts(DeadLetter)), "remove `on_max_attempts`"),
        (
            |plan| plan.workflow(run.retry(Retry::exponential(1.secs()..=1.secs()))).workflow(nap),
            "share one `retry`",
        ),
    ];
    for (planner, advice) in mistakes {
        let error = catch_unwind(|| planned(planner)).unwrap_err().downcast::<String>().unwrap();
        assert!(error.contains(advice), "{error}");
    }
}

#[test]
#[should_panic(expected = "reserved for workflows")]
fn a_map_cannot_have_a_reserved_name() {
    Map::<u64, u64>::new("tidings.run");
}

#[tokio::test]
async fn a_hook_cannot_swallow_a_failed_activation() {
    async fn swallow(_: Call, next: Next<'_>) -> Handled {
        next.run().await.or(Ok(()))
    }
    let node = planned(|plan| plan.workflow(run.receives::<Say>()).around(swallow)).start().await;
    node.fail_step("call").times(1);
    let run = node.start_workflow(FLOWS, start("ann", "")).await;
    node.publish(say("go")).await;
    assert_eq!(outcome(&run).await, "go");
    assert_eq!(node.step_calls("call"), 2);
}

#[tokio::test]
async fn a_run_waits_for_its_removed_workflow_and_follows_an_upgrade() {
    let node = planned(|plan| plan.workflow(run.receives::<Say>())).start().await;
    for key in ["ann", "bob"] {
        node.publish(start(key, "").with_id(key)).await;
    }
    node.wait_until_settled(FLOWS).await;
    let run_of = |node: &TestNode, key| node.publisher().workflow_run::<Start>(FLOWS, key, key);

    let node =
        planned(|plan| plan.workflow(nap.receives::<Say>())).start_on(node.crash().await).await;
    for key in ["ann", "bob"] {
        node.publish(Say { key: key.into(), text: "hello".into() }).await;
    }
    node.advance(5.secs()).await;
    assert_eq!(run_of(&node, "ann").status().await.unwrap(), RunStatus::Retrying);
    run_of(&node, "bob").force_cancel().await.unwrap();
    assert_eq!(outcome(&run_of(&node, "bob")).await, "cancelled");

    let upgraded = planned(|plan| plan.workflow(new_run.receives::<Say>()));
    let node = upgraded.start_on(node.stop().await).await;
    assert_eq!(outcome(&run_of(&node, "ann")).await, "hello ann");
}
