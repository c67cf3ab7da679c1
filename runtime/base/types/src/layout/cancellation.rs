//! The parts of a cancellation that commands and checkpoints store.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::row::RowTimer;
use crate::id::{GroupId, TopicId};
use crate::name::CredentialName;
use crate::offset::TopicOffset;

/// Events of one key that one group is not to handle. The proposer has checked the permission of the caller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CancelEvents {
    pub group: GroupId,
    /// The credential of the caller, if it has one.
    pub by: Option<CredentialName>,
    /// Whether events with steps are settled at once, without their compensation.
    pub is_forced: bool,
    pub key_hash: u64,
    /// The key if one of the events is a timer, and otherwise empty.
    pub timer_key: Bytes,
    /// If the group cannot remember all of them, it remembers the last ones.
    pub events: Vec<CancelledEvent>,
}

/// One event of a [`CancelEvents`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CancelledEvent {
    pub event: TopicOffset,
    /// Whether an instance has the event and has not reported on it. The leader sets this when it proposes.
    pub is_running: bool,
    /// The timer that has become this event.
    pub timer: Option<Box<RowTimer>>,
}

/// The result of a [`CancelEvents`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CancelCounts {
    /// The events that are cancelled or cancelling, by this command or by an earlier one.
    pub n_events: u32,
    /// How many of them wait for a compensation, their own or that of a request.
    pub n_cancelling: u32,
    pub was_running: bool,
    /// The open requests of their asks that go on.
    pub n_refused: u32,
    /// The events at the end of the command that must be proposed again, because spilled asks have to be loaded first.
    pub n_deferred: u32,
    /// How many of those were sent to other cells.
    pub n_in_other_cells: u32,
    /// The cancelling events and requests whose handlers may never see the cancellation.
    pub n_may_continue: u32,
}

/// A timer whose event is cancelled, and which its row may still have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CancelledTimer {
    /// The timer topic of its group.
    pub topic: TopicId,
    pub key: Bytes,
    pub timer: RowTimer,
}
