//! Checkpoints of a replica, and purges up to one of them.

use tidings_types::layout::command::Command;
use tidings_types::offset::{LogIndex, Term};

use super::Replica;
use crate::interface::{DiskTask, Output, StepTime};

impl Replica {
    pub(super) fn checkpoint(
        &mut self,
        (index, term): (LogIndex, Term),
        now: StepTime,
        out: &mut Vec<Output>,
    ) {
        let (purged, _) = self.consensus.log().purged();
        let keep: Vec<_> = self.applier.state().checkpoints().chain([purged]).collect();
        if !self.checkpoints.start(index, keep.clone(), now.mono) {
            return;
        }
        out.push(Output::Run(DiskTask::WriteCheckpoint {
            index,
            term,
            consensus: self.consensus.encode(index),
            state: Box::new(self.applier.state().clone()),
            local: self.consensus.log_mut().local_part(),
            keep,
        }));
    }

    pub(super) fn purge(&mut self, out: &mut Vec<Output>) {
        // A follower that is getting this snapshot needs the entries after it next.
        if self.snapshots.is_sending() {
            return;
        }
        let (purged, _) = self.consensus.log().purged();
        if let Some(index) = self.checkpoints.take_purge(purged) {
            let job = self.consensus.log_mut().purge(index);
            self.checkpoints.purge_started(job.id);
            self.consensus.write(job, out);
        }
    }

    /// Whether a purge waited for scheduled events, and all of them are written again.
    pub(super) fn is_purge_released(&self) -> bool {
        let is_free = |index| self.applier.state().scheduled_before(index).next().is_none();
        self.held_purge.is_some_and(is_free)
    }

    /// Proposes the purge that is due, if there is one.
    pub(super) fn propose_purge(&mut self, now: StepTime) {
        self.held_purge = None;
        let (purged, _) = self.consensus.log().purged();
        let now_ms = self.clock.read_ms(now);
        let purge = self.applier.state().due_purge(&self.retention, now_ms, purged);
        let Some((index, groups)) = purge else { return };
        if self.applier.state().scheduled_before(index).next().is_some() {
            self.held_purge = Some(index);
        } else if self.checkpoints.must_propose_purge(index) {
            self.proposals.admit_own(Command::PurgePast { index, groups }, now.mono);
        }
    }
}
