//! TDG8's batch of answered requests, whose texts are rows.

use serde::Serialize;
use tidings_types::answer::{Answer, AnswerRow};
use tidings_types::codec;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::offset::{LogIndex, TopicOffset};

use crate::error::MigrateError;
use crate::tdgs::new_rows::NewRows;
use crate::tdgs::unchanged::Fingerprint;

/// A batch covers one block of this many offsets.
pub(super) const BLOCK_OFFSETS: u64 = 1_024;
/// A batch covers at most this much cluster time, because it expires with its first answer.
const BATCH_MS: u64 = 10_000;

/// One group's answers to one caller.
#[derive(Serialize)]
pub(super) struct AnswerBatch {
    number: u64,
    group: GroupId,
    caller: Option<String>,
    topic: TopicId,
    block: u64,
    first_ms: u64,
    last_ms: u64,
    row_bytes: usize,
    base_index: LogIndex,
    /// Sorted by slot.
    records: Vec<Record>,
}

#[derive(Serialize)]
struct Record {
    key_hash: u64,
    fingerprint_hash: u64,
    id_hash: u32,
    identity: u32,
    index_delta: i32,
    slot: u16,
    outcome: Outcome,
}

#[derive(PartialEq, Serialize)]
enum Outcome {
    InRow,
    NoReply,
    Unavailable,
    Expired,
    Cancelled,
}

/// A caller's answered request.
pub(super) struct Answered {
    pub(super) position: TopicOffset,
    pub(super) group: GroupId,
    pub(super) caller: Option<String>,
    pub(super) fingerprint: Fingerprint,
    pub(super) identity: u64,
    pub(super) key_hash: u64,
    pub(super) appended_at: LogIndex,
    pub(super) answer: Answer,
    pub(super) since_ms: u64,
}

impl AnswerBatch {
    pub(super) fn new(number: u64, first: &Answered) -> Self {
        Self {
            number,
            group: first.group,
            caller: first.caller.clone(),
            topic: first.position.topic,
            block: first.position.offset.get() / BLOCK_OFFSETS,
            first_ms: first.since_ms,
            last_ms: first.since_ms,
            row_bytes: 0,
            base_index: first.appended_at,
            records: Vec::new(),
        }
    }

    pub(super) fn accepts(&self, answered: &Answered) -> bool {
        answered.since_ms - self.first_ms < BATCH_MS && self.index_delta(answered).is_some()
    }

    fn index_delta(&self, answered: &Answered) -> Option<i32> {
        let delta = i128::from(answered.appended_at.get()) - i128::from(self.base_index.get());
        delta.try_into().ok()
    }

    pub(super) fn push(
        &mut self,
        answered: &Answered,
        rows: &mut NewRows<'_>,
    ) -> Result<(), MigrateError> {
        let slot = (answered.position.offset.get() % BLOCK_OFFSETS) as u16;
        let outcome = match answered.answer {
            Answer::NoReply => Outcome::NoReply,
            Answer::Unavailable => Outcome::Unavailable,
            Answer::Expired => Outcome::Expired,
            Answer::Cancelled => Outcome::Cancelled,
            _ => Outcome::InRow,
        };
        if outcome == Outcome::InRow {
            let row = AnswerRow { group: self.group, batch: self.number, slot };
            let key = row.key();
            let value = codec::encode(&answered.answer);
            self.row_bytes += key.len() + value.len();
            rows.put(row.table(), key, value.into())?;
        }
        let record = Record {
            key_hash: answered.key_hash,
            fingerprint_hash: answered.fingerprint.hash,
            id_hash: answered.fingerprint.id_hash as u32,
            identity: answered.identity as u32,
            index_delta: self.index_delta(answered).expect("the batch accepts the answer"),
            slot,
            outcome,
        };
        self.records.insert(self.records.partition_point(|other| other.slot < slot), record);
        self.last_ms = answered.since_ms;
        Ok(())
    }
}
