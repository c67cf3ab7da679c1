//! Duplicates: events that are published again, and that the log does not store again.

use serde::{Deserialize, Serialize};

/// When an event counts as a duplicate of a recent event of its topic. The numbers are persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum DuplicateCheck {
    /// Never, and the event is not remembered. This is for generated ids, which nobody sends twice.
    Off = 0,
    /// If id and [source](crate::layout::headers::SOURCE) are equal. The publisher has chosen the id.
    Id = 1,
    /// If type, key, broker keys and payload are equal too. This is for ids that may have been reused.
    Content = 2,
    /// If the time is equal too.
    ContentAndTime = 3,
}

impl DuplicateCheck {
    /// The check for an event whose id the publisher has chosen, or has not.
    pub const fn of_id(is_chosen: bool) -> Self {
        if is_chosen { Self::Id } else { Self::Off }
    }

    /// The check with this number. An unknown number drops no event.
    pub const fn from_number(number: u8) -> Self {
        match number {
            1 => Self::Id,
            2 => Self::Content,
            3 => Self::ContentAndTime,
            _ => Self::Off,
        }
    }
}

/// An event of a batch that was not stored, because the topic has it already. A request for which the cluster has no
/// capacity is left out in the same way, so that the other events of its batch are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Duplicate {
    /// Index of the event in its batch.
    pub idx: u32,
    /// The offset of the original. A scheduled original has no offset yet, so this is its time in
    /// milliseconds since 1970. A refused request has [`Duplicate::REFUSED`].
    pub original: u64,
}

impl Duplicate {
    /// The `original` of a request whose caller has used up its quota of the open requests.
    pub const REFUSED: u64 = u64::MAX;
}
