//! Typed positions: offsets, log positions, Raft indexes and terms, and the epochs of groups.
//!
//! No interface uses a raw `u64` for a position, so that two kinds cannot be confused.

use std::fmt;
use std::num::ParseIntError;
use std::ops::Range;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::id::TopicId;

macro_rules! place {
    ($(#[$doc:meta])* $name:ident($inner:ty), $show:literal) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize,
            Deserialize,
        )]
        pub struct $name($inner);

        impl $name {
            pub const ZERO: Self = Self(0);

            pub const fn new(number: $inner) -> Self {
                Self(number)
            }

            pub const fn get(self) -> $inner {
                self.0
            }

            /// The next value.
            pub const fn next(self) -> Self {
                Self(self.0 + 1)
            }

            pub const fn plus(self, n: $inner) -> Self {
                Self(self.0 + n)
            }

            /// Like `plus`, or `None` on overflow: for untrusted numbers.
            pub const fn checked_plus(self, n: $inner) -> Option<Self> {
                match self.0.checked_add(n) {
                    Some(number) => Some(Self(number)),
                    None => None,
                }
            }

            /// The distance from `earlier`.
            ///
            /// # Panics
            /// If `earlier` is greater.
            pub const fn since(self, earlier: Self) -> $inner {
                assert!(earlier.0 <= self.0, "`earlier` is greater");
                self.0 - earlier.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, $show, self.0)
            }
        }
    };
}

place!(
    /// Offset of an event in its topic: 0, 1, 2 … without gaps, assigned when its entry is applied.
    Offset(u64), "{}"
);
place!(
    /// Byte position in this node's log, counted over all segments, including deleted segments.
    Position(u64), "{}"
);
place!(
    /// Index of a Raft entry; starts at 1.
    LogIndex(u64), "{}"
);
place!(
    /// Raft term; starts at 1.
    Term(u64), "{}"
);
place!(
    /// Fencing number of a group. It starts at 1 and grows by one with every join, leave and seek.
    /// Only the state machine creates epochs.
    GroupEpoch(u32), "{}"
);

impl GroupEpoch {
    /// The epoch of a new group.
    pub const FIRST: Self = Self(1);
}

/// The identity of a Raft entry. Two logs that have an entry with the same id are equal up to that entry.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct EntryId {
    pub index: LogIndex,
    pub term: Term,
}

/// The address of an event in the log: its topic, and its offset in that topic.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct TopicOffset {
    pub topic: TopicId,
    pub offset: Offset,
}

impl TopicOffset {
    pub const fn new(topic: TopicId, offset: Offset) -> Self {
        Self { topic, offset }
    }

    /// The addresses of these events of one topic, for a search in an ordered map.
    pub const fn range(topic: TopicId, offsets: Range<Offset>) -> Range<Self> {
        Self::new(topic, offsets.start)..Self::new(topic, offsets.end)
    }
}

/// Where an event is stored. The log has one partition, 0; other brokers can have several.
///
/// As text, it is `PARTITION:OFFSET`, or only the offset in partition 0.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct EventPosition {
    pub partition: u32,
    pub offset: Offset,
}

impl EventPosition {
    pub const fn new(partition: u32, offset: u64) -> Self {
        Self { partition, offset: Offset::new(offset) }
    }

    /// One number for both, which grows with the offset. In the log, it is the offset.
    pub const fn number(self) -> u64 {
        (self.partition as u64) << 40 | self.offset.get()
    }
}

impl From<Offset> for EventPosition {
    fn from(offset: Offset) -> Self {
        Self { partition: 0, offset }
    }
}

impl fmt::Display for EventPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.partition {
            0 => write!(f, "{}", self.offset),
            partition => write!(f, "{partition}:{}", self.offset),
        }
    }
}

impl FromStr for EventPosition {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, ParseIntError> {
        let (partition, offset) = text.split_once(':').unwrap_or(("0", text));
        Ok(Self::new(partition.parse()?, offset.parse()?))
    }
}
