//! The commands of a catch-up, in which a new handler gets the events that its group has passed over.
//!
//! One command lists up to [`CATCH_UP_EVENTS_MAX`](crate::limits::CATCH_UP_EVENTS_MAX) events, so each is one LEB128 number:
//!
//! ```text
//!   distance from the previous event, or from the start of the search │ fate, 2 bits
//! ```

use std::iter;

use serde::{Deserialize, Serialize};

use crate::id::{TopicId, TypeHash};
use crate::layout::leb128;
use crate::offset::{LogIndex, Offset};

/// The error text of a dead letter whose key had moved on.
pub const MOVED_ON: &str = "its handler was deployed after the service had handled a later event of \
                            this key; redrive it if it is safe to handle out of order";

const FATE_BITS: u32 = 2;

/// An event type in one topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TopicType {
    pub topic: TopicId,
    pub type_hash: TypeHash,
}

/// A change to the events that one group has passed over. The order is persisted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CatchUpChange {
    /// Ends a catch-up, and unsettles the events that the leader has found.
    Finish {
        /// The entry after which the search began. The command has no effect if the group has changed since.
        read_at: LogIndex,
        /// One item for each type of the catch-up.
        found: Vec<FoundEvents>,
    },
    /// Records whether the group's running service lists a type under `ignore`.
    SetIgnored { of: TopicType, is_ignored: bool },
    /// Starts a catch-up with the events of a topic that earlier ones have left out.
    IncludeMissed { topic: TopicId },
}

/// What a catch-up does with an event. The numbers are persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum CatchUpFate {
    Deliver = 0,
    /// Its key has moved on, so a delivery would break the key's order.
    DeadLetter = 1,
    /// It is a request, whose caller was told that no handler ran, and may have sent it again.
    Leave = 2,
}

/// The passed-over events of one type from an offset on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundEvents {
    pub of: TopicType,
    /// The start of the search. Earlier events count as missed.
    pub from: Offset,
    encoded: Vec<u8>,
}

impl FoundEvents {
    /// # Panics
    /// Unless the offsets ascend from `from`.
    pub fn new(
        of: TopicType,
        from: Offset,
        events: impl IntoIterator<Item = (Offset, CatchUpFate)>,
    ) -> Self {
        let mut encoded = Vec::new();
        let mut previous = from;
        for (offset, fate) in events {
            leb128::put((offset.since(previous) << FATE_BITS) | fate as u64, &mut encoded);
            previous = offset;
        }
        Self { of, from, encoded }
    }

    /// The events in ascending order. Malformed bytes end the list.
    pub fn events(&self) -> impl Iterator<Item = (Offset, CatchUpFate)> {
        let mut rest = self.encoded.as_slice();
        let mut offset = self.from;
        iter::from_fn(move || {
            let number = leb128::take(&mut rest)?;
            offset = offset.checked_plus(number >> FATE_BITS)?;
            let fate = match number & ((1 << FATE_BITS) - 1) {
                0 => CatchUpFate::Deliver,
                1 => CatchUpFate::DeadLetter,
                2 => CatchUpFate::Leave,
                _ => return None,
            };
            Some((offset, fate))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn found_events_have_their_golden_bytes() {
        let of = TopicType { topic: TopicId::new(1), type_hash: TypeHash::new(2) };
        let events =
            [(5, CatchUpFate::Deliver), (6, CatchUpFate::DeadLetter), (106, CatchUpFate::Leave)]
                .map(|(offset, fate)| (Offset::new(offset), fate));
        let found = FoundEvents::new(of, Offset::new(5), events);
        assert_eq!(found.encoded, [0x00, 0x05, 0x92, 0x03]);
        assert_eq!(Vec::from_iter(found.events()), events);
    }
}
