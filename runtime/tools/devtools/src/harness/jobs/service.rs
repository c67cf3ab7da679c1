//! The service whose jobs call the stand-in bank, in two versions.

use std::io;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tidings::prelude::{Cx, Event, Handled, HandlerExt, Node, Plan, Retry, Service, Units};
use tidings_actors::telemetry::handler_journal::now_us;
use tokio::time::sleep;

use crate::harness::jobs::ledger::{Attempt, Ledger, LedgerEntry, N_STEPS};

/// The group of the service.
pub const GROUP: &str = "verify-jobs";
/// The topic that it reads.
pub const TOPIC: &str = Job::TOPIC;
/// The time to drain. It is shorter than a job, so that a deploy passes half-done jobs to the new version.
pub const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
const CALL_TIME: Duration = Duration::from_millis(20);
const N_WORKERS: usize = 256;
/// The new version takes the steps at this distance, which has no common divisor with their number. So recorded and
/// open steps alternate in a job that the old version has begun.
const STRIDE: u32 = 37;

/// A request for a job.
#[derive(Event, Serialize, Deserialize)]
#[event(topic = "jobs", type = "job.requested.v1", key = number)]
pub(super) struct Job {
    pub(super) number: u64,
}

/// Adds the old or the new version of the service to an instance.
pub fn add_service(node: Node, ledger: Ledger, is_reordered: bool) -> Node {
    node.service(move || Jobs { ledger: ledger.clone(), is_reordered })
}

struct Jobs {
    ledger: Ledger,
    is_reordered: bool,
}

impl Service for Jobs {
    const NAME: &'static str = GROUP;

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let retry = Retry::exponential(20.millis()..=200.millis());
        plan.workers(N_WORKERS).on(Self::job.retry(retry).timeout(10.mins()))
    }
}

impl Jobs {
    async fn job(&mut self, job: Job, cx: &mut Cx) -> Handled {
        let is_reordered = self.is_reordered;
        let attempt = Attempt { job: job.number, began_us: now_us(), is_reordered };
        for turn in 0..N_STEPS {
            let step = step_at(turn, is_reordered);
            let name = format!("charge-{step}");
            let receipt = cx.step(name, |key| self.charge(attempt, step, key)).await?;
            self.ledger.add(&LedgerEntry::Returned { attempt, step, receipt, at_us: now_us() })?;
        }
        Ok(())
    }

    /// Calls the bank, and returns the receipt.
    async fn charge(&self, attempt: Attempt, step: u32, key: String) -> io::Result<u64> {
        let at_us = now_us();
        self.ledger.add(&LedgerEntry::Called { attempt, step, key, at_us })?;
        sleep(CALL_TIME).await;
        Ok(at_us)
    }
}

const fn step_at(turn: u32, is_reordered: bool) -> u32 {
    if is_reordered { N_STEPS - 1 - turn * STRIDE % N_STEPS } else { turn }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_new_version_has_the_same_steps_in_another_order() {
        let [old, mut new] = [false, true].map(|is_reordered| {
            (0..N_STEPS).map(|turn| step_at(turn, is_reordered)).collect::<Vec<_>>()
        });
        assert_ne!(old, new);
        new.sort_unstable();
        assert_eq!(old, new);
    }
}
