//! The interface through which the PubSub actor reaches other processes.

use bytes::Bytes;
use tidings_core::Leader;
use tidings_link::Body;
use tidings_types::id::NodeId;
use tidings_types::version::ClusterVersion;
use tracing::warn;

use crate::messages::peer_message::{PeerMessage, PeerReply};

/// Size of one part of a reply.
const PART_BYTES: usize = 1 << 20;

/// The links of a process to other processes. No method blocks.
pub trait Transport: Send + Sync + 'static {
    /// Queues a message. Messages of one link keep their order. Without a link, the message is dropped.
    fn send(&self, to: NodeId, body: Body);

    /// Ends the link to a process. The two processes then connect again.
    fn close(&self, peer: NodeId, reason: &str);

    /// A cluster version whose messages a linked node understands.
    fn version_of(&self, peer: NodeId) -> ClusterVersion;

    /// Is told of each change of the leader.
    fn leader_changed(&self, _leader: Leader) {}

    /// A node has told this instance where the nodes admit instances.
    fn learn_addresses(&self, _addresses: Vec<(NodeId, String)>) {}
}

impl dyn Transport {
    pub fn send_message(&self, to: NodeId, message: PeerMessage) {
        self.send(to, Body::encoding(message));
    }

    /// Answers the request with this id. The reply is sent in parts, because it can be larger than a message.
    pub fn reply(&self, to: NodeId, id: u64, reply: Bytes) {
        let n_parts = reply.len().div_ceil(PART_BYTES).max(1);
        for part_no in 1..=n_parts {
            let start = (part_no - 1) * PART_BYTES;
            let part = reply.slice(start..reply.len().min(start + PART_BYTES));
            let reply = Some(PeerReply::Part { part, is_last: part_no == n_parts });
            self.send_message(to, PeerMessage::Reply { id, reply });
        }
    }

    /// Says that this process has done nothing for the request with this id.
    pub fn decline(&self, to: NodeId, id: u64) {
        self.send_message(to, PeerMessage::Reply { id, reply: None });
    }

    /// Ends the link to a process that has sent something invalid.
    pub fn close_invalid(&self, peer: NodeId, reason: &str) {
        warn!(%peer, reason, "closing the link");
        self.close(peer, reason);
    }
}
