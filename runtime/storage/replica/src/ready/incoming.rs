//! Incoming messages: the checks and records that are made before a message reaches raft-rs.

use bytes::Bytes;
use raft::INVALID_ID;
use raft::eraftpb::{Message, MessageType};
use tidings_types::id::NodeId;
use tidings_types::offset::LogIndex;

use crate::fork_check;
use crate::interface::{Corruption, Output};
use crate::message_check::{self, Heartbeat, LocalState, MessageRejection};
use crate::ready::{Consensus, IgnoredVote};
use crate::wire::{self, Leadership, Lineage};

impl Consensus {
    /// Takes a message from another replica, unless it is impossible.
    pub(crate) fn message(
        &mut self,
        from: NodeId,
        bytes: Bytes,
        out: &mut Vec<Output>,
    ) -> Result<(), Corruption> {
        let (mut message, lineage) = match wire::decode(bytes) {
            Ok(decoded) => decoded,
            Err(malformed) => {
                tracing::warn!(%from, %malformed, "invalid message dropped");
                return Ok(());
            }
        };
        match self.check(from, &message, &lineage) {
            Err(MessageRejection::Corruption(corruption)) => return Err(corruption),
            Err(MessageRejection::Fork) => self.fork_found(from, lineage.committed, out),
            Err(MessageRejection::VoterAhead) => {
                let committed = LogIndex::new(lineage.committed);
                self.ignored_votes.insert(from, IgnoredVote { at_tick: self.n_ticks, committed });
            }
            Err(MessageRejection::Drop(reason)) => {
                tracing::debug!(%from, reason, "message dropped")
            }
            Ok(()) => {
                if !self.history().lacks(lineage.committed, lineage.committed_timeline) {
                    self.forks.remove(&from);
                } else if !wire::is_from_leader(message.get_msg_type()) {
                    // raft-rs would commit an entry of this log that only has the same term.
                    message.commit_term = 0;
                }
                if wire::is_from_leader(message.get_msg_type()) && message.term >= self.term().get()
                {
                    self.catch_up.note_commit(LogIndex::new(lineage.committed), self.now);
                }
                self.accept(message);
            }
        }
        Ok(())
    }

    fn check(
        &self,
        from: NodeId,
        message: &Message,
        lineage: &Lineage,
    ) -> Result<(), MessageRejection> {
        let local_state = self.local_state();
        message_check::check_addresses(&local_state, from.get().into(), message)?;
        if self.must_abstain(message) {
            return Err(MessageRejection::Drop("this replica may have lost entries"));
        }
        fork_check::check(&local_state, self.history(), message, lineage)?;
        message_check::check(&local_state, message)
    }

    pub(super) fn local_state(&self) -> LocalState {
        let raft = &self.raft.raft;
        // A cut can leave an empty log, which is not the sign of a wiped directory then.
        let is_recovering = self.recovery.is_some();
        LocalState {
            node: raft.id,
            term: raft.term,
            last_term: raft.raft_log.last_term(),
            last_index: raft.raft_log.last_index(),
            committed: raft.raft_log.committed,
            has_unwritten: self.has_unwritten(),
            is_leader: self.is_leader(),
            is_lone_voter: self.is_lone_voter(),
            shares_vote: self.is_voter(raft.id) && !self.is_lone_voter(),
            is_voter: is_recovering || self.is_voter(raft.id),
            has_voted: raft.term > 1 || raft.vote != INVALID_ID,
            is_new: self.n_ticks < self.timeouts.election_ticks_min(),
            last_heartbeat: self.last_heartbeat,
        }
    }

    /// Records a fork: a peer has committed the entry at this index, and this log does not have that entry.
    fn fork_found(&mut self, peer: NodeId, index: u64, out: &mut Vec<Output>) {
        if self.forks.insert(peer, LogIndex::new(index)).is_none() {
            tracing::error!(%peer, index, "the peer's log has another history than this one");
        }
        if self.is_leader() {
            self.send_fork_notice(peer, index, out);
        }
    }

    /// Peers with another history, and an entry that each of them has committed and this log lacks.
    pub(crate) fn forks(&self) -> impl Iterator<Item = (NodeId, LogIndex)> {
        self.forks.iter().map(|(&peer, &index)| (peer, index))
    }

    fn accept(&mut self, mut message: Message) {
        let from = message.from;
        let term = message.term;
        let sent = wire::stamp(&message);
        let is_grant = matches!(
            message.get_msg_type(),
            MessageType::MsgRequestVoteResponse | MessageType::MsgRequestPreVoteResponse
        ) && !message.reject;
        if is_grant && self.last_index() == LogIndex::ZERO {
            for grant in self.first_election.grant(message, &self.raft.store().conf) {
                self.step(grant);
            }
            return;
        }
        if self.is_leader() && self.term().get() == term {
            self.followers.answered(self.term(), from, sent, self.now);
        }
        match message.get_msg_type() {
            MessageType::MsgHeartbeat => {
                if let Some(sent) = sent.filter(|_| self.raft.raft.term <= term) {
                    let leader = Leadership { node: from, term };
                    self.last_heartbeat = Some(Heartbeat { leader, sent });
                    self.syncs.set_majority(wire::majority_class(&message));
                }
            }
            MessageType::MsgAppend if !self.has_space_for(&message) => return,
            MessageType::MsgHeartbeatResponse => {
                self.disk_reported(from, wire::disk_health(&message));
                message.context = Bytes::new();
                if let Some(sent) = sent.filter(|_| self.is_leader() && self.term().get() == term) {
                    self.leader_lease.replied(term, from, sent);
                }
            }
            MessageType::MsgAppendResponse if !message.reject => {
                self.limit_window(from, message.index)
            }
            MessageType::MsgRequestPreVote => return self.step_pre_vote(message),
            _ => {}
        }
        self.step(message);
    }

    /// Passes a request for a pre-vote to raft-rs. A pre-vote can commit entries without changing the term. They may
    /// have been committed in the candidate's term, and the leader of an earlier term would take them for a fork.
    fn step_pre_vote(&mut self, request: Message) {
        let committed = self.committed();
        let candidate_term = request.term - 1;
        self.step(request);
        if committed < self.committed() && self.raft.raft.term < candidate_term {
            self.raft.raft.become_follower(candidate_term, INVALID_ID);
        }
    }

    pub(super) fn step(&mut self, message: Message) {
        if let Err(error) = self.raft.step(message) {
            tracing::debug!(%error, "message refused by raft-rs");
        }
    }
}
