//! Passed-over events: those that a group acked because no service had a handler for their type yet.
//!
//! ```text
//!   passed over ──its group declares the type──▶ due ──the leader searches the log──▶ unsettled again
//!        └── over an hour ago ──▶ missed ──an operator's seek──┘
//! ```
//!
//! Only the log knows the type at an offset, so the [table] keeps just where and when each type was passed over. The
//! leader finds the events, and one command unsettles them. They then precede all newer events in the log, so order,
//! retries and failover need no rules of their own.
//!
//! Nothing is recorded for a type that another service handles, which is the usual reason to pass an event over.

#[cfg(test)]
mod passed_over_test;
pub(crate) mod queries;
pub(crate) mod table;

use std::collections::BTreeSet;
use std::mem;

use tidings_types::effect::{CommandReply, Effect, FailureRecord, Refused};
use tidings_types::id::{GroupId, TopicId, TypeHash};
use tidings_types::layout::acks::NextAttempt;
use tidings_types::layout::catch_up::{
    CatchUpChange, CatchUpFate, FoundEvents, MOVED_ON, TopicType,
};
use tidings_types::layout::command::DeadReason;
use tidings_types::name::GroupOwner;
use tidings_types::offset::{Offset, TopicOffset};
use tidings_types::version::ClusterVersion;

use crate::state::StateMachine;
use crate::state::groups::claims;
use crate::state::groups::table::{Group, group_mut};

/// Notes events that a group is about to ack without a handler.
pub(crate) fn note(
    state: &mut StateMachine,
    group: GroupId,
    events: impl Iterator<Item = (TopicOffset, TypeHash)> + Clone,
) {
    if state.version < ClusterVersion::SECOND {
        return;
    }
    let mut types = BTreeSet::new();
    for (event, type_hash) in events.clone() {
        types.insert(type_of(event, type_hash));
    }
    if types.is_empty() {
        return;
    }
    let Some(found) = state.groups.get(&group) else { return };
    // Such a group ends with its process, so no other version ever runs it.
    if matches!(found.name.owner(), Some(GroupOwner::Process(owner)) if owner.is_instance()) {
        return;
    }
    let unclaimed = unclaimed(state, group, found, types.clone());
    let table = &mut state.added.passed_over;
    table.close(group, types.difference(&unclaimed));
    if unclaimed.is_empty() {
        return;
    }
    for (event, type_hash) in events {
        let of = type_of(event, type_hash);
        let is_open = found.subscriptions.get(&event.topic).is_some_and(|subscription| {
            event.offset < state.topics.end(event.topic)
                && !subscription.cursor().is_acked(event.offset)
        });
        if is_open && unclaimed.contains(&of) {
            table.add(group, of, event.offset, state.ts_ms, state.applied);
        }
    }
    if unclaimed.iter().any(|&of| state.passed_over().has_handler(group, of)) {
        state.added.passed_over.outdated.insert(group);
    }
}

const fn type_of(event: TopicOffset, type_hash: TypeHash) -> TopicType {
    TopicType { topic: event.topic, type_hash }
}

/// Keeps the types that a group has passed over only because their handler came too late.
///
/// Catch-alls and broadcast services watch events, and do nobody else's work. So their handlers claim no type.
fn unclaimed(
    state: &StateMachine,
    group: GroupId,
    found: &Group,
    mut types: BTreeSet<TopicType>,
) -> BTreeSet<TopicType> {
    let topics: BTreeSet<TopicId> = types.iter().map(|of| of.topic).collect();
    for topic in topics {
        let name = state.topic_name(topic).filter(|name| !found.name.is_own_topic(name));
        let Some(name) = name.map(|name| name.shown()) else {
            types.retain(|of| of.topic != topic);
            continue;
        };
        let readers = state.topics.shown_as(name).flat_map(|topic| state.readers.of(topic));
        for other in readers.filter(|&id| id != group).filter_map(|id| state.groups.get(&id)) {
            if other.name.owner().is_some() {
                continue;
            }
            for filter in other.filters.iter().filter(|filter| filter.topic.includes(name)) {
                if let Some(kind) = &filter.event_type {
                    types.remove(&TopicType { topic, type_hash: TypeHash::of(kind) });
                }
            }
            if types.is_empty() {
                return types;
            }
        }
    }
    // Events of a remembered type go only to members that handle or ignore them, unless they were already in flight.
    if !state.added.passed_over.expects_late_acks(group, state.ts_ms) {
        types.retain(|&of| !state.passed_over().has_handler(group, of));
    }
    types
}

/// Notes that an existing group has declared additional filters.
pub(crate) fn note_declaration(state: &mut StateMachine, group: GroupId) {
    if state.version >= ClusterVersion::SECOND {
        state.added.passed_over.expect_late_acks(group, state.ts_ms);
    }
}

/// Applies a command.
///
/// # Errors
/// If the group does not exist.
pub(crate) fn apply(
    state: &mut StateMachine,
    group: GroupId,
    change: CatchUpChange,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    state.groups.get(&group).ok_or(Refused::NoSuchGroup { group })?;
    match change {
        CatchUpChange::Finish { read_at, found } => {
            if state.passed_over().is_due_since(group, read_at) {
                finish(state, group, &found, effects)?;
            }
        }
        CatchUpChange::SetIgnored { of, is_ignored } => {
            state.added.passed_over.set_ignored(group, of, is_ignored);
        }
        CatchUpChange::IncludeMissed { topic } => {
            for missed in state.passed_over().missed_of(group, topic) {
                state.added.passed_over.include_missed(group, missed.of, state.ts_ms);
            }
        }
    }
    Ok(CommandReply::Done)
}

fn finish(
    state: &mut StateMachine,
    group: GroupId,
    found: &[FoundEvents],
    effects: &mut Vec<Effect>,
) -> Result<(), Refused> {
    // A move has already told the other cell which events are settled. The events count as missed instead.
    let is_moving = state.moves().moves_along(group) && state.moves().check_no_move().is_err();
    let mut n_unsettled = 0;
    for due in state.passed_over().due(group) {
        let topic = due.of.topic;
        let mut searched_from = due.offsets.end;
        let mut n_found = 0;
        if !is_moving && let Some(events) = found.iter().find(|events| events.of == due.of) {
            searched_from = events.from;
            n_found = events.events().count() as u64;
            n_unsettled += unsettle(state, group, events, due.offsets.end)?;
        }
        let start = state.retention().retained_start(topic).unwrap_or_default();
        if searched_from < start && n_found < due.n_events {
            let n_events = due.n_events - n_found;
            group_mut(&mut state.groups, group)?.missing_mut(topic).n_deleted += n_events;
            effects.push(Effect::Missed { group, topic, n_events });
        }
        state.added.passed_over.finish(group, due.of, searched_from, n_found, state.ts_ms);
    }
    state.added.passed_over.end_round(group);
    if n_unsettled > 0 {
        // Delivery restarts as it does under a new leader, so the outcomes that are already proposed must not count.
        claims::fence(state, group, effects)?;
        let found = state.groups.get(&group).ok_or(Refused::NoSuchGroup { group })?;
        effects.push(Effect::SeekApplied(found.snapshot(group, &state.topics)));
    }
    Ok(())
}

/// Unsettles the events of one type below `end`, and returns their number.
fn unsettle(
    state: &mut StateMachine,
    group: GroupId,
    found: &FoundEvents,
    end: Offset,
) -> Result<u64, Refused> {
    let TopicType { topic, type_hash } = found.of;
    let start = state.retention().retained_start(topic).unwrap_or_default();
    let Group { subscriptions, dead_letters, .. } = group_mut(&mut state.groups, group)?;
    let Some(subscription) = subscriptions.get_mut(&topic) else { return Ok(0) };
    let mut given_up = FailureRecord::default();
    given_up.add(false, NextAttempt::GivenUp(DeadReason::WaitedTooLong), state.ts_ms);
    let mut n_unsettled = 0;
    let mut unmarked_from = found.from;
    for (offset, fate) in found.events().filter(|(offset, _)| (start..end).contains(offset)) {
        if fate == CatchUpFate::Leave {
            subscription.marks.clear_ignored(unmarked_from..offset, type_hash);
            unmarked_from = offset.next();
        } else if subscription.cursor().is_acked(offset) && !dead_letters.is_redriven(topic, offset)
        {
            subscription.unsettle(offset);
            n_unsettled += 1;
            if fate == CatchUpFate::DeadLetter {
                subscription.adopt_failures(offset, given_up, MOVED_ON, &mut state.quota);
            }
        }
    }
    subscription.marks.clear_ignored(unmarked_from..end, type_hash);
    Ok(n_unsettled)
}

/// Updates the groups that a section has changed, and tells the dispatcher which of their types are due. The section's
/// effects begin at the index `first`.
pub(crate) fn follow_effects(state: &mut StateMachine, first: usize, effects: &mut Vec<Effect>) {
    if state.added.passed_over.is_empty() {
        return;
    }
    let mut outdated = mem::take(&mut state.added.passed_over.outdated);
    for effect in effects.iter_mut().skip(first) {
        match effect {
            Effect::GroupChanged(snapshot) | Effect::SeekApplied(snapshot) => {
                outdated.remove(&snapshot.group);
                refresh(state, snapshot.group);
                snapshot.due_types = state.added.passed_over.due_types(snapshot.group).into();
            }
            Effect::GroupRemoved { group } => refresh(state, *group),
            _ => {}
        }
    }
    for group in outdated {
        let before = state.added.passed_over.due_types(group).to_vec();
        refresh(state, group);
        if before != state.added.passed_over.due_types(group) {
            effects.extend(state.groups().snapshot(group).map(Effect::GroupChanged));
        }
    }
}

/// Drops the records of events that a group no longer reads or will read again, and finds the due types.
fn refresh(state: &mut StateMachine, group: GroupId) {
    let Some(found) = state.groups.get(&group) else {
        return state.added.passed_over.remove_group(group);
    };
    let settled_end = |topic| Some(found.subscriptions.get(&topic)?.cursor().end());
    state.added.passed_over.truncate(group, settled_end);
    let recent = state.added.passed_over.recent_types(group);
    let due = recent.filter(|&of| state.passed_over().has_handler(group, of)).collect();
    state.added.passed_over.set_due(group, due, state.applied);
}

/// Forgets what has expired, and keeps the table within its limits.
pub(crate) fn limit(state: &mut StateMachine) {
    let StateMachine { added, groups, topics, ts_ms, .. } = state;
    let start_of = |topic| topics.get(topic).map(|found| found.start);
    added.passed_over.limit(|group| groups.contains_key(&group), start_of, *ts_ms);
}
