//! Topics: the commands that create and remove them, and that register their schemas.

pub(crate) mod append;
pub(crate) mod audit;
pub(crate) mod queries;
pub(crate) mod readers;
pub(crate) mod schemas;
#[cfg(test)]
mod schemas_test;
mod spans;
pub(crate) mod table;

use std::sync::Arc;

use tidings_types::credential::Forbidden;
use tidings_types::effect::{CommandReply, Effect, Refused};
use tidings_types::id::TopicId;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::schema::RegisteredSchema;

use crate::state::StateMachine;
use crate::state::patterns::places::Creator;

pub(crate) fn register_schema(
    state: &mut StateMachine,
    topic: TopicName,
    schema: RegisteredSchema,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    state.schemas.check(state.topics.id(&topic), &schema)?;
    if let CommandReply::Topic { topic, .. } = create_topic(state, topic, effects)?
        && state.schemas.add(topic, schema)
    {
        effects.push(Effect::SchemasChanged);
    }
    Ok(CommandReply::Done)
}

pub(crate) fn create_topic(
    state: &mut StateMachine,
    name: TopicName,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    Forbidden::check_public(&name)?;
    if let Some(topic) = state.topics.id(&name) {
        return Ok(CommandReply::Topic { topic, is_new: false });
    }
    if !state.topics.has_capacity_for(1) {
        return Err(Refused::TooManyTopics);
    }
    let topic = state.topics.create(name.clone());
    effects.push(Effect::TopicCreated { topic, name });
    Ok(CommandReply::Topic { topic, is_new: true })
}

pub(crate) fn create_topic_for_outbox(
    state: &mut StateMachine,
    outbox: GroupName,
    name: TopicName,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    let n_new = usize::from(state.topics.id(&name).is_none());
    state.access().check_topic_quota(Creator::Outbox(&outbox), n_new)?;
    let reply = create_topic(state, name, effects)?;
    if let CommandReply::Topic { topic, is_new: true } = reply {
        state.topics.get_mut(topic).expect("just created").outbox = Some(outbox);
    }
    Ok(reply)
}

pub(crate) fn remove_topic(
    state: &mut StateMachine,
    topic: TopicId,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    if let Some(group) = state.topics().group_that_needs(topic) {
        return Err(Refused::TopicInUse { topic, group });
    }
    state.cron().check_no_schedule(topic)?;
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
    for group in state.groups.values_mut().filter(|it| it.dropped_marks.contains_key(&topic)) {
        Arc::make_mut(group).dropped_marks.remove(&topic);
    }
    // These records have the hashes of keys, and no erasure can name the topic any more.
    for group in state.groups.values_mut().filter(|it| !it.cancellations.is_empty()) {
        Arc::make_mut(group).cancellations.forget(|it| it.event.topic == topic);
    }
    state.added.replaced_copies.remove(&topic);
    state.schemas.remove(topic, |_| true, false);
    state.recent_ids.remove_topic(topic, |other| state.topics.get(other).is_some());
    state.schedule.remove_topic(topic, state.applied, effects);
    effects.push(Effect::TopicRemoved { topic });
    Ok(CommandReply::Done)
}
