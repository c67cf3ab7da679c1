//! The index of answered requests: what repeats, tickets and erasures must know without reading the store.
//!
//! Two limits can end an answer early, and both drop the oldest [batch](AnswerBatch) of whoever uses the most:
//!
//! - When the index is full, the busiest caller loses answers from the group that it asks most.
//! - When a group exceeds its disk quota, its largest caller loses rows. The requests stay in the index, so their
//!   repeats are still duplicates.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tidings_types::effect::Effect;
use tidings_types::erasure::ErasureScope;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::limits::{ANSWER_INDEX_BYTES_MAX, ANSWER_KEPT_FOR};
use tidings_types::memory_scale::MemoryScale;
use tidings_types::offset::{LogIndex, Offset, TopicOffset};
use tidings_types::seam::millis;

use crate::collections::chunked_map::ChunkedMap;
use crate::collections::tally::Tally;
use crate::state::duplicates::id_table::{Fingerprint, TAG_MASK};
use crate::state::requests::answer_batch::{AnswerBatch, Answered, Caller, NewAnswer, block_of};
use crate::state::requests::usage::Usage;

/// The index's memory limit. Unit tests reach a lower limit in less time.
pub(super) const BYTES_MAX: usize = if cfg!(test) { 1 << 18 } else { ANSWER_INDEX_BYTES_MAX };
/// How long a row survives disk pressure, so that a waiting caller still gets its reply.
pub(super) const ROW_KEPT_MS_MIN: u64 = 5_000;
/// One log entry expires no further batch after this many answers, so that it does not stall the replica.
const EXPIRED_PER_ENTRY: usize = 1_024;
/// The expired batches that can stay for unconfirmed notes to other cells.
const PINNED_BATCHES_MAX: usize = 256;
/// The bits of an [`IdIndex`] entry that hold the batch number.
const NUMBER_MASK: u64 = (1 << 48) - 1;
const ID_SHARDS: u64 = 4_096;

const _: () = assert!(IdIndex::short_hash(TAG_MASK) == 0, "the index finds an ID with any tag");

/// An upper bound for the checkpoint size of an index that takes this much memory.
pub(crate) const fn checkpoint_bytes(memory_bytes: usize) -> usize {
    memory_bytes / 4 * 3
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AnswerIndex {
    /// By number, so the oldest batch is first. No batch is empty.
    batches: ChunkedMap<Arc<AnswerBatch>>,
    last_number: Offset,
    /// For each group, the time of the newest answer that was dropped early.
    pub(super) evicted_ms: BTreeMap<GroupId, u64>,
    /// Each batch's topic, block and number.
    #[serde(skip)]
    by_block: Arc<BTreeSet<(TopicId, u64, Offset)>>,
    #[serde(skip)]
    by_id: IdIndex,
    #[serde(skip)]
    memory: Usage<Caller, GroupId>,
    #[serde(skip)]
    disk: Usage<GroupId, Caller>,
    #[serde(skip)]
    pub(crate) scale: MemoryScale,
}

impl AnswerIndex {
    pub(crate) const fn memory_bytes(&self) -> usize {
        self.memory.sum()
    }

    pub(super) fn row_bytes(&self, group: GroupId) -> u64 {
        self.disk.of(&group) as u64
    }

    pub(crate) fn get(&self, position: TopicOffset) -> Option<Answered<'_>> {
        self.batches_at(position).find_map(|batch| batch.get(position.offset))
    }

    pub(super) fn offset_of(&self, fingerprint: &Fingerprint) -> Option<Offset> {
        let mut with_id = self.with_id(fingerprint);
        let found = with_id.find(|answered| answered.fingerprint_hash() == fingerprint.hash);
        Some(found?.position().offset)
    }

    pub(super) fn has_id(&self, fingerprint: &Fingerprint) -> bool {
        self.with_id(fingerprint).next().is_some()
    }

    /// The requests with this fingerprint's ID, and any tag.
    fn with_id(&self, fingerprint: &Fingerprint) -> impl Iterator<Item = Answered<'_>> {
        let batches = self.by_id.candidates(fingerprint.hash).map(|number| self.batch(number));
        batches.flat_map(AnswerBatch::iter).filter(|answered| answered.has_id_of(fingerprint))
    }

    pub(super) fn in_scope(&self, scope: &ErasureScope) -> impl Iterator<Item = Answered<'_>> {
        let batches = self.batches.iter().filter(|(_, batch)| scope.has_topic(batch.topic));
        batches.flat_map(|(_, batch)| batch.iter()).filter(|it| scope.has_key_hash(it.key_hash()))
    }

    /// Keeps an answer, and evicts older ones if the index is full.
    pub(super) fn insert(&mut self, new: &NewAnswer<'_>, now_ms: u64, effects: &mut Vec<Effect>) {
        let open = self.batches_at(new.position).find(|batch| batch.accepts(new, now_ms));
        let number = open.map_or(self.last_number.next(), |batch| batch.number);
        if number > self.last_number {
            self.last_number = number;
            self.add(Arc::new(AnswerBatch::new(number, new, now_ms)));
        }
        self.update(number, |batch| batch.push(new, now_ms, effects));
        self.by_id.insert(new.fingerprint.hash, number);
        while self.memory.sum() > self.scale.apply(BYTES_MAX)
            && let Some(caller) = self.memory.largest_holder()
            && let Some(oldest) = self.memory.next_to_drop(caller)
        {
            self.note_eviction(oldest);
            effects.extend(self.remove(oldest).delete_rows());
        }
    }

    /// Removes some of the batches whose time is over.
    pub(crate) fn expire(&mut self, now_ms: u64, pinned: &Tally<u64>, effects: &mut Vec<Effect>) {
        let mut n_expired = 0;
        while n_expired < EXPIRED_PER_ENTRY
            && let Some(number) = self.next_expired(now_ms, pinned)
        {
            let batch = self.remove(number);
            n_expired += batch.n_answers();
            effects.extend(batch.delete_rows());
        }
    }

    /// The oldest batch whose time is over. A batch that another cell still waits for outlasts a broker outage.
    pub(super) fn next_expired(&self, now_ms: u64, pinned: &Tally<u64>) -> Option<Offset> {
        let expired_ms = now_ms.saturating_sub(millis(ANSWER_KEPT_FOR));
        let expired = self.batches.iter().take_while(|(_, batch)| batch.first_ms < expired_ms);
        for (n_skipped, (number, _)) in expired.enumerate() {
            if n_skipped >= PINNED_BATCHES_MAX || pinned.of(&number.get()) == 0 {
                return Some(number);
            }
        }
        None
    }

    /// Drops a group's old rows until at most `bytes_max` are left, or until the next rows to go are too new.
    pub(crate) fn trim_rows(
        &mut self,
        group: GroupId,
        bytes_max: u64,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        while self.row_bytes(group) > bytes_max
            && let Some(oldest) = self.disk.next_to_drop(&group)
            && now_ms.saturating_sub(self.batch(oldest).last_ms) >= ROW_KEPT_MS_MIN
        {
            self.note_eviction(oldest);
            self.drop_rows(oldest, effects);
        }
    }

    /// Deletes a removed group's rows. Its index entries expire as usual, because there may be millions.
    pub(super) fn forget_group(&mut self, group: GroupId, effects: &mut Vec<Effect>) {
        while let Some(number) = self.disk.next_to_drop(&group) {
            self.drop_rows(number, effects);
        }
        self.evicted_ms.remove(&group);
    }

    /// As [`Self::forget_group`], for a removed topic.
    pub(super) fn forget_topic(&mut self, topic: TopicId, effects: &mut Vec<Effect>) {
        let by_block = Arc::clone(&self.by_block);
        let of_topic = (topic, 0, Offset::ZERO)..(topic, u64::MAX, Offset::ZERO);
        for &(.., number) in by_block.range(of_topic) {
            self.drop_rows(number, effects);
        }
    }

    /// Erases the scope's requests up to the log entry `through`, and returns their number.
    pub(crate) fn erase(
        &mut self,
        scope: &ErasureScope,
        through: LogIndex,
        effects: &mut Vec<Effect>,
    ) -> usize {
        let is_erased =
            |it: Answered<'_>| scope.has_key_hash(it.key_hash()) && it.appended_at() <= through;
        let mut numbers = Vec::new();
        for (number, batch) in self.batches.iter() {
            if scope.has_topic(batch.topic) && batch.iter().any(is_erased) {
                numbers.push(number);
            }
        }
        numbers.into_iter().map(|number| self.erase_in(number, is_erased, effects)).sum()
    }

    /// Erases the request at this position, if it is answered.
    pub(super) fn erase_at(&mut self, position: TopicOffset, effects: &mut Vec<Effect>) {
        let found = self.batches_at(position).find(|batch| batch.get(position.offset).is_some());
        if let Some(number) = found.map(|batch| batch.number) {
            self.erase_in(number, |it| it.position() == position, effects);
        }
    }

    /// Drops the large fields that a checkpoint does not store. Afterwards, the table can only be encoded.
    pub(super) fn drop_indexes(&mut self) {
        self.by_block = Arc::default();
        self.by_id = IdIndex::default();
        self.memory = Usage::default();
        self.disk = Usage::default();
    }

    /// Rebuilds derived fields after decoding. `false`: the decoded batches are invalid.
    pub(super) fn restore(&mut self) -> bool {
        for (number, batch) in std::mem::take(&mut self.batches).iter() {
            if number != batch.number || number > self.last_number || !batch.is_sound() {
                return false;
            }
            self.add(Arc::clone(batch));
        }
        self.last_number.get() < NUMBER_MASK && self.memory.sum() <= BYTES_MAX
    }

    fn batch(&self, number: Offset) -> &AnswerBatch {
        self.batches.get(number).expect("an indexed batch exists")
    }

    /// The batches for this position's block, the newest first.
    fn batches_at(&self, position: TopicOffset) -> impl Iterator<Item = &AnswerBatch> {
        let TopicOffset { topic, offset } = position;
        let block = block_of(offset);
        let of_block = (topic, block, Offset::ZERO)..(topic, block + 1, Offset::ZERO);
        self.by_block.range(of_block).rev().map(|&(.., number)| self.batch(number))
    }

    fn note_eviction(&mut self, number: Offset) {
        let &AnswerBatch { group, last_ms, .. } = self.batch(number);
        let evicted_ms = self.evicted_ms.entry(group).or_default();
        *evicted_ms = last_ms.max(*evicted_ms);
    }

    fn drop_rows(&mut self, number: Offset, effects: &mut Vec<Effect>) {
        effects.extend(self.batch(number).delete_rows());
        self.update(number, |batch| batch.row_bytes = 0);
    }

    fn erase_in(
        &mut self,
        number: Offset,
        is_erased: impl Fn(Answered<'_>) -> bool,
        effects: &mut Vec<Effect>,
    ) -> usize {
        let erased = self.batch(number).iter().filter(|&it| is_erased(it));
        let erased: Vec<_> = erased.map(Answered::fingerprint_hash).collect();
        self.update(number, |batch| batch.erase(is_erased, effects));
        // Requests in one batch can share an entry in the ID index.
        let mut unused: BTreeSet<_> = erased.iter().map(|&it| IdIndex::short_hash(it)).collect();
        for kept in self.batch(number).iter() {
            unused.remove(&IdIndex::short_hash(kept.fingerprint_hash()));
        }
        for hash in unused {
            self.by_id.remove(hash, number);
        }
        if self.batch(number).n_answers() == 0 {
            self.remove(number);
        }
        erased.len()
    }

    fn add(&mut self, batch: Arc<AnswerBatch>) {
        let number = batch.number;
        Arc::make_mut(&mut self.by_block).insert((batch.topic, batch.block, number));
        for answered in batch.iter() {
            self.by_id.insert(answered.fingerprint_hash(), number);
        }
        self.memory.set(&batch.caller, &batch.group, number, batch.memory_bytes());
        self.disk.set(&batch.group, &batch.caller, number, batch.row_bytes);
        self.batches.insert(number, batch);
    }

    /// Changes a batch and accounts for its new size. The caller updates the ID index.
    fn update(&mut self, number: Offset, change: impl FnOnce(&mut AnswerBatch)) {
        let batch = Arc::make_mut(self.batches.get_mut(number).expect("an indexed batch exists"));
        change(batch);
        self.memory.set(&batch.caller, &batch.group, number, batch.memory_bytes());
        self.disk.set(&batch.group, &batch.caller, number, batch.row_bytes);
    }

    fn remove(&mut self, number: Offset) -> Arc<AnswerBatch> {
        let batch = self.batches.remove(number).expect("an indexed batch exists");
        Arc::make_mut(&mut self.by_block).remove(&(batch.topic, batch.block, number));
        for answered in batch.iter() {
            self.by_id.remove(answered.fingerprint_hash(), number);
        }
        self.memory.set(&batch.caller, &batch.group, number, 0);
        self.disk.set(&batch.group, &batch.caller, number, 0);
        batch
    }
}

/// Finds the batches that may hold a fingerprint. A hash's low bits pick the shard, and an entry packs its high bits
/// with a batch number. In a full index, about one in a hundred new IDs scans a batch in vain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct IdIndex {
    /// No shard is empty. Clones share a shard until it changes.
    shards: BTreeMap<u64, Arc<BTreeSet<u64>>>,
}

impl IdIndex {
    /// The bits of a hash that the index uses.
    const fn short_hash(hash: u64) -> u64 {
        (hash & !NUMBER_MASK) | (hash % ID_SHARDS)
    }

    fn candidates(&self, hash: u64) -> impl Iterator<Item = Offset> {
        let shard = self.shards.get(&(hash % ID_SHARDS)).into_iter();
        let entries = shard.flat_map(move |it| it.range(hash & !NUMBER_MASK..=hash | NUMBER_MASK));
        entries.map(|entry| Offset::new(entry & NUMBER_MASK))
    }

    fn insert(&mut self, hash: u64, number: Offset) {
        let shard = self.shards.entry(hash % ID_SHARDS).or_default();
        Arc::make_mut(shard).insert((hash & !NUMBER_MASK) | number.get());
    }

    fn remove(&mut self, hash: u64, number: Offset) {
        let Some(shard) = self.shards.get_mut(&(hash % ID_SHARDS)) else { return };
        Arc::make_mut(shard).remove(&((hash & !NUMBER_MASK) | number.get()));
        if shard.is_empty() {
            self.shards.remove(&(hash % ID_SHARDS));
        }
    }
}
