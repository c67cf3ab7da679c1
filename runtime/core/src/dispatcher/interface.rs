//! Inputs and outputs of the dispatcher.

use std::time::Duration;

use bytes::Bytes;
use tidings_types::effect::{Effect, GroupSnapshot, OffsetRange};
use tidings_types::id::{GroupId, NodeId, Token, TopicId, WorkerId};
use tidings_types::layout::entry::SectionKind;
use tidings_types::layout::records::Records;
use tidings_types::offset::{LogIndex, Offset};

use crate::session::{BadMessage, SessionId, ToLeader, ToMember};
use crate::worker_batches::Outcome;

/// An input of the dispatcher.
#[derive(Clone, Debug)]
pub enum Input<'a> {
    /// This node leads, and everything that earlier leaders proposed is applied. Contains all
    /// groups. Must be the first input of a term.
    Lead(Vec<GroupSnapshot>),
    /// This node no longer leads. All state is dropped. Late inputs of the old term are ignored.
    Follow,
    /// Applied entries, in log order. Must come before the [`Input::ProposalApplied`] of the same
    /// entry, and before messages that a member sent after the reply to its command.
    Effects(&'a [Effect]),
    /// A message from a member. Messages of a session must arrive complete and in order.
    MemberMessage {
        /// The sender, as authenticated by the link.
        member: NodeId,
        session: SessionId,
        message: ToLeader,
    },
    /// The link to a member is closed. No more messages of this session will come.
    MemberDisconnected { member: NodeId, session: SessionId },
    /// The reply to [`Output::Read`]. Each read has exactly one reply.
    ReadDone {
        group: GroupId,
        topic: TopicId,
        /// As in the read. A reply that does not match the current read, perhaps of an earlier
        /// term, is ignored.
        from: Offset,
        result: ReadResult,
    },
    /// Stops delivery to a group until it is released, moved by a seek, or a new term starts. Used
    /// to wait until nothing is in flight.
    SuspendDelivery {
        group: GroupId,
        /// `false` releases the group.
        is_suspended: bool,
    },
    /// A proposal was applied.
    ProposalApplied { token: Token },
    /// A proposal was refused, or may be lost. It is proposed again.
    ProposalLost { token: Token },
    /// The time of an [`Output::WakeAt`] has come.
    Wake,
}

/// The result of a read.
#[derive(Clone, Debug)]
pub enum ReadResult {
    /// Consecutive blocks. The first block starts at or before the requested offset.
    Blocks(Vec<ReadBlock>),
    /// There is no event at or after the requested offset.
    End,
    /// The read failed, with this error text.
    Failed(String),
}

/// The place of a records section in the log: its entry, and its start in the entry's data.
pub type LogOrder = (LogIndex, u32);

/// Consecutive events of one topic.
#[derive(Clone, Debug)]
pub struct ReadBlock {
    pub offset_range: OffsetRange,
    pub log_order: LogOrder,
    pub records: Records,
}

/// An action that the dispatcher requests. Actions must be carried out in order.
#[derive(Clone, Debug)]
pub enum Output {
    /// Send a message to a member. Drop it if the link is closed.
    Send { member: NodeId, session: SessionId, message: ToMember },
    /// A member with an open session has sent a ping. The
    /// [`failure_detector`](crate::failure_detector) replies to it. Earlier messages to the member
    /// must be sent before that reply.
    Pinged {
        member: NodeId,
        session: SessionId,
        /// When it was sent, by the member's clock.
        sent: Duration,
    },
    /// A member has sent an invalid message. Close the link. Events that it holds stay in flight
    /// until it resumes or is removed.
    InvalidMessage { member: NodeId, session: SessionId, reason: BadMessage },
    /// Read events. The reply is [`Input::ReadDone`].
    Read {
        group: GroupId,
        topic: TopicId,
        from: Offset,
        /// Approximate size.
        max_bytes: usize,
    },
    /// Propose a section. The reply is [`Input::ProposalApplied`] or [`Input::ProposalLost`].
    Propose {
        /// Identifies the proposal in the reply.
        token: Token,
        kind: SectionKind,
        body: Bytes,
        /// The proposal may wait a few milliseconds to share an entry with other proposals.
        may_wait: bool,
    },
    /// Send [`Input::Wake`] at this cluster time.
    WakeAt(Duration),
    /// A notice for logs, metrics and the delivery history. Nothing depends on it.
    Notify(Notice),
}

/// Information for logs, metrics and the delivery history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// The outcomes of a worker's report, without the events that its handlers emitted.
    Outcomes { group: GroupId, member: NodeId, worker: WorkerId, outcomes: Vec<Outcome> },
    /// Delivery to a group is paused, completely or in part.
    Paused { group: GroupId, reason: PauseReason },
    /// The cause of a pause is gone.
    Resumed { group: GroupId, reason: PauseReason },
}

/// Why delivery to a group is paused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PauseReason {
    /// The group has read as many unsettled events as it may. No further events are read until some
    /// of them are settled.
    TooManyBlocked,
    /// The quota of dead letters is used up. Events that would become dead letters block their keys.
    DeadLettersFull,
    /// Events of this type fail, and none succeeds. Retries wait, and first attempts continue.
    BreakerOpen { event_type: String, last_error: String },
    /// Events cannot be read. The read is repeated until it succeeds.
    ReadFailed { topic: TopicId, at: Offset, message: String },
}
