//! Membership in the consensus: changes, leadership transfers and the leader lease.

use std::collections::BTreeSet;
use std::time::Duration;

use raft::eraftpb::{ConfState, Entry, EntryType};
use raft::{INVALID_ID, Progress};
use tidings_types::id::NodeId;
use tidings_types::limits::LEADER_LEASE;
use tidings_types::offset::{EntryId, LogIndex};

use crate::followers::{MemberStatus, Replication};
use crate::membership::{MembershipChange, MembershipStep, is_majority, is_member};
use crate::membership_plan::Nodes;
use crate::ready::Consensus;
use crate::wire::Leadership;
use crate::{storage, wire};

impl Consensus {
    /// Appends a membership change to the leader's log. raft-rs replaces a change that it refuses
    /// by an entry without data.
    pub(crate) fn propose_change(&mut self, change: &MembershipChange) -> Option<EntryId> {
        let mut entry = Entry::default();
        entry.set_entry_type(EntryType::EntryConfChangeV2);
        let change = change.with_members(&self.raft.store().conf);
        entry.data = storage::protobuf(&change.to_raft());
        entry.context = change.encode().into();
        self.propose_entry(entry)
    }

    /// Applies the committed membership change of this entry. Returns whether it was valid.
    pub(crate) fn apply_change(&mut self, index: LogIndex, change: &MembershipChange) -> bool {
        let members = change.members();
        if self.raft.store().conf.voters.is_empty() && !members.voters.is_empty() {
            self.learn_members(&members);
        }
        let Ok(conf) = self.raft.apply_conf_change(&change.to_raft()) else {
            return false;
        };
        let id = self.raft.raft.id;
        // raft-rs panics at the next commit if its leader is not a member.
        let is_member = self.raft.raft.prs().get(id).is_some();
        if self.is_leader() && !is_member {
            let term = self.raft.raft.term;
            self.raft.raft.become_follower(term, INVALID_ID);
        }
        let store = self.raft.mut_store();
        store.conf = conf;
        store.removed.extend(change.removed());
        self.last_change = index;
        true
    }

    /// Whether the membership change up to this entry is over, and a majority knows that. A voter that
    /// does not know it would ask the old voters to elect it.
    pub(crate) fn is_change_over(&self, index: LogIndex) -> bool {
        let raft = &self.raft.raft;
        let conf = self.conf();
        let knows = |voter: u64| {
            let progress = raft.prs().get(voter);
            if voter == raft.id {
                index <= self.writes.stored_commit()
            } else {
                progress.is_some_and(|it| index.get() <= it.committed_index)
            }
        };
        conf.voters_outgoing.is_empty() && is_majority(conf, knows)
    }

    /// Whether this replica still knows the last membership change when it starts again.
    pub(crate) fn is_change_stored(&self) -> bool {
        self.last_change <= self.writes.stored_commit()
    }

    /// The members, as of the last applied entry.
    pub(crate) fn conf(&self) -> &ConfState {
        &self.raft.store().conf
    }

    /// Nodes that were members. Their ids are never used again.
    pub(crate) fn removed(&self) -> &BTreeSet<u64> {
        &self.raft.store().removed
    }

    /// Lets a new node learn the other members, one after the other: raft-rs refuses several changes of a membership
    /// without voters.
    fn learn_members(&mut self, members: &ConfState) {
        let voters = members.voters.iter().map(|node| (MembershipStep::Voter, *node));
        let learners = members.learners.iter().map(|node| (MembershipStep::Learner, *node));
        // After a snapshot without voters, raft-rs has a placeholder voter.
        let stand_ins = self.raft.raft.prs().conf().to_conf_state().voters;
        let stand_ins = stand_ins.into_iter().filter(|node| !is_member(members, wire::node(*node)));
        let gone = stand_ins.map(|node| (MembershipStep::Gone, node));
        for (step, node) in voters.chain(learners).chain(gone) {
            let change = MembershipChange::new(vec![(step, wire::node(node))]);
            let conf = self.raft.apply_conf_change(&change.to_raft());
            self.raft.mut_store().conf = conf.expect("a new member is always accepted");
        }
    }

    /// The members, as this leader sees them.
    pub(crate) fn nodes(&self) -> Nodes<'_> {
        let raft = &self.raft.raft;
        let store = self.raft.store();
        let is_current = |&(&node, progress): &(&u64, &Progress)| {
            node == raft.id || self.has_log(progress) && self.responds(node)
        };
        let current = raft.prs().iter().filter(is_current).map(|(&node, _)| node).collect();
        Nodes { conf: &store.conf, removed: &store.removed, current }
    }

    /// Whether a member has the whole log except for the entries that are still in this leader's
    /// memory. The member gets these entries within a moment.
    fn has_log(&self, progress: &Progress) -> bool {
        let log = &self.raft.store().log;
        let next = LogIndex::new(progress.matched).next();
        progress.matched > 0 && (log.last_index() < next || log.entry(next).is_some())
    }

    /// How each member is doing, as this leader sees it.
    pub(crate) fn member_statuses(&self) -> Vec<MemberStatus> {
        let nodes: BTreeSet<u64> = self.raft.raft.prs().iter().map(|(&node, _)| node).collect();
        nodes.into_iter().filter_map(|node| self.member(wire::node(node))).collect()
    }

    pub(super) fn member(&self, node: NodeId) -> Option<MemberStatus> {
        let raft = &self.raft.raft;
        let progress = raft.prs().get(node.get().into())?;
        let disk = self.disk_health(node.get().into());
        let is_full = disk.is_full();
        let is_corrupted = disk.is_corrupted;
        if node == self.node {
            return Some(MemberStatus { is_full, is_corrupted, ..MemberStatus::healthy(node) });
        }
        let replication =
            Replication { matched: progress.matched, commit: raft.raft_log.committed };
        let status = self.followers.status(self.term(), node, replication, self.now);
        let is_caught_up = status.is_caught_up && self.has_log(progress);
        Some(MemberStatus { is_full, is_corrupted, is_caught_up, ..status })
    }

    pub(super) fn watch_followers(&mut self) {
        let raft = &self.raft.raft;
        if !self.is_leader() {
            return;
        }
        for (&node, progress) in raft.prs().iter().filter(|(node, _)| **node != raft.id) {
            let replication =
                Replication { matched: progress.matched, commit: raft.raft_log.committed };
            self.followers.tick(self.term(), node, replication, self.now);
        }
    }

    /// Records that a follower has received this many bytes of a snapshot.
    pub(crate) fn snapshot_received(&mut self, node: u64, n_bytes: u64) {
        self.followers.snapshot_received(self.term(), node, n_bytes, self.now);
    }

    /// Whether a node has replied to a recent heartbeat of this leader.
    fn responds(&self, node: u64) -> bool {
        let lease = LEADER_LEASE * self.timeouts.factor();
        self.leader_lease.is_responsive(self.raft.raft.term, node, self.now, lease)
    }

    /// Whether every new voter has received a part of the log. One without any would look like a
    /// node whose directory was wiped.
    pub(crate) fn can_become_voters(&self, change: &MembershipChange) -> bool {
        let progress = self.raft.raft.prs();
        change.new_voters().all(|node| {
            let node = u64::from(node.get());
            self.is_voter(node) || progress.get(node).is_some_and(|progress| progress.matched > 0)
        })
    }

    /// The voter that can take over leadership soonest. It has the most entries among the voters
    /// that respond, have disk space, have found no corruption and have no slow disk.
    pub(crate) fn successor(&self, except: &[NodeId]) -> Option<NodeId> {
        let raft = &self.raft.raft;
        let rank = |&&node: &&u64| {
            let disk = self.disk_health(node);
            let is_full = disk.is_full();
            let is_corrupted = disk.is_corrupted;
            let is_slow = self.syncs.is_far_behind(disk.sync_class);
            let matched = raft.prs().get(node).map(|progress| progress.matched);
            (!is_full, !is_corrupted, !is_slow, matched)
        };
        let others = self.conf().voters.iter().filter(|&&node| {
            node != raft.id && !except.iter().any(|it| node == u64::from(it.get()))
        });
        others.filter(|&&node| self.responds(node)).max_by_key(rank).copied().map(wire::node)
    }

    /// Transfers leadership, if this node leads and the other node is a voter that responds. An
    /// offer without a reply would interrupt the leader lease for a while.
    pub(crate) fn transfer(&mut self, to: NodeId) {
        let to = u64::from(to.get());
        let is_free = self.raft.raft.lead_transferee.is_none();
        if self.is_leader() && self.is_voter(to) && self.responds(to) && is_free {
            self.raft.transfer_leader(to);
        }
    }

    pub(crate) fn has_leader_lease(&self, now: Duration) -> bool {
        let raft = &self.raft.raft;
        let conf = &self.raft.store().conf;
        let lease = LEADER_LEASE * self.timeouts.factor();
        self.is_leader()
            && raft.lead_transferee.is_none()
            && self.leader_lease.is_valid(
                Leadership { node: raft.id, term: raft.term },
                conf,
                now,
                lease,
            )
    }
}
