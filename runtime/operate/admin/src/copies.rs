//! Shows operators the topics of a [store](tidings_actors::catalog::topic_store), of which the log has only copies.
//!
//! Operators know neither these copies nor their offsets. Each method translates between the log and the
//! operator's view, and changes nothing for other topics.

use std::collections::BTreeMap;
use std::time::Duration;

use tidings_actors::error::{CallError, CommandError};
use tidings_actors::status::bridge::bridge_name;
use tidings_core::error::PublishError;
use tidings_node::storage::reader::StoredEvent;
use tidings_state_machine::TopicView;
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::command::DeadLetter;
use tidings_types::layout::records::{Event, only_event};
use tidings_types::name::{GroupName, TopicName, TopicSource};
use tidings_types::offset::{EventPosition, Offset, TopicOffset};

use crate::admin::Admin;
use crate::error::FindError;
use crate::events::search::{LOOKUP_MAX, Span};

/// Time limit of the search for an id in one copy.
const COPY_SEARCH_MAX: Duration = Duration::from_millis(500);

impl Admin {
    /// The topics that operators know, each with its published events per second. Copies, and the topics
    /// with their dead letters, are left out. The original has the rate of its fastest copy, because this
    /// node knows only the events that its groups get.
    pub(crate) fn shown_topics(
        &self,
        topics: Vec<TopicView>,
        published: impl Fn(&TopicView) -> f64,
    ) -> Vec<(TopicView, f64)> {
        let mut copied = BTreeMap::<TopicName, f64>::new();
        let mut hidden = Vec::new();
        for topic in &topics {
            if let TopicSource::Copy { of, .. } = topic.name.source() {
                let fastest = copied.entry(of).or_default();
                *fastest = fastest.max(published(topic));
                hidden.push(topic.name.clone());
                hidden.extend(self.dead_letter_topic(&topic.name));
            }
        }
        let with_rate = |topic: TopicView| {
            let rate = copied.get(&topic.name).copied().unwrap_or_else(|| published(&topic));
            (topic, rate)
        };
        topics.into_iter().filter(|topic| !hidden.contains(&topic.name)).map(with_rate).collect()
    }

    /// Whether the group only sends the events that handlers emit to the store of the topic.
    pub(crate) fn only_forwards(&self, group: &GroupName, topic: &str) -> bool {
        bridge_name(group.as_str()).is_some()
            && TopicName::new(topic).is_ok_and(|topic| self.reader.address_of(&topic).is_some())
    }

    /// The position by which operators know an unsettled event of a group. A copy also gets its id,
    /// because operators cannot read the event at that position.
    pub(crate) async fn identify(
        &self,
        group: GroupId,
        topic: TopicId,
        offset: Offset,
    ) -> Result<(EventPosition, Option<String>), FindError> {
        if let Some(offset) = self.reader.shown_offset(topic, offset) {
            return Ok((offset.into(), None));
        }
        // The log may no longer have a redriven event.
        let redriven =
            self.node.read_state(move |state| state.redriven(group, topic, offset).cloned());
        let event = match redriven.await? {
            Some(records) => only_event(records),
            None => self.reader.event_at(topic, offset).await?,
        };
        let what = format!("the local copy of an event of {}", self.reader.topic_text(topic));
        let event = event.ok_or(FindError::NotFound { what })?;
        Ok((event.position(offset), Some(event.id().to_owned())))
    }

    /// The offset in the log of the event at a position. If there are several copies, it prefers a
    /// retrying copy, and then the newest copy.
    pub(crate) async fn offset_at(
        &self,
        group: GroupId,
        topic: TopicId,
        position: EventPosition,
    ) -> Result<Option<Offset>, FindError> {
        if let Some(offset) = self.reader.shown_offset(topic, position.offset) {
            return Ok((position.partition == 0).then_some(offset));
        }
        if let Some(TopicOffset { offset, .. }) =
            self.retrying_at(group, [(topic, position)].into()).await?.pop()
        {
            return Ok(Some(offset));
        }
        let Some(span) = self.node.read_state(move |state| Span::of(state, topic)).await? else {
            return Ok(None);
        };
        let matches = |event: &Event| event.origin().is_some_and(|it| it.position == position);
        let page = self.search_back(span, matches, 1, self.node.now() + LOOKUP_MAX).await?;
        if page.events.is_empty() && page.searched_to > span.start {
            let what = format!("event {}@{position}", self.reader.topic_text(topic));
            return Err(FindError::Incomplete { what, limit: LOOKUP_MAX });
        }
        Ok(page.events.first().map(|(offset, _)| *offset))
    }

    /// The events that groups get in place of a stored event: the newest copy of each group that has
    /// one, or else the event itself.
    pub(crate) async fn delivered_as(
        &self,
        found: &StoredEvent,
    ) -> Result<Vec<StoredEvent>, FindError> {
        let publisher = self.node.publisher();
        let Some(found_in) = self.node.topic_store().and(publisher.topic_name(found.topic)) else {
            return Ok(vec![found.clone()]);
        };
        let spans = self.spans().await?.into_iter();
        let spans: Vec<_> =
            spans.filter_map(|it| Some((publisher.topic_name(it.topic)?, it))).collect();
        // A dead letter on its way to the store has the id of its event.
        let mut names = spans.iter().map(|(name, _)| name);
        let failed_in = names.find(|name| self.dead_letter_topic(name).as_ref() == Some(&found_in));
        let original = failed_in.unwrap_or(&found_in).shown().to_owned();
        let mut copies = Vec::new();
        for (name, span) in spans {
            if !matches!(name.source(), TopicSource::Copy { of, .. } if of.as_str() == original) {
                continue;
            }
            let has_id = |event: &Event| event.id() == found.event.id();
            let page = self.search_back(span, has_id, 1, self.node.now() + COPY_SEARCH_MAX).await?;
            if let Some(&(offset, _)) = page.events.first() {
                copies.extend(self.reader.stored_event_at(span.topic, offset).await?);
            }
        }
        Ok(if copies.is_empty() { vec![found.clone()] } else { copies })
    }

    /// Before an operator gives up a copy, publishes its dead letter for the store, as a worker would.
    pub(crate) async fn tell_store(&self, forced: &DeadLetter) -> Result<(), CommandError> {
        let publisher = self.node.publisher();
        let target = publisher.topic_name(forced.topic).and_then(|it| self.dead_letter_topic(&it));
        let event = only_event(forced.records.clone().into());
        let origin = event.as_ref().and_then(Event::origin);
        let (Some(store), Some(target), Some(event), Some(origin)) =
            (self.node.topic_store(), target, event, origin)
        else {
            return Ok(());
        };
        let target = publisher.topic(&target).await?;
        let dead_letter = store.dead_letter(&event, forced);
        publisher.publish(target, &dead_letter.as_new(), DuplicateCheck::Off).await.map_err(
            |error| match error {
                PublishError::Unknown => CommandError::Unknown,
                PublishError::Refused(refused) => refused.into(),
                PublishError::Stopping => CallError::Stopped.into(),
                _ => CommandError::NotProposed,
            },
        )?;
        store.dead_lettered(origin);
        Ok(())
    }

    fn dead_letter_topic(&self, copy: &TopicName) -> Option<TopicName> {
        self.node.topic_store()?.dead_letter_topic(copy)
    }
}
