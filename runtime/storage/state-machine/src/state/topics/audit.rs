//! Applies the commands that create and fill the audit topic.

use std::time::Duration;

use tidings_types::attachment::Attachment;
use tidings_types::credential::Forbidden;
use tidings_types::effect::{CommandReply, Effect, Refused};
use tidings_types::id::TopicId;
use tidings_types::layout::records::Records;
use tidings_types::name::TopicName;
use tidings_types::retention::TopicRetention;

use crate::state::StateMachine;
use crate::state::topics::append::{append_records, check_records};

/// The time for which audit records are kept, which is long enough for a yearly review. With an age of its own, the
/// topic is exempt from the retention of the cluster.
const AGE: Duration = Duration::from_secs(400 * 24 * 3_600);

pub(crate) fn create_topic(
    state: &mut StateMachine,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    let name = TopicName::audit();
    if let Some(topic) = state.topics.id(&name) {
        return Ok(CommandReply::Topic { topic, is_new: false });
    }
    if !state.topics.has_capacity_for(1) {
        return Err(Refused::TooManyTopics);
    }
    let topic = state.topics.create(name.clone());
    state.topics.set_retention(topic, TopicRetention { age: Some(AGE), ..Default::default() });
    effects.extend([Effect::TopicCreated { topic, name }, Effect::RetentionChanged]);
    Ok(CommandReply::Topic { topic, is_new: true })
}

/// Appends a section to the audit topic.
pub(crate) fn append(
    state: &mut StateMachine,
    section: Attachment,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    let records = Records::parse(section.body).map_err(|_| Refused::Malformed)?;
    check_records(&records)?;
    let is_audit = state.topic_name(records.topic).is_some_and(TopicName::is_audit);
    if !is_audit || records.is_scheduled() || records.check().is_err() {
        return Err(Refused::Malformed);
    }
    append_records(state, section.at, &records, None, effects);
    Ok(CommandReply::Done)
}

pub(crate) fn check_changeable(state: &StateMachine, topic: TopicId) -> Result<(), Forbidden> {
    state.topic_name(topic).map_or(Ok(()), Forbidden::check_changeable)
}
