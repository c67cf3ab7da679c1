//! Applies the commands of an erasure, and finds the data of its keys in the state.

use std::sync::Arc;

use tidings_types::effect::{CommandReply, Effect, Refused};
use tidings_types::erasure::{Erasure, ErasureScope};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::offset::{LogIndex, Offset};

use super::settled;
use crate::group::group_mut;
use crate::state::StateMachine;

impl StateMachine {
    /// The redriven events of these keys and topics that are not settled.
    pub fn redriven_in(&self, scope: &ErasureScope) -> Vec<(GroupId, TopicId, Offset)> {
        let events = self.groups.iter().flat_map(|(&id, group)| {
            group.dead_letters.redriven_in(scope).map(move |(topic, offset)| (id, topic, offset))
        });
        events.collect()
    }

    /// The open and the answered requests of these keys and topics.
    pub fn requests_in(&self, scope: &ErasureScope) -> Vec<(GroupId, TopicId, Offset)> {
        let requests = self.requests.in_scope(scope);
        requests.map(|((topic, offset), request)| (request.group, topic, offset)).collect()
    }
}

/// Settles events in all groups that have not settled them.
pub(super) fn skip(
    state: &mut StateMachine,
    events: &[(TopicId, Offset)],
    effects: &mut Vec<Effect>,
) -> CommandReply {
    let StateMachine { groups, topics, quota, requests, .. } = state;
    for (&id, group) in groups {
        for &(topic, offset) in events {
            if group.check_open(topic, offset, topics).is_ok() {
                Arc::make_mut(group).settle(topic, offset..offset.next(), quota);
                effects.push(settled(id, topic, offset, false));
            }
        }
    }
    // Otherwise a caller would learn that a handler has succeeded without a reply.
    events.iter().for_each(|&event| drop(requests.remove(event)));
    CommandReply::Done
}

/// Records an erasure of the events up to the entry `through`.
///
/// # Errors
/// If that entry is not an earlier one, or too many erasures are pending.
pub(super) fn erase(
    state: &mut StateMachine,
    (scope, through): (ErasureScope, LogIndex),
    is_urgent: bool,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    let (index, ts_ms) = (state.applied, state.ts_ms);
    if index <= through {
        return Err(Refused::Malformed);
    }
    state.erasures.check_room(&scope)?;
    for (group, topic, offset) in state.redriven_in(&scope) {
        let found = group_mut(&mut state.groups, group).expect("it has the event");
        found.drop_redriven(topic, offset, &mut state.quota);
        effects.push(settled(group, topic, offset, false));
    }
    let requests = state.requests.in_scope(&scope).filter(|(_, it)| it.appended_at <= through);
    for position in requests.map(|(position, _)| position).collect::<Vec<_>>() {
        state.requests.remove(position);
    }
    let erasure = Arc::new(Erasure { index, through, scope, ts_ms, is_urgent });
    state.erasures.add(Arc::clone(&erasure));
    effects.push(Effect::Erased(erasure));
    Ok(CommandReply::Erased(index))
}
