//! Reads a topic from any offset or stored time: new events from memory, older events from disk.

use std::ops::Range;
use std::time::Duration;

use ractor::ActorStatus;
use tidings_log::{Block, Reader, TailRead};
use tidings_resources::descriptors::is_exhausted;
use tidings_state::TopicView;
use tidings_types::id::TopicId;
use tidings_types::layout::records::Event;
use tidings_types::limits::READ_STEP_BYTES;
use tidings_types::name::TopicName;
use tidings_types::offset::Offset;
use tracing::warn;

use crate::error::ReadError;
use crate::handle::NodeHandle;

/// Size limit of a page. A larger event gets a page of its own.
const PAGE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// How often reads that have failed are repeated.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// An event, its place in the log, and when it was stored there.
pub(super) struct StoredEvent {
    pub(super) topic: TopicId,
    pub(super) offset: Offset,
    /// Wall time in milliseconds since 1970. Unlike the event's `time`, no publisher chooses it.
    pub(super) stored_ms: u64,
    pub(super) event: Event,
}

impl NodeHandle {
    /// Events starting at `from`: at most `limit` events and about 4 MiB. Empty at the end of the
    /// topic.
    ///
    /// # Errors
    /// If the topic does not exist, the events are no longer retained, or the log cannot be read.
    pub async fn read(
        &self,
        topic: &TopicName,
        from: Offset,
        limit: usize,
    ) -> Result<Vec<(Offset, Event)>, ReadError> {
        let view = self.find_topic_view(topic).await?;
        if from < view.start {
            let (from, start) = (from.get(), view.start.get());
            return Err(ReadError::BelowStart { name: topic.to_string(), from, start });
        }
        let (mut events, mut n_bytes) = (Vec::new(), 0);
        if from < view.end && 0 < limit {
            let add = |StoredEvent { offset, event, .. }| {
                n_bytes += event.encoded_bytes();
                events.push((offset, event));
                (events.len() == limit || PAGE_BYTES_MAX <= n_bytes).then_some(())
            };
            self.scan(view.id, from, add).await?;
        }
        Ok(events)
    }

    /// Fails if a broker stores the topic.
    pub(super) fn check_in_log(&self, name: &TopicName) -> Result<(), ReadError> {
        let Some(url) = self.shared.stored_at(name) else { return Ok(()) };
        Err(ReadError::AtBroker { name: name.shown().to_owned(), url: url.to_owned() })
    }

    pub(super) async fn find_topic_view(&self, name: &TopicName) -> Result<TopicView, ReadError> {
        self.check_in_log(name)?;
        let wanted = name.clone();
        let query = move |core: &tidings_replica::Replica| {
            let state = core.state();
            state.topic_id(&wanted).and_then(|topic| state.topic(topic))
        };
        let missing = || ReadError::NoSuchTopic { name: name.to_string() };
        self.inspect(query).await?.ok_or_else(missing)
    }

    /// Reads events from `from` on, until `each` returns a value or the topic ends.
    pub(super) async fn scan<T>(
        &self,
        topic: TopicId,
        from: Offset,
        mut each: impl FnMut(StoredEvent) -> Option<T>,
    ) -> Result<Option<T>, ReadError> {
        let mut next = from;
        loop {
            let blocks = self.blocks(topic, next, READ_STEP_BYTES).await?;
            let before = next;
            for stored in events_from(&blocks, next) {
                next = stored.offset.next();
                if let Some(found) = each(stored) {
                    return Ok(Some(found));
                }
            }
            if next == before {
                return Ok(None);
            }
        }
    }

    /// The event at this offset. `None` at the end of the topic.
    pub(super) async fn event_at(
        &self,
        topic: TopicId,
        offset: Offset,
    ) -> Result<Option<Event>, ReadError> {
        Ok(self.stored_event_at(topic, offset).await?.map(|stored| stored.event))
    }

    /// As [`Self::event_at`], with the time at which the event was stored.
    pub(super) async fn stored_event_at(
        &self,
        topic: TopicId,
        offset: Offset,
    ) -> Result<Option<StoredEvent>, ReadError> {
        let blocks = self.blocks(topic, offset, 1).await?;
        Ok(blocks.first().and_then(|block| {
            let event = block.event(offset)?;
            Some(StoredEvent { topic, offset, stored_ms: block.stored_ms, event })
        }))
    }

    /// The first of these events that was stored at the wall time `since_ms` or later, or their end.
    pub(super) async fn first_stored_since(
        &self,
        topic: TopicId,
        events: Range<Offset>,
        since_ms: u64,
    ) -> Result<Offset, ReadError> {
        let find = move |reader: &Reader| reader.first_stored_since(topic, since_ms);
        let first = self.read_from_disk(topic, find).await?;
        Ok(first.unwrap_or(events.end).clamp(events.start, events.end))
    }

    /// Blocks of events, the first of which contains `from`. Empty at the end of the topic.
    async fn blocks(
        &self,
        topic: TopicId,
        from: Offset,
        max_bytes: usize,
    ) -> Result<Vec<Block>, ReadError> {
        match self.shared.reader.read_tail(topic, from, max_bytes) {
            TailRead::Hit(blocks) => return Ok(blocks),
            TailRead::End => return Ok(Vec::new()),
            TailRead::Miss => {}
        }
        self.read_from_disk(topic, move |reader| reader.read_disk(topic, from, max_bytes)).await
    }

    /// Runs a read of a topic that can wait for the disk.
    async fn read_from_disk<T: Send + 'static>(
        &self,
        topic: TopicId,
        read: impl FnOnce(&Reader) -> Result<T, tidings_log::ReadError> + Send + 'static,
    ) -> Result<T, ReadError> {
        let reader = self.shared.reader.clone();
        let failed = |error| read_error(self.topic_text(topic), error);
        if self.shared.reads_inline {
            return read(&reader).map_err(failed);
        }
        match self.shared.core.spawn_blocking(move || read(&reader)).await {
            Ok(result) => result.map_err(failed),
            Err(error) => Err(ReadError::Log { reason: error.to_string() }),
        }
    }

    /// Repeats the reads that have found damage, until the node stops.
    pub(crate) async fn watch_damage(self) {
        let mut has_failed = false;
        while self.pubsub.get_status() < ActorStatus::Draining {
            let reader = self.shared.reader.clone();
            let recheck = move || reader.recheck_damage();
            let result = match self.shared.reads_inline {
                true => recheck(),
                false => self
                    .shared
                    .core
                    .spawn_blocking(recheck)
                    .await
                    .unwrap_or_else(|it| Err(it.into())),
            };
            if let (Err(error), false) = (&result, has_failed) {
                warn!(%error, "cannot load or save which data is damaged; a restart may forget it");
            }
            has_failed = result.is_err();
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
    }

    pub(super) fn topic_text(&self, topic: TopicId) -> String {
        self.shared.topic_text(topic)
    }
}

/// An event can be purged between the look at the state and the read.
fn read_error(name: String, error: tidings_log::ReadError) -> ReadError {
    match error {
        tidings_log::ReadError::Purged { offset, start } => {
            ReadError::BelowStart { name, from: offset.get(), start: start.get() }
        }
        tidings_log::ReadError::Io { source, .. } if is_exhausted(&source) => {
            ReadError::OutOfDescriptors
        }
        error => ReadError::Log { reason: error.to_string() },
    }
}

/// The events of these blocks at `from` and after. The checksum was verified when the block was
/// read, so events can always be decoded.
fn events_from(blocks: &[Block], from: Offset) -> impl Iterator<Item = StoredEvent> {
    let of_block = move |block: &Block| {
        let (topic, first) = (block.offset_range.topic, block.offset_range.first);
        let numbered = (0..).zip(block.records.events());
        let numbered = numbered.map_while(move |(n, event)| {
            Some(StoredEvent {
                topic,
                offset: first.plus(n),
                stored_ms: block.stored_ms,
                event: event.ok()?,
            })
        });
        numbered.filter(move |stored| from <= stored.offset).collect::<Vec<_>>()
    };
    blocks.iter().flat_map(of_block)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A caller must be able to tell a purged event from a log that cannot be read.
    #[test]
    fn purged_events_are_no_failure_of_the_log() {
        let (offset, start) = (Offset::new(3), Offset::new(7));
        let error =
            read_error("users".to_owned(), tidings_log::ReadError::Purged { offset, start });
        assert!(matches!(error, ReadError::BelowStart { from: 3, start: 7, .. }), "{error}");
        let source = std::io::Error::other("no disk");
        let failed = tidings_log::ReadError::Io { what: "reading".to_owned(), source };
        let error = read_error("users".to_owned(), failed);
        assert_eq!(error.to_string(), "log cannot be read: reading failed: no disk");
    }
}
