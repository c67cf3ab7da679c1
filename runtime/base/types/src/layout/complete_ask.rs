//! The index of the complete asks in [`Table::Asks`](crate::store::Table::Asks).
//!
//! An ask is *complete* when each of its answers is in an event. It then leaves the replicated memory, and these rows
//! say when its [other rows](super::ask_rows) can go, and whose data they have. No ask has the id 0.
//!
//! ```text
//!   0 u64 · 0 · offset u64             the ask whose event has this offset in the timer topic
//!   0 u64 · 1 · ask u64                `KeysRow::Asker`
//!   0 u64 · 1 · ask u64 · first u32    `KeysRow::Asked`, for the requests from the place `first` on
//! ```
//!
//! All values are bincode.

use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::byte_reader::Malformed;
use crate::codec;
use crate::id::TopicId;
use crate::offset::{LogIndex, Offset};
use crate::store::KeyRange;

/// The most keys in one row, so that the row fits into a command however large its ask is.
pub const ROW_KEYS_MAX: usize = 1_024;

const EVENTS: u8 = 0;
const KEYS: u8 = 1;

/// What the removal of a complete ask has to know.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompleteAsk {
    pub ask: u64,
    /// The size with which all its rows count in the state of its group.
    pub n_bytes: u64,
    /// The offsets of its events in the timer topic.
    pub events: Vec<Offset>,
}

/// A key in a topic, as an erasure finds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HashedKey {
    pub topic: TopicId,
    /// It is 0 for an event without a key, and after an erasure.
    pub hash: u64,
}

/// The keys of consecutive requests of a complete ask.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AskedKeys {
    pub ask: u64,
    /// The entry that has made the ask.
    pub made_at: LogIndex,
    pub asker: HashedKey,
    /// The place of the first of these requests.
    pub first: u32,
    pub keys: Vec<HashedKey>,
}

/// A row that names keys of a complete ask.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeysRow {
    /// The key that has asked in the entry `made_at`, with the timer topic of its group.
    Asker {
        made_at: LogIndex,
        key: HashedKey,
        ask: CompleteAsk,
    },
    Asked(AskedKeys),
}

/// The part of a complete ask that a command deletes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AskDiscard {
    Whole(CompleteAsk),
    /// The requests at these places, with their answers. `rest` replaces the row that has named their keys.
    Requests {
        places: Vec<u32>,
        rest: AskedKeys,
    },
}

impl KeysRow {
    /// The keys of all such rows.
    pub fn all() -> KeyRange {
        KeyRange { start: key(KEYS, 0), end: Some(key(KEYS + 1, 0)) }
    }

    /// The keys of these rows of one ask. The ranges of consecutive asks touch, so the store joins their deletions.
    pub fn all_of(ask: u64) -> KeyRange {
        KeyRange { start: key(KEYS, ask), end: Some(key(KEYS, ask.saturating_add(1))) }
    }

    /// The key of the row [`KeysRow::Asker`] of an ask.
    pub fn asker_key(ask: u64) -> Bytes {
        key(KEYS, ask)
    }

    /// Its key in the store.
    pub fn key(&self) -> Bytes {
        match self {
            Self::Asker { ask, .. } => Self::asker_key(ask.ask),
            Self::Asked(AskedKeys { ask, first, .. }) => {
                [&key(KEYS, *ask)[..], &first.to_be_bytes()].concat().into()
            }
        }
    }

    pub fn encode(&self) -> Bytes {
        codec::encode(self).into()
    }

    /// The reverse of [`Self::encode`].
    pub fn parse(value: &[u8]) -> Result<Self, Malformed> {
        codec::decode(value).map_err(|_| Malformed { what: "keys of an ask", why: "do not decode" })
    }

    /// What an erasure has to delete because of this row. `is_erased` gets a key, and the entry that has made the ask.
    pub fn erase(self, is_erased: impl Fn(HashedKey, LogIndex) -> bool) -> Option<AskDiscard> {
        match self {
            Self::Asker { made_at, key, ask } => {
                is_erased(key, made_at).then_some(AskDiscard::Whole(ask))
            }
            // The whole ask goes, and none of its rows may be written again.
            Self::Asked(row) if is_erased(row.asker, row.made_at) => None,
            Self::Asked(mut rest) => {
                let mut places = Vec::new();
                for (idx, key) in (rest.first..).zip(&mut rest.keys) {
                    if is_erased(*key, rest.made_at) {
                        key.hash = 0;
                        places.push(idx);
                    }
                }
                (!places.is_empty()).then_some(AskDiscard::Requests { places, rest })
            }
        }
    }
}

/// The row that leads from an event to its complete ask.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EventRow {
    pub offset: Offset,
    pub ask: u64,
}

impl EventRow {
    /// The keys of the rows of these events.
    pub fn all_in(offsets: Range<Offset>) -> KeyRange {
        let Range { start, end } = offsets;
        KeyRange { start: key(EVENTS, start.get()), end: Some(key(EVENTS, end.get())) }
    }

    /// Its key in the store.
    pub fn key(self) -> Bytes {
        key(EVENTS, self.offset.get())
    }

    /// Its value in the store.
    pub fn encode(self) -> Bytes {
        codec::encode(&self.ask).into()
    }

    /// The reverse of [`Self::key`] and [`Self::encode`].
    pub fn parse(key: &[u8], value: &[u8]) -> Result<Self, Malformed> {
        let offset = key.last_chunk().copied().map(u64::from_be_bytes).map(Offset::new);
        let row = offset.zip(codec::decode(value).ok()).map(|(offset, ask)| Self { offset, ask });
        row.ok_or(Malformed { what: "event of an ask", why: "does not decode" })
    }
}

fn key(part: u8, number: u64) -> Bytes {
    [&[0_u8; 8][..], &[part], &number.to_be_bytes()].concat().into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::ask_rows::rows_of;

    const TOPIC: TopicId = TopicId::new(1);

    fn asked(hashes: &[u64]) -> AskedKeys {
        let keys = hashes.iter().map(|&hash| HashedKey { topic: TOPIC, hash }).collect();
        let asker = HashedKey { topic: TOPIC, hash: 9 };
        AskedKeys { ask: 5, made_at: LogIndex::new(1), asker, first: 256, keys }
    }

    #[test]
    fn rows_have_their_golden_keys_and_their_ranges() {
        let event = EventRow { offset: Offset::new(7), ask: 5 };
        assert_eq!(event.key(), &b"\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x07"[..]);
        assert_eq!(EventRow::parse(&event.key(), &event.encode()), Ok(event));
        let key = KeysRow::Asked(asked(&[])).key();
        assert_eq!(key, &b"\0\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x05\0\0\x01\0"[..]);
        let ranges = [KeysRow::all(), KeysRow::all_of(5), KeysRow::all_of(4), rows_of(1)];
        assert_eq!(ranges.map(|range| range.contains(&key)), [true, true, false, false]);
        assert!(!KeysRow::all().contains(&event.key()));
    }

    #[test]
    fn an_erasure_replaces_no_row_of_an_ask_that_it_removes() {
        let erase = |hashes: &[u64]| {
            KeysRow::Asked(asked(&[1, 2])).erase(|key, _| hashes.contains(&key.hash))
        };
        let second = AskDiscard::Requests { places: vec![257], rest: asked(&[1, 0]) };
        assert_eq!([erase(&[2]), erase(&[3]), erase(&[2, 9])], [Some(second), None, None]);
    }
}
