//! Queries about topics and their readers.

use std::collections::BTreeSet;
use std::sync::Arc;

use tidings_types::id::{GroupId, TopicId};
use tidings_types::name::TopicName;
use tidings_types::offset::Offset;
use tidings_types::retention::TopicRetention;
use tidings_types::schema::{TopicReader, TopicTypes};

use crate::state::StateMachine;
use crate::state::groups::table::Group;
use crate::state::topics::table::Topic;

/// A topic with the events `start..end`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicView {
    pub id: TopicId,
    pub name: TopicName,
    /// The earliest retained event.
    pub start: Offset,
    /// The next offset.
    pub end: Offset,
    /// The number of offsets without the known gaps.
    pub n_events: u64,
    /// Size of the retained events on disk, with the headers of their sections.
    pub n_bytes: u64,
    /// Size of the retained events without compression.
    pub uncompressed_bytes: u64,
    pub retention: TopicRetention,
}

/// Queries about topics and their readers.
#[derive(Clone, Copy, Debug)]
pub struct TopicQueries<'a> {
    state: &'a StateMachine,
}

impl StateMachine {
    pub const fn topics(&self) -> TopicQueries<'_> {
        TopicQueries { state: self }
    }

    pub fn topic_id(&self, name: &TopicName) -> Option<TopicId> {
        self.topics.id(name)
    }

    pub fn topic(&self, id: TopicId) -> Option<TopicView> {
        self.topics.get(id).map(|topic| topic_view(id, topic))
    }

    /// The offset of each topic's next event.
    pub fn topic_ends(&self) -> impl Iterator<Item = (TopicId, Offset)> {
        self.topics.iter().map(|(id, topic)| (id, topic.end))
    }

    pub fn topic_name(&self, topic: TopicId) -> Option<&TopicName> {
        self.topics.get(topic).map(|found| &found.name)
    }
}

impl<'a> TopicQueries<'a> {
    /// The offset that the next event of a topic will get; 0 if the topic does not exist.
    pub fn end(self, topic: TopicId) -> Offset {
        self.state.topics.end(topic)
    }

    /// All topics, by id.
    pub fn all(self) -> impl Iterator<Item = TopicView> {
        self.state.topics.iter().map(|(id, topic)| topic_view(id, topic))
    }

    /// The topic with this name, and then its copies.
    pub fn shown_as(self, name: &'a str) -> impl Iterator<Item = TopicId> {
        self.state.topics.shown_as(name)
    }

    /// The groups that read a topic, by id.
    pub fn readers(self, topic: TopicId) -> impl Iterator<Item = GroupId> {
        self.state.readers.of(topic)
    }

    /// The groups that read the topic with this name, or a copy of it.
    pub fn readers_by_name(self, topic: &str) -> BTreeSet<GroupId> {
        self.shown_as(topic).flat_map(|topic| self.readers(topic)).collect()
    }

    /// The schemas of a topic, and the groups that read the topic or a copy of it.
    pub fn types(self, topic: TopicId) -> TopicTypes {
        let name = self.state.topic_name(topic).map(TopicName::shown);
        let reader = |group: &Arc<Group>| {
            let filters =
                group.filters.select(|it| name.is_some_and(|name| it.topic.includes(name)));
            TopicReader {
                group: group.name.clone(),
                types: filters.iter().filter_map(|it| it.event_type.clone()).collect(),
                takes_every_type: group.filters.is_empty() || !filters.with_type(None).is_empty(),
                is_stateful: group.state.is_some(),
            }
        };
        let readers = name.into_iter().flat_map(|name| self.readers_by_name(name));
        let readers = readers.filter_map(|id| self.state.groups.get(&id)).map(reader).collect();
        let schemas = self.state.schemas.of(topic).to_vec();
        let topic_owners = match self.state.topic_name(topic) {
            Some(topic) if !schemas.is_empty() => {
                let owners =
                    self.state.credentials.iter().filter(|(_, it)| it.permissions.owns(topic));
                owners.map(|(name, _)| name.clone()).collect()
            }
            _ => BTreeSet::new(),
        };
        TopicTypes { readers, schemas, topic_owners }
    }

    /// A group that keeps a topic from being removed. A pattern does so only until its group has handled all events.
    pub fn group_that_needs(self, topic: TopicId) -> Option<GroupId> {
        let needs = |group: &Group| {
            group.has_dead_letters_of(topic)
                || group.subscriptions.get(&topic).is_some_and(|it| {
                    !group.matched_topics.contains(&topic)
                        || it.cursor().floor() < self.state.topics.end(topic)
                })
        };
        self.state.groups.iter().find(|(_, group)| needs(group)).map(|(&id, _)| id)
    }

    /// Whether a topic had this id. No other topic will get it.
    pub fn was_removed(self, topic: TopicId) -> bool {
        self.state.topics.was_removed(topic)
    }

    /// Whether the timers of a group fire to this topic.
    pub fn is_timer_topic(self, topic: TopicId) -> bool {
        self.state.groups.values().any(|group| group.timer_topic(&self.state.topics) == Some(topic))
    }

    /// The last id that a topic has got. Ids are never used again.
    pub const fn last_id(self) -> TopicId {
        self.state.topics.last_id()
    }
}

fn topic_view(id: TopicId, topic: &Topic) -> TopicView {
    let &Topic { ref name, start, end, retention, ref spans, .. } = topic;
    let n_events = end.since(start).saturating_sub(topic.n_removed);
    TopicView {
        id,
        name: name.clone(),
        start,
        end,
        n_events,
        n_bytes: spans.n_bytes(),
        uncompressed_bytes: spans.uncompressed_bytes(),
        retention,
    }
}
