//! Subscriptions, the persistent mailboxes of groups: an outcome settles its event or counts a failed attempt.

pub(crate) mod cursor;
pub(crate) mod exceptions;
#[cfg(test)]
mod exceptions_test;
pub(crate) mod queries;
pub(crate) mod subscription;

use bytes::Bytes;
use tidings_types::claim::ClientKey;
use tidings_types::effect::{CommandReply, Effect, OutcomeRefused, Refused};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::acks::{AckRange, Acks};
use tidings_types::layout::command::PoisonEvent;
use tidings_types::layout::records::Records;
use tidings_types::layout::reply::Reply;
use tidings_types::layout::transaction::Transaction;
use tidings_types::offset::{Offset, TopicOffset};

use crate::state::disk::burst_allowance;
use crate::state::groups::table::group_mut;
use crate::state::topics::append::{append_records, check_topic_records};
use crate::state::{StateMachine, passed_over, requests, scheduled};

/// Size of a transaction section before the first emitted records, and of the length before each.
const TRANSACTION_HEADER_BYTES: u32 = 28;
const EMITTED_HEADER_BYTES: u32 = 4;

/// Whether a command reports a crash or takes one back.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CrashChange {
    Report { may_be_late: bool, client: Option<ClientKey> },
    Retract,
}

pub(crate) fn count_crashes(
    state: &mut StateMachine,
    events: &[PoisonEvent],
    change: CrashChange,
    effects: &mut Vec<Effect>,
) -> CommandReply {
    let StateMachine { groups, topics, quota, ts_ms, .. } = state;
    for poison_event in events {
        let &PoisonEvent { group, topic, offset, .. } = poison_event;
        let Ok(found) = group_mut(groups, group) else { continue };
        let counted = match change {
            CrashChange::Report { may_be_late, client } => {
                found.count_crash(poison_event, may_be_late, client, *ts_ms, topics, quota)
            }
            CrashChange::Retract => found.retract_crash(poison_event, quota),
        };
        if let Some((n_crashes, failures)) = counted {
            effects.push(Effect::CrashCounted { group, topic, offset, n_crashes, failures });
        }
    }
    CommandReply::Done
}

pub(crate) fn retry_now(
    state: &mut StateMachine,
    group: GroupId,
    events: &[TopicOffset],
    effects: &mut Vec<Effect>,
) -> Result<u32, Refused> {
    let found = group_mut(&mut state.groups, group)?;
    let mut n_retried = 0;
    for &event in events {
        let TopicOffset { topic, offset } = event;
        let was_paused = found.failed(topic, offset).is_some_and(|failed| failed.is_paused());
        if found.retry_now(topic, offset) {
            // Unless the event was paused, an attempt may be acting on a step's failure right now.
            if was_paused {
                found.steps.redrive(event);
            } else {
                found.steps.skip_backoff(event);
            }
            effects.push(Effect::RetryNow { group, topic, offset });
            n_retried += 1;
        }
    }
    Ok(n_retried)
}

/// Appends or schedules a section that a handler of a group has emitted, after [`check_topic_records`]. The
/// handler has ended and gets no answer, so each duplicate is an effect. A reply answers its request instead.
pub(crate) fn emit_records(
    state: &mut StateMachine,
    at: u32,
    records: &Records,
    group: GroupId,
    effects: &mut Vec<Effect>,
) {
    if let Some(reply) = Reply::parse(records) {
        let event = records.events().flatten().next().expect("a reply has one event");
        return requests::apply_reply(state, group, reply, event.key_hash, effects);
    }
    burst_allowance::charge_burst_allowance(state, group, records);
    let duplicates = if records.is_scheduled() {
        scheduled::add_without_duplicates(state, records, Some(group), effects)
    } else {
        append_records(state, at, records, Some(group), effects).1
    };
    if duplicates.is_empty() {
        return; // The events need not be decompressed.
    }
    let topic = records.topic;
    let mut events = (0..).zip(records.events().flatten());
    for duplicate in duplicates {
        if let Some((_, event)) = events.find(|(idx, _)| *idx == duplicate.idx) {
            effects.push(Effect::DuplicateEmitted { group, topic, event });
        }
    }
}

/// Applies an acks section.
pub(crate) fn apply_acks(
    state: &mut StateMachine,
    body: Bytes,
    effects: &mut Vec<Effect>,
) -> Result<(), Refused> {
    let acks = Acks::parse(body).map_err(|_| Refused::Malformed)?;
    let ignored = acks.ignored.iter();
    let ignored =
        ignored.map(|event| (TopicOffset::new(acks.topic, event.offset), event.type_hash));
    passed_over::note(state, acks.group, ignored);
    let StateMachine { groups, topics, quota, ts_ms, .. } = state;
    let mut found = group_mut(groups, acks.group).ok();
    if let Some(found) = &mut found {
        found.note_acks(&acks, topics, quota);
    }
    let Acks { group, topic, ranges, failed_attempts, are_gaps, .. } = acks;
    if are_gaps && let Some(found) = &mut found {
        let are_missed = found.count_gaps(topic, &ranges);
        // Erased events must leave no trace.
        let compacts = topics.get(topic).is_some_and(|it| it.retention.compacts);
        if are_missed && compacts {
            effects.push(Effect::MissedCompacted { group, topic });
        }
    }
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
pub(crate) fn apply_transaction(
    state: &mut StateMachine,
    at: u32,
    body: Bytes,
    effects: &mut Vec<Effect>,
) -> Result<(), Refused> {
    let transaction = Transaction::parse(body).map_err(|_| Refused::Malformed)?;
    let emitted = transaction.records().map_err(|_| Refused::Malformed)?;
    if emitted.iter().any(Records::is_ask) {
        return Err(Refused::Malformed);
    }
    check_emitted(state, &emitted)?;
    let Transaction { group, topic, offset, type_hash, epoch, .. } = transaction;
    let checked = match state.groups.get(&group) {
        Some(found) => found.check(topic, offset, epoch, &state.topics),
        None => Err(OutcomeRefused::NoSuchEvent),
    };
    if let Err(why) = checked {
        effects.push(Effect::OutcomeRefused { group, topic, offset, why });
        return Ok(());
    }
    let event = TopicOffset { topic, offset };
    if !state.groups.get(&group).is_some_and(|it| it.is_silent(event, type_hash)) {
        accept_emitted(state, at, &emitted, group, effects);
    }
    let found = group_mut(&mut state.groups, group).expect("just checked");
    found.note_success(event, type_hash, state.wall_ms);
    found.settle(topic, offset..offset.next(), &mut state.quota);
    effects.push(settled(group, topic, offset, false));
    Ok(())
}

/// Checks that the events which a handler has emitted can be stored. The caller checks the asks among them.
pub(crate) fn check_emitted(state: &StateMachine, emitted: &[Records]) -> Result<(), Refused> {
    for records in emitted.iter().filter(|it| !it.is_ask() && Reply::parse(it).is_none()) {
        check_topic_records(state, records)?;
        state.schedule.check_capacity(records, true)?;
    }
    Ok(())
}

/// Accepts the checked events of a transaction section that starts at `at`.
fn accept_emitted(
    state: &mut StateMachine,
    at: u32,
    emitted: &[Records],
    group: GroupId,
    effects: &mut Vec<Effect>,
) {
    let mut at = at + TRANSACTION_HEADER_BYTES;
    for records in emitted {
        at += EMITTED_HEADER_BYTES;
        emit_records(state, at, records, group, effects);
        at += records.stored_bytes() as u32;
    }
}

pub(crate) fn settled(group: GroupId, topic: TopicId, offset: Offset, dead: bool) -> Effect {
    Effect::Settled { group, topic, range: AckRange { start: offset, len: 1 }, dead }
}
