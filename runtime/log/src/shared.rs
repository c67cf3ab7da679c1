//! State shared by the log, its writer and its readers.
//!
//! Index and tail have one lock, because a lookup needs both. It is only held for a few map
//! operations, never during I/O. The atomics are independent of each other.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tidings_types::offset::{LogIndex, Position};

use crate::block::DiskSpace;
use crate::damage::FailedReads;
use crate::disk::Disk;
use crate::event_index::EventIndex;
use crate::event_tail::EventTail;
use crate::fill_throttle::WriterGauge;
use crate::segment_entries::{ClosedSegment, SegmentScan};

/// Finds events by topic and offset.
#[derive(Default)]
pub(crate) struct EventLookup {
    pub(crate) index: EventIndex,
    pub(crate) tail: EventTail,
}

/// State shared by the log, its writer and its readers.
pub(crate) struct Shared {
    pub(crate) disk: Arc<dyn Disk>,
    events: Mutex<EventLookup>,
    /// Closed segments whose entries are all applied, so that their index files can be written.
    index_queue: Mutex<Vec<ClosedSegment>>,
    /// Cached scans of segments without an index file. This lock is held during disk reads, so only
    /// blocking reads may take it.
    scans: Mutex<Vec<SegmentScan>>,
    durable: AtomicU64,
    /// Index of the last purged entry.
    purged: AtomicU64,
    log_bytes: AtomicU64,
    space: AtomicU8,
    /// The last segment that could not be prepared lacked a file descriptor, and not disk space.
    lacks_descriptor: AtomicBool,
    pub(crate) gauge: WriterGauge,
    pub(crate) failed_reads: FailedReads,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // After a panic at worst an event is not indexed, and the panicking thread ends the process.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Shared {
    pub(crate) fn new(disk: Arc<dyn Disk>) -> Self {
        Self {
            disk,
            events: Mutex::default(),
            index_queue: Mutex::default(),
            scans: Mutex::default(),
            durable: AtomicU64::new(0),
            purged: AtomicU64::new(0),
            log_bytes: AtomicU64::new(0),
            space: AtomicU8::new(DiskSpace::Available as u8),
            lacks_descriptor: AtomicBool::new(false),
            gauge: WriterGauge::default(),
            failed_reads: FailedReads::default(),
        }
    }

    pub(crate) fn events(&self) -> MutexGuard<'_, EventLookup> {
        lock(&self.events)
    }

    pub(crate) fn scans(&self) -> MutexGuard<'_, Vec<SegmentScan>> {
        lock(&self.scans)
    }

    pub(crate) fn queue_index_file(&self, closed: ClosedSegment) {
        lock(&self.index_queue).push(closed);
    }

    pub(crate) fn take_index_queue(&self) -> Vec<ClosedSegment> {
        std::mem::take(&mut *lock(&self.index_queue))
    }

    pub(crate) fn durable(&self) -> Position {
        Position::new(self.durable.load(Ordering::Acquire))
    }

    /// Only called after an fdatasync has returned.
    pub(crate) fn set_durable(&self, position: Position) {
        self.durable.store(position.get(), Ordering::Release);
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
            0 => DiskSpace::Available,
            1 => DiskSpace::PublishPaused,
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
