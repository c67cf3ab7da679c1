//! Changes of leadership, and snapshots that replace the state.

use tidings_types::offset::{LogIndex, Term};

use crate::apply::Applier;
use crate::interface::{Output, StepTime};
use crate::proposal_results;
use crate::replica::Replica;

impl Replica {
    pub(super) fn settle_role(&mut self, now: StepTime, out: &mut Vec<Output>) {
        let elected = self.consensus.is_leader().then(|| self.consensus.term());
        if self.elected != elected {
            self.leadership_lost(out);
            self.clock.set_leader(false, now);
            self.elected = elected;
        }
        let is_caught_up = Some(self.applier.applied().1) == elected;
        if elected.is_some() && !self.is_leader && is_caught_up {
            self.is_leader = true;
            // The clock already includes entries of earlier terms that this step has applied.
            self.clock.set_leader(true, now);
            let groups = self.applier.state().group_snapshots();
            let term = self.consensus.term();
            out.push(Output::RoleChanged { is_leader: true, term, groups });
        }
    }

    /// Leadership has ended, or another term has started without a step in between.
    pub(super) fn leadership_lost(&mut self, out: &mut Vec<Output>) {
        proposal_results::lost(self.proposals.clear(), out);
        self.checkpoints.leadership_lost();
        if let Some((_, _, token)) = self.change_in_flight.take() {
            out.push(Output::ProposalUnknown { token });
        }
        if self.is_leader {
            self.is_leader = false;
            let (term, groups) = (self.elected.unwrap_or_default(), Vec::new());
            out.push(Output::RoleChanged { is_leader: false, term, groups });
        }
    }

    /// Replaces the log and the state by the log and the state of a snapshot.
    pub(super) fn restore(
        &mut self,
        index: LogIndex,
        term: Term,
        now: StepTime,
        out: &mut Vec<Output>,
    ) {
        self.emit(out);
        let state =
            self.snapshots.take_restored().expect("raft-rs accepts only a received snapshot");
        self.applier = Applier::new(state, term);
        self.checkpoints.restored(index, now.mono);
        self.consensus.log_mut().checkpointed(index);
        let ts_ms = self.applier.state().ts_ms();
        self.clock.observe(ts_ms, now);
        out.push(Output::SnapshotInstalled);
    }
}
