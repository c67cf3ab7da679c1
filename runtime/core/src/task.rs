//! Tasks: disk work that a process requests and its driver runs on another thread.

use bytes::Bytes;
use tidings_log::disk::Disk;
use tidings_log::{Block, Reader};
use tidings_replica::{self as replica, DiskTask, Written};
use tidings_store::{Store, StoreError};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::records::Event;
use tidings_types::limits::{ROW_READ_BYTES, STATE_BYTES_MAX, TIMER_STEP_BYTES, TIMER_STEP_EVENTS};
use tidings_types::offset::Offset;
use tidings_types::store::{KeyRange, Table};
use tracing::error;

/// A piece of disk work. No two tasks of one kind run at the same time, except for the reads of groups.
#[derive(Debug)]
pub enum Task {
    /// Write a checkpoint, a snapshot, the archive or the store, or read for a follower.
    Replica(DiskTask),
    /// Read events for a group that is behind the events in memory.
    ReadEvents(EventRead),
    /// Read rows or timers for a stateful group.
    ReadStore(StoreRead),
    /// Read scheduled events, each with the topic that it is for.
    ReadScheduled(Vec<(Offset, TopicId)>),
}

/// A request of the dispatcher for events of a topic. Each request has exactly one result.
#[derive(Clone, Copy, Debug)]
pub struct EventRead {
    pub group: GroupId,
    pub topic: TopicId,
    /// The first event.
    pub from: Offset,
    /// The read stops after about this many bytes.
    pub max_bytes: usize,
}

/// The result of an [`EventRead`].
#[derive(Clone, Debug)]
pub(crate) enum ReadResult {
    /// Consecutive blocks. The first block starts at or before the requested offset.
    Blocks(Vec<Block>),
    /// There is no event at or after the requested offset.
    End,
    /// The read failed, with this error text.
    Failed(String),
}

/// A request of the dispatcher to the store. Each request has exactly one result.
#[derive(Clone, Debug)]
pub struct StoreRead {
    pub group: GroupId,
    /// Never used twice.
    pub id: u64,
    pub query: StoreQuery,
}

/// The content of a [`StoreRead`].
#[derive(Clone, Debug)]
pub enum StoreQuery {
    /// The first of these keys, each with its row, up to [`ROW_READ_BYTES`]. A missing row has no bytes.
    Rows(Vec<Bytes>),
    /// The first [`TIMER_STEP_EVENTS`] of the index of timers, as far as they are due at this wall time, and the
    /// next timer if that is all of them.
    Timers { until_ms: u64 },
}

/// The result of a [`StoreRead`].
#[derive(Clone, Debug)]
pub(crate) struct StoreResult {
    pub(crate) group: GroupId,
    pub(crate) id: u64,
    /// Keys and values, or the text of an error.
    pub(crate) rows: Result<Vec<(Bytes, Bytes)>, String>,
}

impl StoreRead {
    fn run(self, store: &Store) -> StoreResult {
        let Self { group, id, query } = self;
        let rows = match query {
            StoreQuery::Rows(keys) => read_rows(store, group, &keys),
            StoreQuery::Timers { until_ms } => read_timers(store, group, until_ms),
        };
        StoreResult { group, id, rows: rows.map_err(|error| error.to_string()) }
    }
}

/// The size of rows is not known before, so the keys are read in pieces.
fn read_rows(
    store: &Store,
    group: GroupId,
    keys: &[Bytes],
) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
    const PIECE_KEYS: usize = 4 * ROW_READ_BYTES / STATE_BYTES_MAX;
    let (mut rows, mut n_bytes) = (Vec::with_capacity(keys.len()), 0);
    for piece in keys.chunks(PIECE_KEYS) {
        let found = store.get(Table::State(group), piece)?.value;
        n_bytes += found.iter().flatten().map(Bytes::len).sum::<usize>();
        rows.extend(piece.iter().cloned().zip(found.into_iter().map(Option::unwrap_or_default)));
        if ROW_READ_BYTES <= n_bytes {
            break;
        }
    }
    Ok(rows)
}

fn read_timers(
    store: &Store,
    group: GroupId,
    until_ms: u64,
) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
    let (table, end) = (Table::Timers(group), until_ms.saturating_add(1).to_be_bytes());
    let end = Bytes::copy_from_slice(&end);
    let due = KeyRange { start: Bytes::new(), end: Some(end.clone()) };
    let mut page = store.scan(table, &due, TIMER_STEP_EVENTS, TIMER_STEP_BYTES)?.value;
    if !page.has_more {
        let later = KeyRange { start: end, end: None };
        page.rows.extend(store.scan(table, &later, 1, TIMER_STEP_BYTES)?.value.rows);
    }
    Ok(page.rows)
}

/// The result of a [`Task`], for the process that asked for it.
#[derive(Debug)]
pub struct TaskResult(pub(crate) Done);

#[derive(Debug)]
pub(crate) enum Done {
    Replica(replica::Input, Option<Written>),
    EventsRead(EventRead, ReadResult),
    StoreRead(StoreResult),
    ScheduledRead(ReadScheduled),
}

/// The result of [`Task::ReadScheduled`].
#[derive(Debug, Default)]
pub(crate) struct ReadScheduled {
    pub(crate) events: Vec<(Offset, TopicId, Event)>,
    /// Some events could not be read.
    pub(crate) has_failed: bool,
}

impl TaskResult {
    /// Whether the task succeeded.
    pub const fn is_ok(&self) -> bool {
        !matches!(
            self.0,
            Done::Replica(
                _,
                Some(
                    Written::Checkpoint(Err(_)) | Written::Archive(Err(_)) | Written::Store(Err(_))
                )
            ) | Done::EventsRead(_, ReadResult::Failed(_))
                | Done::StoreRead(StoreResult { rows: Err(_), .. })
                | Done::ScheduledRead(ReadScheduled { has_failed: true, .. })
        )
    }

    /// The error after which the driver must end the process, and must not pass this result on.
    pub const fn fatal_error(&self) -> Option<&StoreError> {
        match self.written() {
            Some(Written::Store(Err(error @ StoreError::SyncFailed { .. }))) => Some(error),
            _ => None,
        }
    }

    /// The outcome of a task that writes.
    pub const fn written(&self) -> Option<&Written> {
        match &self.0 {
            Done::Replica(_, written) => written.as_ref(),
            Done::EventsRead(..) | Done::StoreRead(_) | Done::ScheduledRead(_) => None,
        }
    }
}

impl Task {
    /// Runs the task, which can take a long time. After an error, the process tries again. The
    /// reader logs and remembers every read that fails because of damage.
    pub fn run(self, disk: &dyn Disk, reader: &Reader, store: &Store) -> TaskResult {
        TaskResult(match self {
            Self::Replica(task) => {
                let (input, written) = task.run(disk, reader, store);
                Done::Replica(input, written)
            }
            Self::ReadStore(read) => Done::StoreRead(read.run(store)),
            Self::ReadEvents(read) => {
                let result = match reader.read_disk(read.topic, read.from, read.max_bytes) {
                    Ok(blocks) if blocks.is_empty() => ReadResult::End,
                    Ok(blocks) => ReadResult::Blocks(blocks),
                    Err(error) => ReadResult::Failed(error.to_string()),
                };
                Done::EventsRead(read, result)
            }
            Self::ReadScheduled(events) => Done::ScheduledRead(read_scheduled(reader, &events)),
        })
    }
}

fn read_scheduled(reader: &Reader, wanted: &[(Offset, TopicId)]) -> ReadScheduled {
    let mut read = ReadScheduled::default();
    // Events of one batch often have the same time.
    let mut last: Option<Block> = None;
    for &(offset, topic) in wanted {
        let found = match last.take().filter(|block| block.offset_range.contains(offset)) {
            Some(block) => Ok(Some(block)),
            None => {
                reader.read(TopicId::SCHEDULED, offset, 1).map(|blocks| blocks.into_iter().next())
            }
        };
        last = found.unwrap_or_else(|error| {
            // Damage has its own log line, and lasts.
            if !read.has_failed && !reader.is_damaged() {
                error!(%topic, %error, "cannot read a scheduled event; trying again");
            }
            None
        });
        let event = last.as_ref().and_then(|block| block.event(offset));
        read.has_failed |= event.is_none();
        read.events.extend(event.map(|event| (offset, topic, event)));
    }
    read
}
