//! Routes the news from the links to other nodes.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use ractor::RpcReplyPort;
use tidings_actors::actors::pubsub::Role;
use tidings_actors::error::CommandError;
use tidings_actors::messages::address::send_reply;
use tidings_actors::messages::peer_message::{Endpoints, PeerMessage, PeerRequest, RelayedEvent};
use tidings_actors::messages::pending_requests::PeerResult;
use tidings_actors::telemetry::incidents::IncidentKind;
use tidings_core::{Input, Leader};
use tidings_log::corruption_marker::mark;
use tidings_node_core::NodeInput;
use tidings_types::id::NodeId;
use tidings_types::layout::acks::cut_message;
use tidings_types::limits::FOLLOWER_WAITS_FOR;
use tidings_types::version::ClusterVersion;
use tracing::error;

use crate::peers::ToPeers;
use crate::peers::answers::commit_index;
use crate::peers::endpoints::advertised;
use crate::pubsub::{EXIT_REPLACE, NodeRole};

impl NodeRole {
    pub(super) fn receive_for_peers(&mut self, message: ToPeers) {
        match message {
            ToPeers::Frame(frame) => {
                let carrier = self.node.parts.peers.carrier.as_ref();
                if let Some(event) = carrier.and_then(|carrier| carrier.receive(frame)) {
                    self.link_event(event);
                }
            }
            ToPeers::Ask(peer, request, port) => self.driver.links.ask(peer, request, port),
            ToPeers::Broadcast(message) => self.broadcast(&message),
            ToPeers::ServesHttp { address, has_tls } => {
                let scheme = if has_tls { "https" } else { "http" };
                let url = self.advertise(address).map(|address| format!("{scheme}://{address}"));
                self.broadcast(&PeerMessage::Endpoints(self.set_own_endpoints(url)));
            }
            ToPeers::WaitForLeaving(port) => self.leaving.wait(port),
        }
    }

    /// The `host:port` of one of this node's listeners; `None` on a lone node.
    fn advertise(&self, listener: SocketAddr) -> Option<String> {
        advertised(listener, &self.node.parts.peers.carrier.as_ref()?.address())
    }

    pub(super) fn set_own_endpoints(&self, url: Option<String>) -> Endpoints {
        let listener = self.node.parts.instances.listens_on;
        let instances_address = listener.and_then(|listener| self.advertise(listener));
        let endpoints = Endpoints { url, instances_address };
        self.node.parts.peers.endpoints.set(self.node.id(), endpoints.clone());
        endpoints
    }

    fn broadcast(&self, message: &PeerMessage) {
        for &peer in self.driver.links.linked() {
            self.send_if_understood(peer, message.clone());
        }
    }

    fn send_if_understood(&self, peer: NodeId, message: PeerMessage) {
        let transport = self.driver.links.transport();
        if transport.version_of(peer) >= ClusterVersion::SECOND {
            transport.send_message(peer, message);
        }
    }

    pub(super) fn peer_linked(&mut self, peer: NodeId) {
        self.node.parts.instances.relay.reset_window(peer);
        self.node.parts.peers.lock_halted().remove(&peer);
        self.node.note_incident(IncidentKind::NodeReachable, None, format!("{peer} is reachable"));
        let input = self.driver.link_up(peer);
        self.take(input);
        let endpoints = self.node.parts.peers.endpoints.get(self.node.id());
        self.send_if_understood(peer, PeerMessage::Endpoints(endpoints));
        self.disconnect_removed_nodes();
    }

    pub(super) fn peer_lost(&mut self, peer: NodeId) {
        self.node.parts.peers.lock_repairing().remove(&peer);
        let input = self.driver.link_down(peer);
        self.node.note_incident(
            IncidentKind::NodeUnreachable,
            None,
            format!("{peer} is unreachable"),
        );
        self.leaving.forget(peer);
        self.node.parts.instances.relay.reset_window(peer);
        for link in self.node.parts.instances.links.relayed_by(peer) {
            self.pass_gate(|gate, cx| gate.relayed_event(peer, link, RelayedEvent::Close, cx));
        }
        self.take(input);
        self.disconnect_removed_nodes();
    }

    pub(super) fn peer_message(&mut self, from: NodeId, message: PeerMessage) {
        let relay = &self.node.parts.instances.relay;
        match message {
            PeerMessage::Process(message) => self.take(Input::Message { from, message }),
            PeerMessage::Bundle(messages) => self.take_all(
                messages.into_iter().map(|message| Input::Message { from, message }.into()),
            ),
            PeerMessage::AwaitingCommits => self.take(NodeInput::FollowerWaits(from)),
            PeerMessage::Request { id, request } => {
                if matches!(request, PeerRequest::CommitIndex(_)) {
                    self.take(NodeInput::FollowerWaits(from));
                }
                self.answers.answer(from, id, request, &self.core, self.driver.clocks.now());
            }
            PeerMessage::Reply { id, reply } => self.driver.links.replied(from, id, reply),
            PeerMessage::ShuttingDown { is_drained } => self.leaving.set_drained(from, is_drained),
            PeerMessage::Removed => self.removed(from),
            PeerMessage::AskTime { asked } => self
                .driver
                .links
                .transport()
                .send_message(from, self.driver.clocks.tell_time(asked)),
            PeerMessage::Time { asked, reading } => {
                self.driver.clocks.time_told(from, asked, reading);
                self.agree_on_time();
            }
            PeerMessage::Halted { reason } => {
                self.node.parts.peers.lock_halted().insert(from, cut_message(&reason).to_owned());
            }
            PeerMessage::Repairing { reason } => {
                self.node
                    .parts
                    .peers
                    .lock_repairing()
                    .insert(from, cut_message(&reason).to_owned());
            }
            PeerMessage::FromHosted(link, event) => {
                relay.received(from, &event);
                self.pass_gate(|gate, cx| gate.relayed_event(from, link, event, cx));
            }
            PeerMessage::ToHosted(link, event) => {
                relay.received(from, &event);
                relay.pass_to_instance(link, event);
            }
            PeerMessage::RelayReceived { n_bytes } => relay.confirmed(from, n_bytes),
            PeerMessage::Endpoints(endpoints) => {
                if self.core.replica().removed().all(|removed| removed != from) {
                    self.node.parts.peers.endpoints.set(from, endpoints);
                }
            }
            PeerMessage::LongJobs { group, instance, claims } => {
                self.take(NodeInput::LongJobs { group, instance, claims });
            }
            // Only instances need these.
            PeerMessage::Stall { .. } | PeerMessage::InstanceAddresses(_) => {}
        }
    }

    /// Tells the leader that callers wait for commits at this follower, if that is due.
    pub(super) fn ask_for_commit_notices(&mut self, now: Duration) {
        let Leader::Peer(leader) = self.core.leader() else {
            self.awaiting_commits_at = None;
            return;
        };
        let is_due = self.awaiting_commits_at.is_none_or(|at| now >= at + FOLLOWER_WAITS_FOR / 2);
        if is_due && self.waiters.has_callers() {
            self.awaiting_commits_at = Some(now);
            self.driver.links.transport().send_message(leader, PeerMessage::AwaitingCommits);
        }
    }

    /// Asks the leader for the last committed entry, or answers if this node leads.
    pub(super) fn ask_commit_index(&mut self, port: RpcReplyPort<PeerResult>) {
        let replica = self.core.replica();
        let mark = replica.commit_mark();
        match self.core.leader() {
            Leader::This => {
                let reply = commit_index(replica, mark, self.driver.clocks.now());
                send_reply(port, reply.ok_or(CommandError::NotProposed));
            }
            leader => self.driver.links.ask_leader(leader, PeerRequest::CommitIndex(mark), port),
        }
    }

    /// Disconnects the nodes that were removed from the cluster. A removed node that is still
    /// linked is told of its removal, and a removed node without a link is forgotten.
    pub(super) fn disconnect_removed_nodes(&mut self) {
        let Some(carrier) = &self.node.parts.peers.carrier else { return };
        let removed: BTreeSet<NodeId> = self.core.replica().removed().collect();
        self.n_removed = removed.len();
        for &node in &removed {
            self.node.parts.peers.endpoints.remove(node);
        }
        let links = &self.driver.links;
        for link in carrier.links().into_iter().filter(|link| removed.contains(&link.peer)) {
            if links.linked().contains(&link.peer) {
                links.transport().send_message(link.peer, PeerMessage::Removed);
            } else {
                carrier.forget(link.peer);
            }
        }
    }

    /// Handles the news that this node was removed from its cluster. This node was removed, so no node sends it events
    /// any more. It must not start again either.
    fn removed(&self, from: NodeId) {
        let node = self.node.id();
        let why = format!(
            "{node} was removed from its cluster; start a new node with an ID that was never used"
        );
        error!(%from, "{why}");
        if let Err(error) = mark(&*self.node.parts.storage.disk, &why) {
            error!(%error, "could not mark the directory");
        }
        std::process::exit(EXIT_REPLACE);
    }
}
