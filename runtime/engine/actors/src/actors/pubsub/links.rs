//! The nodes to which this process has a link, and its requests to them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use ractor::RpcReplyPort;
use tidings_core::Leader;
use tidings_types::codec::decode_shared;
use tidings_types::id::{Incarnation, NodeId};

use crate::error::CommandError;
use crate::messages::address::send_reply;
use crate::messages::peer_message::{PeerMessage, PeerReply, PeerRequest};
use crate::messages::pending_requests::{PeerResult, PendingRequests};
use crate::messages::transport::Transport;

/// The links of a process to nodes, as its PubSub actor knows them.
pub struct NodeLinks {
    transport: Arc<dyn Transport>,
    linked: BTreeSet<NodeId>,
    requests: PendingRequests,
    /// Whether this process is drained, as the nodes were told last; `None` unless it is shutting down.
    is_drained: Option<bool>,
}

impl NodeLinks {
    pub(crate) fn new(transport: Arc<dyn Transport>, incarnation: Incarnation) -> Self {
        Self {
            transport,
            linked: BTreeSet::new(),
            requests: PendingRequests::new(incarnation),
            is_drained: None,
        }
    }

    pub const fn transport(&self) -> &Arc<dyn Transport> {
        &self.transport
    }

    /// The nodes whose link is up.
    pub const fn linked(&self) -> &BTreeSet<NodeId> {
        &self.linked
    }

    /// Greets a node on a new link. The first message asks for its time. So a node knows the clock of another node
    /// before it gets its vote or its events.
    pub(crate) fn add(&mut self, peer: NodeId, now: Duration) {
        self.linked.insert(peer);
        self.transport.send_message(peer, PeerMessage::AskTime { asked: now });
        if let Some(is_drained) = self.is_drained {
            self.transport.send_message(peer, PeerMessage::ShuttingDown { is_drained });
        }
    }

    pub(crate) fn remove(&mut self, peer: NodeId) {
        self.linked.remove(&peer);
        self.requests.link_down(peer);
    }

    /// Decodes the message of a node. If it is invalid, the link is closed.
    pub fn decode(&self, from: NodeId, body: &Bytes) -> Option<PeerMessage> {
        match decode_shared(body) {
            Ok(message) => Some(message),
            Err(error) => {
                let reason = format!("invalid message from the peer: {error}");
                self.transport.close_invalid(from, &reason);
                None
            }
        }
    }

    pub(crate) fn ask_all_for_time(&self, now: Duration) {
        self.send_to_all(&PeerMessage::AskTime { asked: now });
    }

    /// Sends a request to the leader, if that is another process.
    pub fn ask_leader(
        &mut self,
        leader: Leader,
        request: PeerRequest,
        port: RpcReplyPort<PeerResult>,
    ) {
        match leader {
            Leader::Peer(leader) => self.send_request(leader, request, port),
            // If this node has just become the leader, its caller finds that out.
            Leader::This | Leader::Unknown => send_reply(port, Err(CommandError::NotProposed)),
        }
    }

    /// Sends a request to a node, if its link is up.
    pub fn ask(&mut self, peer: NodeId, request: PeerRequest, port: RpcReplyPort<PeerResult>) {
        if self.linked.contains(&peer) {
            self.send_request(peer, request, port);
        } else {
            send_reply(port, Err(CommandError::NotProposed));
        }
    }

    /// Takes a part of the reply to the request with this id.
    pub fn replied(&mut self, from: NodeId, id: u64, reply: Option<PeerReply>) {
        self.requests.replied(from, id, reply);
    }

    pub(crate) const fn is_leaving(&self) -> bool {
        self.is_drained.is_some()
    }

    /// Tells the nodes whether this process still needs them for its shutdown.
    pub(crate) fn leave(&mut self, is_drained: bool) {
        self.is_drained = Some(is_drained);
        self.send_to_all(&PeerMessage::ShuttingDown { is_drained });
    }

    pub fn send_to_all(&self, message: &PeerMessage) {
        for &peer in &self.linked {
            self.transport.send_message(peer, message.clone());
        }
    }

    fn send_request(&mut self, peer: NodeId, request: PeerRequest, port: RpcReplyPort<PeerResult>) {
        let id = self.requests.add(peer, port);
        self.transport.send_message(peer, PeerMessage::Request { id, request });
    }
}
