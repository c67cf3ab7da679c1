//! Builds [merged transactions](MergedTransaction): from the block of a healthy batch, or from key transactions.

use std::collections::BTreeMap;

use bytes::Bytes;
use tidings_core::worker_batches::RowChange;
use tidings_types::id::{GroupId, ProducerId, Sequence, TopicId};
use tidings_types::layout::key_transactions::{KeyTransaction, KeyTransactions, RowWrite};
use tidings_types::layout::merged_transaction::{MergedTransaction, is_appended};
use tidings_types::layout::records::{RecordsBuilder, joinable_topic};
use tidings_types::layout::row::row_hash;
use tidings_types::offset::GroupEpoch;

use crate::dispatcher::events::healthy_batch::{HealthyBatch, HealthyEvent};

/// The transaction of a reported batch. `None` if a change needs the
/// [key commits](crate::dispatcher::keyed_state::key_commits), because it is invalid or deletes entries.
pub(crate) fn merge_healthy(
    group: GroupId,
    epoch: GroupEpoch,
    batch: &HealthyBatch,
) -> Option<MergedTransaction> {
    let HealthyBatch { events, rows, successes, .. } = batch;
    let mut writes = Vec::with_capacity(rows.len());
    for ((healthy, old), success) in events.iter().zip(rows).zip(successes.iter()) {
        let RowChange { key, seen, n_events, row } = success.change?;
        if key.is_empty() || key != healthy.event.key() || n_events != 1 || seen != row_hash(old) {
            return None;
        }
        if let Some(row) = row {
            let write = RowWrite::new(old, successes.share(row)).ok()?;
            if write.entries.is_some() {
                return None;
            }
            writes.push((successes.share(key), write));
        }
    }
    let joined = successes.joined().map(|joined| joined.section.clone());
    let emitted = successes.sections().chain(joined).collect();
    let events = events.iter().map(HealthyEvent::settled).collect();
    Some(MergedTransaction { group, epoch, events, writes, emitted })
}

/// One transaction for all of a section. `None` unless all can be merged, and at least `n_keys_min` of them have emitted
/// events that can share a records section.
pub(crate) fn merge_keys(
    section: &KeyTransactions,
    n_keys_min: usize,
) -> Option<MergedTransaction> {
    let KeyTransactions { group, epoch, ref transactions } = *section;
    let n_joinable = transactions.iter().filter(|it| common_topic(&it.emitted).is_some()).count();
    if n_joinable < n_keys_min || !transactions.iter().all(can_be_merged) {
        return None;
    }
    let mut merged = MergedTransaction {
        group,
        epoch,
        events: Vec::new(),
        writes: Vec::new(),
        emitted: Vec::new(),
    };
    let mut joined: BTreeMap<TopicId, RecordsBuilder> = BTreeMap::new();
    for KeyTransaction { key, events, write, emitted } in transactions {
        merged.events.extend_from_slice(events);
        merged.writes.extend(write.clone().map(|write| (key.clone(), write)));
        // The events of one key must keep their order across topics.
        let Some(topic) = common_topic(emitted) else {
            merged.emitted.extend_from_slice(emitted);
            continue;
        };
        let builder = joined.entry(topic).or_insert_with(|| RecordsBuilder::with_capacity(0));
        for section in emitted {
            builder.join(section);
        }
    }
    for (topic, builder) in joined {
        merged.emitted.push(builder.finish(topic, ProducerId::NONE, Sequence::new(0)));
    }
    Some(merged)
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
