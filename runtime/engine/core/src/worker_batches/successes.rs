//! The plain successes of a report, as one block of memory that the leader reads without building them.
//!
//! The events are ranges of offsets. Each success has a record with the parts that its flags name:
//!
//! ```text
//!   duration ns u32 · flags u8
//!   JOINED     n_events u16                                  its part of the joined section
//!   SECTIONS   n_sections u8 · (len u32 · records section) …
//!   CHANGE     n_events u32 · seen u64 · key len u16 · key
//!   ROW        len u32 · row
//! ```
//!
//! The small emitted events of one topic are *joined* into one records section, which the log can store as it is.
//! A block comes from another process, so its iterators end at the first malformed record.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use tidings_types::codec::shared_bytes;
use tidings_types::id::{ProducerId, Sequence, TopicId};
use tidings_types::layout::entries::EntryWrites;
use tidings_types::layout::merged_transaction::is_appended;
use tidings_types::layout::records::{Records, RecordsBuilder, joinable_topic, records_bytes};
use tidings_types::layout::row::row_bytes;
use tidings_types::limits::{
    COMPRESSED_BATCH_BYTES_MIN, COMPRESSED_BYTES_MIN, DELIVERY_EVENTS_MAX,
};
use tidings_types::offset::{GroupEpoch, TopicOffset};

use crate::worker_batches::delivery::{DeliveryResult, Outcome, StateChange};

const IGNORED: u8 = 1;
const JOINED: u8 = 2;
const SECTIONS: u8 = 4;
const CHANGE: u8 = 8;
const ROW: u8 = 16;

/// The most bytes of emitted events and of a row that are copied into a block.
const SUCCESS_BYTES_MAX: usize = 16 << 10;

/// Successes in the order of their delivery.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Successes {
    ranges: Vec<SuccessRange>,
    #[serde(deserialize_with = "shared_bytes")]
    records: Bytes,
    joined: Option<Box<JoinedSection>>,
}

/// Consecutive events that were delivered alike.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct SuccessRange {
    first: TopicOffset,
    n_events: u16,
    epoch: GroupEpoch,
    attempt: u32,
}

/// The small events that a block's handlers have emitted to one topic. Its clones share one decompression.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinedSection {
    pub section: Bytes,
    pub records: Records,
}

/// One success in a block.
#[derive(Clone, Copy, Debug)]
pub struct Success<'a> {
    pub event: TopicOffset,
    pub epoch: GroupEpoch,
    pub attempt: u32,
    pub duration: Duration,
    /// Whether the event's type has no handler.
    pub is_ignored: bool,
    n_joined: u16,
    /// The other emitted sections, each after its length.
    sections: &'a [u8],
    pub change: Option<RowChange<'a>>,
}

/// A [`StateChange`] without entries.
#[derive(Clone, Copy, Debug)]
pub struct RowChange<'a> {
    pub key: &'a [u8],
    pub seen: u64,
    pub n_events: u32,
    pub row: Option<&'a [u8]>,
}

impl Successes {
    pub fn len(&self) -> usize {
        self.ranges.iter().map(|range| usize::from(range.n_events)).sum()
    }

    pub const fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = Success<'_>> {
        let mut rest = &self.records[..];
        let events =
            self.ranges.iter().flat_map(|range| (0..range.n_events).map(move |idx| (range, idx)));
        events.map_while(move |(range, idx)| Success::read(range, idx, &mut rest))
    }

    /// Its events, without reading their records.
    pub fn events(&self) -> impl Iterator<Item = TopicOffset> {
        self.ranges.iter().flat_map(|&SuccessRange { first, n_events, .. }| {
            (0..n_events)
                .map(move |idx| TopicOffset::new(first.topic, first.offset.plus(idx.into())))
        })
    }

    pub fn joined(&self) -> Option<&JoinedSection> {
        self.joined.as_deref()
    }

    /// The emitted sections besides the joined one.
    pub fn sections(&self) -> impl Iterator<Item = Bytes> {
        self.iter().flat_map(Success::sections).map(|section| self.share(section))
    }

    /// A part of one of its successes, without a copy.
    pub fn share(&self, part: &[u8]) -> Bytes {
        self.records.slice_ref(part)
    }

    /// The uncompressed size of its emitted events, keys and rows.
    pub fn n_bytes(&self) -> usize {
        let of_change = |change: RowChange<'_>| change.key.len() + change.row.map_or(0, row_bytes);
        let of_success = |success: Success<'_>| {
            success.sections().map(records_bytes).sum::<usize>()
                + success.change.map_or(0, of_change)
        };
        self.joined().map_or(0, |joined| joined.records.n_bytes())
            + self.iter().map(of_success).sum::<usize>()
    }

    /// Whether each event has its record, and the joined section is intact and has the events that these name. The
    /// other sections and the rows are not read.
    pub fn is_well_formed(&self) -> bool {
        let is_range = |range: &SuccessRange| {
            range.n_events > 0
                && range.first.offset.get().checked_add(range.n_events.into()).is_some()
        };
        if self.len() > DELIVERY_EVENTS_MAX || !self.ranges.iter().all(is_range) {
            return false;
        }
        let mut n_read = 0;
        let mut n_joined = 0;
        for success in self.iter() {
            let emits = success.n_joined > 0 || !success.sections.is_empty();
            if (emits && success.is_ignored) || !success.sections().all(is_appended) {
                return false;
            }
            n_read += 1;
            n_joined += u32::from(success.n_joined);
        }
        n_read == self.len()
            && self.joined().map_or(n_joined == 0, |JoinedSection { records, .. }| {
                records.flags == 0 && records.n_events == n_joined && records.check().is_ok()
            })
    }

    /// Builds the outcome of each success.
    pub fn outcomes(&self) -> impl Iterator<Item = Outcome> {
        let joined = self.joined().map(|joined| &joined.records);
        let mut sizes =
            joined.into_iter().flat_map(Records::events).flatten().map(|it| it.encoded_bytes());
        let mut joined_end = 0;
        self.iter().map(move |success| {
            let mut emitted: Vec<_> =
                success.sections().map(|section| self.share(section)).collect();
            if let Some(records) = joined
                && success.n_joined > 0
            {
                let start = joined_end;
                joined_end += sizes.by_ref().take(success.n_joined.into()).sum::<usize>();
                emitted.push(records.run(start..joined_end, success.n_joined.into()));
            }
            let result = if success.is_ignored {
                DeliveryResult::Ignored
            } else if emitted.is_empty() {
                DeliveryResult::Done
            } else {
                DeliveryResult::DoneEmitting(emitted)
            };
            let change = success.change.map(|RowChange { key, seen, n_events, row }| {
                let key = self.share(key);
                let row = row.map(|row| self.share(row));
                Arc::new(StateChange { key, seen, n_events, row, entries: EntryWrites::default() })
            });
            let Success { event: TopicOffset { topic, offset }, epoch, attempt, duration, .. } =
                success;
            Outcome { topic, offset, epoch, attempt, result, duration, change }
        })
    }
}

impl<'a> Success<'a> {
    /// Takes the record of the event at `idx` in its range off these bytes.
    fn read(range: &SuccessRange, idx: u16, rest: &mut &'a [u8]) -> Option<Self> {
        let duration = Duration::from_nanos(rest.try_get_u32_le().ok()?.into());
        let flags = rest.try_get_u8().ok()?;
        let n_joined = if flags & JOINED == 0 { 0 } else { rest.try_get_u16_le().ok()? };
        let n_sections = if flags & SECTIONS == 0 { 0 } else { rest.try_get_u8().ok()? };
        let from_sections = *rest;
        for _ in 0..n_sections {
            take_prefixed(rest)?;
        }
        let sections = from_sections.split_at(from_sections.len() - rest.len()).0;
        let mut change = None;
        if flags & CHANGE != 0 {
            let n_events = rest.try_get_u32_le().ok()?;
            let seen = rest.try_get_u64_le().ok()?;
            let key_bytes = usize::from(rest.try_get_u16_le().ok()?);
            let key = rest.split_off(..key_bytes)?;
            let row = if flags & ROW == 0 { None } else { Some(take_prefixed(rest)?) };
            change = Some(RowChange { key, seen, n_events, row });
        }
        let &SuccessRange { first, epoch, attempt, .. } = range;
        let event = TopicOffset::new(first.topic, first.offset.plus(idx.into()));
        let is_ignored = flags & IGNORED != 0;
        Some(Self { event, epoch, attempt, duration, is_ignored, n_joined, sections, change })
    }

    /// The sections that its handler has emitted, unless their events were joined.
    pub fn sections(self) -> impl Iterator<Item = &'a [u8]> {
        let mut rest = self.sections;
        std::iter::from_fn(move || take_prefixed(&mut rest))
    }
}

fn take_prefixed<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let n_bytes = rest.try_get_u32_le().ok()? as usize;
    rest.split_off(..n_bytes)
}

fn put_prefixed(records: &mut Vec<u8>, bytes: &[u8]) {
    records.put_u32_le(u32::try_from(bytes.len()).expect("a success in a block is small"));
    records.put_slice(bytes);
}

impl Serialize for JoinedSection {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.section.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for JoinedSection {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let section = shared_bytes(deserializer)?;
        let records = Records::parse(section.clone()).map_err(D::Error::custom)?;
        Ok(Self { section, records })
    }
}

/// Writes successes into a block.
#[derive(Debug, Default)]
pub(super) struct SuccessesBuilder {
    ranges: Vec<SuccessRange>,
    records: Vec<u8>,
    joined: Option<(TopicId, RecordsBuilder)>,
}

impl SuccessesBuilder {
    /// Adds an outcome if it is a plain success, and returns whether it is.
    pub(super) fn try_push(&mut self, outcome: &Outcome) -> bool {
        let emitted = match &outcome.result {
            DeliveryResult::Done | DeliveryResult::Ignored => &[][..],
            DeliveryResult::DoneEmitting(emitted) if !emitted.is_empty() => emitted,
            _ => return false,
        };
        let change = outcome.change.as_deref();
        let is_plain = emitted.iter().all(|section| is_appended(section))
            && change.is_none_or(|change| change.entries.is_empty())
            && outcome.result.n_bytes() + change.map_or(0, StateChange::n_bytes)
                <= SUCCESS_BYTES_MAX;
        let (true, Ok(duration_ns), Ok(n_sections)) =
            (is_plain, u32::try_from(outcome.duration.as_nanos()), u8::try_from(emitted.len()))
        else {
            return false;
        };
        self.add_event(outcome);
        let n_joined = self.join(emitted);
        let row = change.and_then(|change| change.row.as_ref());
        let flag = |flag: u8, is_set: bool| if is_set { flag } else { 0 };
        self.records.put_u32_le(duration_ns);
        self.records.put_u8(
            flag(IGNORED, matches!(outcome.result, DeliveryResult::Ignored))
                | flag(JOINED, n_joined > 0)
                | flag(SECTIONS, n_joined == 0 && n_sections > 0)
                | flag(CHANGE, change.is_some())
                | flag(ROW, row.is_some()),
        );
        if n_joined > 0 {
            self.records.put_u16_le(n_joined);
        } else if n_sections > 0 {
            self.records.put_u8(n_sections);
            for section in emitted {
                put_prefixed(&mut self.records, section);
            }
        }
        if let Some(StateChange { key, seen, n_events, .. }) = change {
            self.records.put_u32_le(*n_events);
            self.records.put_u64_le(*seen);
            self.records
                .put_u16_le(u16::try_from(key.len()).expect("a success in a block is small"));
            self.records.put_slice(key);
        }
        if let Some(row) = row {
            put_prefixed(&mut self.records, row);
        }
        true
    }

    fn add_event(&mut self, outcome: &Outcome) {
        let &Outcome { topic, offset, epoch, attempt, .. } = outcome;
        match self.ranges.last_mut() {
            Some(last)
                if (last.first.topic, last.epoch, last.attempt) == (topic, epoch, attempt)
                    && last.first.offset.plus(last.n_events.into()) == offset =>
            {
                last.n_events += 1;
            }
            _ => {
                let first = TopicOffset::new(topic, offset);
                self.ranges.push(SuccessRange { first, n_events: 1, epoch, attempt });
            }
        }
    }

    /// Joins the events of a handler that has emitted one small section to the block's topic, and returns their number.
    fn join(&mut self, emitted: &[Bytes]) -> u16 {
        let [section] = emitted else { return 0 };
        let Some(topic) = joinable_topic(section) else { return 0 };
        if section.len() >= COMPRESSED_BYTES_MIN {
            return 0;
        }
        let (joined_topic, builder) = self
            .joined
            .get_or_insert_with(|| (topic, RecordsBuilder::with_capacity(section.len())));
        if *joined_topic != topic {
            return 0;
        }
        let n_before = builder.n_events();
        builder.join(section);
        (builder.n_events() - n_before) as u16
    }

    pub(super) fn finish(self) -> Successes {
        let joined = self.joined.map(|(topic, builder)| {
            let section = if builder.n_bytes() < COMPRESSED_BATCH_BYTES_MIN {
                builder.finish(topic, ProducerId::NONE, Sequence::new(0))
            } else {
                builder.finish_compressed(topic)
            };
            let records = Records::parse(section.clone()).expect("it was just encoded");
            Box::new(JoinedSection { section, records })
        });
        Successes { ranges: self.ranges, records: self.records.into(), joined }
    }
}
