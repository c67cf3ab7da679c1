//! Queries about the deduplication window.

use std::time::Duration;

use tidings_types::id::TopicId;
use tidings_types::limits::DUPLICATE_WINDOW;
use tidings_types::name::GroupName;

use crate::state::StateMachine;
use crate::state::requests::answer_index;

/// Queries about the deduplication window.
#[derive(Clone, Copy, Debug)]
pub struct DuplicateQueries<'a> {
    state: &'a StateMachine,
}

impl StateMachine {
    pub const fn duplicates(&self) -> DuplicateQueries<'_> {
        DuplicateQueries { state: self }
    }
}

impl DuplicateQueries<'_> {
    /// How far back a repeated event of a topic is certainly recognized, at this cluster time. `asked` is the group
    /// of a request.
    pub fn window(self, topic: TopicId, asked: Option<&GroupName>, now_ms: u64) -> Duration {
        let of_topic = self.state.recent_ids.shortened_windows(now_ms).find(|(id, _)| *id == topic);
        let of_topic = of_topic.map_or(DUPLICATE_WINDOW, |(_, window)| window);
        let Some(asked) = asked else { return of_topic };
        let id_of = |name: &GroupName| self.state.groups().asked_as(name.as_str());
        let mut shortened = self.state.requests().shortened_reply_windows(now_ms).into_iter();
        let of_group = shortened.find(|(name, _)| id_of(name) == id_of(asked));
        of_group.map_or(DUPLICATE_WINDOW, |(_, window)| window).max(of_topic)
    }

    /// How far back duplicates are recognized at this cluster time, for the topics in which that is less than the
    /// [`DUPLICATE_WINDOW`](tidings_types::limits::DUPLICATE_WINDOW).
    pub fn shortened_windows(self, now_ms: u64) -> Vec<(TopicId, Duration)> {
        let shortened = self.state.recent_ids.shortened_windows(now_ms);
        shortened.filter(|&(topic, _)| self.state.topics.get(topic).is_some()).collect()
    }

    /// An upper bound for the size of the remembered ids of events and answered requests. Each checkpoint has them all.
    pub const fn id_bytes(self) -> u64 {
        let of_answers = answer_index::checkpoint_bytes(self.state.requests.answers.memory_bytes());
        (self.state.recent_ids.checkpoint_bytes() + of_answers) as u64
    }

    /// The topics with scheduled events after this wall time whose ids had to make room for other ids.
    pub fn topics_with_forgotten_ids(self, wall_ms: u64) -> Vec<TopicId> {
        let topics = self.state.recent_ids.with_forgotten_waits(wall_ms);
        topics.filter(|topic| self.state.scheduled().topics().contains_key(topic)).collect()
    }
}
