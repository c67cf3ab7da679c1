//! A batch of answered requests, in 32 bytes each. Their texts are [rows](AnswerRow) in the store.
//!
//! A batch holds one group's answers to one caller, from a few seconds and from one block of a topic's offsets. It
//! stores these common facts once, and expires as a whole with a single range delete.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tidings_types::answer::{Answer, AnswerRow, AnswerSource, IdHash};
use tidings_types::codec;
use tidings_types::effect::Effect;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::limits::{
    ANSWER_INDEX_BYTES_MAX, ANSWER_KEPT_FOR, DUPLICATE_WINDOW, KEPT_ANSWERS_PER_SECOND,
};
use tidings_types::offset::{LogIndex, Offset, TopicOffset};
use tidings_types::store::{KeyRange, StoreWrite};

use crate::state::duplicates::id_table::{Fingerprint, TAG_MASK};

/// The offsets in one block. A request's *slot* is its place in that block.
const BLOCK_OFFSETS: u64 = 1_024;
/// The cluster time for which a batch accepts answers.
const OPEN_MS: u64 = 10_000;
/// The row size at which a batch closes, so that dropping it costs few replies.
const ROW_BYTES_MAX: usize = 256 << 10;
/// The memory for an empty batch, including its caller's name and its index entries.
const BATCH_BYTES: usize = 512;
/// The memory for a record, including its entry in the ID index.
const RECORD_BYTES: usize = size_of::<Record>() + 16;

const _: () = assert!(
    DUPLICATE_WINDOW.as_millis() + (OPEN_MS as u128) < ANSWER_KEPT_FOR.as_millis(),
    "a batch's last answer must outlast the deduplication window too"
);
const _: () = {
    let n_answers = KEPT_ANSWERS_PER_SECOND * ANSWER_KEPT_FOR.as_secs() as usize;
    let n_bytes = n_answers * RECORD_BYTES + n_answers / 200 * BATCH_BYTES;
    assert!(n_bytes <= ANSWER_INDEX_BYTES_MAX, "the promised rate must fit, with 1 kB replies");
};

/// The name of a credential.
pub(super) type Caller = Option<Arc<str>>;

/// A caller's request that has just been answered. The fields are those of the open request.
pub(super) struct NewAnswer<'a> {
    pub(super) position: TopicOffset,
    pub(super) group: GroupId,
    pub(super) caller: &'a Caller,
    pub(super) fingerprint: Fingerprint,
    pub(super) identity: u64,
    pub(super) key_hash: u64,
    pub(super) appended_at: LogIndex,
    pub(super) answer: &'a Answer,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AnswerBatch {
    pub(super) number: Offset,
    pub(super) group: GroupId,
    pub(super) caller: Caller,
    pub(super) topic: TopicId,
    pub(super) block: u64,
    /// The cluster times of its first and last answer.
    pub(super) first_ms: u64,
    pub(super) last_ms: u64,
    /// The size of its rows. Erased rows count until the others are gone too.
    pub(super) row_bytes: usize,
    base_index: LogIndex,
    /// Sorted by slot.
    records: Vec<Record>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    key_hash: u64,
    fingerprint_hash: u64,
    /// The low half of the ID's hash. It only confirms a match by position or by `fingerprint_hash`.
    id_hash: u32,
    /// The low half of the ticket identity, which only confirms a match by position.
    identity: u32,
    /// The log entry with its event, relative to `base_index`.
    index_delta: i32,
    slot: u16,
    outcome: Outcome,
}

/// An [`Answer`] without its text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Outcome {
    InRow,
    NoReply,
    Unavailable,
    Expired,
    Cancelled,
}

/// One answered request.
#[derive(Clone, Copy)]
pub(crate) struct Answered<'a> {
    batch: &'a AnswerBatch,
    record: &'a Record,
}

pub(super) const fn block_of(offset: Offset) -> u64 {
    offset.get() / BLOCK_OFFSETS
}

const fn slot_of(offset: Offset) -> u16 {
    (offset.get() % BLOCK_OFFSETS) as u16
}

impl AnswerBatch {
    /// An empty batch that accepts this answer.
    pub(super) fn new(number: Offset, first: &NewAnswer<'_>, now_ms: u64) -> Self {
        Self {
            number,
            group: first.group,
            caller: first.caller.clone(),
            topic: first.position.topic,
            block: block_of(first.position.offset),
            first_ms: now_ms,
            last_ms: now_ms,
            row_bytes: 0,
            base_index: first.appended_at,
            records: Vec::new(),
        }
    }

    pub(super) const fn n_answers(&self) -> usize {
        self.records.len()
    }

    pub(super) const fn memory_bytes(&self) -> usize {
        BATCH_BYTES + self.records.len() * RECORD_BYTES
    }

    pub(super) fn is_sound(&self) -> bool {
        self.block < u64::MAX / BLOCK_OFFSETS
            && self.records.is_sorted_by_key(|record| record.slot)
            && self.records.last().is_some_and(|last| u64::from(last.slot) < BLOCK_OFFSETS)
    }

    /// Whether an answer from this batch's block may join it.
    pub(super) fn accepts(&self, new: &NewAnswer<'_>, now_ms: u64) -> bool {
        self.group == new.group
            && self.caller == *new.caller
            && now_ms.saturating_sub(self.first_ms) < OPEN_MS
            && self.row_bytes < ROW_BYTES_MAX
            && self.index_delta(new.appended_at).is_some()
    }

    /// Adds an answer that it [accepts](Self::accepts), and writes the answer's row.
    pub(super) fn push(&mut self, new: &NewAnswer<'_>, now_ms: u64, effects: &mut Vec<Effect>) {
        let slot = slot_of(new.position.offset);
        let outcome = match new.answer {
            Answer::Replied(_) | Answer::DeadLetter(_) | Answer::Failed(_) => Outcome::InRow,
            Answer::NoReply => Outcome::NoReply,
            Answer::Unavailable => Outcome::Unavailable,
            Answer::Expired => Outcome::Expired,
            Answer::Cancelled => Outcome::Cancelled,
        };
        if outcome == Outcome::InRow {
            let row = self.row(slot);
            let key = row.key();
            let value = codec::encode(new.answer);
            self.row_bytes += key.len() + value.len();
            let put = StoreWrite::Put { table: row.table(), key, value: value.into() };
            effects.push(Effect::Write(put));
        }
        let record = Record {
            key_hash: new.key_hash,
            fingerprint_hash: new.fingerprint.hash,
            id_hash: new.fingerprint.id_hash as u32,
            identity: new.identity as u32,
            index_delta: self.index_delta(new.appended_at).expect("the batch accepts the answer"),
            slot,
            outcome,
        };
        // Doubling would waste up to half of the memory.
        if self.records.len() == self.records.capacity() {
            self.records.reserve_exact(2 + self.records.len() / 8);
        }
        self.records.insert(self.records.partition_point(|it| it.slot < slot), record);
        self.last_ms = now_ms;
    }

    /// Finds the request at an offset in this batch's block.
    pub(super) fn get(&self, offset: Offset) -> Option<Answered<'_>> {
        let idx = self.records.binary_search_by_key(&slot_of(offset), |it| it.slot).ok()?;
        Some(Answered { batch: self, record: self.records.get(idx)? })
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Answered<'_>> {
        self.records.iter().map(|record| Answered { batch: self, record })
    }

    /// Removes requests with their rows. Neighbours share one range delete, because one key can own most rows.
    pub(super) fn erase(
        &mut self,
        is_erased: impl Fn(Answered<'_>) -> bool,
        effects: &mut Vec<Effect>,
    ) {
        let all: Vec<_> = self.iter().collect();
        let mut kept = Vec::new();
        for run in all.chunk_by(|&a, &b| is_erased(a) == is_erased(b)) {
            let Some((&first, last)) = run.first().zip(run.last()) else { continue };
            if !is_erased(first) {
                kept.extend(run.iter().map(|it| *it.record));
            } else if self.row_bytes > 0 {
                effects.push(delete(self.row(first.record.slot), self.row(last.record.slot + 1)));
            }
        }
        kept.shrink_to_fit();
        self.records = kept;
    }

    /// The write that deletes all its rows, if it has any.
    pub(super) fn delete_rows(&self) -> Option<Effect> {
        let start = self.row(0);
        (self.row_bytes > 0).then(|| delete(start, AnswerRow { batch: start.batch + 1, ..start }))
    }

    const fn row(&self, slot: u16) -> AnswerRow {
        AnswerRow { group: self.group, batch: self.number.get(), slot }
    }

    fn index_delta(&self, index: LogIndex) -> Option<i32> {
        i32::try_from(i128::from(index.get()) - i128::from(self.base_index.get())).ok()
    }
}

fn delete(start: AnswerRow, end: AnswerRow) -> Effect {
    let keys = KeyRange { start: start.key(), end: Some(end.key()) };
    Effect::Write(StoreWrite::DeleteRange { table: start.table(), keys })
}

impl Answered<'_> {
    pub(crate) const fn source(self) -> AnswerSource {
        match self.record.outcome {
            Outcome::InRow => AnswerSource::Row(self.batch.row(self.record.slot)),
            Outcome::NoReply => AnswerSource::Known(Answer::NoReply),
            Outcome::Unavailable => AnswerSource::Known(Answer::Unavailable),
            Outcome::Expired => AnswerSource::Known(Answer::Expired),
            Outcome::Cancelled => AnswerSource::Known(Answer::Cancelled),
        }
    }

    pub(super) fn position(self) -> TopicOffset {
        let offset = self.batch.block * BLOCK_OFFSETS + u64::from(self.record.slot);
        TopicOffset::new(self.batch.topic, Offset::new(offset))
    }

    pub(super) const fn group(self) -> GroupId {
        self.batch.group
    }

    pub(super) const fn key_hash(self) -> u64 {
        self.record.key_hash
    }

    pub(super) const fn fingerprint_hash(self) -> u64 {
        self.record.fingerprint_hash
    }

    pub(super) fn appended_at(self) -> LogIndex {
        let base = self.batch.base_index.get();
        LogIndex::new(base.saturating_add_signed(self.record.index_delta.into()))
    }

    pub(super) fn is_between(self, caller: Option<&str>, group: GroupId) -> bool {
        self.batch.group == group && self.batch.caller.as_deref() == caller
    }

    pub(super) const fn has_id(self, id: IdHash) -> bool {
        self.record.id_hash == id.get() as u32
    }

    pub(super) const fn has_identity(self, identity: u64) -> bool {
        self.record.identity == identity as u32
    }

    /// As [`Fingerprint::has_id_of`].
    pub(super) fn has_id_of(self, fingerprint: &Fingerprint) -> bool {
        self.record.fingerprint_hash & !TAG_MASK == fingerprint.hash & !TAG_MASK
            && self.record.id_hash == fingerprint.id_hash as u32
            && self.batch.topic == fingerprint.topic
            && fingerprint.emitter.is_none()
            && !fingerprint.is_scheduled
    }
}
