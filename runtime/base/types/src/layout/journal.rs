//! A journal: the [steps](crate::step) of one event, and their rows in [`Table::Steps`](crate::store::Table::Steps).
//!
//! Memory holds only an *outline* of each step. A result or error text above [`STEP_INLINE_BYTES_MAX`] is a row, which is
//! written once and stays in place while its journal passes between memory, a dead letter and the history.
//!
//! ```text
//!   row           key, big-endian                       value
//!   result        0 u32 · topic u32 · id · number u16   the JSON or the error text
//!   history       hour + 1 u32 · topic u32 · id         bincode of `EndedJournal`
//!   dead letter   u32::MAX · topic u32 · id             bincode of `EndedJournal`
//!
//!   id            time u64 · id hash u32 · has key u8 · length u16 · partition key · serial u64
//! ```
//!
//! Keys contain no offset, so rows can move to another cell. They begin with a time, so a flush mostly appends.

use std::mem;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::byte_reader::Malformed;
use crate::codec;
use crate::id::TopicId;
use crate::limits::{JOURNAL_OVERHEAD_BYTES, STEP_INLINE_BYTES_MAX};
use crate::offset::{EventPosition, Offset};
use crate::step::{EventTag, Step, StepResult};
use crate::store::KeyRange;

/// History expires in units of this many milliseconds.
pub const HOUR_MS: u64 = 3_600_000;

const RESULTS: u32 = 0;
const DEAD_LETTERS: u32 = u32::MAX;

/// How much history a cluster keeps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HistoryLimit {
    pub age: Duration,
    /// The disk space for all groups together.
    pub n_bytes: u64,
}

/// Identifies a journal within its group and topic, in every cell.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalId {
    pub event: EventTag,
    /// Distinguishes the journals of an event that is handled more than once.
    pub serial: u64,
}

/// The steps of one event, oldest first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Journal {
    id: JournalId,
    outlines: Vec<Step>,
    /// The rows of the steps that have one, in no particular order.
    rows: Vec<ResultRow>,
}

/// Describes the row with a step's result or error text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ResultRow {
    number: u16,
    n_bytes: u32,
    /// Tells the row from the error text of an earlier call, which had the same key.
    checksum: u64,
}

/// A journal that has left memory. It owns its result rows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndedJournal {
    pub journal: Journal,
    /// The wall time at which its event was settled, in milliseconds since 1970.
    pub ended_ms: u64,
    /// Where its event was, which locates its dead letter.
    pub position: EventPosition,
    pub offset: Offset,
}

/// Describes the row of an [`EndedJournal`] to the state machine, which cannot read it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndedJournalRef {
    pub key: JournalKey,
    /// See [`Journal::disk_bytes`].
    pub disk_bytes: u64,
    pub has_result_rows: bool,
}

/// The key of a row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalKey {
    pub kind: RowKind,
    pub topic: TopicId,
    pub id: JournalId,
}

/// What a row contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RowKind {
    /// The result or error text of the step with this number, from 0.
    Result { number: u16 },
    /// A journal that ended in this hour since 1970.
    History { hour: u32 },
    /// A journal whose result rows stay for as long as its dead letter exists.
    DeadLetter,
}

impl Journal {
    pub const fn new(id: JournalId) -> Self {
        Self { id, outlines: Vec::new(), rows: Vec::new() }
    }

    pub const fn id(&self) -> &JournalId {
        &self.id
    }

    /// The steps without their rows: a large value is empty, and a long error text is truncated.
    pub fn outlines(&self) -> &[Step] {
        &self.outlines
    }

    /// The outlines, for changes that keep their names and texts.
    pub fn outlines_mut(&mut self) -> &mut [Step] {
        &mut self.outlines
    }

    /// The number and the outline of the step with this name.
    pub fn find(&self, name: &str) -> Option<(u16, &Step)> {
        (0..).zip(&self.outlines).find(|(_, outline)| outline.name == name)
    }

    /// The size of a step's row; `None` if its outline is the whole step.
    pub fn row_bytes(&self, number: u16) -> Option<usize> {
        Some(self.row(number)?.n_bytes as usize)
    }

    pub const fn has_result_rows(&self) -> bool {
        !self.rows.is_empty()
    }

    /// The size of all result rows.
    pub fn result_bytes(&self) -> usize {
        self.rows.iter().map(|row| row.n_bytes as usize).sum()
    }

    /// The memory that it takes, which is at least its encoded size.
    pub fn n_bytes(&self) -> usize {
        let outline_bytes: usize = self.outlines.iter().map(Step::n_bytes).sum();
        JOURNAL_OVERHEAD_BYTES + self.id.event.partition_key.len() + outline_bytes
    }

    /// The disk space that it is charged once it has ended, including its result rows.
    pub fn disk_bytes(&self) -> u64 {
        (self.n_bytes() + self.result_bytes()) as u64
    }

    /// Adds a step, or replaces the record with its name. Returns its number, and the value of its row if it needs one.
    pub fn record(&mut self, mut step: Step) -> (u16, Option<Bytes>) {
        let value = take_row(&mut step);
        let number = self.find(&step.name).map_or(self.outlines.len() as u16, |(it, _)| it);
        // Many journals wait for a long time, so spare capacity would add up.
        if let Some(outline) = self.outlines.get_mut(usize::from(number)) {
            *outline = step;
            self.rows.retain(|row| row.number != number);
        } else {
            self.outlines.reserve_exact(1);
            self.outlines.push(step);
        }
        if let Some(value) = &value {
            self.rows.reserve_exact(1);
            self.rows.push(ResultRow::new(number, value));
        }
        (number, value)
    }

    /// Whether it has exactly this record.
    pub fn contains(&self, step: &Step) -> bool {
        let Some((number, outline)) = self.find(&step.name) else { return false };
        let mut step = step.clone();
        let row = take_row(&mut step).map(|value| ResultRow::new(number, &value));
        step == *outline && row == self.row(number)
    }

    /// The whole step, given the `value` that the store has for it. `None` if that is not the recorded value.
    pub fn step(&self, number: u16, value: Option<Bytes>) -> Option<Step> {
        let mut step = self.outlines.get(usize::from(number))?.clone();
        let Some(row) = self.row(number) else { return Some(step) };
        let value = value.filter(|value| ResultRow::new(number, value) == row)?;
        match &mut step.result {
            StepResult::Value(json) => *json = value,
            StepResult::Failed(text) | StepResult::Retrying(text) => {
                *text = String::from_utf8(value.into()).ok()?;
            }
            StepResult::Cancelled | StepResult::Running { .. } => {}
        }
        Some(step)
    }

    /// The key of one of its rows, if its event is in this topic.
    pub fn key(&self, topic: TopicId, kind: RowKind) -> JournalKey {
        JournalKey { kind, topic, id: self.id.clone() }
    }

    fn row(&self, number: u16) -> Option<ResultRow> {
        self.rows.iter().find(|row| row.number == number).copied()
    }
}

/// Reduces a step to its outline, and returns the value of its row if it needs one.
fn take_row(step: &mut Step) -> Option<Bytes> {
    match &mut step.result {
        StepResult::Value(json) if json.len() > STEP_INLINE_BYTES_MAX => Some(mem::take(json)),
        StepResult::Failed(text) | StepResult::Retrying(text)
            if text.len() > STEP_INLINE_BYTES_MAX =>
        {
            let mut end = STEP_INLINE_BYTES_MAX;
            while !text.is_char_boundary(end) {
                end -= 1;
            }
            let start = text.split_at(end).0.to_owned();
            Some(mem::replace(text, start).into())
        }
        _ => None,
    }
}

impl ResultRow {
    fn new(number: u16, value: &[u8]) -> Self {
        Self { number, n_bytes: value.len() as u32, checksum: xxh3_64(value) }
    }
}

impl EndedJournal {
    /// Decodes the value of a row.
    pub fn parse(value: &[u8]) -> Result<Self, Malformed> {
        codec::decode(value).map_err(|_| Malformed { what: "journal", why: "does not decode" })
    }
}

impl EndedJournalRef {
    pub fn new(key: JournalKey, journal: &Journal) -> Self {
        Self { key, disk_bytes: journal.disk_bytes(), has_result_rows: journal.has_result_rows() }
    }

    /// Describes a row; `None` if it is a result row.
    pub fn of_row(key: &Bytes, value: &[u8]) -> Result<Option<Self>, Malformed> {
        let key = JournalKey::parse(key)?;
        if matches!(key.kind, RowKind::Result { .. }) {
            return Ok(None);
        }
        Ok(Some(Self::new(key, &EndedJournal::parse(value)?.journal)))
    }
}

impl RowKind {
    /// The history of the journals that end at this wall time.
    pub fn history_at(wall_ms: u64) -> Self {
        Self::History { hour: (wall_ms / HOUR_MS).min(u64::from(DEAD_LETTERS) - 2) as u32 }
    }

    /// The keys of all ended journals.
    pub fn all_ended() -> KeyRange {
        KeyRange { start: Self::History { hour: 0 }.keys().start, end: None }
    }

    /// The keys of all rows of this kind. Result rows are not distinguished by their number.
    pub fn keys(self) -> KeyRange {
        KeyRange::with_prefix(Bytes::copy_from_slice(&self.prefix().to_be_bytes()))
    }

    /// The keys of one event's rows of this kind.
    pub fn keys_of(self, topic: TopicId, event: &EventTag) -> KeyRange {
        KeyRange::with_prefix(self.event_prefix(topic, event).into())
    }

    const fn prefix(self) -> u32 {
        match self {
            Self::Result { .. } => RESULTS,
            Self::History { hour } => hour.saturating_add(1),
            Self::DeadLetter => DEAD_LETTERS,
        }
    }

    fn event_prefix(self, topic: TopicId, event: &EventTag) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(40 + event.partition_key.len());
        bytes.put_u32(self.prefix());
        bytes.put_u32(topic.get());
        bytes.put_u64(event.time_ms);
        bytes.put_u32(event.id_hash);
        bytes.put_u8(event.has_key.into());
        bytes.put_u16(event.partition_key.len() as u16);
        bytes.put_slice(&event.partition_key);
        bytes
    }
}

impl JournalKey {
    pub fn encode(&self) -> Bytes {
        self.encode_as(self.kind)
    }

    /// The keys of all result rows of the same journal. Both bounds are valid keys.
    pub fn result_keys(&self) -> KeyRange {
        KeyRange {
            start: self.encode_as(RowKind::Result { number: 0 }),
            end: Some(self.encode_as(RowKind::Result { number: u16::MAX })),
        }
    }

    /// The reverse of [`Self::encode`].
    pub fn parse(bytes: &Bytes) -> Result<Self, Malformed> {
        Self::read(bytes.clone())
            .ok_or(Malformed { what: "key of a journal", why: "has the wrong length" })
    }

    fn encode_as(&self, kind: RowKind) -> Bytes {
        let mut bytes = kind.event_prefix(self.topic, &self.id.event);
        bytes.put_u64(self.id.serial);
        if let RowKind::Result { number } = kind {
            bytes.put_u16(number);
        }
        bytes.into()
    }

    fn read(mut bytes: Bytes) -> Option<Self> {
        let prefix = bytes.try_get_u32().ok()?;
        let topic = TopicId::new(bytes.try_get_u32().ok()?);
        let time_ms = bytes.try_get_u64().ok()?;
        let id_hash = bytes.try_get_u32().ok()?;
        let has_key = bytes.try_get_u8().ok()? != 0;
        let key_bytes = usize::from(bytes.try_get_u16().ok()?);
        if bytes.len() < key_bytes {
            return None;
        }
        let partition_key = bytes.split_to(key_bytes);
        let event = EventTag { time_ms, id_hash, has_key, partition_key };
        let id = JournalId { event, serial: bytes.try_get_u64().ok()? };
        let kind = match prefix {
            RESULTS => RowKind::Result { number: bytes.try_get_u16().ok()? },
            DEAD_LETTERS => RowKind::DeadLetter,
            _ => RowKind::History { hour: prefix - 1 },
        };
        bytes.is_empty().then_some(Self { kind, topic, id })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::step::StepHistory;

    fn journal() -> Journal {
        let event = EventTag { time_ms: 1, id_hash: 2, has_key: true, partition_key: "ann".into() };
        Journal::new(JournalId { event, serial: 3 })
    }

    fn step(name: &str, result: StepResult) -> Step {
        let history =
            StepHistory { failing_since_ms: Some(7), retry_at_ms: Some(8), ..Default::default() };
        let name = name.to_owned();
        Step {
            name,
            input_hash: Some(1),
            result,
            started_ms: 2,
            duration_ms: 3,
            attempt: 4,
            history,
        }
    }

    #[test]
    fn keys_round_trip_and_lie_only_in_their_own_ranges() {
        let kinds = [RowKind::Result { number: 999 }, RowKind::history_at(0), RowKind::DeadLetter];
        for kind in kinds {
            let key = journal().key(TopicId::new(5), kind);
            let bytes = key.encode();
            assert_eq!(JournalKey::parse(&bytes).as_ref(), Ok(&key));
            assert!((0..bytes.len()).all(|end| JournalKey::parse(&bytes.slice(..end)).is_err()));
            assert!(kind.keys_of(key.topic, &key.id.event).contains(&bytes));
            assert_eq!(kinds.map(|it| it.keys().contains(&bytes)), kinds.map(|it| it == kind));
            assert_ne!(key.result_keys().contains(&bytes), RowKind::all_ended().contains(&bytes));
        }
    }

    #[test]
    fn an_earlier_error_text_is_never_taken_for_the_result() {
        let mut journal = journal();
        let retrying = step("ship", StepResult::Retrying("€".repeat(100)));
        let (number, text) = journal.record(retrying.clone());
        assert_eq!(journal.step(number, text.clone()), Some(retrying));

        let shipped = step("ship", StepResult::Value("1".repeat(300).into()));
        let (_, value) = journal.record(shipped.clone());
        assert!(journal.contains(&shipped));
        assert!(!journal.contains(&step("ship", StepResult::Value("2".repeat(300).into()))));
        assert_eq!([journal.step(number, text), journal.step(number, None)], [None, None]);
        assert_eq!(journal.step(number, value), Some(shipped));
        assert_eq!(journal.result_bytes(), 300);
    }

    /// The sizes of checkpoints and dead letters are limited through this number.
    #[test]
    fn the_memory_of_a_journal_covers_its_encoding() {
        let mut journal = journal();
        for number in 0..100 {
            journal.record(step(&number.to_string(), StepResult::Failed("x".repeat(999))));
            assert!(codec::encoded_bytes(&journal) <= journal.n_bytes());
        }
    }
}
