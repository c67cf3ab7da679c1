//! Archive schedule: when retained events are copied out of the log, and when obsolete files are removed.
//!
//! One task runs at a time. A purge waits until a task has copied the events of its entries.

use std::time::Duration;

use tidings_types::offset::LogIndex;

use crate::interface::DiskTask;

/// Pause after a task has failed, for example on a full disk.
const RETRY_AFTER: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(crate) struct ArchiveSchedule {
    is_running: bool,
    /// The archive has the retained events of the entries up to this index.
    archived: LogIndex,
    paused_until: Duration,
}

impl ArchiveSchedule {
    /// Whether the log may be purged up to this entry.
    pub(crate) fn covers(&self, index: LogIndex) -> bool {
        index <= self.archived
    }

    /// The task that prepares the next purge, if there is one, and removes obsolete files.
    pub(crate) fn start(
        &mut self,
        purge: Option<LogIndex>,
        has_obsolete_files: bool,
        now: Duration,
    ) -> Option<DiskTask> {
        let through = purge.filter(|&index| !self.covers(index));
        if self.is_running || now < self.paused_until || through.is_none() && !has_obsolete_files {
            return None;
        }
        self.is_running = true;
        Some(DiskTask::UpdateArchive { through })
    }

    pub(crate) fn updated(&mut self, through: Option<LogIndex>) {
        self.is_running = false;
        self.archived = self.archived.max(through.unwrap_or_default());
    }

    pub(crate) fn failed(&mut self, now: Duration) {
        self.is_running = false;
        self.paused_until = now + RETRY_AFTER;
    }
}
