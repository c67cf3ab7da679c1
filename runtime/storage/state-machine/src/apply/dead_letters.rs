//! Applies the commands that remove or replace dead letters in the store.
//!
//! [`crate::dead_letters`] explains why each row leaves once.

use std::collections::BTreeSet;
use std::mem;

use bytes::Bytes;
use tidings_types::effect::{CommandReply, Effect, Refused};
use tidings_types::event::NewEvent;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::dead_letter::{
    DeadLetterKey, DeadLetterRow, DeadLetterTotals, n_with_room_for_steps,
};
use tidings_types::layout::records::{Records, only_event};
use tidings_types::limits::DEAD_LETTER_BYTES_MAX;
use tidings_types::offset::{LogIndex, Offset, TopicOffset};
use tidings_types::store::{StoreWrite, Table};

use crate::dead_letters::DeadLetters;
use crate::group::group_mut;
use crate::state::StateMachine;

/// Redrives the first rows, as far as the window of redriven events and the memory for steps have room.
pub(super) fn redrive(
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
    rows.truncate(dead_letters.redrive_room(&state.quota).n_fitting(&rows));
    rows.truncate(n_with_room_for_steps(&rows, found.steps.free_bytes(&state.quota)));
    let n_redriven = rows.len() as u32;
    for mut row in rows {
        dead_letters.remove(row.topic, DeadLetterTotals::one(row.n_bytes()), state.applied);
        effects.push(delete(group, row.key()));
        let event = TopicOffset::new(row.topic, row.offset);
        let key_hash = only_event(row.records.clone()).map_or(0, |it| it.key_hash);
        for step in mem::take(&mut row.steps) {
            found.steps.add(event, key_hash, step, &mut state.quota);
        }
        let dead_letter = dead_letters.redrive(row, &mut state.quota);
        effects.push(Effect::Redriven { group, dead_letter });
    }
    Ok(CommandReply::Redriven(n_redriven))
}

/// Deletes rows, each with the quota that it holds.
pub(super) fn discard(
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
pub(super) fn edit(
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
    if !dead_letters.has_room(row.n_bytes().saturating_sub(n_bytes_before)) {
        return Err(Refused::DeadLettersFull);
    }
    dead_letters.replace(n_bytes_before, row, state.applied);
    effects.push(put(group, row));
    Ok(CommandReply::Done)
}

/// Deletes, in the entry `index`, the rows of a topic from an offset on, which have these totals.
pub(super) fn forget_from(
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
pub(super) fn forget_topic(
    group: GroupId,
    dead_letters: &mut DeadLetters,
    topic: TopicId,
    index: LogIndex,
) -> Option<Effect> {
    let totals = dead_letters.stored_of(topic);
    forget_from(group, dead_letters, TopicOffset::new(topic, Offset::ZERO), totals, index)
}

pub(super) fn put(group: GroupId, row: &DeadLetterRow) -> Effect {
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
