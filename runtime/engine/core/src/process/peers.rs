//! Messages from other processes, and this end of the connection to the leader.

use tidings_types::effect::BatchReply;
use tidings_types::id::NodeId;
use tidings_types::seam::TurnTime;
use tidings_types::version::ClusterVersion;

use crate::message::{CommandFailure, Message};
use crate::output::{Note, Output};
use crate::process::leader::{ClusterView, Leader};
use crate::process::{Process, Work};
use crate::selection::HeldSections;
use crate::session::{SessionId, ToMember};

impl<R> Process<R> {
    /// Takes what the replica of this node knows about the cluster now.
    pub const fn set_cluster_view(&mut self, view: ClusterView) {
        self.cluster_view = view;
    }

    /// The highest cluster version to which a node agrees. `None` without a link to it.
    pub fn version_of(&self, peer: NodeId) -> Option<ClusterVersion> {
        self.search.version_of(peer)
    }

    /// The receiver of all messages for the leader. It is this node itself while that leads.
    pub(super) const fn leader_id(&self) -> Option<NodeId> {
        match self.leader() {
            Leader::This => Some(self.node),
            Leader::Peer(leader) => Some(leader),
            Leader::Unknown => None,
        }
    }

    pub(super) fn message(
        &mut self,
        now: TurnTime,
        from: NodeId,
        message: Message,
        out: &mut Vec<Output<R>>,
    ) {
        match message {
            // A node that leads replies to this message itself.
            Message::FindLeader(_) => {
                let leader = self.leader_id().or(self.cluster_view.leader);
                out.push(Output::Send { to: from, message: Message::NotLeader { leader } });
            }
            Message::IsLeader => match self.leader() {
                Leader::Unknown => self.leader_found(now, Leader::Peer(from), out),
                Leader::Peer(leader) if leader == from => {}
                _ => out.push(Output::Send { to: from, message: Message::Disconnect }),
            },
            Message::NotLeader { leader } => {
                if let Some(to) = self.search.redirected(now.mono, from, leader) {
                    out.push(Output::Send { to, message: self.leader_request() });
                }
            }
            Message::Disconnect => self.disconnected(now, from, out),
            message if self.leader() == Leader::Peer(from) => {
                self.leader_message(now, from, message, out);
            }
            // A late message of a connection that has ended.
            _ => {}
        }
    }

    /// Asks a process for the leader, if that is unknown and an attempt is due.
    pub(super) fn find_leader(&mut self, now: TurnTime, out: &mut Vec<Output<R>>) {
        if let Some(to) = self.search.next(now.mono, self.cluster_view.leader) {
            out.push(Output::Send { to, message: self.leader_request() });
        }
    }

    const fn leader_request(&self) -> Message {
        Message::FindLeader(self.cluster_view.committed)
    }

    /// Ends the connection to another process, if that process is the leader.
    pub(super) fn disconnected(&mut self, now: TurnTime, peer: NodeId, out: &mut Vec<Output<R>>) {
        if self.leader() == Leader::Peer(peer) {
            self.leader_lost(now, out);
        }
    }

    /// Resumes all parts, now that this process can reach the leader.
    pub fn leader_found(&mut self, now: TurnTime, leader: Leader, out: &mut Vec<Output<R>>) {
        self.search.found(leader);
        self.producer.set_has_leader(now.mono, true);
        if leader != Leader::This && self.member.shrink_resume(now.mono, out) {
            out.push(Output::Note(Note::OutcomesDropped));
        }
        self.member.start_session(now.mono);
        self.flush_member(out);
        self.send_waiting(now, out);
        self.memberships.retry_now();
        self.join_due_groups(now, out);
    }

    /// Tells all parts that this process can no longer reach the leader, or no longer leads.
    pub fn leader_lost(&mut self, now: TurnTime, out: &mut Vec<Output<R>>) {
        self.search.lost(now.mono);
        self.producer.set_has_leader(now.mono, false);
        self.member.end_session();
        self.sections = HeldSections::default();
        for (token, requester) in self.requests.take_all() {
            self.reply_to(now, token, requester, Err(CommandFailure::Unknown), out);
        }
    }

    /// Handles a message of the leader, which can be this node.
    pub fn leader_message(
        &mut self,
        now: TurnTime,
        leader: NodeId,
        message: Message,
        out: &mut Vec<Output<R>>,
    ) {
        match message {
            Message::BatchReply(reply) => self.batch_replied(now, reply),
            Message::BatchRefused { id, reason } => {
                self.producer.proposal_refused(now.mono, id, reason);
            }
            Message::BatchUnknown { id } => self.producer.proposal_unknown(now.mono, id),
            Message::CommandReply { id, result } => self.reply(now, id, result, out),
            // The own dispatcher runs as delivery work already, and sends only valid messages.
            Message::ToMember { session, message } if leader == self.node => {
                self.pass_to_member(now, session, message, out);
                self.flush_member(out);
            }
            Message::ToMember { session, message } => {
                self.queue_for_member(leader, session, message, out);
            }
            Message::Selection { session, selection } => {
                match self.sections.expand(session, *selection) {
                    Ok(message) => self.queue_for_member(leader, session, message, out),
                    Err(reason) => out.push(Output::CloseLink { peer: leader, reason }),
                }
            }
            Message::ReleaseSections { session, sections } => {
                self.sections.release(session, &sections);
            }
            _ => {}
        }
    }

    fn queue_for_member(
        &mut self,
        leader: NodeId,
        session: SessionId,
        message: ToMember,
        out: &mut Vec<Output<R>>,
    ) {
        match message.check() {
            Ok(()) => self.work.push_back(Work::FromLeader(session, message)),
            Err(reason) => out.push(Output::CloseLink { peer: leader, reason }),
        }
    }

    /// Takes the result of a batch, from the leader or from the replica of this node. The results of other producers
    /// are ignored.
    pub fn batch_replied(&mut self, now: TurnTime, reply: BatchReply) {
        self.producer.batch_replied(now.mono, reply);
    }
}
