//! The entries of the log that running backups may read, although an erasure has followed them.
//!
//! Entries cannot be filtered. A backup needs the entries after its first state, and nobody else may get them.

use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tidings_types::offset::LogIndex;

/// The time without a request after which no backup counts as running.
const SILENT_MAX: Duration = Duration::from_secs(60);

/// The backups that are reading from this node.
#[derive(Default)]
pub(crate) struct RunningBackups(Mutex<Option<Activity>>);

/// The progress of all running backups together.
#[derive(Clone, Copy)]
struct Activity {
    /// The last entry in the oldest state of a running backup.
    applied: LogIndex,
    /// The time of the last request of any backup.
    asked_at: Duration,
}

impl RunningBackups {
    /// Notes that a backup has got the state after this entry.
    pub(crate) fn begin(&self, applied: LogIndex, now: Duration) {
        self.oldest(now).get_or_insert(Activity { applied, asked_at: now }).asked_at = now;
    }

    /// Notes that a backup has asked for rows, entries or events.
    pub(crate) fn keep_alive(&self, now: Duration) {
        if let Some(Activity { asked_at, .. }) = &mut *self.oldest(now) {
            *asked_at = now;
        }
    }

    /// Whether this entry was written during a running backup.
    pub(crate) fn need(&self, index: LogIndex, now: Duration) -> bool {
        self.oldest(now).is_some_and(|it| index > it.applied)
    }

    fn oldest(&self, now: Duration) -> MutexGuard<'_, Option<Activity>> {
        let mut oldest = self.0.lock();
        oldest.take_if(|it| now > it.asked_at + SILENT_MAX);
        oldest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_needs_the_entries_after_its_state_until_it_is_silent() {
        let backups = RunningBackups::default();
        let index = LogIndex::new;
        let at = Duration::from_secs;
        assert!(!backups.need(index(8), at(0)));
        backups.begin(index(7), at(0));
        backups.begin(index(9), at(1));
        backups.keep_alive(at(50));
        assert!(backups.need(index(8), at(100)) && !backups.need(index(7), at(100)));
        assert!(!backups.need(index(8), at(111)));
    }
}
