//! Archive schedule: when retained events are copied out of the log, obsolete files are removed, and topics are compacted.
//!
//! One task runs at a time. A purge waits until a task has copied the events of its entries.
//! Compaction takes small steps while no other task is due.
//!
//! A trim waits until a restart would find its entry committed, or its snapshot installed. Otherwise a restarted leader could lack events of its
//! snapshot without knowing why, and could not commit that entry if its only follower needs the snapshot.

use std::collections::VecDeque;
use std::time::Duration;

use tidings_log::{Compactor, Horizons, TopicStarts};
use tidings_types::offset::LogIndex;

use crate::interface::DiskTask;

/// Pause after a task has failed, for example on a full disk.
const RETRY_AFTER: Duration = Duration::from_secs(2);
/// Pause after a compaction has failed. It is longer, because the pass starts again.
const COMPACTION_RETRY_AFTER: Duration = Duration::from_secs(30);
/// How often a replica looks whether groups have settled more events of compacted topics.
const COMPACTION_CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct ArchiveSchedule {
    is_running: bool,
    /// The entry up to which the archive has the retained events.
    archived: LogIndex,
    paused_until: Duration,
    /// The compactor; `None` while a running step has it.
    compactor: Option<Box<Compactor>>,
    compact_at: Duration,
    /// The horizons of the last step, unless work may be left for them.
    compacted: Option<Horizons>,
    /// The trims that wait. Each waits for the job of the log that writes its commit index.
    trims: VecDeque<(u64, TopicStarts)>,
    /// The job of the last trim for which the next purge waits.
    awaited_trim: Option<u64>,
}

impl ArchiveSchedule {
    /// Whether the log may be purged up to this entry.
    pub(crate) fn covers(&self, index: LogIndex) -> bool {
        index <= self.archived
    }

    pub(crate) fn trim_after(&mut self, job: u64, starts: TopicStarts) {
        self.trims.push_back((job, starts));
    }

    /// Records that all jobs of the log up to the given job are durable. Returns the newest trim that has waited for
    /// them.
    pub(crate) fn persisted(&mut self, persisted: u64) -> Option<TopicStarts> {
        let n_due = self.trims.partition_point(|&(job, _)| job <= persisted);
        self.trims.drain(..n_due).next_back().map(|(_, starts)| starts)
    }

    /// The task that prepares the next purge, if there is one, and removes obsolete files.
    pub(crate) fn start(
        &mut self,
        purge: Option<LogIndex>,
        has_obsolete_files: bool,
        now: Duration,
    ) -> Option<DiskTask> {
        let through = purge.filter(|&index| !self.covers(index) && !self.awaits_trim());
        if self.is_running || now < self.paused_until || through.is_none() && !has_obsolete_files {
            return None;
        }
        self.is_running = true;
        self.awaited_trim.take_if(|_| through.is_some());
        Some(DiskTask::UpdateArchive { through })
    }

    /// Whether the next purge waits for a trim. A purge often follows a trim, and should not copy the trimmed events.
    /// It waits for no later trim, because on a slow disk there may always be one.
    fn awaits_trim(&mut self) -> bool {
        let ends = self.trims.front().zip(self.trims.back());
        ends.is_some_and(|(&(oldest_job, _), &(newest_job, _))| {
            oldest_job <= *self.awaited_trim.get_or_insert(newest_job)
        })
    }

    /// The next step of compaction, if one may be due.
    pub(crate) fn compact(
        &mut self,
        horizons: impl FnOnce() -> Horizons,
        now: Duration,
    ) -> Option<DiskTask> {
        if self.is_running || now < self.compact_at {
            return None;
        }
        self.compact_at = now + COMPACTION_CHECK_INTERVAL;
        let horizons = horizons();
        if horizons.is_empty() {
            self.compactor = None;
            self.compacted = None;
            return None;
        }
        self.is_running = self.compacted.replace(horizons.clone()).as_ref() != Some(&horizons);
        self.is_running.then(|| DiskTask::Compact {
            compactor: self.compactor.take().unwrap_or_default(),
            horizons,
        })
    }

    /// Records that a step of compaction has ended; see [`Input::Compacted`](crate::interface::Input::Compacted).
    pub(crate) fn compacted(
        &mut self,
        compactor: Box<Compactor>,
        has_worked: Option<bool>,
        now: Duration,
    ) {
        self.is_running = false;
        self.compactor = Some(compactor);
        self.compact_at = match has_worked {
            Some(false) => return,
            Some(true) => now,
            None => now + COMPACTION_RETRY_AFTER,
        };
        self.compacted = None;
    }

    pub(crate) fn updated(&mut self, through: Option<LogIndex>) {
        self.is_running = false;
        self.compacted = None;
        self.archived = self.archived.max(through.unwrap_or_default());
    }

    /// Records that a repair has added events, which may need a compaction.
    pub(crate) fn repaired(&mut self) {
        self.compacted = None;
    }

    pub(crate) fn failed(&mut self, now: Duration) {
        self.is_running = false;
        self.paused_until = now + RETRY_AFTER;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn purge_waits_only_for_earlier_trims() {
        let mut schedule = ArchiveSchedule::default();
        schedule.trim_after(1, TopicStarts::default());
        for job in 1..4 {
            let purge = Some(LogIndex::new(job));
            assert!(schedule.start(purge, false, Duration::ZERO).is_none());
            schedule.trim_after(job + 1, TopicStarts::default());
            assert!(schedule.persisted(job).is_some());
            assert!(schedule.start(purge, false, Duration::ZERO).is_some());
            schedule.updated(purge);
        }
    }
}
