//! Messages from other processes, and both ends of the connection to the leader.

use tidings_replica::{CommitMark, Input as ReplicaInput, Replica, StepTime};
use tidings_types::id::NodeId;
use tidings_types::layout::entry::SectionKind;

use crate::message::Message;
use crate::output::Output;
use crate::process::leader::Leader;
use crate::process::requests::Requester;
use crate::process::{Process, Work};

impl<R> Process<R> {
    pub(super) fn message(
        &mut self,
        now: StepTime,
        from: NodeId,
        message: Message,
        out: &mut Vec<Output<R>>,
    ) {
        match message {
            Message::Raft(bytes) => {
                self.step_replica(now, ReplicaInput::Message { from, bytes }, out);
            }
            Message::FindLeader(mark) => self.asked_for_leader(from, mark, out),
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
            message if self.connected_peers.is_connected(from) => {
                self.client_message(now, from, message, out)
            }
            // A late message of a connection that has ended.
            _ => {}
        }
    }

    /// Asks a process for the leader, if that is unknown and an attempt is due.
    pub(super) fn find_leader(&mut self, now: StepTime, out: &mut Vec<Output<R>>) {
        if let Some(to) = self.search.next(now.mono, self.raft_leader()) {
            out.push(Output::Send { to, message: self.leader_request() });
        }
    }

    /// The leader as the replica knows it. It may have changed since.
    fn raft_leader(&self) -> Option<NodeId> {
        self.replica.as_ref().and_then(|replica| replica.status().leader)
    }

    fn leader_request(&self) -> Message {
        Message::FindLeader(self.replica().map(Replica::commit_mark).unwrap_or_default())
    }

    pub(super) fn asked_for_leader(
        &mut self,
        from: NodeId,
        mark: CommitMark,
        out: &mut Vec<Output<R>>,
    ) {
        let message = match self.leader() {
            // The other process would publish into a history that is not its own.
            Leader::This if !self.replica().is_some_and(|replica| replica.contains(mark)) => {
                Message::NotLeader { leader: None }
            }
            Leader::This => {
                self.connected_peers.connect(from);
                Message::IsLeader
            }
            Leader::Peer(leader) => Message::NotLeader { leader: Some(leader) },
            Leader::Unknown => Message::NotLeader { leader: self.raft_leader() },
        };
        out.push(Output::Send { to: from, message });
    }

    pub(super) fn link_down(
        &mut self,
        now: StepTime,
        peer: NodeId,
        is_broken: bool,
        out: &mut Vec<Output<R>>,
    ) {
        if peer.is_instance() {
            self.instances.link_down(peer, is_broken);
        }
        self.search.link_down(peer);
        self.disconnected(now, peer, out);
    }

    /// Ends the connection to another process, whichever of the two was the leader.
    pub(super) fn disconnected(&mut self, now: StepTime, peer: NodeId, out: &mut Vec<Output<R>>) {
        if self.leader() == Leader::Peer(peer) {
            return self.leader_lost(now, out);
        }
        self.requests.forget_peer(peer);
        self.joining.remove(&peer);
        if let Some(session) = self.connected_peers.disconnect(peer) {
            self.work.push_back(Work::MemberDisconnected(peer, session));
        }
    }

    fn leader_message(
        &mut self,
        now: StepTime,
        leader: NodeId,
        message: Message,
        out: &mut Vec<Output<R>>,
    ) {
        match message {
            Message::BatchReply(reply) => self.producer.batch_replied(now.mono, reply),
            Message::BatchRefused { id, reason } => {
                self.producer.proposal_refused(now.mono, id, reason);
            }
            Message::BatchUnknown { id } => self.producer.proposal_unknown(now.mono, id),
            Message::CommandReply { id, result } => self.reply(now, id, result, out),
            Message::ToMember { session, message } => match message.check() {
                Ok(()) => self.work.push_back(Work::FromLeader(session, message)),
                Err(reason) => out.push(Output::CloseLink { peer: leader, reason }),
            },
            _ => {}
        }
    }

    pub(super) fn client_message(
        &mut self,
        now: StepTime,
        from: NodeId,
        message: Message,
        out: &mut Vec<Output<R>>,
    ) {
        match message {
            Message::Propose { id, producer, section } => {
                self.connected_peers.set_producer(from, producer);
                let token = self.requests.issue_for(Requester::PeerBatch(from, id));
                self.propose(token, SectionKind::Records, section);
            }
            Message::Request { id, request } => {
                let token = self.requests.issue_for(Requester::PeerCommand(from, id));
                self.take_request(now, token, request, out);
            }
            Message::ToLeader { session, message } => {
                self.connected_peers.set_session(from, session);
                self.work.push_back(Work::FromMember(from, session, message));
            }
            Message::JoinCluster if self.knows_cluster_version(from) => {
                self.joining.insert(from);
            }
            _ => {}
        }
    }
}
