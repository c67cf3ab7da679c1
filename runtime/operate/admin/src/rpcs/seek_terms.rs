//! The terms of a seek, as an operator gives them and as one cell passes them to the others.

use serde::{Deserialize, Serialize};
use tidings_types::layout::command::ReplayEmits;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::Offset;

/// New position of a group on a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SeekTo {
    /// The first retained event.
    Start,
    /// After the newest event.
    End,
    /// The event at this offset.
    Offset(Offset),
    /// The first event that the log stored at this wall time or later, in milliseconds since 1970.
    /// The `time` that its publisher gave it does not count.
    Time(u64),
}

/// What an operator allows a seek to do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeekOptions {
    /// Whether a stateful group may move backwards. The redelivered events change the state a second time.
    pub keeps_state: bool,
    /// What the events that were handled before emit.
    pub emits: ReplayEmits,
    /// Whether the effect is only computed.
    pub dry_run: bool,
}

/// A seek that an operator makes in all cells.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CellSeek {
    pub group: GroupName,
    pub topic: TopicName,
    pub to: SeekTo,
    pub options: SeekOptions,
}
