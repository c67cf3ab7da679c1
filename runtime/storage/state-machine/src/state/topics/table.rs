//! The topics: their names, offsets and retention.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tidings_types::cell::SENDER_GROUP;
use tidings_types::credential::TopicPattern;
use tidings_types::data_kind::DataKind;
use tidings_types::id::TopicId;
use tidings_types::limits::TOPICS_MAX;
use tidings_types::name::{CredentialName, GroupName, TopicName, topics_shown_as};
use tidings_types::offset::Offset;
use tidings_types::ownership::{CellFilter, Ownership};
use tidings_types::retention::{EventsSize, TopicRetention};

use crate::state::topics::spans::Spans;

/// A topic with the events `start..end`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Topic {
    pub(crate) name: TopicName,
    pub(crate) start: Offset,
    pub(crate) end: Offset,
    pub(crate) retention: TopicRetention,
    pub(crate) spans: Spans,
    /// Offsets from `start` on that are gaps in the archive, as a leader has last measured them.
    pub(crate) n_removed: u64,
    /// The credential towards whose quota it counts.
    pub(crate) creator: Option<CredentialName>,
    /// The outbox towards whose quota it counts, if that has no credential.
    pub(crate) outbox: Option<GroupName>,
    /// Whether the cells divide its keys.
    pub(crate) is_shared: bool,
}

/// All topics.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Topics {
    by_id: BTreeMap<TopicId, Topic>,
    /// The last assigned id.
    last: TopicId,
    /// The partitions of the shared topics that are handled here. `None` unless the cluster is a cell.
    pub(crate) ownership: Option<Arc<Ownership>>,
    /// Whether the cell was restored, and may have given partitions away since its backup.
    pub(crate) is_ownership_in_doubt: bool,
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

    pub(crate) fn get_mut(&mut self, topic: TopicId) -> Option<&mut Topic> {
        self.by_id.get_mut(&topic)
    }

    pub(crate) fn shown_as<'a>(&'a self, name: &'a str) -> impl Iterator<Item = TopicId> {
        topics_shown_as(&self.by_name, name).map(|(_, &id)| id)
    }

    pub(crate) fn was_removed(&self, topic: TopicId) -> bool {
        (1..=self.last.get()).contains(&topic.get()) && !self.by_id.contains_key(&topic)
    }

    /// The next offset of the topic; 0 if it does not exist.
    pub(crate) fn end(&self, topic: TopicId) -> Offset {
        self.by_id.get(&topic).map_or(Offset::ZERO, |topic| topic.end)
    }

    /// All topics, by id.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (TopicId, &Topic)> {
        self.by_id.iter().map(|(&id, topic)| (id, topic))
    }

    /// The topics that a pattern matches, by name.
    pub(crate) fn matching<'a>(
        &'a self,
        pattern: &'a TopicPattern,
    ) -> impl Iterator<Item = (TopicId, &'a TopicName)> {
        let prefix = pattern.prefix().unwrap_or_else(|| pattern.as_str());
        self.by_name
            .range::<str, _>((Bound::Included(prefix), Bound::Unbounded))
            .take_while(move |(name, _)| name.as_str().starts_with(prefix))
            .filter(|(name, _)| pattern.matches(name))
            .map(|(name, &id)| (id, name))
    }

    /// The topics that are newer than `last`.
    pub(crate) fn after(&self, last: TopicId) -> impl Iterator<Item = &Topic> {
        self.by_id.range((Bound::Excluded(last), Bound::Unbounded)).map(|(_, topic)| topic)
    }

    /// Whether the limit allows this many more topics.
    pub(crate) fn has_capacity_for(&self, n_topics: usize) -> bool {
        self.by_id.len() + n_topics <= TOPICS_MAX
    }

    /// Creates a topic. The caller has checked the name and the limit.
    pub(crate) fn create(&mut self, name: TopicName) -> TopicId {
        assert!(self.has_capacity_for(1), "checked by the caller");
        debug_assert!(DataKind::of_topic(&name).is_some(), "{name} needs a kind of data");
        let id = TopicId::new(self.last.get() + 1);
        self.last = id;
        let before = Arc::make_mut(&mut self.by_name).insert(name.clone(), id);
        assert!(before.is_none(), "checked by the caller");
        self.by_id.insert(
            id,
            Topic {
                name,
                start: Offset::ZERO,
                end: Offset::ZERO,
                retention: TopicRetention::default(),
                spans: Spans::default(),
                n_removed: 0,
                creator: None,
                outbox: None,
                is_shared: false,
            },
        );
        id
    }

    /// Renames a topic. The caller has checked that the topic exists and the name is free.
    pub(crate) fn rename(&mut self, topic: TopicId, name: TopicName) {
        let found = self.by_id.get_mut(&topic).expect("checked by the caller");
        let by_name = Arc::make_mut(&mut self.by_name);
        by_name.remove(&found.name);
        assert!(by_name.insert(name.clone(), topic).is_none(), "checked by the caller");
        found.name = name;
    }

    /// The partitions that are handled here. `None` unless the topic is shared.
    pub(crate) fn ownership_of(&self, topic: TopicId) -> Option<&Arc<Ownership>> {
        self.ownership.as_ref().filter(|_| self.get(topic).is_some_and(|it| it.is_shared))
    }

    /// The events of a topic that a group gets; `None` if it gets all.
    pub(crate) fn cell_filter(&self, topic: TopicId, group: &GroupName) -> Option<CellFilter> {
        let ownership = self.ownership_of(topic).filter(|_| group.as_str() != SENDER_GROUP)?;
        Some(CellFilter {
            ownership: Arc::clone(ownership),
            is_for_read_model: group.owner().is_some(),
        })
    }

    /// Notes the creator of all topics that are newer than `last`.
    pub(crate) fn set_creator_after(&mut self, last: TopicId, creator: &CredentialName) {
        for (_, topic) in self.by_id.range_mut(TopicId::new(last.get() + 1)..) {
            topic.creator = Some(creator.clone());
        }
    }

    /// The last id that a topic has got.
    pub(crate) const fn last_id(&self) -> TopicId {
        self.last
    }

    /// Assigns offsets to new events at this cluster time. Does nothing if the topic does not exist.
    pub(crate) fn assign_offsets(&mut self, topic: TopicId, size: EventsSize, now_ms: u64) {
        let Some(found) = self.by_id.get_mut(&topic) else { return };
        found.end = found.end.plus(size.n_events);
        found.spans.push(found.end, size, now_ms);
    }

    /// Deletes a topic. `false`: it does not exist.
    pub(crate) fn remove(&mut self, topic: TopicId) -> bool {
        let Some(found) = self.by_id.remove(&topic) else { return false };
        Arc::make_mut(&mut self.by_name).remove(&found.name);
        assert_eq!(self.by_name.len(), self.by_id.len(), "each topic has one name");
        true
    }

    /// Sets the retention of a topic. `false`: the topic does not exist.
    pub(crate) fn set_retention(&mut self, topic: TopicId, retention: TopicRetention) -> bool {
        let found = self.by_id.get_mut(&topic);
        found.map(|topic| topic.retention = retention).is_some()
    }

    /// Moves the start of a topic forward, to the end of one of its spans.
    pub(crate) fn move_start(&mut self, topic: TopicId, start: Offset) {
        if let Some(found) = self.by_id.get_mut(&topic) {
            assert!(start >= found.start, "the start of a topic only moves forward");
            assert!(start <= found.end, "the start is among the events");
            debug_assert!(
                found.spans.list().iter().any(|span| span.end == start),
                "retention deletes whole spans"
            );
            found.n_removed = found.n_removed.saturating_sub(start.since(found.start));
            found.start = start;
            found.spans.trim(start);
        }
    }

    /// Rebuilds derived fields after decoding. `false`: the decoded topics are invalid.
    pub(crate) fn restore(&mut self, now_ms: u64) -> bool {
        let names = self.by_id.iter().map(|(&id, topic)| (topic.name.clone(), id));
        self.by_name = Arc::new(names.collect());
        let is_sound = |(&id, topic): (&TopicId, &Topic)| {
            id <= self.last && topic.spans.is_sound(topic.start, topic.end, now_ms)
        };
        self.by_name.len() == self.by_id.len() && self.by_id.iter().all(is_sound)
    }
}
