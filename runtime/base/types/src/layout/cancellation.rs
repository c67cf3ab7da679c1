//! The parts of a cancellation that commands and checkpoints store.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::erasure_scope::KeyDigest;
use super::row::RowTimer;
use crate::id::{GroupId, TopicId};
use crate::name::{CredentialName, TopicName};
use crate::offset::TopicOffset;

/// Events of one key that one group is not to handle. The proposer has checked the permission of the caller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CancelEvents {
    pub group: GroupId,
    /// The credential of the caller, if it has one.
    pub by: Option<CredentialName>,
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

/// A timer whose event is cancelled, and which its row may still have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CancelledTimer {
    /// The timer topic of its group.
    pub topic: TopicId,
    pub key: Bytes,
    pub timer: RowTimer,
}

/// A cancellation of rows that outboxes have yet to publish. It covers the rows that were committed before its entry.
///
/// The topic of a row may not exist yet, so the permission of the caller is checked when the row arrives.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingCancellation {
    pub rows: RowSelector,
    /// `None` for all topics of a group. Scheduled rows are dropped only in a named topic.
    pub topic: Option<TopicName>,
    /// The credential of the caller. Without one, the caller may use every topic.
    pub by: Option<CredentialName>,
    pub action: PendingAction,
}

/// The rows with one key or one id. It has only a digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RowSelector {
    Key(KeyDigest),
    Id(KeyDigest),
}

/// The effect of a [`PendingCancellation`] on a row that arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PendingAction {
    /// Settles the event of a row in one group. An id reaches a scheduled row whatever its time, and a key only if the
    /// row was due at the cancellation.
    Settle {
        group: GroupId,
        /// Only an operator of the group reaches the events whose handlers are not cancellable.
        is_operator: bool,
        /// Whether another cell has found that the caller may use the topic. Credentials count only in their own cell.
        is_topic_allowed: bool,
    },
    /// Drops a scheduled row. With a digest, only if that is the digest of its header `source`. Without one, the
    /// first row that it drops supplies the digest, so it never drops the events of several sources.
    DropScheduled { source: Option<KeyDigest> },
}
