//! Messages from other processes, and the leader's end of their connections.

use tidings_core::{Input, Leader, Message, Output};
use tidings_replica::Input as ReplicaInput;
use tidings_types::id::NodeId;
use tidings_types::layout::entry::{CommitMark, SectionKind};
use tidings_types::seam::TurnTime;

use crate::output::NodeOutput;
use crate::process::requests::Requester;
use crate::process::{NodeProcess, Work};

impl<R> NodeProcess<R> {
    /// Handles a message of another node.
    pub(super) fn message(
        &mut self,
        now: TurnTime,
        from: NodeId,
        message: Message,
        out: &mut Vec<NodeOutput<R>>,
    ) {
        match message {
            Message::Raft(bytes) => {
                self.turn_replica(now, ReplicaInput::Message { from, bytes }, out);
            }
            Message::FindLeader(mark) => self.asked_for_leader(now, from, mark, out),
            Message::Disconnect => {
                self.forget_peer(from);
                self.pass_to_process(now, Input::Message { from, message }, out);
            }
            Message::Propose { .. }
            | Message::Request { .. }
            | Message::ToLeader { .. }
            | Message::JoinCluster => {
                // Otherwise it is a late message of a connection that has ended.
                if self.connected_peers.is_connected(from) {
                    self.message_for_leader(now, from, message, out);
                }
            }
            message => self.pass_to_process(now, Input::Message { from, message }, out),
        }
    }

    pub(super) fn asked_for_leader(
        &mut self,
        now: TurnTime,
        from: NodeId,
        mark: CommitMark,
        out: &mut Vec<NodeOutput<R>>,
    ) {
        if !self.leads() {
            let message = Message::FindLeader(mark);
            return self.pass_to_process(now, Input::Message { from, message }, out);
        }
        let message = if self.replica.contains(mark) {
            self.connected_peers.connect(from);
            Message::IsLeader
        } else {
            // The other process would publish into a history that is not its own.
            Message::NotLeader { leader: None }
        };
        out.push(Output::Send { to: from, message }.into());
    }

    pub(super) fn link_down(&mut self, peer: NodeId, is_broken: bool) {
        if peer.is_instance() {
            self.instances.monitor.link_down(peer, is_broken);
        }
        self.forget_peer(peer);
    }

    /// Ends the connection of a process that has used this node as its leader.
    pub(super) fn forget_peer(&mut self, peer: NodeId) {
        self.requests.forget_peer(peer);
        self.delivery.sent_sections.forget(peer);
        self.cluster.joining.remove(&peer);
        if let Some(session) = self.connected_peers.disconnect(peer) {
            self.delivery.work.push_back(Work::MemberDisconnected(peer, session));
        }
    }

    /// Handles a message of a process that uses this node as its leader: a follower, an authorized instance, or the
    /// process of this node.
    pub(super) fn message_for_leader(
        &mut self,
        now: TurnTime,
        from: NodeId,
        message: Message,
        out: &mut Vec<NodeOutput<R>>,
    ) {
        match message {
            Message::Propose { id, producer, section } => {
                self.connected_peers.set_producer(from, producer);
                let token = self.requests.issue_for(Requester::Batch(from, id));
                self.propose(token, SectionKind::Records, section);
            }
            Message::Request { id, request } => {
                let token = self.requests.issue_for(Requester::Request(from, id));
                self.take_request(now, token, request, out);
            }
            Message::ToLeader { session, message } => {
                self.connected_peers.set_session(from, session);
                self.delivery.work.push_back(Work::FromMember(from, session, message));
            }
            Message::JoinCluster if self.knows_cluster_version(from) => {
                self.cluster.joining.insert(from);
            }
            _ => {}
        }
    }

    /// Asks the leader to add this node to the cluster, or adds the nodes that have asked.
    pub(super) fn join_cluster(&mut self, now: TurnTime, out: &mut Vec<NodeOutput<R>>) {
        match self.leader() {
            Leader::This => {
                // The change is repeated until it is applied.
                if let Some(change) = self.replica.growth(&self.cluster.joining) {
                    let token = self.requests.issue();
                    self.turn_replica(now, ReplicaInput::ChangeMembership { token, change }, out);
                }
            }
            Leader::Peer(to) if !self.replica.is_member() => {
                out.push(Output::Send { to, message: Message::JoinCluster }.into());
            }
            Leader::Peer(_) | Leader::Unknown => {}
        }
    }
}
