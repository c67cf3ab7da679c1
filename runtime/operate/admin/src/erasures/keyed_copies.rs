//! Finds the keyed topics that an erasure has to reach.
//!
//! A copy names only the key of its original. So an erasure takes a key's copies from all of a service's topics, or from none.

use std::collections::BTreeSet;

use tidings_state_machine::{GroupView, StateMachine};
use tidings_types::id::TopicId;

use crate::error::EraseError;

/// The keyed topics that may have copies of events in the `selected` topics.
///
/// # Errors
/// If erasing one of them would also take copies that the request has not selected.
pub(super) fn topics_for(
    selected: &BTreeSet<TopicId>,
    state: &StateMachine,
) -> Result<BTreeSet<TopicId>, EraseError> {
    let mut reached = BTreeSet::new();
    for topic in state.topics().all().filter(|topic| topic.name.is_keyed_topic()) {
        let Some(service) = topic.name.owning_group() else { continue };
        if selected.contains(&topic.id) || state.cells().is_abandoned(topic.id) {
            reached.insert(topic.id);
        } else if let Some(group) = state.group(&service)
            && read_topics(&group, state).any(|id| id == topic.id)
        {
            if copies_selected_topics(&group, selected, state)? {
                reached.insert(topic.id);
            }
        } else if topic.n_events > 0 {
            // These copies came from another cell, and are waiting for the service.
            let topic = topic.name.to_string();
            return Err(EraseError::OtherCopies { service: service.to_string(), topic });
        }
    }
    Ok(reached)
}

/// Whether a group may hold copies from the `selected` topics. Fails if they cannot be erased on their own.
fn copies_selected_topics(
    group: &GroupView,
    selected: &BTreeSet<TopicId>,
    state: &StateMachine,
) -> Result<bool, EraseError> {
    let filters = &group.filters;
    let mut has_copies = false;
    let mut is_service_selected = false;
    let mut left_out = None;
    for id in read_topics(group, state) {
        let Some(name) = state.topic_name(id) else { continue };
        let is_copied = filters.has_keyed_copies_of(name.shown());
        if name.is_internal() {
            is_service_selected |= name.is_timer_topic() && selected.contains(&id);
        } else if selected.contains(&id) {
            // A handler that is gone may have made copies.
            let has_handler = filters.iter().any(|filter| filter.topic.includes(name.shown()));
            has_copies |= is_copied || !has_handler || !filters.has_keyed_copies();
        } else if is_copied {
            left_out = Some(name.to_string());
        }
    }
    if !has_copies {
        return Ok(false);
    }
    let service = group.name.to_string();
    if !is_service_selected {
        return Err(EraseError::KeyedCopies { service });
    }
    if let Some(topic) = left_out {
        return Err(EraseError::OtherCopies { service, topic });
    }
    Ok(true)
}

/// The topics that a group reads or has read.
pub(super) fn read_topics(
    group: &GroupView,
    state: &StateMachine,
) -> impl Iterator<Item = TopicId> {
    group.subscriptions.iter().map(|it| it.topic).chain(state.groups().left_topics(group.id))
}
