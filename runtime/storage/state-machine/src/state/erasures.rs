//! Erasures: the commands that remove the data of keys from the state.

pub(crate) mod erased_keys;
pub(crate) mod queries;
pub(crate) mod table;
#[cfg(test)]
mod wipes_test;

use std::sync::Arc;

use tidings_types::answer::Answer;
use tidings_types::effect::{CommandReply, Effect, Refused};
use tidings_types::erasure::{Erasure, ErasureScope};
use tidings_types::layout::acks::Exception;
use tidings_types::name::GroupName;
use tidings_types::offset::{LogIndex, TopicOffset};

use crate::state::groups::table::group_mut;
use crate::state::requests::{self, remote};
use crate::state::subscriptions::settled;
use crate::state::{StateMachine, asks, cancellations, steps};

/// Settles events in all groups that have not settled them.
pub(crate) fn skip(
    state: &mut StateMachine,
    events: &[TopicOffset],
    effects: &mut Vec<Effect>,
) -> CommandReply {
    let StateMachine { groups, topics, quota, .. } = state;
    for (&id, group) in groups {
        for &TopicOffset { topic, offset } in events {
            if group.check_open(topic, offset, topics).is_ok() {
                let found = Arc::make_mut(group);
                if let Some(journal) = found.steps.take(TopicOffset { topic, offset }, quota) {
                    steps::delete_results(id, topic, &journal, effects);
                }
                found.note_exception(TopicOffset { topic, offset }, Exception::Cancelled);
                found.settle(topic, offset..offset.next(), quota);
                effects.push(settled(id, topic, offset, false));
            }
        }
    }
    // Otherwise a caller would learn that a handler has succeeded without a reply.
    events.iter().for_each(|&event| requests::erase_request(state, event, effects));
    CommandReply::Done
}

/// Records the erasure of the current entry.
///
/// # Errors
/// If it does not end at an earlier entry, or too many erasures are pending.
pub(crate) fn erase(
    state: &mut StateMachine,
    erasure: Erasure,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    if erasure.through >= erasure.index {
        return Err(Refused::Malformed);
    }
    state.erasures.check_capacity(&erasure.scope)?;
    drop_redriven(state, &erasure.scope, effects);
    drop_requests(state, &erasure.scope, erasure.through, effects);
    cancellations::erase(state, &erasure.scope);
    asks::erase_asks(state, &erasure.scope, erasure.through, effects);
    let erasure = Arc::new(erasure);
    state.erasures.add(Arc::clone(&erasure));
    effects.push(Effect::Erased(erasure));
    Ok(CommandReply::Erased(state.applied))
}

/// Settles the redriven events of these keys and topics, and returns their number.
pub(crate) fn drop_redriven(
    state: &mut StateMachine,
    scope: &ErasureScope,
    effects: &mut Vec<Effect>,
) -> usize {
    let redriven = state.dead_letters().redriven_in(scope);
    for &(group, TopicOffset { topic, offset }) in &redriven {
        steps::erase(state, group, TopicOffset { topic, offset }, effects);
        let found = group_mut(&mut state.groups, group).expect("it has the event");
        found.drop_redriven(topic, offset, &mut state.quota);
        effects.push(settled(group, topic, offset, false));
    }
    redriven.len()
}

/// Deletes the requests of these keys and topics up to the entry `through`, and returns their number. The caller
/// must erase the asks of the same scope.
pub(crate) fn drop_requests(
    state: &mut StateMachine,
    scope: &ErasureScope,
    through: LogIndex,
    effects: &mut Vec<Effect>,
) -> usize {
    let requests = state.requests.in_scope(scope).filter(|(_, it)| it.appended_at <= through);
    let positions: Vec<_> = requests.map(|(position, _)| position).collect();
    for &position in &positions {
        if let Some(request) = state.requests.remove(position) {
            remote::return_answer(state, position.topic, &request, &Answer::Unavailable, effects);
        }
    }
    // The topics of a removed group are unknown.
    let reads_scope = |name: &GroupName| {
        let group = state.group_ids.get(name).and_then(|id| state.groups.get(id));
        scope.topics.is_none()
            || group.is_none_or(|group| {
                let mut topics = group.subscriptions.keys().chain(group.left_topics.keys());
                topics.any(|&topic| scope.has_topic(topic))
            })
    };
    state.link.notes.erase(scope, state.version, state.topics.last_id(), reads_scope);
    positions.len() + state.requests.answers.erase(scope, through, effects)
}
