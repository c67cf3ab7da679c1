//! Messages between the PubSub actors of two processes. An instance may send only a few of them.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use serde::de::{self, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use tidings_core::Message;
use tidings_types::claim::Claim;
use tidings_types::codec::shared_bytes;
use tidings_types::id::{GroupId, NodeId, ProcessId};
use tidings_types::layout::entry::CommitMark;
use tidings_types::offset::LogIndex;

use crate::time::clock_agreement::ClockReading;

use crate::messages::rpc::RpcRequest;

/// A message between two processes of a cluster. It is encoded with bincode, so variants may only be added at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerMessage {
    /// A message from one process to another process.
    Process(Message),
    Request {
        /// The id of the request, which is returned in the reply.
        id: u64,
        request: PeerRequest,
    },
    /// The reply to a request; `None` if only the leader could answer, and the sender does not lead. Then it has done
    /// nothing.
    Reply { id: u64, reply: Option<PeerReply> },
    /// The sender is shutting down. Until it is drained, it needs a majority to commit the outcomes
    /// of its handlers.
    ShuttingDown { is_drained: bool },
    /// The receiver was removed from the cluster for good.
    Removed,
    /// Asks for the receiver's wall time.
    AskTime {
        /// Monotonic time of the sender; returned in the answer.
        asked: Duration,
    },
    /// The answer to `AskTime`.
    Time { asked: Duration, reading: ClockReading },
    /// The sender has halted and is about to exit. It will not start on its data directory again.
    Halted { reason: String },
    /// From an instance that the sender hosts to the leader.
    FromHosted(RelayedLink, RelayedEvent),
    /// From the leader to an instance that the receiver hosts.
    ToHosted(RelayedLink, RelayedEvent),
    /// Relayed events of this many bytes have arrived since the last message of this kind.
    RelayReceived { n_bytes: u64 },
    /// The sender cannot start before its files are repaired. Until then it answers only the requests of repairs.
    Repairing { reason: String },
    /// From a node to its instances: why it gets nothing committed, and the way out. It is repeated while that lasts.
    Stall { explanation: String },
    /// Several [`PeerMessage::Process`] of one turn, in order.
    Bundle(#[serde(deserialize_with = "bundled_messages")] Vec<Message>),
    /// From a follower to its leader: callers at the sender wait for committed entries. It is repeated while they do.
    AwaitingCommits,
    /// Between nodes: where clients reach the sender. This and the following messages came with cluster version 2.
    Endpoints(Endpoints),
    /// From a node to its instances: the `host:port` at which each known node admits instances.
    InstanceAddresses(Vec<(NodeId, String)>),
    /// Between nodes: the jobs that the client of a hosted instance has been running for a while. It is repeated while
    /// there are any.
    LongJobs { group: GroupId, instance: ProcessId, claims: Vec<Claim> },
}

/// Where clients on other machines reach a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoints {
    /// The URL of its HTTP API.
    pub url: Option<String>,
    /// Where it admits instances: `host:port`.
    pub instances_address: Option<String>,
}

/// The most messages in a [`PeerMessage::Bundle`].
pub const BUNDLE_MESSAGES_MAX: usize = 64;

/// Rejects a long bundle before it is allocated, because a message of four bytes takes a hundred in memory.
fn bundled_messages<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Message>, D::Error> {
    struct BundleVisitor;

    impl<'de> Visitor<'de> for BundleVisitor {
        type Value = Vec<Message>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "at most {BUNDLE_MESSAGES_MAX} messages")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Vec<Message>, A::Error> {
            let n_messages = seq.size_hint().expect("bincode knows the length of a sequence");
            if n_messages > BUNDLE_MESSAGES_MAX {
                return Err(de::Error::invalid_length(n_messages, &self));
            }
            let mut messages = Vec::with_capacity(n_messages);
            while let Some(message) = seq.next_element()? {
                messages.push(message);
            }
            Ok(messages)
        }
    }

    deserializer.deserialize_seq(BundleVisitor)
}

/// Identifies a link that a node relays for an instance. Events of an earlier link are dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelayedLink {
    /// The hosted instance.
    pub process: ProcessId,
    pub number: u64,
}

/// The news of a relayed link. Only the host opens a link, and it answers the leader's `Close` with its own.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RelayedEvent {
    Open,
    /// An encoded [`PeerMessage`].
    Message(#[serde(deserialize_with = "shared_bytes")] Bytes),
    Close,
}

impl RelayedEvent {
    /// The bytes that count towards the window.
    pub const fn n_bytes(&self) -> usize {
        match self {
            Self::Message(body) => size_of::<RelayedLink>() + body.len(),
            Self::Open | Self::Close => size_of::<RelayedLink>(),
        }
    }
}

/// A request from one node to another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerRequest {
    /// The last committed log entry. Only the leader knows it, and tells it only to a node whose
    /// committed entries it has. Otherwise that node would answer reads from another history.
    CommitIndex(CommitMark),
    /// An HTTP request for the leader, in the layout of the gateway.
    Http(Bytes),
    /// The only kind of request that instances may send.
    Rpc(RpcRequest),
    /// An HTTP request that only the receiver can answer, in the layout of the gateway.
    HttpForPeer(Bytes),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerReply {
    CommitIndex(LogIndex),
    /// A part of an HTTP response or an RPC reply.
    Part {
        part: Bytes,
        is_last: bool,
    },
}

#[cfg(test)]
mod tests {
    use tidings_types::codec::{decode, encode};

    use super::*;

    #[test]
    fn a_bundle_has_a_limited_number_of_messages() {
        let bundle = |n_messages| PeerMessage::Bundle(vec![Message::IsLeader; n_messages]);
        let longest = bundle(BUNDLE_MESSAGES_MAX);
        assert_eq!(decode(&encode(&longest)), Ok(longest));
        let error = decode::<PeerMessage>(&encode(&bundle(BUNDLE_MESSAGES_MAX + 1))).unwrap_err();
        assert!(error.to_string().contains("at most 64 messages"), "{error}");
    }

    /// Nodes of different versions must understand each other.
    #[test]
    fn layout_is_pinned() {
        let part = Bytes::from_static(b"ab");
        let mark = CommitMark { index: LogIndex::new(9), timeline: None };
        let rpc = RpcRequest { name: "n".to_owned(), body: Bytes::from_static(b"a") };
        let messages: [(PeerMessage, &[u8]); 8] = [
            (PeerMessage::Removed, &[4, 0, 0, 0]),
            (
                PeerMessage::Request { id: 7, request: PeerRequest::HttpForPeer(Bytes::new()) },
                &[1, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0],
            ),
            (PeerMessage::Process(Message::IsLeader), &[0, 0, 0, 0, 2, 0, 0, 0]),
            (
                PeerMessage::Request { id: 7, request: PeerRequest::CommitIndex(mark) },
                &[1, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0, 0],
            ),
            (PeerMessage::Reply { id: 7, reply: None }, &[2, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 0]),
            (
                PeerMessage::Reply { id: 7, reply: Some(PeerReply::Part { part, is_last: true }) },
                &[
                    2, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 1, 1, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0,
                    b'a', b'b', 1,
                ],
            ),
            (PeerMessage::ShuttingDown { is_drained: true }, &[3, 0, 0, 0, 1]),
            (
                PeerMessage::Request { id: 7, request: PeerRequest::Rpc(rpc) },
                &[
                    1, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, b'n',
                    1, 0, 0, 0, 0, 0, 0, 0, b'a',
                ],
            ),
        ];
        for (message, bytes) in messages {
            assert_eq!(encode(&message), bytes, "{message:?}");
            assert_eq!(decode(bytes), Ok(message));
        }
    }
}
