//! Reads events from the log: new events from memory, older events from disk.

pub mod search;

mod shown;

use std::collections::BTreeSet;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tidings_actors::catalog::Catalog;
use tidings_actors::error::CallError;
use tidings_actors::publish::TopicStore;
use tidings_log::{Block, CorruptedPart, Reader, RepairProgress, TailRead};
use tidings_node_core::task::scheduled::read_earliest;
use tidings_replica::{EntriesExport, Replica};
use tidings_resources::descriptors::is_exhausted;
use tidings_state_machine::{OpenAsks, SpilledAsks, TopicView};
use tidings_store::Store;
use tidings_types::cell::LogPlace;
use tidings_types::filter::EventFilters;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::records::{EVENT_FIXED_BYTES, Event};
use tidings_types::layout::scheduled::{ScheduleKey, ScheduledRef};
use tidings_types::limits::READ_CHUNK_BYTES;
use tidings_types::name::TopicName;
use tidings_types::offset::{LogIndex, Offset};
use tokio::time::sleep;

use crate::error::ReadError;
use crate::replica::ReplicaClient;
use crate::storage::Storage;

/// The size of one page of rows, or of the entries of one request, for a backup.
const EXPORT_BYTES: usize = 4 << 20;

/// How long a read of corrupted events waits for their repair, and how often it is repeated meanwhile.
const REPAIR_WAIT: Duration = Duration::from_secs(3);
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The bytes of events that are searched before a group forgets a type.
pub const FORGET_SEARCH_BYTES: usize = 64 << 20;

/// The unsettled events of one type in one group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UnsettledOfType {
    /// An upper bound for their number: unsettled events that were not read count too.
    pub n_events: u64,
    /// The different keys of the events that were found.
    pub n_keys: u64,
}

/// An event, its place in the log, and when it was stored there.
#[derive(Clone)]
pub struct StoredEvent {
    pub topic: TopicId,
    pub offset: Offset,
    /// Wall time in milliseconds since 1970. Unlike the event's `time`, no publisher chooses it.
    pub stored_ms: u64,
    pub place: LogPlace,
    pub event: Event,
}

/// Reads the events that this node has applied. Cheap to clone.
///
/// A read fails with [`ReadError::BelowStart`] if retention has deleted the events, and with
/// [`ReadError::Log`] or [`ReadError::OutOfDescriptors`] if the disk cannot be read.
#[derive(Clone)]
pub struct EventReader {
    pub(crate) storage: Arc<Storage>,
    pub(crate) replica: Arc<ReplicaClient>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) topic_store: Option<Arc<dyn TopicStore>>,
}

impl EventReader {
    /// The id and the retained offsets of a topic in the log.
    pub async fn topic(&self, name: &TopicName) -> Result<TopicView, ReadError> {
        self.check_in_log(name)?;
        let wanted = name.clone();
        let query = move |core: &Replica| {
            let state = core.state();
            state.topic_id(&wanted).and_then(|topic| state.topic(topic))
        };
        let missing = || ReadError::NoSuchTopic { name: name.to_string() };
        self.replica.inspect_replica(query).await?.ok_or_else(missing)
    }

    /// Reads events from `from` on, until `each` returns a value or the topic ends. It skips gaps.
    pub async fn scan<T>(
        &self,
        topic: TopicId,
        from: Offset,
        mut each: impl FnMut(StoredEvent) -> Option<T>,
    ) -> Result<Option<T>, ReadError> {
        let mut next = from;
        loop {
            let blocks = self.blocks(topic, next, READ_CHUNK_BYTES).await?;
            let Some(end) = blocks.last().map(Block::end) else { return Ok(None) };
            for stored in events_from(&blocks, next) {
                if let Some(found) = each(stored) {
                    return Ok(Some(found));
                }
            }
            next = end;
        }
    }

    /// Counts the unsettled events of a group that a `forgotten` filter takes, and no `kept` filter. It reads about
    /// `bytes_max` bytes of events at most.
    pub async fn unsettled_of_type(
        &self,
        group: GroupId,
        forgotten: &EventFilters,
        kept: &EventFilters,
        bytes_max: usize,
    ) -> Result<UnsettledOfType, CallError> {
        let query = move |core: &Replica| {
            let topics =
                core.state().groups().topics_of(group).into_iter().flat_map(|(_, topics)| topics);
            topics
                .filter_map(|topic| {
                    Some((topic, core.state().subscriptions().unsettled(group, topic)?))
                })
                .collect::<Vec<_>>()
        };
        let mut n_events = 0;
        let mut keys = BTreeSet::new();
        let mut n_bytes = 0;
        for (topic, ranges) in self.replica.inspect_replica(query).await? {
            let name = self.topic_text(topic);
            if !forgotten.iter().any(|it| it.topic.includes(&name)) {
                continue;
            }
            n_events += ranges.iter().map(|range| u64::from(range.len)).sum::<u64>();
            let mut ranges =
                ranges.into_iter().map(|it| it.start..it.start.plus(it.len.into())).peekable();
            let Some(first) = ranges.peek().map(|it| it.start).filter(|_| n_bytes < bytes_max)
            else {
                continue;
            };
            let look = |StoredEvent { offset, event, .. }| {
                // A range can end in a gap.
                while ranges.next_if(|range| range.end <= offset).is_some() {}
                if ranges.peek().is_some_and(|range| range.contains(&offset)) {
                    if forgotten.matches(&name, event.kind()) && !kept.matches(&name, event.kind())
                    {
                        keys.insert(event.key_hash);
                    } else {
                        n_events -= 1;
                    }
                    ranges.next_if(|range| range.end == offset.next());
                }
                n_bytes += EVENT_FIXED_BYTES + event.id().len() + event.payload().len();
                (ranges.peek().is_none() || n_bytes >= bytes_max).then_some(())
            };
            // Events that cannot be read stay in the count.
            let _ = self.scan(topic, first, look).await;
        }
        Ok(UnsettledOfType { n_events, n_keys: keys.len() as u64 })
    }

    /// The number of these offsets whose events were compacted or erased.
    pub async fn count_gaps(
        &self,
        topic: TopicId,
        offsets: Range<Offset>,
    ) -> Result<u64, ReadError> {
        self.read_from_disk(topic, move |reader| Ok(reader.count_gaps(topic, offsets))).await
    }

    /// The first of these offsets whose event or gap this node can read, in whichever of its files.
    pub async fn first_intact(
        &self,
        topic: TopicId,
        offsets: Range<Offset>,
    ) -> Result<Option<Offset>, ReadError> {
        let read = move |reader: &Reader| reader.read_intact(topic, offsets, 0);
        Ok(self.read_from_disk(topic, read).await?.first().map(|block| block.offset_range.first))
    }

    /// The event at this offset. `None` in a gap, and at the end of the topic.
    pub async fn event_at(
        &self,
        topic: TopicId,
        offset: Offset,
    ) -> Result<Option<Event>, ReadError> {
        Ok(self.stored_event_at(topic, offset).await?.map(|stored| stored.event))
    }

    /// As [`Self::event_at`], with the time at which the event was stored.
    pub async fn stored_event_at(
        &self,
        topic: TopicId,
        offset: Offset,
    ) -> Result<Option<StoredEvent>, ReadError> {
        let blocks = self.blocks(topic, offset, 1).await?;
        Ok(events_from(&blocks, offset).next().filter(|stored| stored.offset == offset))
    }

    /// The retained events at these offsets. Events in the same block share one read.
    pub async fn stored_events_at(
        &self,
        topic: TopicId,
        offsets: &BTreeSet<Offset>,
    ) -> Result<Vec<StoredEvent>, ReadError> {
        let mut events = Vec::new();
        let mut read_until = None;
        for &offset in offsets {
            if read_until.is_some_and(|end| offset < end) {
                continue;
            }
            let blocks = match self.blocks(topic, offset, 1).await {
                Err(ReadError::BelowStart { .. }) => continue,
                blocks => blocks?,
            };
            read_until = blocks.last().map(Block::end);
            events.extend(events_from(&blocks, offset).filter(|it| offsets.contains(&it.offset)));
        }
        Ok(events)
    }

    /// When the event at this offset was stored; in a gap, about when the gap ends. `None` at the end of the topic.
    pub async fn stored_ms_at(
        &self,
        topic: TopicId,
        offset: Offset,
    ) -> Result<Option<u64>, ReadError> {
        let blocks = self.blocks(topic, offset, 1).await?;
        Ok(blocks.iter().find(|block| offset < block.end()).map(|block| block.stored_ms))
    }

    /// The first of these events that was stored at the wall time `since_ms` or later, or their end.
    pub async fn first_stored_since(
        &self,
        topic: TopicId,
        events: Range<Offset>,
        since_ms: u64,
    ) -> Result<Offset, ReadError> {
        let find = move |reader: &Reader| reader.first_stored_since(topic, since_ms);
        let first = self.read_from_disk(topic, find).await?;
        Ok(first.unwrap_or(events.end).clamp(events.start, events.end))
    }

    /// Leaves out the topics whose index shows that they have stored no event within these wall times. One call costs
    /// much less than a read of each topic.
    pub async fn active_topics(
        &self,
        mut topics: Vec<TopicId>,
        times: RangeInclusive<u64>,
    ) -> Result<Vec<TopicId>, ReadError> {
        let reader = self.storage.reader.clone();
        let bounds_ms = [*times.start(), times.end().saturating_add(1)];
        let select = move || {
            topics.retain(|&topic| {
                match bounds_ms.map(|ms| reader.first_stored_since(topic, ms)) {
                    [Ok(first), Ok(end)] => first != end,
                    // The read of this topic reports the error.
                    _ => true,
                }
            });
            topics
        };
        Ok(self.storage.run_blocking(select).await?)
    }

    /// Whether [`Self::first_stored_since`] can find an event. It reads only memory.
    pub fn has_stored_since(&self, topic: TopicId, since_ms: u64) -> bool {
        self.storage.reader.has_stored_since(topic, since_ms)
    }

    /// The first of these events as an archive file for a backup. The memory budget limits its size.
    pub async fn export(&self, topic: TopicId, events: Range<Offset>) -> Result<Bytes, ReadError> {
        self.storage.backups.keep_alive(self.replica.clock.now());
        let bytes_max = self.storage.backup_file_bytes;
        let export = move |reader: &Reader| reader.export(topic, events, bytes_max);
        Ok(self.read_from_disk(topic, export).await?.bytes().clone())
    }

    /// The page of the store at `start` for a backup, as an encoded [`tidings_store::ExportedPage`].
    pub async fn export_rows(&self, start: Bytes) -> Result<Vec<u8>, ReadError> {
        self.storage.backups.keep_alive(self.replica.clock.now());
        self.read_store(|store| Ok(store.export(start, EXPORT_BYTES).map_err(unreadable)?.encode()))
            .await
    }

    /// The first of these applied entries for a backup, as an encoded [`EntriesExport`]. Entries with erased data
    /// count as purged, unless they were written during a running backup.
    pub async fn export_entries(
        &self,
        indexes: RangeInclusive<LogIndex>,
    ) -> Result<Vec<u8>, ReadError> {
        let reader = self.storage.reader.clone();
        let first = *indexes.start();
        let now = self.replica.clock.now();
        self.storage.backups.keep_alive(now);
        if first <= reader.last_erasure() && !self.storage.backups.need(first, now) {
            return Ok(EntriesExport(Vec::new()).encode());
        }
        let read = move || EntriesExport::read(&reader, indexes, EXPORT_BYTES);
        self.storage.run_blocking(|| Ok(read().map_err(unreadable)?.encode())).await?
    }

    /// Reads the store on a thread that may wait for the disk.
    pub async fn read_store<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Store) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, ReadError> {
        let store = self.storage.store.clone();
        self.storage.run_blocking(move || read(&store)).await?
    }

    /// Lets `visit` add each page of spilled asks to `found`. Also returns whether all pages were still in the store.
    pub async fn search_spilled_asks<T: Send + 'static>(
        &self,
        spilled: SpilledAsks,
        mut found: T,
        visit: impl Fn(&mut T, &OpenAsks) + Send + 'static,
    ) -> Result<(T, bool), ReadError> {
        if spilled.last_page().is_none() {
            return Ok((found, true));
        }
        self.read_store(move |store| {
            let is_complete = spilled.search(
                |table, keys| store.get(table, keys).map(|read| read.value).map_err(unreadable),
                |asks| visit(&mut found, asks),
            )?;
            Ok((found, is_complete))
        })
        .await
    }

    /// The next scheduled events of these topics, within the limits of [`read_earliest`].
    pub async fn scheduled(
        &self,
        topics: impl Iterator<Item = TopicId>,
        n_events_max: usize,
        bytes_max: usize,
    ) -> Result<Vec<(ScheduledRef, Event)>, ReadError> {
        let store = self.storage.store.clone();
        let mut earliest = topics.map(|topic| (topic, ScheduleKey::MIN)).collect();
        let read = move || read_earliest(&store, &mut earliest, u64::MAX, n_events_max, bytes_max);
        self.storage.run_blocking(read).await?.map_err(unreadable)
    }

    /// Blocks of events, the first of which contains `from`. Empty at the end of the topic.
    pub(crate) async fn blocks(
        &self,
        topic: TopicId,
        from: Offset,
        max_bytes: usize,
    ) -> Result<Vec<Block>, ReadError> {
        match self.storage.reader.read_tail(topic, from, max_bytes) {
            TailRead::Hit(blocks) => return Ok(blocks),
            TailRead::End => return Ok(Vec::new()),
            TailRead::Miss => {}
        }
        self.read_from_disk(topic, move |reader| reader.read_disk(topic, from, max_bytes)).await
    }

    /// Runs a read of a topic that can wait for the disk, and for the repair of corruption that it finds.
    async fn read_from_disk<T: Send + 'static>(
        &self,
        topic: TopicId,
        read: impl FnOnce(&Reader) -> Result<T, tidings_log::ReadError> + Clone + Send + 'static,
    ) -> Result<T, ReadError> {
        let deadline = self.replica.clock.now() + REPAIR_WAIT;
        let mut is_last_try = false;
        let result = loop {
            let reader = self.storage.reader.clone();
            let read = read.clone();
            let result = self.storage.run_blocking(move || read(&reader)).await?;
            if result.is_ok() || is_last_try {
                break result;
            }
            // One more try follows in any case, because a repair may have ended just now.
            is_last_try = self.replica.clock.now() >= deadline || !self.expects_repair(topic);
            if !is_last_try {
                sleep(REPAIR_POLL_INTERVAL).await;
            }
        };
        let mut retained_start = None;
        if let Err(tidings_log::ReadError::Purged { .. }) = result {
            let query = move |core: &Replica| core.state().retention().retained_start(topic);
            retained_start = self.replica.inspect_replica(query).await?;
        }
        result.map_err(|error| read_error(self.topic_text(topic), retained_start, error))
    }

    /// Whether events of a topic wait for a repair that has not failed so far.
    fn expects_repair(&self, topic: TopicId) -> bool {
        let reader = &self.storage.reader;
        let has_failed = reader.repairs().get().open.iter().any(|(part, progress)| {
            matches!(*part, CorruptedPart::Events { topic: of, .. } if of == topic)
                && *progress != RepairProgress::Running
        });
        !has_failed && reader.archive().suspects().iter().any(|it| it.topic() == topic)
    }
}

fn unreadable(error: impl ToString) -> ReadError {
    ReadError::Log { reason: error.to_string() }
}

/// Turns an error of the log into the error for a reader. An event can be trimmed between the look at the state and the
/// read. A retained event that this node lacks must not look deleted, because the reader would skip it although other
/// nodes have it.
fn read_error(
    name: String,
    retained_start: Option<Offset>,
    error: tidings_log::ReadError,
) -> ReadError {
    match error {
        tidings_log::ReadError::Purged { offset, start } => match retained_start.unwrap_or(start) {
            start if offset >= start => {
                ReadError::Log { reason: format!("this node lacks the event {name}@{offset}") }
            }
            start => ReadError::BelowStart { name, from: offset.get(), start: start.get() },
        },
        tidings_log::ReadError::Io { source, .. } if is_exhausted(&source) => {
            ReadError::OutOfDescriptors
        }
        error => ReadError::Log { reason: error.to_string() },
    }
}

/// The events of these blocks at `from` and after. The checksum was verified when the block was
/// read, so events can always be decoded.
fn events_from(blocks: &[Block], from: Offset) -> impl Iterator<Item = StoredEvent> {
    blocks.iter().flat_map(move |block| {
        let topic = block.offset_range.topic;
        let stored_ms = block.stored_ms;
        let events = block.events().filter(move |(offset, _)| *offset >= from);
        let place = LogPlace { index: block.index, at: block.at };
        events.map(move |(offset, event)| StoredEvent { topic, offset, stored_ms, place, event })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A caller must be able to tell a purged event from a log that cannot be read.
    #[test]
    fn purged_events_are_no_failure_of_the_log() {
        let offset = Offset::new(3);
        let start = Offset::new(7);
        let purged = || tidings_log::ReadError::Purged { offset, start };
        let error = read_error("users".to_owned(), Some(start), purged());
        assert!(matches!(error, ReadError::BelowStart { from: 3, start: 7, .. }), "{error}");
        let error = read_error("users".to_owned(), Some(offset), purged());
        assert_eq!(error.to_string(), "log cannot be read: this node lacks the event users@3");
        let source = std::io::Error::other("no disk");
        let failed = tidings_log::ReadError::Io { what: "reading".to_owned(), source };
        let error = read_error("users".to_owned(), None, failed);
        assert_eq!(error.to_string(), "log cannot be read: reading failed: no disk");
    }
}
