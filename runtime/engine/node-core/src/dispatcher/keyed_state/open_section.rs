//! A section that is being filled with the transactions of keys and of healthy batches.
//!
//! It is proposed as one [merged transaction](MergedTransaction) if it has a batch, or if that lets enough emitted events
//! share a records section.

use std::collections::BTreeMap;

use bytes::Bytes;
use tidings_core::worker_batches::RowChange;
use tidings_types::id::{ProducerId, Sequence, TopicId};
use tidings_types::layout::key_transactions::{
    KeyTransaction, KeyTransactions, RowWrite, SettledEvent,
};
use tidings_types::layout::merged_transaction::{MergedTransaction, is_appended};
use tidings_types::layout::records::{Records, RecordsBuilder, joinable_topic};
use tidings_types::layout::row::row_hash;
use tidings_types::offset::GroupEpoch;

use crate::dispatcher::events::healthy_batch::{HealthyBatch, HealthyEvent, HealthyId};
use crate::dispatcher::outcomes::pending_proposals::{
    PendingProposal, ProposedKey, ProposedSection,
};
use crate::dispatcher::turn::TurnContext;

/// The size up to which a section is filled. Only a single transaction makes a section larger. The log is one queue, so
/// every publisher waits for the sections that a group has in flight.
const SECTION_BYTES_TARGET: usize = 96 << 10;

/// The validated successes of a healthy batch.
#[derive(Debug)]
pub(super) struct BatchTransaction {
    pub(super) id: HealthyId,
    events: Vec<SettledEvent>,
    writes: Vec<(Bytes, RowWrite)>,
    emitted: Vec<Bytes>,
    /// The compressed section among these whose events the screening may have decompressed.
    decompressed: Option<Records>,
    /// The size of its writes and emitted events in the log.
    n_bytes: usize,
    /// The bytes by which it makes rows larger.
    pub(super) growth_bytes: u64,
}

impl BatchTransaction {
    /// The transaction of a reported batch. `None` if a change needs the verdict of its key, because it is invalid or
    /// deletes entries.
    pub(super) fn of(batch: &HealthyBatch) -> Option<Self> {
        let HealthyBatch { id, events, rows, successes, .. } = batch;
        let mut writes = Vec::with_capacity(rows.len());
        let mut n_bytes = 0;
        let mut growth_bytes = 0;
        for ((healthy, old), success) in events.iter().zip(rows).zip(successes.iter()) {
            let RowChange { key, seen, n_events, row } = success.change?;
            if key.is_empty() || key != healthy.event.key() || n_events != 1 {
                return None;
            }
            if seen != row_hash(old) {
                return None;
            }
            let Some(row) = row else { continue };
            let write = RowWrite::new(old, successes.share(row)).ok()?;
            if write.entries.is_some() {
                return None;
            }
            n_bytes += MergedTransaction::write_bytes(key, &write);
            growth_bytes += write.growth_bytes(key);
            writes.push((successes.share(key), write));
        }
        let joined = successes.joined();
        let emitted: Vec<_> =
            successes.sections().chain(joined.map(|it| it.section.clone())).collect();
        let decompressed = joined.map(|it| it.records.clone()).filter(Records::is_compressed);
        n_bytes += emitted.iter().map(Bytes::len).sum::<usize>();
        let events = events.iter().map(HealthyEvent::settled).collect();
        Some(Self { id: *id, events, writes, emitted, decompressed, n_bytes, growth_bytes })
    }
}

#[derive(Default)]
pub(super) struct OpenSection {
    transactions: Vec<KeyTransaction>,
    keys: Vec<ProposedKey>,
    batches: Vec<BatchTransaction>,
    n_bytes: usize,
    /// Whether the transaction of some key cannot be merged.
    is_unmergeable: bool,
}

impl OpenSection {
    pub(super) const fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.batches.is_empty()
    }

    /// Whether the transaction of a key fits. Edits share no section with outcomes, because a full disk still takes
    /// removals.
    pub(super) fn has_capacity_for(&self, transaction: &KeyTransaction) -> bool {
        self.transactions.first().is_none_or(|first| {
            self.n_bytes + transaction.uncompressed_bytes() <= SECTION_BYTES_TARGET
                && first.events.is_empty() == transaction.events.is_empty()
        })
    }

    /// Adds the transaction of a key. These precede all batches.
    pub(super) fn add(&mut self, key: ProposedKey, transaction: KeyTransaction, may_merge: bool) {
        self.n_bytes += transaction.uncompressed_bytes();
        self.is_unmergeable |=
            !may_merge || !can_be_merged(&transaction) || self.n_bytes > SECTION_BYTES_TARGET;
        self.transactions.push(transaction);
        self.keys.push(key);
    }

    pub(super) const fn has_capacity_for_batch(&self, batch: &BatchTransaction) -> bool {
        self.is_empty()
            || (!self.is_unmergeable && self.n_bytes + batch.n_bytes <= SECTION_BYTES_TARGET)
    }

    pub(super) fn add_batch(&mut self, batch: BatchTransaction) {
        self.n_bytes += batch.n_bytes;
        self.batches.push(batch);
    }

    pub(super) fn propose(self, epoch: GroupEpoch, turn: &mut TurnContext<'_>) {
        let Self { transactions, keys, batches, is_unmergeable, .. } = self;
        let group = turn.group;
        let joinable = transactions.iter().filter(|it| common_topic(&it.emitted).is_some());
        let is_merged = !batches.is_empty()
            || (!is_unmergeable && joinable.count() >= turn.limits.merged_keys_min);
        let ids = batches.iter().map(|batch| batch.id).collect();
        let body = if is_merged {
            let mut merged = MergedTransaction {
                group,
                epoch,
                events: Vec::new(),
                writes: Vec::new(),
                emitted: Vec::new(),
            };
            merge_keys(&mut merged, transactions);
            for mut batch in batches {
                merged.events.append(&mut batch.events);
                merged.writes.append(&mut batch.writes);
                merged.emitted.append(&mut batch.emitted);
                turn.out.decompressed.extend(batch.decompressed);
            }
            merged.encode()
        } else {
            KeyTransactions { group, epoch, transactions }.encode()
        };
        let section = ProposedSection { epoch, keys, batches: ids, is_merged };
        turn.propose(PendingProposal::Keys(section), body);
    }
}

/// Adds the transactions of keys, and joins their emitted events by topic.
fn merge_keys(merged: &mut MergedTransaction, transactions: Vec<KeyTransaction>) {
    let mut joined: BTreeMap<TopicId, RecordsBuilder> = BTreeMap::new();
    for KeyTransaction { key, events, write, emitted } in transactions {
        merged.events.extend(events);
        merged.writes.extend(write.map(|write| (key, write)));
        // The events of one key must keep their order across topics.
        let Some(topic) = common_topic(&emitted) else {
            merged.emitted.extend(emitted);
            continue;
        };
        let builder = joined.entry(topic).or_insert_with(|| RecordsBuilder::with_capacity(0));
        for section in &emitted {
            builder.join(section);
        }
    }
    for (topic, builder) in joined {
        merged.emitted.push(builder.finish(topic, ProducerId::NONE, Sequence::new(0)));
    }
}

/// Whether it is a run that settles its events, changes no entries and only appends events.
fn can_be_merged(KeyTransaction { events, write, emitted, .. }: &KeyTransaction) -> bool {
    !events.is_empty()
        && write.as_ref().is_none_or(|write| write.entries.is_none())
        && emitted.iter().all(|section| is_appended(section))
}

/// The topic of sections that can all be joined.
fn common_topic(emitted: &[Bytes]) -> Option<TopicId> {
    let topic = joinable_topic(emitted.first()?)?;
    emitted.iter().all(|section| joinable_topic(section) == Some(topic)).then_some(topic)
}
