//! Messages between the processes of a cluster.
//!
//! ```text
//!   any process                                    leader
//!     │ ── FindLeader ─────────────────────────────▶ │
//!     │ ◀── IsLeader  (or NotLeader, which names it) │
//!     │ ── Propose, Request, ToLeader ─────────────▶ │
//!     │ ◀── BatchReply, CommandReply, ToMember …     │
//!     │ ── Disconnect ─▶          ◀── Disconnect ─── │   either end, at any time
//! ```
//!
//! The link between two processes keeps the order of messages and loses none while it is up. Only
//! [`Message::Raft`] may be lost, repeated or reordered.
//!
//! Messages are encoded with bincode, so variants may only be added at the end.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tidings_types::codec::shared_bytes;
use tidings_types::effect::{BatchReply, CommandReply, Refused};
use tidings_types::id::{NodeId, ProducerId, Token};
use tidings_types::layout::entry::CommitMark;
use tidings_types::leader_request::LeaderRequest;
use tidings_types::offset::TopicOffset;
use tidings_types::quota::QuotaExceeded;

use crate::selection::Selection;
use crate::session::{SessionId, ToLeader, ToMember};

/// A message from one process to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// A message from replica to replica.
    Raft(#[serde(deserialize_with = "shared_bytes")] Bytes),
    /// Asks whether the receiver leads, and has the entries that the sender has committed. If so, the
    /// sender is connected to it from then on.
    FindLeader(CommitMark),
    /// The receiver of `FindLeader` leads.
    IsLeader,
    /// The receiver of `FindLeader` does not lead.
    NotLeader {
        /// The leader, as far as the sender knows.
        leader: Option<NodeId>,
    },
    /// The sender no longer uses the receiver as its leader, or no longer leads itself.
    Disconnect,
    /// A batch for the log.
    Propose {
        /// The token of the proposal, which is returned in a refusal.
        id: Token,
        /// The producer of the batch. Its later results go to the sender, too.
        producer: ProducerId,
        /// The records section.
        #[serde(deserialize_with = "shared_bytes")]
        section: Bytes,
    },
    /// The result of a batch.
    BatchReply(BatchReply),
    /// A batch was certainly not proposed.
    BatchRefused { id: Token, reason: NotProposed },
    /// A batch may or may not be in the log.
    BatchUnknown { id: Token },
    /// A request to the leader.
    Request {
        /// The token of the request, which is returned in the reply.
        id: Token,
        request: LeaderRequest,
    },
    /// The result of a request.
    CommandReply { id: Token, result: CommandResult },
    /// A message from a group member to the dispatcher.
    ToLeader { session: SessionId, message: ToLeader },
    /// A message from the dispatcher to a group member.
    ToMember { session: SessionId, message: ToMember },
    /// The sender has a replica and is not a member of the cluster yet. The leader adds it.
    JoinCluster,
    /// A batch from the dispatcher to a group member, which refers to sections of the log.
    Selection { session: SessionId, selection: Box<Selection> },
    /// No further selection refers to the sections that start at these events.
    ReleaseSections { session: SessionId, sections: Vec<TopicOffset> },
}

impl Message {
    /// The message in the form of the newest cluster version.
    #[must_use]
    pub fn upgraded(self) -> Self {
        match self {
            Self::ToLeader { session, message } => {
                Self::ToLeader { session, message: message.upgraded() }
            }
            message => message,
        }
    }
}

/// Why a proposal was not made. No part of the batch is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NotProposed {
    /// This replica does not lead.
    NotLeader,
    /// The leader has too many uncommitted bytes.
    Busy,
    /// The disk is full.
    StorageFull,
    /// The credential of the instance has used up its publish rate.
    QuotaExceeded(QuotaExceeded),
}

/// Why a command was not applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandFailure {
    /// The state machine refused it.
    Refused(Refused),
    /// The request is certainly not in the log.
    NotProposed,
    /// The leader changed before the reply. The command may or may not be applied.
    Unknown,
}

/// The result of a command.
pub type CommandResult = Result<CommandReply, CommandFailure>;
