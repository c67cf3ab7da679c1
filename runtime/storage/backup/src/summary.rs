//! The content of a state in numbers, and the progress of copying its events.

use serde::{Deserialize, Serialize};
use tidings_state_machine::StateMachine;
use tidings_types::id::TopicId;

/// A callback that is told how many bytes are done, and about how many there are.
pub type Progress<'a> = &'a mut dyn FnMut(u64, u64);

/// The content of a backup or a surviving directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    pub topics: u64,
    /// The retained events of all topics but the audit topic.
    pub events: u64,
    /// The size of all events in bytes.
    pub bytes: u64,
    /// The groups whose positions a new cluster keeps.
    pub groups: u64,
    /// The groups of broadcast services, which a new cluster does not keep.
    pub broadcast_groups: u64,
    pub dead_letters: u64,
    pub scheduled_events: u64,
    pub credentials: u64,
}

impl Summary {
    pub(crate) fn of(state: &StateMachine) -> Self {
        let (broadcast, groups): (Vec<_>, Vec<_>) =
            state.groups().all().partition(|it| it.name.owner().is_some());
        // As in the status, the audit topic is not counted among the topics of the application.
        let topics = || state.topics().all().filter(|topic| !topic.name.is_audit());
        Self {
            topics: topics().count() as u64,
            events: topics().map(|topic| topic.n_events).sum(),
            bytes: state.topics().all().map(|topic| topic.n_bytes).sum(),
            groups: groups.len() as u64,
            broadcast_groups: broadcast.len() as u64,
            dead_letters: groups.iter().map(|group| group.n_dead as u64).sum(),
            scheduled_events: state.scheduled().n_events(),
            credentials: state.access().credentials().count() as u64,
        }
    }
}

/// The name of a topic for an error.
pub(crate) fn topic_text(state: &StateMachine, topic: TopicId) -> String {
    state.topic_name(topic).map_or_else(|| topic.to_string(), ToString::to_string)
}
