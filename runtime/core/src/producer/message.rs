//! Inputs and outputs of the producer.

use std::time::Duration;

use bytes::Bytes;
use tidings_types::effect::{BatchReply, OffsetRange};
use tidings_types::id::{Sequence, Token, TopicId};
use tidings_types::layout::records::RecordsBuilder;

use crate::error::PublishError;
use crate::message::NotProposed;

/// An input of the producer.
#[derive(Debug)]
pub enum Input {
    /// Send a batch; see [`Producer::can_send`](super::Producer::can_send).
    Send {
        /// Returned in [`Output::Done`].
        token: Token,
        topic: TopicId,
        /// At least one event.
        builder: RecordsBuilder,
        /// When its first event was added. The deadline counts from then.
        opened: Duration,
    },
    /// The log has replied to a batch, of any producer.
    BatchReply(BatchReply),
    /// A proposal was certainly not made.
    ProposalRefused {
        /// As in [`Output::Propose`].
        proposal: Token,
        reason: NotProposed,
    },
    /// There will be no reply to a proposal.
    ProposalUnknown {
        /// As in [`Output::Propose`].
        proposal: Token,
    },
    /// Whether there is a leader to propose to. Each `true` resends everything.
    HasLeader(bool),
    /// The time of an [`Output::WakeAt`] has come.
    Wake,
    /// The node is stopping: all callers get a result now.
    Stop,
}

/// An action that the producer requests. Actions must be carried out in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Propose a records section.
    Propose {
        /// Identifies the proposal. At least 2^63, and used only once.
        proposal: Token,
        /// The sequence number in the section.
        sequence: Sequence,
        section: Bytes,
    },
    /// A batch has ended.
    Done {
        /// As in [`Input::Send`].
        token: Token,
        /// The offsets of the batch's events, or why there are none.
        result: Result<OffsetRange, PublishError>,
    },
    /// Send [`Input::Wake`] at this time. Replaces an earlier request.
    WakeAt(Duration),
}
