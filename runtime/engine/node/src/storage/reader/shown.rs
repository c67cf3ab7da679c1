//! Translates between the log and the topics and positions that users know.
//!
//! For a topic in the log, these are the same. Of a topic that a [store](tidings_actors::publish::TopicStore) has, the log has
//! only copies, and users know neither these copies nor their offsets. Callers need not know which of the two they have.

use std::collections::BTreeMap;
use std::time::Duration;

use tidings_actors::status::bridge::bridge_name;
use tidings_replica::Replica;
use tidings_state_machine::TopicView;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::records::{Event, only_event};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::{EventPosition, Offset};

use crate::error::ReadError;
use crate::storage::reader::search::{LOOKUP_MAX, Span};
use crate::storage::reader::{EventReader, StoredEvent};

/// Time limit of the search for an id in one copy.
const COPY_SEARCH_MAX: Duration = Duration::from_millis(500);

impl EventReader {
    /// The name that users know a topic by, or its id if this node knows no name.
    pub fn topic_text(&self, topic: TopicId) -> String {
        self.catalog.topic_text(topic)
    }

    /// The address at which the topic is stored; `None` if the log stores it.
    pub fn address_of(&self, topic: &TopicName) -> Option<&str> {
        self.topic_store.as_ref()?.address_of(topic)
    }

    /// Fails if a broker stores the topic, or the topic is a copy.
    pub fn check_in_log(&self, name: &TopicName) -> Result<(), ReadError> {
        let original = TopicName::new(name.shown()).ok();
        let Some(url) = original.and_then(|it| self.address_of(&it)) else { return Ok(()) };
        Err(ReadError::AtBroker { name: name.shown().to_owned(), url: url.to_owned() })
    }

    /// Whether the group only sends the events that handlers emit to the store of the topic.
    pub fn only_forwards(&self, group: &GroupName, topic: &str) -> bool {
        bridge_name(group.as_str()).is_some()
            && TopicName::new(topic).is_ok_and(|topic| self.address_of(&topic).is_some())
    }

    /// The topics that users know, each with its published events per second. Copies, and the topics with their dead
    /// letters, are left out. The original has the rate of its fastest copy, because this process sees only the events
    /// that its groups get.
    pub fn shown_topics(
        &self,
        mut topics: Vec<TopicView>,
        published: impl Fn(&TopicView) -> f64,
    ) -> Vec<(TopicView, f64)> {
        let mut copied = BTreeMap::<String, f64>::new();
        let mut hidden = Vec::new();
        for copy in topics.extract_if(.., |topic| topic.name.is_copy()) {
            let fastest = copied.entry(copy.name.shown().to_owned()).or_default();
            *fastest = fastest.max(published(&copy));
            hidden.extend(copy.name.dead_letter_topic());
        }
        let with_rate = |topic: TopicView| {
            let rate =
                copied.get(topic.name.as_str()).copied().unwrap_or_else(|| published(&topic));
            (topic, rate)
        };
        topics.into_iter().filter(|topic| !hidden.contains(&topic.name)).map(with_rate).collect()
    }

    /// An offset of the log as users know it. `None` in a copy, where only the event has its
    /// [position](Event::position).
    pub fn shown_offset(&self, topic: TopicId, offset: Offset) -> Option<Offset> {
        (!self.catalog.topics.is_copy(topic)).then_some(offset)
    }

    /// The position by which users know an unsettled event of a group, and its id if they cannot read the event at
    /// that position. `None` if the position is lost with the event.
    pub async fn identify(
        &self,
        group: GroupId,
        topic: TopicId,
        offset: Offset,
    ) -> Result<Option<(EventPosition, Option<String>)>, ReadError> {
        if !self.catalog.topics.is_copy(topic) {
            return Ok(Some((offset.into(), None)));
        }
        // The log may no longer have a redriven event.
        let query = move |core: &Replica| {
            core.state().dead_letters().redriven(group, topic, offset).cloned()
        };
        let event = match self.replica.inspect_replica(query).await? {
            Some(records) => only_event(records),
            None => self.event_at(topic, offset).await?,
        };
        Ok(event.map(|event| (event.position(offset), Some(event.id().to_owned()))))
    }

    /// The offset in the log of a group's event at a position. Among several copies, it prefers a retrying copy, and
    /// then the newest copy.
    pub async fn offset_at(
        &self,
        group: GroupId,
        topic: TopicId,
        position: EventPosition,
    ) -> Result<Option<Offset>, ReadError> {
        if !self.catalog.topics.is_copy(topic) {
            return Ok((position.partition == 0).then_some(position.offset));
        }
        let query = move |core: &Replica| {
            let retrying =
                core.state().subscriptions().failing(group).filter(|it| it.topic == topic);
            Some((retrying.map(|it| it.offset).collect::<Vec<_>>(), Span::of(core.state(), topic)?))
        };
        let Some((retrying, span)) = self.replica.inspect_replica(query).await? else {
            return Ok(None);
        };
        for offset in retrying.into_iter().rev() {
            if self.identify(group, topic, offset).await?.is_some_and(|(at, _)| at == position) {
                return Ok(Some(offset));
            }
        }
        let matches = |event: &Event| event.origin().is_some_and(|it| it.position == position);
        let page =
            self.search_back(span, matches, 1, self.replica.clock.now() + LOOKUP_MAX).await?;
        if page.events.is_empty() && page.searched_to > span.start {
            let what = format!("event {}@{position}", self.topic_text(topic));
            return Err(ReadError::Incomplete { what, limit: LOOKUP_MAX });
        }
        Ok(page.events.first().map(|(offset, _)| *offset))
    }

    /// The events that groups get in place of a stored event: the newest copy of each group that has one, or else the
    /// event itself.
    pub async fn delivered_as(&self, found: &StoredEvent) -> Result<Vec<StoredEvent>, ReadError> {
        let Some(found_in) = self.topic_store.as_ref().and(self.catalog.topics.name(found.topic))
        else {
            return Ok(vec![found.clone()]);
        };
        let query =
            |core: &Replica| core.state().topics().all().filter(|it| it.name.is_copy()).collect();
        let copies: Vec<TopicView> = self.replica.inspect_replica(query).await?;
        // A dead letter on its way to the store has the id of its event.
        let failed_in =
            copies.iter().find(|it| it.name.dead_letter_topic().as_ref() == Some(&found_in));
        let original = failed_in.map_or(&found_in, |copy| &copy.name).shown().to_owned();
        let mut delivered = Vec::new();
        for TopicView { id: topic, name, start, end, .. } in copies {
            if name.shown() != original {
                continue;
            }
            let has_id = |event: &Event| event.id() == found.event.id();
            let deadline = self.replica.clock.now() + COPY_SEARCH_MAX;
            let page = self.search_back(Span { topic, start, end }, has_id, 1, deadline).await?;
            if let Some(&(offset, _)) = page.events.first() {
                delivered.extend(self.stored_event_at(topic, offset).await?);
            }
        }
        Ok(if delivered.is_empty() { vec![found.clone()] } else { delivered })
    }
}
