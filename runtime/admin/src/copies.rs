//! Finds the local copy of an event at a broker by the position that operators know.

use tidings_node::broker_topics::CopiedFrom;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::records::{Event, only_event};
use tidings_types::offset::{EventPosition, Offset};

use crate::admin::Admin;
use crate::error::FindError;
use crate::events::search::LOOKUP_MAX;

impl Admin {
    /// Reads an unsettled event of a group. `None` if the topic is not a copy.
    pub(crate) async fn read_copy(
        &self,
        group: GroupId,
        topic: TopicId,
        offset: Offset,
    ) -> Result<Option<Event>, FindError> {
        if !self.reader.is_copy(topic) {
            return Ok(None);
        }
        // The log may no longer have a redriven event.
        let redriven =
            self.node.read_state(move |state| state.redriven(group, topic, offset).cloned());
        let event = match redriven.await? {
            Some(records) => only_event(records),
            None => self.reader.event_at(topic, offset).await?,
        };
        let what = format!("the local copy of an event of {}", self.reader.topic_text(topic));
        event.map(Some).ok_or(FindError::NotFound { what })
    }

    /// The reverse of [`position_of`](tidings_node::reader::EventReader::position_of). If there are several copies, it prefers a retrying
    /// copy, and then the newest copy.
    pub(crate) async fn offset_at(
        &self,
        group: GroupId,
        topic: TopicId,
        position: EventPosition,
    ) -> Result<Option<Offset>, FindError> {
        if !self.reader.is_copy(topic) {
            return Ok((position.partition == 0).then_some(position.offset));
        }
        if let Some((_, offset)) = self.retrying_at(group, [(topic, position)].into()).await?.pop()
        {
            return Ok(Some(offset));
        }
        let Some(span) = self.spans().await?.into_iter().find(|span| span.topic == topic) else {
            return Ok(None);
        };
        let matches =
            |event: &Event| CopiedFrom::of(event).is_some_and(|it| it.position == position);
        let page = self.search_back(span, matches, 1, self.node.now() + LOOKUP_MAX).await?;
        if page.events.is_empty() && span.start < page.searched_to {
            let what = format!("event {}@{position}", self.reader.topic_text(topic));
            return Err(FindError::Incomplete { what, limit: LOOKUP_MAX });
        }
        Ok(page.events.first().map(|(offset, _)| *offset))
    }
}
