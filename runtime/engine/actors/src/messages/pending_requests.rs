//! The requests of a process to the nodes that have no reply yet.

use std::collections::BTreeMap;

use bytes::Bytes;
use ractor::RpcReplyPort;
use tidings_types::id::{Incarnation, NodeId};

use crate::error::CommandError;
use crate::messages::address::send_reply;
use crate::messages::peer_message::PeerReply;

/// The reply of a node, or why there is none.
pub type PeerResult = Result<PeerReply, CommandError>;

/// Requests to other nodes that have no reply yet.
pub(crate) struct PendingRequests {
    n_sent: u64,
    requests: BTreeMap<u64, PendingRequest>,
}

struct PendingRequest {
    peer: NodeId,
    port: RpcReplyPort<PeerResult>,
    /// The parts of the reply that have arrived.
    parts: Vec<u8>,
}

impl PendingRequests {
    pub(crate) fn new(incarnation: Incarnation) -> Self {
        // A late reply to the last process of this node must match no request of this process.
        Self { n_sent: incarnation.get() << 32, requests: BTreeMap::new() }
    }

    /// Adds a request, and returns its id.
    pub(crate) fn add(&mut self, peer: NodeId, port: RpcReplyPort<PeerResult>) -> u64 {
        // Callers that have stopped waiting.
        self.requests.retain(|_, request| !request.port.is_closed());
        self.n_sent += 1;
        self.requests.insert(self.n_sent, PendingRequest { peer, port, parts: Vec::new() });
        self.n_sent
    }

    pub(crate) fn replied(&mut self, from: NodeId, id: u64, reply: Option<PeerReply>) {
        let Some(request) = self.requests.get_mut(&id).filter(|request| request.peer == from)
        else {
            return;
        };
        let result = match reply {
            Some(PeerReply::Part { part, is_last }) => {
                request.parts.extend_from_slice(&part);
                if !is_last {
                    return;
                }
                let part = Bytes::from(std::mem::take(&mut request.parts));
                Ok(PeerReply::Part { part, is_last })
            }
            Some(reply) => Ok(reply),
            None => Err(CommandError::NotProposed),
        };
        if let Some(request) = self.requests.remove(&id) {
            send_reply(request.port, result);
        }
    }

    /// Fails the requests to a node whose link has ended. It may have received the requests.
    pub(crate) fn link_down(&mut self, peer: NodeId) {
        for (id, request) in std::mem::take(&mut self.requests) {
            if request.peer == peer {
                send_reply(request.port, Err(CommandError::Unknown));
            } else {
                self.requests.insert(id, request);
            }
        }
    }
}
