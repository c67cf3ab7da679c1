//! Trims topics, purges the log, and removes groups, event types, subscriptions and topics.

use std::sync::Arc;

use tidings_types::effect::{CommandReply, Effect, Refused};
use tidings_types::filter::EventFilters;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::command::ReplayEmits;
use tidings_types::name::{TopicName, service_of};
use tidings_types::offset::{LogIndex, TopicOffset};
use tidings_types::retention::Retention;
use tidings_types::schema::SchemaOwner;
use tidings_types::store::{KeyRange, StoreWrite, Table};

use super::cancel;
use super::keyed_state::delete_state;
use crate::group::{Group, group_mut};
use crate::quota::Quota;
use crate::state::StateMachine;

/// Deletes the events that have expired.
pub(super) fn trim(state: &mut StateMachine, retention: &Retention, effects: &mut Vec<Effect>) {
    let expired = state.expired(retention, state.ts_ms);
    let StateMachine { groups, topics, quota, .. } = state;
    for (&group, found) in groups.iter_mut() {
        for start in found.behind(|topic| Some(expired.get(&topic)?.end)) {
            lose_events(Arc::make_mut(found), group, start, quota, effects);
        }
    }
    expired.iter().for_each(|(&topic, expired)| topics.move_start(topic, expired.end));
    cancel::trim(groups, topics);
    for (&topic, expired) in &expired {
        state.repay_overdrafts(topic, expired.n_bytes);
    }
    effects.extend((!expired.is_empty()).then_some(Effect::RetentionChanged));
}

/// Lets replicas delete the log up to a Checkpoint entry.
pub(super) fn purge(
    state: &mut StateMachine,
    index: LogIndex,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    state.purge_points.get(index).ok_or(Refused::NotACheckpoint { index })?;
    assert!(index >= state.purged, "no purge point lies before the last purge");
    state.purged = index;
    state.purge_points.drop_before(index);
    effects.push(Effect::Purge { index });
    Ok(CommandReply::Done)
}

/// Settles the events of a group below the new start of their topic.
fn lose_events(
    found: &mut Group,
    group: GroupId,
    TopicOffset { topic, offset: start }: TopicOffset,
    quota: &mut Quota,
    effects: &mut Vec<Effect>,
) {
    let mut n_events = 0;
    for range in found.unsettled(topic, start) {
        n_events += u64::from(range.len);
        found.settle(topic, range.start..range.start.plus(range.len.into()), quota);
        effects.push(Effect::Settled { group, topic, range, dead: false });
    }
    found.missing_mut(topic).n_deleted += n_events;
    effects.push(Effect::Lost { group, topic, n_events });
}

pub(super) fn remove_group(
    state: &mut StateMachine,
    group: GroupId,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    let found = group_mut(&mut state.groups, group)?;
    if !found.members.is_empty() {
        return Err(Refused::GroupInUse { group });
    }
    found.subscriptions.keys().for_each(|&topic| state.readers.remove(topic, group));
    let owner = SchemaOwner::of_group(&found.name);
    let tick_topic = found.name.tick_topic().ok().and_then(|name| state.topics.id(&name));
    let timer_topic = state.groups.remove(&group).and_then(|it| it.timer_topic(&state.topics));
    Arc::make_mut(&mut state.group_ids).retain(|_, id| *id != group);
    if state.group_ids.keys().all(|name| service_of(name.as_str()).0 != owner.name()) {
        state.schemas.remove_all(|_, schema| schema.owner == owner);
    }
    state.quota = Quota::default();
    let StateMachine { groups, topics, quota, .. } = state;
    for found in groups.values() {
        assert!(found.is_sound(topics, quota), "the other groups need no more quota than before");
    }
    let table = Table::DeadLetters(group);
    effects.push(Effect::Write(StoreWrite::DeleteRange { table, keys: KeyRange::ALL }));
    effects.push(Effect::GroupRemoved { group });
    if timer_topic.is_some() {
        delete_state(group, effects);
    }
    state.cron.remove_group(group);
    for topic in timer_topic.into_iter().chain(tick_topic) {
        // The topic stays if another group reads it.
        let _ = remove_topic(state, topic, effects);
    }
    Ok(CommandReply::Done)
}

pub(super) fn forget_type(
    state: &mut StateMachine,
    group: GroupId,
    forgotten: &EventFilters,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    let found = group_mut(&mut state.groups, group)?;
    let kept = found.filters.select(|it| forgotten.position(it).is_none());
    if kept.len() == found.filters.len() {
        return Err(Refused::NoSuchType);
    }
    found.filters = Arc::new(kept);
    effects.push(Effect::GroupChanged(found.snapshot(group, &state.topics)));
    Ok(CommandReply::Done)
}

pub(super) fn unsubscribe(
    state: &mut StateMachine,
    group: GroupId,
    topic: TopicId,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    if state.topic_name(topic).is_some_and(TopicName::is_internal) {
        state.check_no_schedule(topic)?;
    }
    if let Some(pattern) = state.pattern_for(group, topic) {
        return Err(Refused::MatchesPattern { pattern });
    }
    let found = group_mut(&mut state.groups, group)?;
    let name = state.topics.get(topic).map(|it| it.name.as_str());
    let kept = found.filters.select(|it| Some(it.topic.as_str()) != name);
    if !found.members.is_empty() && kept.is_empty() {
        return Err(Refused::GroupInUse { group });
    }
    if found.timer_topic(&state.topics) == Some(topic) {
        return Err(Refused::Stateful);
    }
    if found.has_dead_letters_of(topic) {
        return Err(Refused::HasDeadLetters);
    }
    let end = TopicOffset::new(topic, state.topics.end(topic));
    found.seek(end, ReplayEmits::Once, &state.topics, &mut state.quota)?;
    found.leave_topic(topic, &mut state.quota);
    state.readers.remove(topic, group);
    if found.state.is_none() {
        found.left_topics.remove(&topic);
    }
    found.filters = Arc::new(kept);
    effects.push(Effect::GroupChanged(found.snapshot(group, &state.topics)));
    Ok(CommandReply::Done)
}

pub(super) fn remove_topic(
    state: &mut StateMachine,
    topic: TopicId,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    if let Some(group) = state.group_that_needs(topic) {
        return Err(Refused::TopicInUse { topic, group });
    }
    state.check_no_schedule(topic)?;
    if !state.topics.remove(topic) {
        return Err(Refused::NoSuchTopic { topic });
    }
    for (&id, group) in state.groups.iter_mut().filter(|(_, it)| it.matched_topics.contains(&topic))
    {
        Arc::make_mut(group).leave_topic(topic, &mut state.quota);
        state.readers.remove(topic, id);
        effects.push(Effect::GroupChanged(group.snapshot(id, &state.topics)));
    }
    for group in state.groups.values_mut().filter(|it| it.left_topics.contains_key(&topic)) {
        Arc::make_mut(group).left_topics.remove(&topic);
    }
    // These records have the results of steps, and no erasure can name the topic any more.
    for group in state.groups.values_mut().filter(|it| !it.cancellations.is_empty()) {
        Arc::make_mut(group).cancellations.forget(|it| it.event.topic == topic);
    }
    state.schemas.remove(topic, |_| true, false);
    state.recent_ids.remove_topic(topic, |other| state.topics.get(other).is_some());
    state.schedule.remove_topic(topic, state.applied, effects);
    effects.push(Effect::TopicRemoved { topic });
    Ok(CommandReply::Done)
}
