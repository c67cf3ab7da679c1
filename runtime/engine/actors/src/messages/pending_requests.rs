//! A node's knowledge of the other nodes, and the callers that wait for these nodes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use ractor::RpcReplyPort;
use tidings_types::id::{Incarnation, NodeId};
use tidings_types::offset::LogIndex;

use crate::error::CommandError;
use crate::messages::call::send_reply;
use crate::messages::peer_message::PeerReply;

pub(crate) type PeerResult = Result<PeerReply, CommandError>;

pub(crate) struct Peers {
    pub(crate) linked: BTreeSet<NodeId>,
    /// How many nodes were removed from the cluster when that was last looked at.
    pub(crate) n_removed: usize,
    pub(crate) requests: PendingRequests,
    /// Callers that wait until this node has applied a log entry.
    until_applied: Vec<(LogIndex, RpcReplyPort<()>)>,
    /// Linked nodes and instances that need a majority to shut down.
    pub(crate) leaving: BTreeSet<NodeId>,
    until_drained: Vec<RpcReplyPort<()>>,
    /// Whether this node is drained; `None` unless it is shutting down.
    pub(crate) is_drained: Option<bool>,
}

impl Peers {
    pub(crate) fn new(incarnation: Incarnation) -> Self {
        Self {
            linked: BTreeSet::new(),
            n_removed: 0,
            // A late reply to the last process of this node must match no request of this node.
            requests: PendingRequests {
                n_sent: incarnation.get() << 32,
                requests: BTreeMap::new(),
            },
            until_applied: Vec::new(),
            leaving: BTreeSet::new(),
            until_drained: Vec::new(),
            is_drained: None,
        }
    }

    pub(crate) fn wait_until_applied(&mut self, index: LogIndex, port: RpcReplyPort<()>) {
        // Callers that have stopped waiting.
        self.until_applied.retain(|(_, port)| !port.is_closed());
        self.until_applied.push((index, port));
    }

    /// Notes whether a process that is shutting down still needs a majority.
    pub(crate) fn set_drained(&mut self, process: NodeId, is_drained: bool) {
        if is_drained {
            self.leaving.remove(&process);
        } else {
            self.leaving.insert(process);
        }
    }

    pub(crate) fn wait_until_drained(&mut self, port: RpcReplyPort<()>) {
        self.until_drained.push(port);
    }

    /// Replies to callers whose condition is met.
    pub(crate) fn reply_to_waiting(&mut self, applied: LogIndex) {
        for (_, port) in self.until_applied.extract_if(.., |(index, _)| *index <= applied) {
            send_reply(port, ());
        }
        if self.leaving.is_empty() {
            self.until_drained.drain(..).for_each(|port| send_reply(port, ()));
        }
    }
}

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
