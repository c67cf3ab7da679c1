//! The members of the cluster as the replica knows them, and a change of them from its proposal to its reply.

use std::collections::{BTreeMap, BTreeSet};

use tidings_types::effect::CommandReply;
use tidings_types::id::{NodeId, Token};
use tidings_types::offset::EntryId;

use super::{ChangeInFlight, Replica};
use crate::followers::MemberStatus;
use crate::interface::{Output, ProposeRefused};
use crate::membership::{MembershipChange, is_member};
use crate::membership_plan::RemovalRefused;
use crate::wire;

impl Replica {
    /// Whether this replica is a voter or learner, as far as it knows.
    pub fn is_member(&self) -> bool {
        is_member(self.consensus.conf(), self.node)
    }

    /// Whether this replica votes, as far as it knows.
    pub fn is_voter(&self) -> bool {
        self.consensus.is_voter(self.node.get().into())
    }

    /// The members of the cluster as far as this replica knows, and whether each member votes.
    /// During a change, these are the voters before it.
    pub fn members(&self) -> BTreeMap<NodeId, bool> {
        let conf = self.consensus.conf();
        let is_changing = !conf.voters_outgoing.is_empty();
        let voters = if is_changing { &conf.voters_outgoing } else { &conf.voters };
        let all = conf.learners.iter().chain(&conf.voters).chain(voters);
        all.map(|node| (wire::node(*node), voters.contains(node))).collect()
    }

    /// How each member is doing, this replica included. Empty unless it leads.
    pub fn member_statuses(&self) -> Vec<MemberStatus> {
        if self.is_leader { self.consensus.member_statuses() } else { Vec::new() }
    }

    /// The nodes that were members and were removed for good.
    pub fn removed(&self) -> impl Iterator<Item = NodeId> {
        let conf = self.consensus.conf();
        let removed = self.consensus.removed();
        // Until the end of the change is on disk, their votes are needed.
        let is_over = self.consensus.is_change_stored();
        let is_free = move |id: &&u64| is_over && !conf.voters_outgoing.contains(id);
        removed.iter().filter(is_free).map(|id| wire::node(*id))
    }

    /// The smallest id that is larger than the id of every present and former member.
    pub fn next_node(&self) -> NodeId {
        let conf = self.consensus.conf();
        let removed = self.consensus.removed();
        let members = conf.voters.iter().chain(&conf.learners).chain(removed);
        let newest = members.max().map_or(self.node, |&id| wire::node(id));
        NodeId::new(newest.max(self.node).get() + 1)
    }

    /// The next change by which nodes that want to join become members of the cluster, if this
    /// replica leads.
    pub fn growth(&self, joining: &BTreeSet<NodeId>) -> Option<MembershipChange> {
        let may_change = self.is_leader && self.change_in_flight.is_none();
        may_change.then(|| self.consensus.nodes().growth(joining)).flatten()
    }

    /// The change that removes these nodes for good, if this replica leads. A learner can take over
    /// their vote.
    ///
    /// # Errors
    /// If the cluster could not go on without them.
    pub fn removal(
        &self,
        nodes: &[NodeId],
        successor: Option<NodeId>,
    ) -> Result<MembershipChange, RemovalRefused> {
        if self.change_in_flight.is_some() {
            return Err(RemovalRefused::Busy);
        }
        self.consensus.nodes().removal(nodes, successor)
    }

    pub(super) fn change(
        &mut self,
        token: Token,
        change: &MembershipChange,
        out: &mut Vec<Output>,
    ) {
        let is_valid = change.is_valid(self.node) && self.consensus.can_become_voters(change);
        let reason = if !self.is_leader {
            ProposeRefused::NotLeader
        } else if self.change_in_flight.is_some() || !is_valid {
            ProposeRefused::ChangeNotPossible
        } else if let Some(entry) = self.consensus.propose_change(change) {
            self.change_in_flight = Some(ChangeInFlight { entry, token });
            return;
        } else {
            ProposeRefused::Busy
        };
        out.push(Output::ProposalRefused { token, reason });
    }

    /// Records that the entry of a membership change was applied, or the entry that ends a joint configuration. If the
    /// change was invalid, raft-rs has replaced it by an empty entry.
    pub(super) fn change_applied(&mut self, applied: EntryId, is_valid: bool) {
        let Some(ChangeInFlight { entry, token }) = self.change_in_flight else { return };
        if is_valid && applied.index >= entry.index {
            self.change_in_flight = Some(ChangeInFlight { entry: applied, token });
        } else if applied == entry {
            self.change_in_flight = None;
            let reason = ProposeRefused::ChangeNotPossible;
            self.replies.push(Output::ProposalRefused { token, reason });
        }
    }

    /// Replies to a membership change as soon as the new voters can do without the old voters.
    pub(super) fn settle_change(&mut self, out: &mut Vec<Output>) {
        let applied = self.applier.applied().index;
        let is_over = |change: &mut ChangeInFlight| {
            change.entry.index <= applied && self.consensus.is_change_over(change.entry.index)
        };
        if let Some(ChangeInFlight { token, .. }) = self.change_in_flight.take_if(is_over) {
            out.push(Output::CommandApplied { token, reply: Ok(CommandReply::Done) });
        }
    }
}
