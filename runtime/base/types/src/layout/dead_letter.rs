//! A dead letter as a row of the [store](crate::store), in the table of its group.
//!
//! ```text
//!   key     topic u32 · partition u32 · position u64 · offset u64, big-endian so that keys sort by number
//!   value   bincode of `DeadLetterRow`
//! ```
//!
//! Partition and position are the place by which users know the event. In a topic of the log, they are 0 and
//! the offset. An event at a broker can be read twice, so the key ends with the offset of its copy.

use std::iter::Sum;

use bytes::{Buf, BufMut, Bytes};
use serde::{Deserialize, Serialize};

use super::byte_reader::Malformed;
use super::journal::Journal;
use super::records::only_event;
use crate::codec;
use crate::id::TopicId;
use crate::limits::DEAD_LETTER_OVERHEAD_BYTES;
use crate::offset::{EventPosition, LogIndex, Offset};
use crate::stack_trace::StackTrace;
use crate::store::{KeyRange, successor};

const KEY_BYTES: usize = 24;

/// Identifies a dead letter in its group. Keys sort as their bytes do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DeadLetterKey {
    pub topic: TopicId,
    pub position: EventPosition,
    /// The offset of the event in the log.
    pub offset: Offset,
}

/// An event that a group stopped retrying. It contains the event, so it outlives retention.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadLetterRow {
    pub topic: TopicId,
    pub offset: Offset,
    pub reason: DeadReason,
    /// The last error text.
    pub message: String,
    /// Number of attempts, including the last attempt.
    pub attempts: u32,
    /// When it became a dead letter, in milliseconds of wall time.
    pub dead_at_ms: u64,
    /// The entry that made it a dead letter.
    pub added_at: LogIndex,
    /// A records section with only this event.
    pub records: Bytes,
    /// The section as it was published, if an operator has edited the payload.
    pub original: Option<Bytes>,
    /// The steps that its handler has recorded. A redrive does not repeat their calls.
    pub journal: Option<Box<Journal>>,
    /// When an operator has last discarded its steps, in milliseconds of wall time; 0 if never. The
    /// [idempotency keys](crate::step::KeyPrefix) of its steps derive from it.
    pub steps_discarded_ms: u64,
    /// Whether the event was cancelled, and its compensation is unfinished. A redrive continues the compensation.
    pub is_cancelling: bool,
    /// The stack trace of the last attempt, if it had one.
    pub trace: Option<StackTrace>,
}

/// Why an event became a dead letter. The order is persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum DeadReason {
    /// The handler returned a fatal error.
    Fatal,
    AttemptsExhausted,
    /// The type is known, but its version or content cannot be decoded.
    Undecodable,
    /// An operator gave the event up.
    Operator,
    /// The process crashed each time that the event was handled.
    ProcessCrashed,
    /// The handler kept asking to wait, beyond its limit.
    WaitedTooLong,
    /// The handler of the type takes it only from another topic.
    WrongTopic,
    /// The handler's result cannot be stored, or the handler broke a step rule.
    Unstorable,
}

impl DeadReason {
    /// The name in the API and in logs.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Fatal => "fatal",
            Self::AttemptsExhausted => "attempts_exhausted",
            Self::Undecodable => "undecodable",
            Self::Operator => "operator",
            Self::ProcessCrashed => "process_crashed",
            Self::WaitedTooLong => "waited_too_long",
            Self::WrongTopic => "wrong_topic",
            Self::Unstorable => "unstorable",
        }
    }
}

/// The number of some dead letters, and the quota that they hold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadLetterTotals {
    pub n_rows: u64,
    pub n_bytes: u64,
}

/// The totals of some rows, as the store had them after an entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadLetterCount {
    pub read_at: LogIndex,
    pub totals: DeadLetterTotals,
}

impl DeadLetterKey {
    /// The lowest key that a dead letter at this position can have.
    pub const fn first_at(topic: TopicId, position: EventPosition) -> Self {
        Self { topic, position, offset: Offset::ZERO }
    }

    /// The highest key that a dead letter at this position can have.
    pub const fn last_at(topic: TopicId, position: EventPosition) -> Self {
        Self { topic, position, offset: Offset::new(u64::MAX) }
    }

    /// The keys of a topic from this offset on. In a copy, only offset 0 has a meaning: all keys of the topic.
    pub fn range_from(topic: TopicId, from: Offset) -> KeyRange {
        let last = Self::last_at(topic, EventPosition::new(u32::MAX, u64::MAX));
        KeyRange { start: Self::first_at(topic, from.into()).encode(), end: Some(last.successor()) }
    }

    /// The keys of the dead letters at a position.
    pub fn range_at(topic: TopicId, position: EventPosition) -> KeyRange {
        let end = Self::last_at(topic, position).successor();
        KeyRange { start: Self::first_at(topic, position).encode(), end: Some(end) }
    }

    /// The first bytes that sort after this key.
    pub fn successor(self) -> Bytes {
        successor(&self.encode())
    }

    pub fn encode(self) -> Bytes {
        let mut bytes = Vec::with_capacity(KEY_BYTES);
        bytes.put_u32(self.topic.get());
        bytes.put_u32(self.position.partition);
        bytes.put_u64(self.position.offset.get());
        bytes.put_u64(self.offset.get());
        bytes.into()
    }

    /// The reverse of [`Self::encode`].
    pub fn parse(mut bytes: &[u8]) -> Result<Self, Malformed> {
        if bytes.len() != KEY_BYTES {
            return Err(Malformed { what: "key of a dead letter", why: "has the wrong length" });
        }
        Ok(Self {
            topic: TopicId::new(bytes.get_u32()),
            position: EventPosition::new(bytes.get_u32(), bytes.get_u64()),
            offset: Offset::new(bytes.get_u64()),
        })
    }
}

impl DeadLetterRow {
    pub fn key(&self) -> DeadLetterKey {
        let &Self { topic, offset, .. } = self;
        let event = only_event(self.records.clone());
        let position = event.map_or(offset.into(), |event| event.position(offset));
        DeadLetterKey { topic, position, offset }
    }

    /// The quota that it holds, which is at least its encoded size.
    pub fn n_bytes(&self) -> u64 {
        let trace_bytes = self.trace.as_ref().map_or(0, StackTrace::n_bytes);
        let further_bytes = self.journal_bytes() + trace_bytes;
        quota_bytes(&self.records, self.original.as_ref()) + further_bytes as u64
    }

    /// Deletes its steps at this wall time, so that a redrive makes their calls with new idempotency keys.
    pub fn discard_steps(&mut self, wall_ms: u64) {
        self.journal = None;
        self.steps_discarded_ms = wall_ms.max(self.steps_discarded_ms.saturating_add(1));
    }

    fn journal_bytes(&self) -> usize {
        self.journal.as_deref().map_or(0, Journal::n_bytes)
    }

    /// The dead letter with another records section. It keeps the section that was published.
    #[must_use]
    pub fn edited(self, records: Bytes) -> Self {
        let published = self.original.unwrap_or(self.records);
        Self { original: (published != records).then_some(published), records, ..self }
    }

    pub fn encode(&self) -> Bytes {
        codec::encode(self).into()
    }

    /// The reverse of [`Self::encode`].
    pub fn parse(bytes: &[u8]) -> Result<Self, Malformed> {
        codec::decode(bytes).map_err(|_| Malformed { what: "dead letter", why: "does not decode" })
    }
}

/// Number of the first rows whose steps together take at most these bytes.
pub fn n_with_capacity_for_steps(rows: &[DeadLetterRow], n_bytes_max: usize) -> usize {
    let mut n_bytes = 0;
    let fits = |row: &&DeadLetterRow| {
        n_bytes += row.journal_bytes();
        n_bytes <= n_bytes_max
    };
    rows.iter().take_while(fits).count()
}

/// The quota of a dead letter with these sections and without steps or a trace. It does not depend on the error text, so a
/// redriven event that fails again needs no further quota.
pub fn quota_bytes(records: &Bytes, original: Option<&Bytes>) -> u64 {
    (DEAD_LETTER_OVERHEAD_BYTES + records.len() + original.map_or(0, Bytes::len)) as u64
}

impl DeadLetterTotals {
    /// The totals of one dead letter.
    pub const fn one(n_bytes: u64) -> Self {
        Self { n_rows: 1, n_bytes }
    }

    #[must_use]
    pub const fn plus(self, other: Self) -> Self {
        Self {
            n_rows: self.n_rows.saturating_add(other.n_rows),
            n_bytes: self.n_bytes.saturating_add(other.n_bytes),
        }
    }

    #[must_use]
    pub const fn minus(self, other: Self) -> Self {
        Self {
            n_rows: self.n_rows.saturating_sub(other.n_rows),
            n_bytes: self.n_bytes.saturating_sub(other.n_bytes),
        }
    }

    /// Number of the first rows that together stay within these totals.
    pub fn n_fitting(self, rows: &[DeadLetterRow]) -> usize {
        let mut sum = Self::default();
        let fits = |row: &&DeadLetterRow| {
            sum = sum.plus(Self::one(row.n_bytes()));
            sum.n_rows <= self.n_rows && sum.n_bytes <= self.n_bytes
        };
        rows.iter().take_while(fits).count()
    }
}

impl Sum for DeadLetterTotals {
    fn sum<I: Iterator<Item = Self>>(totals: I) -> Self {
        totals.fold(Self::default(), Self::plus)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::limits::{MESSAGE_BYTES_MAX, STACK_TRACE_BYTES_MAX};

    fn row() -> DeadLetterRow {
        DeadLetterRow {
            topic: TopicId::new(1),
            offset: Offset::new(2),
            reason: DeadReason::Operator,
            message: "m".to_owned(),
            attempts: 4,
            dead_at_ms: 5,
            added_at: LogIndex::new(6),
            records: Bytes::from_static(b"r"),
            original: None,
            journal: None,
            steps_discarded_ms: 0,
            is_cancelling: false,
            trace: None,
        }
    }

    #[test]
    fn rows_have_their_golden_bytes() {
        let key = b"\0\0\0\x01\0\0\0\0\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x02";
        let value = b"\x01\0\0\0\x02\0\0\0\0\0\0\0\x03\0\0\0\x01\0\0\0\0\0\0\0m\x04\0\0\0\
                      \x05\0\0\0\0\0\0\0\x06\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0r\0\
                      \0\0\0\0\0\0\0\0\0\0\0";
        assert_eq!((&*row().key().encode(), &*row().encode()), (&key[..], &value[..]));
        assert_eq!(DeadLetterRow::parse(value), Ok(row()));
    }

    /// The size of a command that carries rows is limited by their quota.
    #[test]
    fn quota_covers_the_largest_row() {
        let trace = Some(StackTrace::new(&"t".repeat(STACK_TRACE_BYTES_MAX)));
        let row = DeadLetterRow { message: "m".repeat(MESSAGE_BYTES_MAX), trace, ..row() };
        let row = row.edited(Bytes::from_static(b"other"));
        assert!((KEY_BYTES + row.encode().len()) as u64 <= row.n_bytes());
    }

    #[test]
    fn edits_keep_the_published_section_until_they_restore_it() {
        let twice = row().edited(Bytes::from_static(b"a")).edited(Bytes::from_static(b"b"));
        assert_eq!((&*twice.records, &twice.original), (&b"b"[..], &Some(row().records)));
        assert_eq!(twice.edited(row().records), row());
    }

    fn key() -> impl Strategy<Value = DeadLetterKey> {
        let number = || prop::sample::select(vec![0, 1, 256, u64::MAX]);
        [number(), number(), number(), number()].prop_map(|[topic, partition, at, offset]| {
            let position = EventPosition::new(partition as u32, at);
            DeadLetterKey {
                topic: TopicId::new(topic as u32),
                position,
                offset: Offset::new(offset),
            }
        })
    }

    proptest! {
        #[test]
        fn bytes_and_ranges_follow_the_order_of_keys(a in key(), b in key()) {
            prop_assert_eq!(DeadLetterKey::parse(&a.encode()), Ok(a));
            prop_assert_eq!(a.encode().cmp(&b.encode()), a.cmp(&b));
            prop_assert_eq!(a.successor() <= b.encode(), a < b);
            let at = DeadLetterKey::range_at(a.topic, a.position);
            prop_assert_eq!(at.contains(&b.encode()), (a.topic, a.position) == (b.topic, b.position));
            let from = DeadLetterKey::range_from(a.topic, a.offset);
            let is_later = EventPosition::from(a.offset) <= b.position;
            prop_assert_eq!(from.contains(&b.encode()), a.topic == b.topic && is_later);
        }
    }
}
