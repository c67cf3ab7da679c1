//! Steps: opens, records and ends them.
//!
//! ```text
//!   RecordStep ──▶ step table ──AddDeadLetter──▶ dead letter ──discarded──┐
//!                    │    ▲                           │                   ▼
//!                    │    └──────── Redrive ──────────┘            DiscardJournals
//!                    └──settled in any other way──▶ history ──expired─────▲
//! ```
//!
//! Invariants between two sections:
//!
//! - The step table has only unsettled and redriven events, so a late record is refused.
//! - Every result row belongs to one journal: in the step table, in the row of an ended journal, or in a running move.

pub(crate) mod ended;
pub(crate) mod queries;
#[cfg(test)]
mod steps_test;
pub(crate) mod table;

use std::mem;
use std::ops::Range;
use std::sync::Arc;

use tidings_types::codec;
use tidings_types::disk_quota::Holder;
use tidings_types::effect::{CommandReply, Effect, Refused};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::dead_letter::{DeadLetterKey, DeadLetterRow};
use tidings_types::layout::journal::{
    EndedJournal, EndedJournalRef, Journal, JournalId, JournalKey, RowKind,
};
use tidings_types::offset::{LogIndex, TopicOffset};
use tidings_types::step::{STEP_RESULT_BYTES_MAX, StepRecord, StepResult};
use tidings_types::store::{StoreWrite, Table};
use xxhash_rust::xxh3::xxh3_64;

use crate::state::StateMachine;
use crate::state::groups::table::group_mut;
use crate::state::steps::ended::EndedJournals;
use crate::state::steps::table::{Recorder, Reserve};

/// The fraction of a used-up disk quota by which a group's result rows may still grow, so that its jobs can finish.
const RESERVE_FRACTION: u64 = 32;
const RESERVE_BYTES_MIN: usize = 8 * STEP_RESULT_BYTES_MAX;

/// Applies [`Command::RecordStep`](tidings_types::layout::command::Command::RecordStep).
pub(crate) fn record_step(
    state: &mut StateMachine,
    record: StepRecord,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    if let Some(reply) = state.steps().check(&record)? {
        return Ok(reply);
    }
    let StepRecord { group, event, key_hash, client, tag, step } = record;
    let found = group_mut(&mut state.groups, group)?;
    if matches!(step.result, StepResult::Running { is_after_failure: true }) {
        found.steps.mark_failures_handled(event);
    }
    if step.result == StepResult::Cancelled {
        found.steps.note_cancellation_seen(event);
    }
    let recorder = Recorder { client, attempt: step.attempt, epoch: found.epoch };
    let is_progress = step.result.is_finished();
    let cancelling = found.steps.cancelling(event);
    let mut journal = found.steps.take(event, &mut state.quota).unwrap_or_else(|| {
        let origin = [state.applied.get(), state.wall_ms, event.offset.get()];
        let serial = xxh3_64(origin.map(u64::to_le_bytes).as_flattened());
        Journal::new(JournalId { event: tag, serial })
    });
    let had_row = journal.find(&step.name).is_some_and(|(it, _)| journal.row_bytes(it).is_some());
    let (number, value) = journal.record(step);
    if had_row || value.is_some() {
        let table = Table::Steps(group);
        let key = journal.key(event.topic, RowKind::Result { number }).encode();
        effects.push(Effect::Write(match value {
            Some(value) => StoreWrite::Put { table, key, value },
            None => StoreWrite::Delete { table, key },
        }));
    }
    found.steps.insert(event, key_hash, journal, &mut state.quota);
    found.steps.set_recorder(event, Some(recorder));
    if let Some(stage) = cancelling {
        found.steps.set_cancelling(event, stage);
    }
    if is_progress
        && let Some(failures) = found.renew_attempts(event, state.ts_ms, &mut state.quota)
    {
        effects.push(Effect::AttemptsRenewed { group, event, failures });
    }
    Ok(CommandReply::StepRecorded { earlier: None })
}

/// Ends the steps of events that a group has just settled.
pub(crate) fn end_steps(
    state: &mut StateMachine,
    group: GroupId,
    events: Range<TopicOffset>,
    effects: &mut Vec<Effect>,
) {
    if state.quota.step_bytes() == 0 {
        return;
    }
    let Ok(found) = group_mut(&mut state.groups, group) else { return };
    for event in found.steps.events_in(events) {
        // A move settles the placeholder of a dead letter, and redrives it in the same command.
        if found.dead_letters.is_redriven(event.topic, event.offset) {
            continue;
        }
        // A success outruns the cancellation, unless the handler saw it. A replay would then do the cancelled work.
        if found.steps.is_cancelling(event)
            && found.steps.of(event).iter().all(|step| step.result != StepResult::Cancelled)
            && let Some(subscription) = found.subscriptions.get_mut(&event.topic)
        {
            subscription.marks.clear_cancelled(event.offset);
        }
        found.steps.end(event, &mut state.quota);
    }
    archive_ended(state, group, effects);
}

/// Stores the journals that a group has just ended as history.
pub(crate) fn archive_ended(state: &mut StateMachine, group: GroupId, effects: &mut Vec<Effect>) {
    let Some(found) = state.groups.get_mut(&group) else { return };
    if found.steps.just_ended.is_empty() {
        return;
    }
    let found = Arc::make_mut(found);
    let has_capacity = state.disk_quotas.may_grow(Holder::Steps(group));
    let ended_ms = state.wall_ms;
    let kind = RowKind::history_at(ended_ms);
    for (TopicOffset { topic, offset }, journal) in mem::take(&mut found.steps.just_ended) {
        if has_capacity {
            found.ended_journals.add(kind, journal.disk_bytes());
            let key = journal.key(topic, kind);
            let row = EndedJournal { journal, ended_ms, position: offset.into(), offset };
            effects.push(put(group, &key, &row));
        } else {
            delete_results(group, topic, &journal, effects);
        }
    }
}

/// Deletes the result rows of a journal that leaves no history.
pub(crate) fn delete_results(
    group: GroupId,
    topic: TopicId,
    journal: &Journal,
    effects: &mut Vec<Effect>,
) {
    if journal.has_result_rows() {
        let keys = journal.key(topic, RowKind::Result { number: 0 }).result_keys();
        effects.push(Effect::Write(StoreWrite::DeleteRange { table: Table::Steps(group), keys }));
    }
}

/// Deletes an event's journal without a trace.
pub(crate) fn erase(
    state: &mut StateMachine,
    group: GroupId,
    event: TopicOffset,
    effects: &mut Vec<Effect>,
) {
    if let Ok(found) = group_mut(&mut state.groups, group)
        && let Some(journal) = found.steps.take(event, &mut state.quota)
    {
        delete_results(group, event.topic, &journal, effects);
    }
}

/// Keeps the result rows of a new dead letter. A seek deletes dead letters without reading them, so a separate row lets
/// the leader find these results afterwards.
pub(crate) fn keep_for_dead_letter(
    group: GroupId,
    ended: &mut EndedJournals,
    dead_letter: &DeadLetterRow,
    effects: &mut Vec<Effect>,
) {
    let Some(journal) = dead_letter.journal.as_deref().filter(|it| it.has_result_rows()).cloned()
    else {
        return;
    };
    ended.add(RowKind::DeadLetter, journal.disk_bytes());
    let DeadLetterKey { topic, position, offset } = dead_letter.key();
    let key = journal.key(topic, RowKind::DeadLetter);
    let row = EndedJournal { journal, ended_ms: dead_letter.dead_at_ms, position, offset };
    effects.push(put(group, &key, &row));
}

/// Reverses [`keep_for_dead_letter`] in the entry `index`. The result rows stay.
pub(crate) fn take_from_dead_letter(
    group: GroupId,
    ended: &mut EndedJournals,
    dead_letter: &DeadLetterRow,
    index: LogIndex,
    effects: &mut Vec<Effect>,
) {
    let Some(journal) = dead_letter.journal.as_ref().filter(|it| it.has_result_rows()) else {
        return;
    };
    let row = EndedJournalRef::new(journal.key(dead_letter.topic, RowKind::DeadLetter), journal);
    ended.remove(&row, index);
    let key = row.key.encode();
    effects.push(Effect::Write(StoreWrite::Delete { table: Table::Steps(group), key }));
}

/// Applies [`Command::DiscardJournals`](tidings_types::layout::command::Command::DiscardJournals).
pub(crate) fn discard_journals(
    state: &mut StateMachine,
    group: GroupId,
    read_at: LogIndex,
    journals: &[EndedJournalRef],
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    let ended = &mut group_mut(&mut state.groups, group)?.ended_journals;
    if read_at < ended.removed_at {
        return Err(Refused::JournalsChanged);
    }
    let table = Table::Steps(group);
    for row in journals {
        ended.remove(row, state.applied);
        effects.push(Effect::Write(StoreWrite::Delete { table, key: row.key.encode() }));
        if row.has_result_rows {
            let keys = row.key.result_keys();
            effects.push(Effect::Write(StoreWrite::DeleteRange { table, keys }));
        }
    }
    Ok(CommandReply::Done)
}

/// Starts or ends each group's use of its disk reserve, after the disk quotas have changed.
pub(crate) fn follow_disk_quotas(state: &mut StateMachine) {
    let n_bytes =
        RESERVE_BYTES_MIN.max((state.disk_quotas.quota_bytes / RESERVE_FRACTION) as usize);
    for (&group, found) in &mut state.groups {
        let is_used_up = !state.disk_quotas.may_grow(Holder::Steps(group));
        if is_used_up != found.steps.reserve.is_some() {
            let steps = &mut Arc::make_mut(found).steps;
            steps.reserve =
                is_used_up.then_some(Reserve { start_bytes: steps.result_bytes(), n_bytes });
        }
    }
}

fn put(group: GroupId, key: &JournalKey, row: &EndedJournal) -> Effect {
    let value = codec::encode(row).into();
    Effect::Write(StoreWrite::Put { table: Table::Steps(group), key: key.encode(), value })
}
