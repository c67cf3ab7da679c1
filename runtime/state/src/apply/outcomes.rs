//! Applies outcomes: they settle events or count a failed attempt.

use std::sync::Arc;

use bytes::Bytes;
use tidings_types::effect::{CommandReply, Effect, OutcomeRefused, Refused};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::acks::{AckRange, Acks, cut_message};
use tidings_types::layout::command::DeadLetter;
use tidings_types::layout::records::Records;
use tidings_types::layout::transaction::Transaction;
use tidings_types::offset::Offset;

use super::records;
use crate::dead_letters::DeadLetterView;
use crate::group::group_mut;
use crate::state::StateMachine;

/// Size of a transaction section before the first emitted records, and of the length before each.
const TRANSACTION_HEADER_BYTES: u32 = 24;
const EMITTED_HEADER_BYTES: u32 = 4;

/// Applies an acks section.
pub(super) fn apply_acks(
    state: &mut StateMachine,
    body: Bytes,
    effects: &mut Vec<Effect>,
) -> Result<(), Refused> {
    let acks = Acks::parse(body).map_err(|_| Refused::Malformed)?;
    let Acks { group, topic, ranges, failed_attempts } = acks;
    let StateMachine { groups, topics, quota, ts_ms, .. } = state;
    let mut found = group_mut(groups, group).ok();
    for range in ranges {
        let result = match &mut found {
            Some(found) => found.ack(topic, range, topics, quota),
            None => Err(OutcomeRefused::NoSuchEvent),
        };
        effects.push(match result {
            Ok(()) => Effect::Settled { group, topic, range, dead: false },
            Err(why) => Effect::OutcomeRefused { group, topic, offset: range.start, why },
        });
    }
    for failure in failed_attempts {
        let result = match &mut found {
            Some(found) => found.fail(topic, &failure, *ts_ms, topics, quota),
            None => Err(OutcomeRefused::NoSuchEvent),
        };
        let offset = failure.offset;
        effects.push(match result {
            Ok(failures) => Effect::Failed { group, topic, offset, failures },
            Err(why) => Effect::OutcomeRefused { group, topic, offset, why },
        });
    }
    Ok(())
}

/// Applies a transaction section that starts at `at` in its entry's data, completely or not at all.
///
/// # Errors
/// If it is malformed or emits to a topic that does not exist.
pub(super) fn apply_transaction(
    state: &mut StateMachine,
    at: u32,
    body: Bytes,
    effects: &mut Vec<Effect>,
) -> Result<(), Refused> {
    let transaction = Transaction::parse(body).map_err(|_| Refused::Malformed)?;
    let emitted = transaction.records().map_err(|_| Refused::Malformed)?;
    for records in &emitted {
        records::check(records)?;
        let topic = records.topic;
        state.topics.get(topic).ok_or(Refused::NoSuchTopic { topic })?;
    }
    let Transaction { group, topic, offset, epoch, .. } = transaction;
    if group == GroupId::SCHEDULER {
        // An event that was cancelled meanwhile is not appended.
        if Arc::make_mut(&mut state.schedule).remove(offset) {
            accept_emitted(state, at, &emitted, transaction.emitted, effects);
        }
        return Ok(());
    }
    state.schedule.check_room(&emitted, true)?;
    let checked = match state.groups.get(&group) {
        Some(found) => found.check(topic, offset, epoch, &state.topics),
        None => Err(OutcomeRefused::NoSuchEvent),
    };
    if let Err(why) = checked {
        effects.push(Effect::OutcomeRefused { group, topic, offset, why });
        return Ok(());
    }
    accept_emitted(state, at, &emitted, transaction.emitted, effects);
    let found = group_mut(&mut state.groups, group).expect("just checked");
    found.settle(topic, offset..offset.next(), &mut state.quota);
    effects.push(settled(group, topic, offset, false));
    Ok(())
}

/// Accepts the checked events of a transaction section that starts at `at`.
fn accept_emitted(
    state: &mut StateMachine,
    at: u32,
    emitted: &[Records],
    sections: Vec<Bytes>,
    effects: &mut Vec<Effect>,
) {
    let mut at = at + TRANSACTION_HEADER_BYTES;
    for (records, section) in emitted.iter().zip(sections) {
        at += EMITTED_HEADER_BYTES;
        let n_bytes = section.len() as u32;
        let placed = records::accept(state, at, records, section, effects);
        assert!(placed.is_ok(), "all of it was checked");
        at += n_bytes;
    }
}

/// Applies the command that dead-letters an event at this wall time. A refused outcome is an effect
/// and not an error, unless an operator waits for the reply.
///
/// # Errors
/// If the group does not exist or the dead letter does not contain its event.
pub(super) fn apply_dead_letter(
    state: &mut StateMachine,
    (dead_letter, wall_ms): (DeadLetter, u64),
    is_forced: bool,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    let DeadLetter { group, topic, offset, epoch, .. } = dead_letter;
    let records = Bytes::from(dead_letter.records);
    let parsed = Records::parse(records.clone()).map_err(|_| Refused::Malformed)?;
    records::check(&parsed)?;
    if parsed.n_events != 1 || parsed.topic != topic {
        return Err(Refused::Malformed);
    }
    let dead_letter = DeadLetterView {
        topic,
        offset,
        reason: dead_letter.reason,
        message: match dead_letter.message.as_str() {
            "" => last_error(state, group, topic, offset),
            message => cut_message(message).to_owned(),
        },
        attempts: dead_letter.attempts,
        dead_at_ms: wall_ms,
        records,
    };
    let StateMachine { groups, topics, quota, .. } = state;
    let found = group_mut(groups, group)?;
    let epoch = (!is_forced).then_some(epoch);
    effects.push(match found.add_dead_letter(dead_letter, epoch, topics, quota) {
        Ok(()) => settled(group, topic, offset, true),
        Err(why) if is_forced => return Err(Refused::Outcome(why)),
        Err(why) => Effect::OutcomeRefused { group, topic, offset, why },
    });
    Ok(CommandReply::Done)
}

/// Applies the command that dead-letters an event and publishes these sections, each with its start
/// in the entry's data. Sections of topics that were removed meanwhile are dropped.
///
/// # Errors
/// As [`apply_dead_letter`].
pub(super) fn apply_reaction(
    state: &mut StateMachine,
    dead_letter: (DeadLetter, u64),
    sections: Vec<(u32, Bytes)>,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    let n_before = effects.len();
    let reply = apply_dead_letter(state, dead_letter, false, effects)?;
    if effects.get(n_before).is_some_and(|it| matches!(it, Effect::Settled { dead: true, .. })) {
        for (at, section) in sections {
            if let Ok(records) = Records::parse(section.clone()) {
                let _ = records::accept(state, at, &records, section, effects);
            }
        }
    }
    Ok(reply)
}

/// The text of the last failed attempt.
fn last_error(state: &StateMachine, group: GroupId, topic: TopicId, offset: Offset) -> String {
    let subscription = state.groups.get(&group).and_then(|found| found.subscriptions.get(&topic));
    let failed = subscription.and_then(|subscription| subscription.failed(offset));
    failed.map(|failed| failed.message.as_ref().to_owned()).unwrap_or_default()
}

fn settled(group: GroupId, topic: TopicId, offset: Offset, dead: bool) -> Effect {
    Effect::Settled { group, topic, range: AckRange { start: offset, len: 1 }, dead }
}
