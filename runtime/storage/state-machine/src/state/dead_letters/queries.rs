//! Queries about dead letters and redriven events.

use bytes::Bytes;
use tidings_types::effect::RedrivenEvent;
use tidings_types::erasure::ErasureScope;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::dead_letter::DeadLetterTotals;
use tidings_types::offset::{LogIndex, Offset, TopicOffset};

use crate::state::StateMachine;

/// Queries about dead letters and redriven events.
#[derive(Clone, Copy, Debug)]
pub struct DeadLetterQueries<'a> {
    state: &'a StateMachine,
}

impl StateMachine {
    pub const fn dead_letters(&self) -> DeadLetterQueries<'_> {
        DeadLetterQueries { state: self }
    }
}

impl<'a> DeadLetterQueries<'a> {
    /// The dead letters that a redrive would take now; `None` if the group does not exist.
    pub fn redrive_capacity(self, group: GroupId) -> Option<DeadLetterTotals> {
        Some(self.state.groups.get(&group)?.dead_letters.redrive_capacity(&self.state.quota))
    }

    /// A value that changes whenever a group's dead letters do; `None` if it has none.
    pub fn revision(self, group: GroupId) -> Option<(u64, LogIndex)> {
        let dead_letters = &self.state.groups.get(&group)?.dead_letters;
        let n_rows = dead_letters.stored().n_rows;
        (n_rows > 0).then(|| (n_rows, dead_letters.removed_at()))
    }

    /// The payload of a redriven event that is not settled yet.
    pub fn redriven(self, group: GroupId, topic: TopicId, offset: Offset) -> Option<&'a Bytes> {
        self.state.groups.get(&group)?.dead_letters.redriven_records(topic, offset)
    }

    /// Number of a group's redriven events of a topic from this offset on.
    pub fn n_redriven_from(self, group: GroupId, topic: TopicId, from: Offset) -> usize {
        self.state
            .groups
            .get(&group)
            .map_or(0, |group| group.dead_letters.n_redriven_from(topic, from))
    }

    /// The redriven events of a group that are not settled, in the order of their redrives.
    pub fn redriven_events(self, group: GroupId) -> Vec<RedrivenEvent> {
        self.state.groups.get(&group).map(|group| group.dead_letters.redriven()).unwrap_or_default()
    }

    /// The redriven events of these keys and topics that are not settled.
    pub fn redriven_in(self, scope: &ErasureScope) -> Vec<(GroupId, TopicOffset)> {
        let events = self.state.groups.iter().flat_map(|(&id, group)| {
            group.dead_letters.redriven_in(scope).map(move |event| (id, event))
        });
        events.collect()
    }

    /// Whether a group has dead letters of a topic. Redriven events count too.
    pub fn has_any(self, group: GroupId, topic: TopicId) -> bool {
        self.state.groups.get(&group).is_some_and(|it| it.has_dead_letters_of(topic))
    }
}
