//! Outgoing messages: the fields that are added to the messages of raft-rs.
//!
//! - Heartbeats and appends: the last entry that the receiver has acknowledged. If its log is
//!   shorter, it has lost data, and must find that out before it accepts anything or votes.
//! - Vote requests: the same, from the time when this node was leader.
//! - Heartbeats and leadership offers: when they were sent.
//! - All messages of a leader: whether the receiver is a voter.
//! - Heartbeats: how fast the disks of a majority are.
//! - Replies to heartbeats: the health of the disk.
//! - All messages: the [`Lineage`] of this log.

use raft::eraftpb::{Message, MessageType};
use tidings_types::id::NodeId;

use crate::interface::Output;
use crate::ready::Consensus;
use crate::wire::{self, Lineage};

impl Consensus {
    pub(super) fn send(&mut self, messages: Vec<Message>, out: &mut Vec<Output>) {
        for mut message in messages {
            let to = message.to;
            let term = message.term;
            match message.get_msg_type() {
                MessageType::MsgSnapshot => self.want_snapshot(&message),
                MessageType::MsgAppend => {
                    wire::put_voter(&mut message, self.is_voter(to));
                    message.reject_hint = self.acked(to);
                    if let Some(last) = message.entries.last() {
                        let n_bytes =
                            message.entries.iter().map(|entry| wire::body(entry).len()).sum();
                        self.windows.entry(to).or_default().sent(last.index, n_bytes);
                    }
                }
                MessageType::MsgHeartbeat => {
                    wire::put_stamp(&mut message, self.now);
                    wire::put_voter(&mut message, self.is_voter(to));
                    wire::put_majority_class(&mut message, self.syncs.majority());
                    message.index = self.acked(to);
                }
                MessageType::MsgTimeoutNow => {
                    wire::put_stamp(&mut message, self.now);
                    wire::put_voter(&mut message, self.is_voter(to));
                    self.leader_lease.offered(term, to, self.now);
                }
                MessageType::MsgHeartbeatResponse => {
                    wire::put_disk_health(&mut message, self.disk_health(self.raft.raft.id));
                }
                MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
                    message.reject_hint = self.committed_acks(to);
                }
                _ => {}
            }
            // The term has ended while the message waited for the disk. Its receiver would take
            // entries that were committed since then for a fork.
            if term < self.raft.raft.term {
                continue;
            }
            let lineage = self.history().lineage(self.committed().get(), &message);
            let lineage = Lineage { is_lone: self.is_lone_voter(), ..lineage };
            // A snapshot is not sent as one message. Its parts are sent separately.
            if let Some(bytes) = wire::encode(&message, &lineage) {
                out.push(Output::Send { to: wire::node(to), bytes });
            }
        }
    }

    /// Sends the replies to heartbeats among the messages that would wait for the disk, unless the term is not durable
    /// yet. They acknowledge no entry. If they waited, slow disks would cost the leader its lease and then its
    /// leadership, and a follower could not report a sync that never ends.
    pub(super) fn send_heartbeat_replies(
        &mut self,
        waiting: &mut Vec<Message>,
        out: &mut Vec<Output>,
    ) {
        if self.term_job.is_some_and(|job| self.writes.is_pending(job)) {
            return;
        }
        let is_reply = |it: &mut Message| it.get_msg_type() == MessageType::MsgHeartbeatResponse;
        let mut replies: Vec<_> = waiting.extract_if(.., is_reply).collect();
        for reply in &mut replies {
            // The leader takes it for the entries that this replica still knows to be committed after a restart.
            reply.commit = reply.commit.min(self.writes.stored_commit().get());
        }
        self.send(replies, out);
    }

    /// Sets how many messages with entries may be in flight to each follower. raft-rs must not hold unsent ones.
    pub(super) fn limit_windows(&mut self) {
        let followers: Vec<u64> = self.windows.keys().copied().collect();
        followers.into_iter().for_each(|follower| self.limit_window(follower, 0));
    }

    /// Sets that limit for a follower that has acknowledged the entries up to `acked`.
    pub(super) fn limit_window(&mut self, follower: u64, acked: u64) {
        let Some(progress) = self.raft.raft.prs().get(follower) else {
            self.windows.remove(&follower);
            return;
        };
        let window = self.windows.entry(follower).or_default();
        let limit = window.limit(progress.ins.count(), acked, self.followers.is_delayed(follower));
        self.raft.raft.adjust_max_inflight_msgs(follower, limit);
    }

    /// Tells a follower that this leader's log lacks the entry that the follower has committed at
    /// this index.
    pub(super) fn send_fork_notice(&self, to: NodeId, index: u64, out: &mut Vec<Output>) {
        let from = self.raft.raft.id;
        let term = self.raft.raft.term;
        let mut notice = Message { from, to: to.get().into(), term, index, ..Message::default() };
        notice.set_msg_type(MessageType::MsgHeartbeat);
        let lineage =
            Lineage { is_forked: true, is_lone: self.is_lone_voter(), ..Lineage::default() };
        out.extend(wire::encode(&notice, &lineage).map(|bytes| Output::Send { to, bytes }));
    }

    /// The last entry that a follower must have: in this term, everything that it has acknowledged.
    pub(crate) fn acked(&self, node: u64) -> u64 {
        let progress = self.raft.raft.prs().get(node);
        progress.map_or(0, |progress| progress.matched).max(self.committed_acks(node))
    }

    fn committed_acks(&self, node: u64) -> u64 {
        self.acked.get(&node).copied().unwrap_or_default()
    }

    /// Remembers the committed entries that each follower has acknowledged. Such an entry never leaves its log again,
    /// whichever node leads.
    pub(super) fn remember_acks(&mut self) {
        if !self.is_leader() {
            return;
        }
        let committed = self.raft.raft.raft_log.committed;
        for (&node, progress) in self.raft.raft.prs().iter() {
            let known = self.acked.entry(node).or_default();
            *known = progress.matched.min(committed).max(*known);
        }
    }
}
