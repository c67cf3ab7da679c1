//! Drives the repair of a directory that a start has refused, as a real node does before its replica opens.

use std::sync::Arc;

use tidings_replica::{Output, StartFailure, StartInput, StartRepair};
use tidings_types::id::NodeId;

use crate::event_queue::SimEvent;
use crate::simulation::{MS, SECOND, Simulation};

const TICK_US: u64 = 100 * MS;
/// The share of steps in which the power fails if they write, in percent.
const POWER_FAILURES_PERCENT: u64 = 20;

impl Simulation {
    /// Begins a repair, if one can help. Otherwise returns why the node does not start.
    pub(crate) fn begin_repair(
        &mut self,
        at: usize,
        failure: StartFailure,
    ) -> Result<(), StartFailure> {
        let Some(disk) = self.node(at).disk.clone() else { return Err(failure) };
        let is_alone = self.repair_peers(at).is_empty();
        let options = self.log_options(at);
        let seed = self.rng.number();
        let Some(repair) = StartRepair::begin(Arc::new(disk), options, &failure, is_alone, seed)?
        else {
            return Err(failure);
        };
        let id = self.id(at);
        self.trace.line(self.now_us, || format!("{id} repairs its files: {failure}"));
        self.steps.forget(id);
        self.node_mut(at).repair = Some(repair);
        self.after(0, SimEvent::RepairTick { node: at, start: self.node(at).start });
        Ok(())
    }

    pub(crate) fn tick_repair(&mut self, at: usize, start: u32) {
        if self.node(at).start == start && self.node(at).repair.is_some() && !self.node(at).is_gone
        {
            self.after(TICK_US, SimEvent::RepairTick { node: at, start });
            self.step_repair(at, StartInput::Tick { peers: self.repair_peers(at) });
        }
    }

    pub(crate) fn step_repair(&mut self, at: usize, input: StartInput) {
        let now = self.mono(at);
        let id = self.id(at);
        let Some(disk) = self.node(at).disk.clone() else { return };
        let Some(mut repair) = self.node_mut(at).repair.take() else { return };
        if !self.is_calm && self.rng.percent(POWER_FAILURES_PERCENT) {
            disk.memory().fail_after_torn(self.rng.below(40), self.rng.number());
        }
        let mut out = Vec::new();
        let stepped = repair.turn(now, input, &mut out);
        disk.memory().fail_after(u64::MAX);
        for output in out {
            if let Output::Send { to, bytes } = output {
                self.send_raft(at, to, &bytes);
            }
        }
        match (stepped, repair.repaired()) {
            (Ok(()), None) => self.node_mut(at).repair = Some(repair),
            (Ok(()), Some(parts)) => {
                self.trace.line(self.now_us, || format!("{id} has repaired {parts:?}"));
                self.stats.start_repairs += 1;
                self.start(at);
            }
            (Err(error), _) => {
                self.trace.line(self.now_us, || format!("the repair of {id} has failed: {error}"));
                self.power_failure(at);
                self.after(SECOND, SimEvent::Start(at));
            }
        }
    }

    fn repair_peers(&self, at: usize) -> Vec<NodeId> {
        self.stores().into_iter().filter(|&other| other != at).map(|other| self.id(other)).collect()
    }
}
