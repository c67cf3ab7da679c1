//! What both cells of a move do.

use std::collections::BTreeMap;

use bytes::Bytes;
use tidings_types::cell::INGRESS_PREFIX;
use tidings_types::cell::moves::RowTotals;
use tidings_types::effect::{Effect, FailureRecord};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::acks::NextAttempt;
use tidings_types::layout::cell_command::RequestName;
use tidings_types::layout::journal::EndedJournalRef;
use tidings_types::layout::transfer::RowChanges;
use tidings_types::offset::Offset;
use tidings_types::ownership::Role;
use tidings_types::store::{KeyRange, MoveTable, StoreWrite, Table};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::state::StateMachine;
use crate::state::cells::ownership;
use crate::state::groups::table::group_mut;
use crate::state::sources::table::Source;

/// The request of an ask that has moved has no event in the new cell, so it has an offset from this one on.
pub(super) const FIRST_VIRTUAL_OFFSET: Offset = Offset::new(1 << 62);

/// The name under which the old cell of an ask passes the answer to one of its requests on.
pub(super) fn name_of_request(ask: u64, idx: u32) -> RequestName {
    RequestName(xxh3_64_with_seed(&idx.to_le_bytes(), ask) >> 2)
}

pub(super) fn set_role<'a>(
    state: &mut StateMachine,
    partitions: impl IntoIterator<Item = &'a u16>,
    role: Role,
) {
    for &partition in partitions {
        if let Some(tenure) = ownership::ownership_mut(state).tenure_mut(partition) {
            tenure.role = role;
        }
    }
}

pub(super) const fn clear(table: MoveTable) -> Effect {
    Effect::Write(StoreWrite::DeleteRange { table: Table::Move(table), keys: KeyRange::ALL })
}

/// Writes rows, and keeps the totals of their groups exact. It leaves out the rows of groups that are gone.
pub(super) fn change_rows(
    state: &mut StateMachine,
    RowChanges { writes, replaced, replaced_journals }: RowChanges,
    effects: &mut Vec<Effect>,
) {
    let mut added = BTreeMap::<GroupId, RowTotals>::new();
    let no_row = Bytes::new();
    for (id, journal) in replaced_journals {
        if let Ok(group) = group_mut(&mut state.groups, id) {
            group.ended_journals.remove(&journal, state.applied);
        }
    }
    for write in writes {
        let table = write.table();
        let key = write.first_key();
        let row = if let StoreWrite::Put { value, .. } = &write { value } else { &no_row };
        match table {
            Table::State(id) => {
                let Ok(group) = group_mut(&mut state.groups, id) else { continue };
                group.large_states.note(key, row);
                added.entry(id).or_default().add_row(key, row);
            }
            Table::Entries(id) | Table::Timers(id) if state.groups.contains_key(&id) => {}
            Table::Steps(id) => {
                let Ok(group) = group_mut(&mut state.groups, id) else { continue };
                if let StoreWrite::Put { value, .. } = &write
                    && let Ok(Some(ended)) = EndedJournalRef::of_row(key, value)
                {
                    group.ended_journals.add(ended.key.kind, ended.disk_bytes);
                }
            }
            Table::Move(MoveTable::Staged) => {}
            _ => continue,
        }
        effects.push(Effect::Write(write));
    }
    for (id, added) in added {
        let removed = replaced.get(&id).copied().unwrap_or_default();
        let group = group_mut(&mut state.groups, id).ok();
        if let Some(totals) = group.and_then(|it| it.state.as_mut()) {
            totals.replace(removed, added);
        }
    }
}

/// The source name of a topic's ingress bridge.
pub(super) fn ingress_of(state: &StateMachine, topic: TopicId) -> String {
    format!("{INGRESS_PREFIX}{}", state.topic_name(topic).map_or("", |name| name.as_str()))
}

/// Changes the source offsets of an ingress topic, and lets the log refuse the batches that were read before.
pub(super) fn advance_ingress(
    state: &mut StateMachine,
    topic: TopicId,
    source_offsets: BTreeMap<u32, Bytes>,
) {
    let name = ingress_of(state, topic);
    let position = state.sources().position(&name).saturating_add(1);
    state.sources.force(name, Source { position, source_offsets });
}

pub(super) fn fence_ingress_topics(state: &mut StateMachine) {
    for topic in state.cells().shared_topics().map(|(id, _)| id).collect::<Vec<_>>() {
        advance_ingress(state, topic, BTreeMap::new());
    }
}

/// The same failures on another clock, which shows `new_ms` when theirs shows `old_ms`.
pub(super) const fn shifted(
    mut failures: FailureRecord,
    old_ms: u64,
    new_ms: u64,
) -> FailureRecord {
    failures.since_ms = failures.since_ms.saturating_add(new_ms).saturating_sub(old_ms);
    if let NextAttempt::At(at_ms @ 1..) = failures.next {
        failures.next = NextAttempt::At(at_ms.saturating_add(new_ms).saturating_sub(old_ms));
    }
    failures
}
