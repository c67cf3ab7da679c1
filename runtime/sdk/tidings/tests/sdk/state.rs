//! Keyed state and timers, on whole nodes in memory.

mod emitting;
mod erasing;
mod faults;
mod history;
mod keys;
mod maps;
mod outages;
mod passes;
mod patience;
mod rebuilding;
mod rules;
mod timers;
mod versions;

use std::time::Duration;

use tidings::prelude::*;
use tidings::testkit::{TestNode, TestNodeBuilder};
use tidings_admin::NodeInternals;
use tidings_node_core::StateEdit;
use tidings_state_machine::StateTotals;
use tidings_types::name::GroupName;
use tokio::time::sleep;

/// An order to the actor of an account.
#[derive(Event, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[event(topic = "commands", type = "account.told.v1", key = account)]
struct Told {
    account: String,
    steps: Vec<Step>,
}

#[derive(Serialize, Deserialize, Clone, Debug, PartialEq)]
enum Step {
    /// Appends a line to the state.
    Note(String),
    /// Emits the number of lines.
    Emit,
    /// Schedules an order that notes "scheduled".
    TellIn(Duration),
    SetTimer(String, Duration),
    CancelTimer(String),
    ExpireIn(Duration),
    CancelExpiry,
    Delete,
    Sleep(Duration),
    /// Fails until this attempt.
    FailBefore(u32),
    PanicBefore(u32),
    Fatal,
    Skip,
}

#[derive(Event, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[event(topic = "counts", type = "account.counted.v1", key = account)]
struct Counted {
    account: String,
    n_lines: usize,
}

fn told(account: &str, steps: impl Into<Vec<Step>>) -> Told {
    Told { account: account.to_owned(), steps: steps.into() }
}

fn note(line: impl ToString) -> Step {
    Step::Note(line.to_string())
}

fn lines(lines: &[&str]) -> Option<Vec<String>> {
    Some(lines.iter().map(|&line| line.to_owned()).collect())
}

struct Accounts;

impl Service for Accounts {
    const NAME: &'static str = "accounts";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::told).on(Self::timer)
    }
}

impl Stateful for Accounts {
    type State = Vec<String>;
}

impl Accounts {
    async fn told(&mut self, lines: &mut Vec<String>, order: Told, cx: &mut StateCx) -> Handled {
        for step in order.steps {
            match step {
                Step::Note(line) => lines.push(line),
                Step::Emit => {
                    cx.emit(Counted { account: order.account.clone(), n_lines: lines.len() })
                }
                Step::TellIn(delay) => cx.emit_in(delay, told(&order.account, [note("scheduled")])),
                Step::SetTimer(name, delay) => cx.set_timer(name, delay),
                Step::CancelTimer(name) => cx.cancel_timer(name),
                Step::ExpireIn(delay) => cx.expire_in(delay),
                Step::CancelExpiry => cx.cancel_expiry(),
                Step::Delete => cx.delete_state(),
                Step::Sleep(time) => sleep(time).await,
                Step::FailBefore(attempt) if cx.attempt() < attempt => Err("not yet")?,
                Step::PanicBefore(attempt) => assert!(cx.attempt() >= attempt, "not yet"),
                Step::FailBefore(_) => {}
                Step::Fatal => return Err(Failure::fatal("never")),
                Step::Skip => return Err(Failure::skip("not needed")),
            }
        }
        Ok(())
    }

    /// Notes the name of the timer. The timer `again` sets itself again at once, twice.
    async fn timer(&mut self, lines: &mut Vec<String>, timer: Timer, cx: &mut StateCx) -> Handled {
        if cx.now() < timer.due() || timer.key().as_bytes() != cx.key() {
            return Err(Failure::fatal("the timer is early, or has the wrong key"));
        }
        lines.push(timer.name().to_owned());
        match timer.name() {
            "again" if lines.len() < 3 => cx.set_timer("again", Duration::ZERO),
            "skipped" => return Err(Failure::skip("not needed")),
            _ => {}
        }
        Ok(())
    }
}

fn accounts() -> TestNodeBuilder {
    TestNode::builder().service(|| Accounts)
}

/// Publishes an event, waits until the service `S` has settled it, and returns the state of its key.
async fn state_after<S: Service + Stateful>(
    publisher: &Publisher,
    event: impl Event,
) -> Option<S::State> {
    let published = publisher.publish(&event).await.expect("the event is stored");
    publisher.wait_for(S::NAME, &published, 1.hours()).await.expect("the event is settled");
    publisher.state::<S>(event.key()).await.expect("the state can be read")
}

fn group() -> GroupName {
    GroupName::new(Accounts::NAME).expect("the name is valid")
}

async fn totals(node: &TestNode) -> StateTotals {
    let totals = node.handle().read_state(|state| state.group(&group())?.state).await;
    totals.expect("the node runs").expect("the group is stateful")
}

/// Sets or removes a state as an operator would. Returns whether the key had a row.
async fn edit(leader: &TestNode, key: &'static str, state: Option<(u32, &'static str)>) -> bool {
    let handle = leader.handle();
    let id =
        handle.read_state(|state| Some(state.group(&group())?.id)).await.expect("the node runs");
    let edit = StateEdit {
        key: key.into(),
        state: state.map(|(version, json)| (version, json.into())),
        is_erasure: false,
    };
    handle.control().edit_state(id.expect("the group exists"), edit).await.expect("the node leads")
}
