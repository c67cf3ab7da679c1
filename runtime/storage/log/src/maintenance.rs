//! Background tasks of the log: prepare segments, write index files, remove purged segments.

use std::io;
use std::sync::Arc;

use tidings_resources::descriptors::is_exhausted;

use crate::disk::{Disk, File};
use crate::error::WriteError;
use crate::fill_throttle::FillThrottle;
use crate::index_file;
use crate::segment::{self, Segment};
use crate::segment_entries::ClosedSegment;
use crate::shared::Shared;
use crate::small_file;

/// A task that any thread can run.
pub(crate) enum MaintenanceTask {
    /// Prepares a segment if `free_bytes_kept` of the disk remain free afterwards.
    Prepare {
        segment: Segment,
        free_bytes_kept: u64,
    },
    WriteIndexFile(ClosedSegment),
    Remove(u64),
}

/// Result of a task.
pub(crate) enum MaintenanceResult {
    Prepared(Segment, Arc<dyn File>),
    /// There is no disk space for a segment.
    NoSpace,
    /// There is no file descriptor for a segment. The log waits as on a full disk.
    NoDescriptor,
    /// The task failed and was queued again for a later try.
    Later,
    Removed,
    Done,
}

/// Whether the error means that the disk is full.
pub(crate) fn is_no_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

impl MaintenanceTask {
    /// Runs the task, blocking on the disk.
    pub(crate) fn run(
        self,
        shared: &Shared,
        throttle: &FillThrottle<'_>,
    ) -> Result<MaintenanceResult, WriteError> {
        match self {
            Self::Prepare { segment, free_bytes_kept } => {
                let has_space = check_free_space(&*shared.disk, segment.size + free_bytes_kept);
                let made = has_space.and_then(|()| segment.prepare(&*shared.disk, throttle));
                prepared(segment, made)
            }
            Self::WriteIndexFile(closed) => Ok(write_index_file(closed, shared)),
            Self::Remove(number) => remove(number, shared),
        }
    }
}

/// Checks the free space before anything is written. Otherwise every failed attempt would fill the
/// disk and disturb other programs.
pub(crate) fn check_free_space(disk: &dyn Disk, needed: u64) -> io::Result<()> {
    let free = disk.free_bytes()?;
    if free < needed {
        let what = format!("{free} bytes free, {needed} needed");
        return Err(io::Error::new(io::ErrorKind::StorageFull, what));
    }
    Ok(())
}

fn prepared(
    segment: Segment,
    made: io::Result<Arc<dyn File>>,
) -> Result<MaintenanceResult, WriteError> {
    match made {
        Ok(file) => Ok(MaintenanceResult::Prepared(segment, file)),
        Err(error) if is_no_space(&error) => {
            let segment = segment.number;
            tracing::warn!(segment, %error, "disk full; cannot prepare the next log segment");
            Ok(MaintenanceResult::NoSpace)
        }
        Err(error) if is_exhausted(&error) => {
            tracing::warn!(segment = segment.number, %error, "cannot prepare the next log segment yet");
            Ok(MaintenanceResult::NoDescriptor)
        }
        Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(MaintenanceResult::Done),
        Err(source) => {
            let what = format!("preparing segment {}", segment.number);
            Err(WriteError::Io { what, source })
        }
    }
}

/// Writes the index file of a closed segment. A failure is harmless: the index stays in memory and is written later.
fn write_index_file(closed: ClosedSegment, shared: &Shared) -> MaintenanceResult {
    let number = closed.segment.number;
    let Some(sections) = shared.events().index.open_sections(number) else {
        return MaintenanceResult::Done; // Purged in the meantime.
    };
    match index_file::write(&*shared.disk, &closed, &sections) {
        Ok(topics) => {
            shared.events().index.index_file_written(closed.segment, &topics);
            MaintenanceResult::Done
        }
        Err(error) => {
            tracing::warn!(segment = number, %error, "cannot write the index file; retrying later");
            shared.queue_index_file(closed);
            MaintenanceResult::Later
        }
    }
}

/// Removes a segment and its index file. It syncs after each removal, so that a crash leaves no gap between the
/// remaining segments.
fn remove(number: u64, shared: &Shared) -> Result<MaintenanceResult, WriteError> {
    let disk = &*shared.disk;
    let index = format!("{}/{}", segment::DIR, segment::index_name(number));
    // A start removes an index file without its segment, but would report a missing index file.
    for path in [segment::path(number), index] {
        let removed = small_file::remove(disk, &path);
        let synced = removed
            .and_then(|was_there| if was_there { disk.sync_dir(segment::DIR) } else { Ok(()) });
        synced.map_err(|source| WriteError::Io { what: format!("removing {path}"), source })?;
    }
    Ok(MaintenanceResult::Removed)
}
