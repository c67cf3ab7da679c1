//! The topics: their names and offsets.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tidings_types::effect::OffsetRange;
use tidings_types::id::TopicId;
use tidings_types::limits::TOPICS_MAX;
use tidings_types::name::TopicName;
use tidings_types::offset::Offset;

/// A topic with the events `start..end`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Topic {
    pub(crate) name: TopicName,
    pub(crate) start: Offset,
    pub(crate) end: Offset,
    /// Whether a purge may delete unsettled events.
    pub(crate) drops: bool,
}

/// All topics.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Topics {
    by_id: BTreeMap<TopicId, Topic>,
    /// The last assigned id.
    last: TopicId,
    #[serde(skip)]
    by_name: Arc<BTreeMap<TopicName, TopicId>>,
}

impl Topics {
    pub(crate) fn id(&self, name: &TopicName) -> Option<TopicId> {
        self.by_name.get(name).copied()
    }

    pub(crate) fn get(&self, topic: TopicId) -> Option<&Topic> {
        self.by_id.get(&topic)
    }

    pub(crate) fn was_removed(&self, topic: TopicId) -> bool {
        topic != TopicId::SCHEDULED && topic <= self.last && !self.by_id.contains_key(&topic)
    }

    /// The next offset of the topic; 0 if it does not exist.
    pub(crate) fn end(&self, topic: TopicId) -> Offset {
        self.by_id.get(&topic).map_or(Offset::ZERO, |topic| topic.end)
    }

    /// All topics, by id.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (TopicId, &Topic)> {
        self.by_id.iter().map(|(&id, topic)| (id, topic))
    }

    /// Whether the limit allows this many more topics.
    pub(crate) fn has_room_for(&self, n_topics: usize) -> bool {
        self.by_id.len() + n_topics <= TOPICS_MAX
    }

    /// Creates a topic. The caller has checked the name and the limit.
    pub(crate) fn create(&mut self, name: TopicName) -> TopicId {
        assert!(self.has_room_for(1), "checked by the caller");
        let id = TopicId::new(self.last.get() + 1);
        self.last = id;
        let before = Arc::make_mut(&mut self.by_name).insert(name.clone(), id);
        assert!(before.is_none(), "checked by the caller");
        self.by_id.insert(id, Topic { name, start: Offset::ZERO, end: Offset::ZERO, drops: false });
        id
    }

    /// Assigns offsets to new events. `None`: the topic does not exist.
    pub(crate) fn assign_offsets(&mut self, topic: TopicId, n_events: u32) -> Option<OffsetRange> {
        let found = self.by_id.get_mut(&topic)?;
        let first = found.end;
        found.end = first.plus(n_events.into());
        Some(OffsetRange { topic, first, n_events })
    }

    /// Deletes a topic. `false`: it does not exist.
    pub(crate) fn remove(&mut self, topic: TopicId) -> bool {
        let Some(found) = self.by_id.remove(&topic) else { return false };
        Arc::make_mut(&mut self.by_name).remove(&found.name);
        true
    }

    /// Whether a purge may delete unsettled events of the topic.
    pub(crate) fn drops(&self, topic: TopicId) -> bool {
        self.by_id.get(&topic).is_some_and(|topic| topic.drops)
    }

    /// `false`: the topic does not exist.
    pub(crate) fn set_drops(&mut self, topic: TopicId, drops: bool) -> bool {
        let found = self.by_id.get_mut(&topic);
        found.map(|topic| topic.drops = drops).is_some()
    }

    /// Moves the start of a topic forward, never back.
    pub(crate) fn move_start(&mut self, topic: TopicId, start: Offset) {
        if let Some(found) = self.by_id.get_mut(&topic) {
            assert!(start <= found.end, "the start cannot exceed the end");
            found.start = found.start.max(start);
        }
    }

    /// Rebuilds derived fields after decoding. `false`: the decoded topics are invalid.
    pub(crate) fn restore(&mut self) -> bool {
        let names = self.by_id.iter().map(|(&id, topic)| (topic.name.clone(), id));
        self.by_name = Arc::new(names.collect());
        let is_sound =
            |(&id, topic): (&TopicId, &Topic)| id <= self.last && topic.start <= topic.end;
        self.by_name.len() == self.by_id.len() && self.by_id.iter().all(is_sound)
    }
}
