//! A failing event is finished or visibly paused, also if it is a timer or has started a step.

mod orders;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use tidings::api::{ProblemKind, TimerState};
use tidings::prelude::*;
use tidings::testkit::TestNode;
use tidings_admin::{NodeInternals, RetrySelection};
use tidings_types::id::GroupId;
use tidings_types::layout::command::{Command, PoisonEvent};
use tidings_types::name::GroupName;
use tokio::time::sleep;

#[derive(Event, Serialize, Deserialize, Clone, Debug)]
#[event(topic = "bills", type = "bill.due.v1", key = key)]
struct Bill {
    key: String,
    action: Action,
}

#[derive(Serialize, Deserialize, Clone, Copy, Debug)]
enum Action {
    ChargeInStep,
    ChargeWithBackoff,
    ChargeInTimer,
    FatalTimer,
    /// Runs a step, and then leaves a result that cannot be stored while the bank is down.
    Unstorable,
}

/// Counts each key's charges.
struct Billing {
    is_down: Arc<AtomicBool>,
}

impl Stateful for Billing {
    type State = u32;
}

impl Service for Billing {
    const NAME: &'static str = "billing";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        // Twenty attempts would take about 100 s.
        let retry = Retry::exponential(10.secs()..=10.secs());
        plan.on(Self::bill.retry(retry)).on(Self::fire.retry(retry))
    }
}

impl Billing {
    fn charge(&self) -> Handled {
        if self.is_down.load(Relaxed) {
            Err(Failure::retryable("the bank is down"))
        } else {
            Ok(())
        }
    }

    async fn bill(&mut self, n_charges: &mut u32, bill: Bill, cx: &mut StateCx) -> Handled {
        match bill.action {
            Action::ChargeInTimer => cx.set_timer("charge", 1.millis()),
            Action::FatalTimer => cx.set_timer("fatal", 1.millis()),
            Action::ChargeInStep => {
                cx.step("charge", |_| async { self.charge() }).await?;
                *n_charges += 1;
            }
            Action::ChargeWithBackoff => {
                let charge = cx.step("charge", |_| async { self.charge() });
                charge.backoff(10.secs(), 10.secs()).await?;
                *n_charges += 1;
            }
            Action::Unstorable => {
                cx.step("reserve", |_| async { Handled::Ok(()) }).await?;
                if self.charge().is_err() {
                    cx.set_timer("", 1.secs());
                }
                *n_charges += 1;
            }
        }
        Ok(())
    }

    async fn fire(&mut self, n_charges: &mut u32, timer: Timer, _: &mut StateCx) -> Handled {
        if timer.name() == "fatal" {
            return Err(Failure::fatal("the account is closed"));
        }
        self.charge()?;
        *n_charges += 1;
        Ok(())
    }
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "bills", type = "bill.due.v2", key = key)]
struct NewBill {
    key: String,
}

/// A later release, which has dropped the first version of bills.
struct NewBilling;

impl Stateful for NewBilling {
    type State = u32;
}

impl Service for NewBilling {
    const NAME: &'static str = "billing";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::bill)
    }
}

impl NewBilling {
    async fn bill(&mut self, _: &mut u32, _: NewBill, _: &mut StateCx) -> Handled {
        Ok(())
    }
}

/// A node whose bank is down, with one key for each action.
struct Outage {
    node: TestNode,
    is_down: Arc<AtomicBool>,
    n_keys: usize,
}

impl Outage {
    async fn start(actions: &[Action]) -> Self {
        let is_down = Arc::new(AtomicBool::new(true));
        let shared = Arc::clone(&is_down);
        let node = TestNode::start(move || Billing { is_down: Arc::clone(&shared) }).await;
        for (key, &action) in actions.iter().enumerate() {
            node.publish(Bill { key: key.to_string(), action }).await;
        }
        sleep(2.secs()).await;
        Self { node, is_down, n_keys: actions.len() }
    }

    /// The detail and the error of this problem, if the status has it.
    async fn problem(&self, kind: ProblemKind) -> Option<String> {
        let status = self.node.admin().health().status().await.expect("the node answers");
        let problem = status.problems.into_iter().find(|it| it.kind == kind)?;
        Some(format!("{} {:?}", problem.detail, problem.error))
    }

    async fn end_with_one_charge_each(self) {
        self.is_down.store(false, Relaxed);
        self.node
            .admin()
            .groups()
            .retry_now(&billing(), RetrySelection::All)
            .await
            .expect("the service exists");
        self.node.wait_until_settled("billing").await;
        for key in 0..self.n_keys {
            assert_eq!(self.node.state::<Billing>(key).await, Some(1), "key {key}");
        }
    }
}

fn billing() -> GroupName {
    GroupName::new("billing").expect("the name is valid")
}

#[tokio::test(start_paused = true)]
async fn steps_and_timers_outlast_twenty_attempts_and_become_a_problem() {
    let actions = [Action::ChargeInStep, Action::ChargeWithBackoff, Action::ChargeInTimer];
    let outage = Outage::start(&actions).await;
    sleep(30.secs()).await;
    assert_eq!(outage.problem(ProblemKind::StuckWork).await, None);
    sleep(160.secs()).await;
    let problem = outage.problem(ProblemKind::StuckWork).await.unwrap();
    assert!(problem.starts_with("3 events") && problem.contains("the bank is down"), "{problem}");
    assert_eq!(outage.problem(ProblemKind::PausedKeys).await, None);
    outage.end_with_one_charge_each().await;
}

#[tokio::test(start_paused = true)]
async fn an_unstorable_result_after_a_step_pauses_its_key() {
    let outage = Outage::start(&[Action::Unstorable]).await;
    assert!(outage.problem(ProblemKind::PausedKeys).await.is_some());
    outage.end_with_one_charge_each().await;
}

#[tokio::test(start_paused = true)]
async fn three_crashes_after_a_step_pause_its_key() {
    let outage = Outage::start(&[Action::ChargeInStep]).await;
    let handle = outage.node.handle();
    let group = GroupId::new(1);
    let failed = handle.read_state(move |state| state.subscriptions().failing(group).next());
    let failed = failed.await.unwrap().unwrap();
    let crash =
        |n_crashes| PoisonEvent { group, topic: failed.topic, offset: failed.offset, n_crashes };
    handle
        .run(Command::ReportCrash {
            events: (0..3).map(crash).collect(),
            may_be_late: false,
            client: None,
        })
        .await
        .unwrap();
    sleep(2.secs()).await;
    let problem = outage.problem(ProblemKind::PausedKeys).await.unwrap();
    assert!(problem.contains("3 processes crashed"), "{problem}");
    outage.end_with_one_charge_each().await;
}

#[tokio::test(start_paused = true)]
async fn a_key_shows_which_of_its_timers_are_dead_or_overdue() {
    let outage = Outage::start(&[Action::FatalTimer, Action::ChargeInTimer]).await;
    for (key, expected) in [("0", TimerState::Dead), ("1", TimerState::Overdue)] {
        let info =
            outage.node.admin().keyed_states().get(&billing(), key, None, true).await.unwrap();
        assert_eq!(info.timers[0].state, Some(expected));
    }
}

#[tokio::test(start_paused = true)]
async fn a_step_waits_for_a_release_that_handles_its_event() {
    let mut outage = Outage::start(&[Action::ChargeInStep]).await;
    outage.node =
        TestNode::builder().service(|| NewBilling).start_on(outage.node.stop().await).await;
    sleep(12.secs()).await;
    assert!(outage.problem(ProblemKind::NoHandler).await.is_some());
    assert!(outage.node.dead_letters().await.is_empty());
}
