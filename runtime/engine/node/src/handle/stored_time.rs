//! Finds the time at which an event was stored, for its handler.

use tidings_actors::cluster::ReadStateError;
use tidings_types::layout::keyed_copy::CopiedFrom;
use tidings_types::offset::TopicOffset;

use crate::error::ReadError;
use crate::handle::parts::ServerParts;
use crate::storage::reader::StoredEvent;

impl ServerParts {
    /// See [`Cluster::stored_ms`](tidings_actors::cluster::Cluster::stored_ms).
    pub(super) async fn find_stored_ms(
        &self,
        position: TopicOffset,
    ) -> Result<u64, ReadStateError> {
        let mut stored = self.retained_event(position).await?;
        if stored.is_none() {
            self.replica.catch_up().await.map_err(|_| ReadStateError::no_leader())?;
            stored = self.retained_event(position).await?;
        }
        let is_timer_topic =
            self.catalog.topics.name(position.topic).is_some_and(|name| name.is_timer_topic());
        if is_timer_topic
            && let Some(original) = stored.as_ref().and_then(|stored| CopiedFrom::of(&stored.event))
        {
            stored = self.retained_event(original.position).await?;
        }
        stored.map(|stored| stored.stored_ms).ok_or(ReadStateError::EventGone)
    }

    async fn retained_event(
        &self,
        TopicOffset { topic, offset }: TopicOffset,
    ) -> Result<Option<StoredEvent>, ReadStateError> {
        match self.reader().stored_event_at(topic, offset).await {
            Err(ReadError::BelowStart { .. }) => Ok(None),
            read => read.map_err(ReadStateError::unavailable),
        }
    }
}
