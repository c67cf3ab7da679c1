//! The replica as leader: when it takes up that role, how it proposes entries, and what it gives up with the role.
//!
//! It reports itself as leader only once an entry of its own term is applied. Then everything that was committed before
//! is applied, too, and cluster time is not behind it.

use tidings_types::id::NodeId;
use tidings_types::offset::EntryId;
use tidings_types::seam::TurnTime;

use super::{ChangeInFlight, Replica};
use crate::interface::{Corruption, Output, ProposeRefused};
use crate::proposal_queue::{report_lost, report_refused};
use crate::wipe_reports::WipeReports;

impl Replica {
    /// Whether this replica leads and no other replica can: a majority has replied to a heartbeat
    /// that was sent less than 250 ms ago (times the timeout factor), and leadership is not being
    /// transferred.
    pub fn has_leader_lease(&self, now: TurnTime) -> bool {
        self.is_leader && self.consensus.has_leader_lease(now.mono)
    }

    /// The best replica for [`Input::TransferLeadership`](crate::Input::TransferLeadership) that is not one of these,
    /// if this replica leads.
    pub fn successor(&self, except: &[NodeId]) -> Option<NodeId> {
        self.consensus.successor(except).filter(|_| self.is_leader)
    }

    /// Checks that the store of a new leader is not ahead of its log. The store has only rows of committed entries, and
    /// the log of a leader has all committed entries.
    pub(super) fn check_store(&self) -> Result<(), Corruption> {
        let is_elected = self.consensus.is_leader() && !self.is_leader;
        let applied = self.applier.applied();
        let newest =
            (is_elected && applied.term == self.consensus.term()).then(|| self.store().newest());
        match newest {
            // A repair can bring rows of a later term to a leader that has not heard of that term yet.
            Some(EntryId { index, term }) if index > applied.index && term <= applied.term => {
                Err(Corruption::StoreAhead { index })
            }
            _ => Ok(()),
        }
    }

    pub(super) fn settle_role(&mut self, now: TurnTime, out: &mut Vec<Output>) {
        let elected = self.consensus.is_leader().then(|| self.consensus.term());
        if self.elected != elected {
            self.leadership_lost(out);
            self.clock.set_leader(false, now);
            self.elected = elected;
        }
        let is_caught_up = Some(self.applier.applied().term) == elected;
        if elected.is_some() && !self.is_leader && is_caught_up {
            self.is_leader = true;
            // The clock already includes entries of earlier terms that this turn has applied.
            self.clock.set_leader(true, now);
            let groups = self.applier.state().groups().snapshots();
            let term = self.consensus.term();
            out.push(Output::RoleChanged { is_leader: true, term, groups });
        }
    }

    /// Proposes waiting sections as entries. Returns whether there were any.
    pub(super) fn propose_entries(&mut self, now: TurnTime, out: &mut Vec<Output>) -> bool {
        if !self.is_leader {
            return false;
        }
        self.manage_space(now);
        let mut has_proposed = false;
        while let Some(sealed) = self.proposals.seal(now.mono) {
            let data = sealed.entry.finish(self.node, self.clock.read_ms(now), now.wall_ms);
            let Some(id) = self.consensus.propose(data) else {
                // Leadership is being transferred.
                report_refused(sealed.recipients, ProposeRefused::Busy, out);
                self.checkpoints.leadership_lost();
                self.proposed_quotas = None;
                self.proposed_scale = None;
                self.wipe_reports = WipeReports::default();
                break;
            };
            self.proposals.appended(id, sealed.n_bytes, sealed.recipients);
            has_proposed = true;
        }
        has_proposed
    }

    /// Gives up all work of a leader, because leadership has ended, or another term has started without a turn in
    /// between.
    pub(super) fn leadership_lost(&mut self, out: &mut Vec<Output>) {
        report_lost(self.proposals.clear(), out);
        self.quotas_due = Default::default();
        self.proposed_quotas = None;
        self.proposed_scale = None;
        self.wipe_reports = WipeReports::default();
        self.checkpoints.leadership_lost();
        if let Some(ChangeInFlight { token, .. }) = self.change_in_flight.take() {
            out.push(Output::ProposalUnknown { token });
        }
        if self.is_leader {
            self.is_leader = false;
            let term = self.elected.unwrap_or_default();
            let groups = Vec::new();
            out.push(Output::RoleChanged { is_leader: false, term, groups });
        }
    }
}
