//! Duplicates: events that are published again, and that the log does not store again.

use serde::{Deserialize, Serialize};

/// When an event counts as a duplicate of a recent event of its topic. The numbers are persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum DuplicateCheck {
    /// Never, and the event is not remembered. This is for generated ids, which nobody sends twice.
    Off = 0,
    /// If id, [source](crate::layout::headers::SOURCE), type and key are equal. The publisher has chosen the id.
    Id = 1,
    /// If broker keys and payload are equal too. This is for ids that may have been reused.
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

/// An event's place in a publish that the log rejects as a whole if it reuses an ID for another type or key. The numbers
/// are persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum PublishMark {
    /// It is in no such publish: no caller waits for the result, or the caller's release knows no such rejection.
    Unmarked = 0,
    First = 1,
    Next = 2,
}

impl PublishMark {
    /// The mark with this number. An unknown number rejects no event.
    pub const fn from_number(number: u8) -> Self {
        match number {
            1 => Self::First,
            2 => Self::Next,
            _ => Self::Unmarked,
        }
    }
}

/// An event of a batch that was not stored, because the topic has it already. Rejected events are left out in the same
/// way, so that the other publishes in their batch are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Duplicate {
    /// Index of the event in its batch.
    pub idx: u32,
    /// The offset of the original. A scheduled original has no offset yet, so this is its time in
    /// milliseconds since 1970. A rejected event has one of the constants of this type.
    pub original: u64,
}

impl Duplicate {
    /// The `original` of a request whose caller has used up its quota of the open requests.
    pub const REFUSED: u64 = u64::MAX;
    /// The `original` of the first event in a [marked](PublishMark) publish whose ID belongs to a different event.
    pub const ID_IN_USE: u64 = u64::MAX - 1;
    /// The `original` of the other events in that publish.
    pub const BESIDE_ID_IN_USE: u64 = u64::MAX - 2;
}
