//! Dead letters: the commands that add, redrive, edit and discard them.

#[cfg(test)]
mod dead_letters_test;
pub(crate) mod queries;
pub(crate) mod table;

use std::collections::BTreeSet;
use std::{mem, slice};

use bytes::Bytes;
use tidings_types::answer::Answer;
use tidings_types::attachment::Attachment;
use tidings_types::disk_quota::Holder;
use tidings_types::effect::{CommandReply, Effect, OutcomeRefused, Refused};
use tidings_types::event::NewEvent;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::acks::cut_message;
use tidings_types::layout::command::DeadLetter;
use tidings_types::layout::dead_letter::{
    DeadLetterKey, DeadLetterRow, DeadLetterTotals, DeadReason, n_with_capacity_for_steps,
};
use tidings_types::layout::emitted_dead_letter::EmittedDeadLetter;
use tidings_types::layout::records::{Records, only_event};
use tidings_types::layout::reply::answered_ticket;
use tidings_types::limits::DEAD_LETTER_BYTES_MAX;
use tidings_types::offset::{LogIndex, Offset, TopicOffset};
use tidings_types::store::{StoreWrite, Table};

use crate::state::dead_letters::table::DeadLetters;
use crate::state::groups::table::{Group, group_mut};
use crate::state::steps::table::Cancelling;
use crate::state::subscriptions::{check_emitted, emit_records, settled};
use crate::state::topics::append::{assign_offsets, check_records};
use crate::state::{StateMachine, cancellations, requests, steps};

/// The dead letters that a group may have on a full disk. One bad event would otherwise hold back the retention that
/// frees the disk.
const FULL_DISK_DEAD_LETTER_BYTES: u64 = 256 * 1_024;

/// Applies the command that dead-letters an event at this wall time. A refused outcome is an effect
/// and not an error, unless an operator waits for the reply.
///
/// # Errors
/// If the group does not exist or the dead letter does not contain its event.
pub(crate) fn apply_dead_letter(
    state: &mut StateMachine,
    dead_letter: DeadLetter,
    wall_ms: u64,
    is_forced: bool,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    let DeadLetter { group, topic, offset, epoch, .. } = dead_letter;
    let records = Bytes::from(dead_letter.records);
    let parsed = Records::parse(records.clone()).map_err(|_| Refused::Malformed)?;
    check_records(&parsed)?;
    if parsed.n_events != 1 || parsed.topic != topic {
        return Err(Refused::Malformed);
    }
    let position = TopicOffset { topic, offset };
    // A handler ends its compensation with a fatal error. Errors that it has not chosen have other reasons.
    if dead_letter.reason == DeadReason::Fatal
        && let Some(found) = state.groups.get(&group)
        && found.steps.has_compensated(position)
        && found.check(topic, offset, epoch, &state.topics).is_ok()
        && let Some(event) = only_event(records.clone())
    {
        cancellations::complete(state, group, position, &event, effects);
        return Ok(CommandReply::Done);
    }
    let dead_letter = DeadLetterRow {
        topic,
        offset,
        reason: dead_letter.reason,
        message: match dead_letter.message.as_str() {
            "" => last_error(state, group, topic, offset),
            message => cut_message(message).to_owned(),
        },
        attempts: dead_letter.attempts,
        dead_at_ms: wall_ms,
        added_at: state.applied,
        records,
        original: None,
        journal: None,
        steps_discarded_ms: 0,
        is_cancelling: false,
        trace: dead_letter.trace,
    };
    let has_disk_space = has_disk_space(state, group);
    let StateMachine { groups, topics, quota, .. } = state;
    let found = group_mut(groups, group)?;
    let epoch = (!is_forced).then_some(epoch);
    // A redriven event still holds its space.
    let has_capacity = has_disk_space || found.dead_letters.is_redriven(topic, offset);
    let added = if has_capacity {
        found.add_dead_letter(dead_letter, epoch, topics, quota)
    } else {
        Err(OutcomeRefused::DeadLettersFull)
    };
    match added {
        Ok(row) => {
            effects.extend([settled(group, topic, offset, true), put(group, &row)]);
            steps::keep_for_dead_letter(group, &mut found.ended_journals, &row, effects);
            let answer = Answer::DeadLetter(row.message.as_str().into());
            requests::answer_settled(state, group, topic, offset..offset.next(), &answer, effects);
        }
        Err(why) if is_forced => return Err(Refused::Outcome(why)),
        Err(why) => effects.push(Effect::OutcomeRefused { group, topic, offset, why }),
    }
    Ok(CommandReply::Done)
}

/// Whether the disk quotas allow a group another dead letter.
pub(crate) fn has_disk_space(state: &StateMachine, group: GroupId) -> bool {
    let held_bytes = state.groups.get(&group).map_or(0, |found| found.dead_letters.held_bytes());
    state.disk_quotas.may_grow(Holder::DeadLetters(group))
        || held_bytes < FULL_DISK_DEAD_LETTER_BYTES
}

/// The dead letter in a section, if it is valid and belongs to this group.
pub(crate) fn parse_emitted(
    state: &StateMachine,
    group: &Group,
    records: &Records,
) -> Option<EmittedDeadLetter> {
    EmittedDeadLetter::parse(records)
        .filter(|dead_letter| group.timer_topic(&state.topics) == Some(dead_letter.topic))
}

/// Appends a section that passed [`parse_emitted`], and dead-letters its event. It starts at `at` in its entry's data.
pub(crate) fn add_emitted(
    state: &mut StateMachine,
    group: GroupId,
    at: u32,
    records: &Records,
    effects: &mut Vec<Effect>,
) {
    let dead_letter = EmittedDeadLetter::parse(records).expect("checked by the caller");
    let row = DeadLetterRow {
        topic: dead_letter.topic,
        offset: assign_offsets(state, at, records, &[], effects).first,
        reason: DeadReason::Fatal,
        message: dead_letter.error().to_owned(),
        attempts: 1,
        dead_at_ms: state.wall_ms,
        added_at: state.applied,
        records: dead_letter.records(),
        original: None,
        journal: None,
        steps_discarded_ms: 0,
        is_cancelling: false,
        trace: None,
    };
    let found = group_mut(&mut state.groups, group).expect("checked by the caller");
    // The leader checked the quota, so only transactions that were in flight together can exceed it.
    let bytes_max = mem::replace(&mut found.dead_letters.bytes_max, u64::MAX);
    let added = found.add_dead_letter(row, None, &state.topics, &mut state.quota);
    found.dead_letters.bytes_max = bytes_max;
    if let Ok(row) = added {
        effects.extend([settled(group, row.topic, row.offset, true), put(group, &row)]);
    }
}

/// Publishes the events with which a service has reacted to a dead letter. Sections of topics that were removed
/// meanwhile are dropped, and so are scheduled events beyond their quota, asks, and all replies except those to tickets.
pub(crate) fn emit_reaction(
    state: &mut StateMachine,
    group: GroupId,
    event: TopicOffset,
    emitted: Vec<Attachment>,
    effects: &mut Vec<Effect>,
) {
    let found = group_mut(&mut state.groups, group).expect("it has just got the dead letter");
    let subscription = found.subscriptions.get_mut(&event.topic);
    if let Some(subscription) = subscription
        && !emitted.is_empty()
    {
        subscription.marks.note_reaction(event.offset);
    }
    for Attachment { at, body } in emitted {
        let Ok(records) = Records::parse(body) else { continue };
        let is_for_reaction =
            !records.is_ask() && (!records.is_reply() || answered_ticket(&records).is_some());
        if is_for_reaction && check_emitted(state, slice::from_ref(&records)).is_ok() {
            emit_records(state, at, &records, group, effects);
        }
    }
}

/// The text of the last failed attempt.
fn last_error(state: &StateMachine, group: GroupId, topic: TopicId, offset: Offset) -> String {
    let failed = state.groups.get(&group).and_then(|found| found.failed(topic, offset));
    failed.map(|failed| failed.message.as_ref().to_owned()).unwrap_or_default()
}

/// Redrives the first rows, as far as the window of redriven events and the memory for steps have capacity.
pub(crate) fn redrive(
    state: &mut StateMachine,
    group: GroupId,
    read_at: LogIndex,
    mut rows: Vec<DeadLetterRow>,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    let found = group_mut(&mut state.groups, group)?;
    let left = rows.iter().find(|row| found.left_topics.contains_key(&row.topic));
    if let Some(topic) = left.and_then(|row| state.topics.get(row.topic)) {
        return Err(Refused::TopicLeft { topic: topic.name.clone() });
    }
    let dead_letters = &mut found.dead_letters;
    dead_letters.check_read(read_at)?;
    check_rows(dead_letters, rows.iter().map(|row| TopicOffset::new(row.topic, row.offset)))?;
    rows.truncate(dead_letters.redrive_capacity(&state.quota).n_fitting(&rows));
    rows.truncate(n_with_capacity_for_steps(
        &rows,
        found.steps.memory_quota(&state.quota).free_bytes(),
    ));
    let n_redriven = rows.len() as u32;
    let mut without_steps = Vec::new();
    for mut row in rows {
        dead_letters.remove(row.topic, DeadLetterTotals::one(row.n_bytes()), state.applied);
        effects.push(delete(group, row.key()));
        let event = TopicOffset::new(row.topic, row.offset);
        let key_hash = only_event(row.records.clone()).map_or(0, |it| it.key_hash);
        steps::take_from_dead_letter(
            group,
            &mut found.ended_journals,
            &row,
            state.applied,
            effects,
        );
        if let Some(journal) = row.journal.take() {
            found.steps.insert(event, key_hash, *journal, &mut state.quota);
        }
        found.steps.redrive(event);
        if row.is_cancelling && found.steps.of(event).is_empty() {
            // An operator has discarded the steps, so the handler would start the cancelled work again.
            without_steps.extend(only_event(row.records.clone()).map(|it| (event, it)));
            dead_letters.redrive(row, &mut state.quota);
            continue;
        }
        if row.is_cancelling {
            found.steps.set_cancelling(event, Cancelling::Seen);
        }
        let dead_letter = dead_letters.redrive(row, &mut state.quota);
        effects.push(Effect::Redriven { group, dead_letter });
    }
    for (position, event) in without_steps {
        cancellations::complete(state, group, position, &event, effects);
    }
    Ok(CommandReply::Redriven(n_redriven))
}

/// Deletes rows, each with the quota that it holds.
pub(crate) fn discard(
    state: &mut StateMachine,
    group: GroupId,
    read_at: LogIndex,
    rows: &[(DeadLetterKey, u64)],
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    let dead_letters = &mut group_mut(&mut state.groups, group)?.dead_letters;
    dead_letters.check_read(read_at)?;
    check_rows(dead_letters, rows.iter().map(|(key, _)| TopicOffset::new(key.topic, key.offset)))?;
    for &(key, n_bytes) in rows {
        dead_letters.remove(key.topic, DeadLetterTotals::one(n_bytes), state.applied);
        effects.push(delete(group, key));
    }
    effects.extend((!rows.is_empty()).then_some(Effect::Discarded { group }));
    Ok(CommandReply::Discarded(rows.len() as u32))
}

/// Replaces a row that held `n_bytes_before` of the quota.
pub(crate) fn edit(
    state: &mut StateMachine,
    group: GroupId,
    read_at: LogIndex,
    n_bytes_before: u64,
    row: &DeadLetterRow,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    let dead_letters = &mut group_mut(&mut state.groups, group)?.dead_letters;
    dead_letters.check_read(read_at)?;
    check_rows(dead_letters, [TopicOffset::new(row.topic, row.offset)].into_iter())?;
    if !is_same_event(row.original.as_ref().unwrap_or(&row.records), &row.records) {
        return Err(Refused::NotOnlyPayload);
    }
    // A larger row would fit into no command that redrives it.
    if row.n_bytes() > DEAD_LETTER_BYTES_MAX as u64 {
        return Err(Refused::DeadLetterTooLarge { n_bytes: row.n_bytes() });
    }
    if !dead_letters.has_capacity(row.n_bytes().saturating_sub(n_bytes_before)) {
        return Err(Refused::DeadLettersFull);
    }
    dead_letters.replace(n_bytes_before, row, state.applied);
    effects.push(put(group, row));
    Ok(CommandReply::Done)
}

/// Deletes, in the entry `index`, the rows of a topic from an offset on, which have these totals.
pub(crate) fn forget_from(
    group: GroupId,
    dead_letters: &mut DeadLetters,
    from: TopicOffset,
    totals: DeadLetterTotals,
    index: LogIndex,
) -> Option<Effect> {
    (totals.n_rows > 0).then(|| {
        dead_letters.remove(from.topic, totals, index);
        let keys = DeadLetterKey::range_from(from.topic, from.offset);
        Effect::Write(StoreWrite::DeleteRange { table: Table::DeadLetters(group), keys })
    })
}

/// Deletes, in the entry `index`, all rows of a topic.
pub(crate) fn forget_topic(
    group: GroupId,
    dead_letters: &mut DeadLetters,
    topic: TopicId,
    index: LogIndex,
) -> Option<Effect> {
    let totals = dead_letters.stored_of(topic);
    forget_from(group, dead_letters, TopicOffset::new(topic, Offset::ZERO), totals, index)
}

pub(crate) fn put(group: GroupId, row: &DeadLetterRow) -> Effect {
    let key = row.key().encode();
    let value = row.encode();
    Effect::Write(StoreWrite::Put { table: Table::DeadLetters(group), key, value })
}

fn delete(group: GroupId, key: DeadLetterKey) -> Effect {
    Effect::Write(StoreWrite::Delete { table: Table::DeadLetters(group), key: key.encode() })
}

/// Checks that these events can be different rows, as far as the state knows.
fn check_rows(
    dead_letters: &DeadLetters,
    events: impl Iterator<Item = TopicOffset>,
) -> Result<(), Refused> {
    let mut seen = BTreeSet::new();
    for TopicOffset { topic, offset } in events {
        let can_be_row = dead_letters.stored_of(topic).n_rows > 0
            && !dead_letters.is_redriven(topic, offset)
            && seen.insert(TopicOffset { topic, offset });
        if !can_be_row {
            return Err(Refused::NoSuchDeadLetter { topic, offset });
        }
    }
    Ok(())
}

/// Whether both sections contain one event each that differ only in the payload.
fn is_same_event(before: &Bytes, after: &Bytes) -> bool {
    let only = |bytes: &Bytes| {
        let records = Records::parse(bytes.clone()).ok()?;
        let mut events = records.events();
        let event = events.next()?.ok()?;
        events.next().is_none().then_some((records.topic, event))
    };
    let (Some((topic, before)), Some((other, after))) = (only(before), only(after)) else {
        return false;
    };
    let before = before.as_new();
    let after = after.as_new();
    topic == other && NewEvent { payload: b"", ..before } == NewEvent { payload: b"", ..after }
}
