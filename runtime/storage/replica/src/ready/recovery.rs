//! Recovery in the consensus: how a replica that may have lost entries treats messages.
//!
//! After a cut of its log, a replica waits as [`TailRecovery`] says. But any start may use an old
//! copy of the directory, which leaves no trace. So every replica asks for reports in its first
//! seconds, and meanwhile helps to elect only the most up-to-date voter that has answered.

use std::collections::BTreeSet;

use bytes::Bytes;
use raft::INVALID_ID;
use raft::eraftpb::{EntryType, Message, MessageType};
use tidings_types::id::NodeId;
use tidings_types::offset::LogIndex;

use crate::interface::Output;
use crate::membership::MembershipChange;
use crate::ready::Consensus;
use crate::recovery_wire::{self, RecoveryMessage};
use crate::tail_recovery::{LogEnd, ReplicaReport, TailRecovery};
use crate::wire;

/// How long a replica that has started looks for more up-to-date voters, in minimum election timeouts.
const START_TIMEOUTS: usize = 6;

fn send(to: NodeId, message: &RecoveryMessage, out: &mut Vec<Output>) {
    out.push(Output::Send { to, bytes: recovery_wire::encode(message) });
}

impl Consensus {
    /// Starts to recover if the log has a pending tail cut.
    pub(super) fn start_recovery(&mut self) {
        let Some(cut) = self.log().tail_cut().filter(|cut| cut.is_pending) else { return };
        let mut recovery = TailRecovery::new(self.raft.raft.id, self.report(), cut.needs_peer);
        if cut.needs_peer {
            // The lost entries may have promoted them.
            self.conf().learners.iter().for_each(|&learner| recovery.heard_from(learner));
        }
        self.recovery = Some(recovery);
    }

    /// The nodes that this replica waits for, if it is recovering.
    pub(crate) fn awaited(&self) -> Option<Vec<NodeId>> {
        Some(self.recovery.as_ref()?.awaited().into_iter().map(wire::node).collect())
    }

    /// Whether a Raft message of this peer must be ignored, because the replica does not know yet
    /// which promises it may have made.
    pub(crate) fn ignores(&mut self, from: NodeId) -> bool {
        let Some(recovery) = &mut self.recovery else { return false };
        recovery.heard_from(from.get().into());
        recovery.target().is_none()
    }

    fn is_starting(&self) -> bool {
        self.n_ticks < START_TIMEOUTS * self.timeouts.election_ticks_min()
    }

    /// Whether this replica may help to elect a candidate whose log ends here.
    fn may_elect(&self, end: LogEnd) -> bool {
        match &self.recovery {
            Some(recovery) => recovery.target().is_some_and(|target| end >= target),
            None => !self.is_starting() || end >= self.newest_reported,
        }
    }

    pub(super) fn may_campaign(&self) -> bool {
        self.recovery.is_none() && self.may_elect(self.log_end())
    }

    /// Whether a message asks this replica for a vote that it must not give, or to campaign.
    pub(super) fn must_abstain(&self, message: &Message) -> bool {
        match message.get_msg_type() {
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
                !self.may_elect(LogEnd { term: message.log_term, index: message.index })
            }
            MessageType::MsgTimeoutNow => self.recovery.is_some(),
            _ => false,
        }
    }

    /// Asks for reports, if they are needed and it is time for that.
    pub(super) fn ask_for_reports(&self, out: &mut Vec<Output>) {
        let recipients = match &self.recovery {
            _ if !self.n_ticks.is_multiple_of(self.timeouts.heartbeat_ticks()) => return,
            Some(recovery) => recovery.recipients(),
            None if self.is_starting() && self.leader().is_none() => self.possible_voters(),
            None => return,
        };
        for to in recipients.into_iter().map(wire::node).filter(|to| *to != self.node) {
            send(to, &RecoveryMessage::Ask { nonce: self.nonce }, out);
        }
    }

    /// A tick that starts no election. A silent leader is forgotten as usual, because raft-rs
    /// ignores candidates while it has a leader.
    pub(super) fn tick_without_election(&mut self) {
        let raft = &mut self.raft.raft;
        raft.election_elapsed += 1;
        if raft.election_elapsed >= self.timeouts.election_ticks_min() {
            let term = raft.term;
            raft.become_follower(term, INVALID_ID);
        }
    }

    pub(crate) fn recovery_message(&mut self, from: NodeId, bytes: Bytes, out: &mut Vec<Output>) {
        let peer = u64::from(from.get());
        match recovery_wire::decode(bytes) {
            Ok(_) if from == self.node => {}
            Ok(RecoveryMessage::Ask { nonce }) => {
                send(from, &RecoveryMessage::Report { nonce, report: self.report() }, out);
            }
            // The report was meant for an earlier start, and may be older than the lost entries.
            Ok(RecoveryMessage::Report { nonce, .. }) if nonce != self.nonce => {}
            // The sender is a copy from before the cluster grew.
            Ok(RecoveryMessage::Report { report, .. })
                if report.voters.iter().eq([&peer]) && self.local_state().shares_vote => {}
            Ok(RecoveryMessage::Report { report, .. }) => {
                if self.is_voter(peer) {
                    self.newest_reported = self.newest_reported.max(report.end);
                }
                self.update_recovery(|recovery| recovery.add_report(peer, report));
            }
            Ok(RecoveryMessage::Resend { after }) => self.forget_acks(peer, after),
            Err(malformed) => tracing::warn!(%from, %malformed, "invalid message dropped"),
        }
    }

    /// Stops waiting for these nodes.
    pub(crate) fn recover_without(&mut self, nodes: &[NodeId]) {
        self.update_recovery(|recovery| {
            tracing::warn!(
                ?nodes,
                "going on without these nodes; events that only they have are lost"
            );
            recovery.exclude(nodes.iter().map(|node| node.get().into()));
        });
    }

    /// Updates the recovery. When it gets a target, the replica enters the newest term as if it had
    /// voted there, because its vote may have been cut off.
    fn update_recovery(&mut self, update: impl FnOnce(&mut TailRecovery)) {
        let Some(recovery) = &mut self.recovery else { return };
        let had_target = recovery.target().is_some();
        update(recovery);
        if had_target || recovery.target().is_none() {
            return;
        }
        let raft = &mut self.raft.raft;
        if raft.term < recovery.newest_term() {
            raft.become_follower(recovery.newest_term(), INVALID_ID);
        }
        if raft.vote == INVALID_ID {
            raft.vote = raft.id;
        }
    }

    /// Asks a leader that misses acknowledged entries in this log to send them again. Returns `false`
    /// if no cut explains the loss.
    pub(crate) fn request_resend(&self, leader: NodeId, out: &mut Vec<Output>) -> bool {
        if self.recovery.is_some() {
            send(leader, &RecoveryMessage::Resend { after: self.committed().get() }, out);
        }
        self.recovery.is_some()
    }

    /// Ends the recovery once the log has reached its target. There must be no Ready left, so that
    /// the entries are written before the record of that.
    pub(crate) fn settle_recovery(&mut self, out: &mut Vec<Output>) {
        let target = self.recovery.as_ref().and_then(TailRecovery::target);
        if target.is_some_and(|target| self.log_end() >= target) {
            self.recovery = None;
            tracing::info!("the end of the log is recovered; this replica votes again");
            let job = self.log_mut().tail_recovered();
            self.write(job, out);
        }
    }

    fn forget_acks(&mut self, follower: u64, after: u64) {
        self.acked.entry(follower).and_modify(|acked| *acked = after.min(*acked));
        if let Some(progress) = self.raft.raft.mut_prs().get_mut(follower)
            && after < progress.matched
        {
            progress.matched = after;
            progress.become_probe();
        }
    }

    fn log_end(&self) -> LogEnd {
        let log = &self.raft.raft.raft_log;
        LogEnd { term: log.last_term(), index: log.last_index() }
    }

    fn report(&self) -> ReplicaReport {
        // A learner that does not know of its promotion cannot campaign, so a replica that waited for its
        // entries could wait for ever. They were sent before the promotion ended, when a commit
        // still needed a majority of the old voters.
        let raft = &self.raft.raft;
        let can_lead =
            self.is_leader() || self.voters_until(raft.raft_log.committed).contains(&raft.id);
        ReplicaReport {
            term: raft.term,
            end: if can_lead { self.log_end() } else { LogEnd::default() },
            has_leader_lease: self.has_leader_lease(self.now),
            voters: self.possible_voters(),
            applied: raft.raft_log.applied,
        }
    }

    /// The voters, and the nodes that an unapplied change makes voters: it may be committed already.
    fn possible_voters(&self) -> BTreeSet<u64> {
        self.voters_until(self.raft.raft.raft_log.last_index())
    }

    /// The voters, and the nodes that the unapplied changes up to this entry make voters.
    fn voters_until(&self, last: u64) -> BTreeSet<u64> {
        let conf = self.conf();
        let unapplied = (self.raft.raft.raft_log.applied + 1..=last).map(LogIndex::new);
        let changes = unapplied
            .filter_map(|index| self.log().entry(index))
            .filter(|entry| entry.kind != wire::kind_number(EntryType::EntryNormal))
            .filter_map(|entry| MembershipChange::decode(entry.data).ok());
        let mut voters: BTreeSet<_> =
            conf.voters.iter().chain(&conf.voters_outgoing).copied().collect();
        for change in changes {
            voters.extend(change.members().voters);
            voters.extend(change.new_voters().map(|node| u64::from(node.get())));
        }
        voters
    }
}
