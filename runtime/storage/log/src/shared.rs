//! State shared by the log, its writer and its readers.
//!
//! Index, tail and archive have one lock, because a lookup needs all of them. It is only held for a few map
//! operations, never during I/O. The atomics are independent of each other.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
use tidings_types::id::TopicId;
use tidings_types::offset::{EntryId, LogIndex, Offset, Position};

use crate::archive_index::ArchiveIndex;
use crate::block::DiskSpace;
use crate::chunk_cache::ChunkCache;
use crate::corruption::FailedReads;
use crate::disk::Disk;
use crate::erasure_filter::ErasureFilter;
use crate::error::ReadError;
use crate::event_index::EventIndex;
use crate::event_tail::EventTail;
use crate::fill_throttle::WriterGauge;
use crate::identity::Identity;
use crate::options::LogOptions;
use crate::repair_record::RepairRecord;
use crate::segment_entries::{ClosedSegment, SegmentScan};
use crate::spare_space::SpareSpace;
use crate::terms::Terms;

/// Finds events by topic and offset.
#[derive(Default)]
pub(crate) struct EventLookup {
    pub(crate) index: EventIndex,
    pub(crate) tail: EventTail,
    pub(crate) archive: ArchiveIndex,
}

impl EventLookup {
    /// The offset after the newest event of a topic, even if that event is lost and waits for a repair.
    pub(crate) fn end(&self, topic: TopicId) -> Offset {
        let archived = self.archive.files.of_topic(topic).last().map(|name| name.end);
        let lost = self.archive.suspects.lost_events(topic).map(|lost| lost.end).max();
        self.index.end(topic).max(archived.max(lost).unwrap_or_default())
    }

    /// The error for an offset that was not found; `None` if the topic ends there.
    pub(crate) fn gap_at(&self, topic: TopicId, offset: Offset, end: Offset) -> Option<ReadError> {
        let later = [
            self.index.next_start(topic, Some(offset)),
            self.archive.files.next_start(topic, offset),
        ];
        let start = later.into_iter().flatten().fold(end, Offset::min);
        (offset < end).then_some(ReadError::Purged { offset, start })
    }
}

/// The corruption that reads have found in the log, by the numbers of its segments.
#[derive(Default)]
pub(crate) struct LogCorruption {
    /// The newest corrupted segment.
    pub(crate) segment: Option<u64>,
    /// The segments whose index files are corrupted.
    pub(crate) indexes: BTreeSet<u64>,
}

/// State shared by the log, its writer and its readers.
pub(crate) struct Shared {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) owner: Identity,
    pub(crate) spare: SpareSpace,
    events: Mutex<EventLookup>,
    /// Closed segments whose entries are all applied, so that their index files can be written.
    index_queue: Mutex<Vec<ClosedSegment>>,
    /// Cached scans of segments without an index file. This lock is held during disk reads, so only
    /// blocking reads may take it.
    scans: Mutex<Vec<SegmentScan>>,
    /// The lock that is held while files of the archive are written or removed.
    archive_writer: Mutex<()>,
    pub(crate) chunks: ChunkCache,
    /// The erasures whose events the files may still have. Readers hold the lock for one block at a time.
    erasures: RwLock<ErasureFilter>,
    /// Counts the times that erasures have left the filter.
    pub(crate) filter_generation: AtomicU64,
    durable: AtomicU64,
    /// The last entry before that position.
    last_durable: Mutex<EntryId>,
    /// A copy of the log's terms, which includes entries that are not durable yet.
    terms: Mutex<Terms>,
    /// Index of the last purged entry.
    purged: AtomicU64,
    log_bytes: AtomicU64,
    space: AtomicU8,
    /// Whether the last segment that could not be prepared lacked a file descriptor, and not disk space.
    lacks_descriptor: AtomicBool,
    pub(crate) gauge: WriterGauge,
    pub(crate) failed_reads: FailedReads,
    log_corruption: Mutex<LogCorruption>,
    pub(crate) repairs: RepairRecord,
}

impl Shared {
    pub(crate) fn new(disk: Arc<dyn Disk>, owner: Identity, options: &LogOptions) -> Self {
        Self {
            disk,
            owner,
            spare: SpareSpace::new(options.free_bytes_kept != 0),
            events: Mutex::default(),
            index_queue: Mutex::default(),
            scans: Mutex::default(),
            archive_writer: Mutex::default(),
            chunks: ChunkCache::default(),
            erasures: RwLock::default(),
            filter_generation: AtomicU64::new(0),
            durable: AtomicU64::new(0),
            last_durable: Mutex::default(),
            terms: Mutex::default(),
            purged: AtomicU64::new(0),
            log_bytes: AtomicU64::new(0),
            space: AtomicU8::new(DiskSpace::Available as u8),
            lacks_descriptor: AtomicBool::new(false),
            gauge: WriterGauge::default(),
            failed_reads: FailedReads::default(),
            log_corruption: Mutex::default(),
            repairs: RepairRecord::default(),
        }
    }

    pub(crate) fn events(&self) -> MutexGuard<'_, EventLookup> {
        self.events.lock()
    }

    pub(crate) fn scans(&self) -> MutexGuard<'_, Vec<SegmentScan>> {
        self.scans.lock()
    }

    pub(crate) fn archive_writer(&self) -> MutexGuard<'_, ()> {
        self.archive_writer.lock()
    }

    pub(crate) fn erasures(&self) -> RwLockReadGuard<'_, ErasureFilter> {
        self.erasures.read()
    }

    pub(crate) fn erasures_mut(&self) -> RwLockWriteGuard<'_, ErasureFilter> {
        self.erasures.write()
    }

    pub(crate) fn queue_index_file(&self, closed: ClosedSegment) {
        self.index_queue.lock().push(closed);
    }

    pub(crate) fn take_index_queue(&self) -> Vec<ClosedSegment> {
        std::mem::take(&mut *self.index_queue.lock())
    }

    pub(crate) fn durable(&self) -> Position {
        Position::new(self.durable.load(Ordering::Acquire))
    }

    /// Tells the readers how far the log is durable. It is only called after an fdatasync has returned.
    pub(crate) fn set_durable(&self, position: Position) {
        let before = self.durable.swap(position.get(), Ordering::Release);
        assert!(position.get() >= before, "the durable position never moves back");
    }

    pub(crate) fn log_corruption(&self) -> MutexGuard<'_, LogCorruption> {
        self.log_corruption.lock()
    }

    pub(crate) fn last_durable(&self) -> MutexGuard<'_, EntryId> {
        self.last_durable.lock()
    }

    pub(crate) fn set_terms(&self, terms: &Terms) {
        self.terms.lock().clone_from(terms);
    }

    /// Adds the terms of appended entries, which replace all later entries.
    pub(crate) fn put_terms(&self, appended: impl Iterator<Item = EntryId>) {
        let mut terms = self.terms.lock();
        appended.for_each(|id| terms.put(id));
    }

    /// Whether the log has this entry, and has not replaced it.
    pub(crate) fn has_entry(&self, id: EntryId) -> bool {
        self.terms.lock().term(id.index) == Some(id.term)
    }

    pub(crate) fn purged(&self) -> LogIndex {
        LogIndex::new(self.purged.load(Ordering::Acquire))
    }

    pub(crate) fn set_purged(&self, index: LogIndex) {
        self.purged.store(index.get(), Ordering::Release);
    }

    pub(crate) fn log_bytes(&self) -> u64 {
        self.log_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn set_log_bytes(&self, n_bytes: u64) {
        self.log_bytes.store(n_bytes, Ordering::Relaxed);
    }

    pub(crate) fn space(&self) -> DiskSpace {
        match self.space.load(Ordering::Relaxed) {
            0 if self.spare.n_bytes() > 0 => DiskSpace::Available,
            0 | 1 => DiskSpace::PublishPaused,
            _ => DiskSpace::DeliveryPaused,
        }
    }

    pub(crate) fn lacks_descriptor(&self) -> bool {
        self.lacks_descriptor.load(Ordering::Relaxed)
    }

    pub(crate) fn set_lacks_descriptor(&self, lacks_descriptor: bool) {
        self.lacks_descriptor.store(lacks_descriptor, Ordering::Relaxed);
    }

    pub(crate) fn set_space(&self, space: DiskSpace) {
        self.space.store(space as u8, Ordering::Relaxed);
    }
}
