//! Gives each service with `key_by` its keyed topic, which the cells share if they divide the service's keys.

use tidings_types::cell::{CellConflict, SENDER_GROUP};
use tidings_types::effect::{Effect, Refused};
use tidings_types::id::GroupId;
use tidings_types::layout::command::{DeclaredTypes, GroupStart};
use tidings_types::name::{CredentialName, GroupName, TopicName};
use tidings_types::version::ClusterVersion;

use crate::state::StateMachine;
use crate::state::groups::{add_topic, check_group};

/// Checks that a service which declares these topics and types can also get the keyed topic that they need.
///
/// # Errors
/// If that exceeds a limit, or an earlier service with this name has sent copies to other cells.
pub(crate) fn check_declaration(
    state: &StateMachine,
    name: &GroupName,
    credential: Option<&CredentialName>,
    topics: &[TopicName],
    types: &DeclaredTypes,
) -> Result<(), Refused> {
    if state.version < ClusterVersion::SECOND || !types.filters().has_keyed_copies() {
        return Ok(());
    }
    let keyed_topic = name.keyed_topic().map_err(|_| Refused::Malformed)?;
    if state.topic_id(&keyed_topic).is_some_and(|topic| state.cells().is_abandoned(topic)) {
        return Err(Refused::Cell(Box::new(CellConflict::CountedBefore { service: name.clone() })));
    }
    let known = state.group_ids.get(name).copied();
    check_group(state, known, credential, &[topics, &[keyed_topic]].concat())
}

/// Shares a group's keyed topic and subscribes the group to it, as far as it needs that now.
///
/// It follows a command that cannot be refused any more. If it meets a limit, the group's events with `key_by` wait
/// until a later declaration succeeds.
pub(crate) fn set_up(state: &mut StateMachine, group: GroupId, effects: &mut Vec<Effect>) {
    let Some(found) = state.groups.get(&group) else { return };
    if state.version < ClusterVersion::SECOND
        || found.state.is_none()
        || !found.filters.has_keyed_copies()
    {
        return;
    }
    let name = found.name.keyed_topic().expect("it is shorter than the name of the timer topic");
    if state.cells().is_divided(group) && share(state, &name, effects).is_err() {
        return;
    }
    // Other cells may have sent copies before the service has come here.
    _ = add_topic(state, group, name, GroupStart::Earliest, effects);
}

pub(crate) fn set_up_all(state: &mut StateMachine, effects: &mut Vec<Effect>) {
    for group in state.groups.keys().copied().collect::<Vec<_>>() {
        set_up(state, group, effects);
    }
}

fn share(
    state: &mut StateMachine,
    name: &TopicName,
    effects: &mut Vec<Effect>,
) -> Result<(), Refused> {
    let &sender = state.group_ids.get(SENDER_GROUP).ok_or(Refused::CellChanged)?;
    let topic = add_topic(state, sender, name.clone(), GroupStart::Now, effects)?;
    if !state.cells().is_shared(topic) {
        state.topics.get_mut(topic).expect("it was just added").is_shared = true;
        state.cells().announce_ownership(effects);
    }
    Ok(())
}
