//! Checkpoint schedule: when checkpoints are written, and up to where the log is purged.
//!
//! ```text
//!   leader: due ──▶ Checkpoint entry ──applied──▶ each replica: state cloned ──▶ written
//!   Purge entry ──applied──▶ each replica: archived and purged, one local checkpoint after the other
//! ```
//!
//! A log is purged only up to one of its own checkpoints, and that checkpoint is kept. A new
//! replica starts from it and gets every entry after it, so it has the same events as the other
//! replicas.
//!
//! A replica writes one checkpoint at a time and ignores further entries meanwhile. So a slow disk
//! never holds two copies of the state in memory. No checkpoint starts while a purge is being
//! written either: the new checkpoint would replace the checkpoint of the previous purge, and a
//! crash could undo the current purge.
//!
//! A checkpoint that cannot be written is given up. The next checkpoint follows by the same rules,
//! after a pause.

use std::collections::BTreeSet;
use std::time::Duration;

use tidings_types::limits::{
    CHECKPOINT_EVERY_BYTES, CHECKPOINT_INTERVAL, CHECKPOINT_RETRY_AFTER, CHECKPOINTS_KEPT,
    PURGE_POINTS_MAX, RETENTION_CHECK_INTERVAL,
};
use tidings_types::offset::LogIndex;

/// The shortest time between two checks of retention. Under load, each check finds events to trim.
const RETENTION_CHECK_PAUSE: Duration = Duration::from_millis(200);

/// The checkpoints of one replica.
#[derive(Debug)]
pub(crate) struct CheckpointSchedule {
    /// Checkpoints on the local disk.
    durable: BTreeSet<LogIndex>,
    writing: Option<LogIndex>,
    is_proposed: bool,
    /// When the newest checkpoint was started or, before the first checkpoint, when this replica
    /// was started.
    made_at: Duration,
    /// The time before which nothing is proposed, because the last write has failed.
    paused_until: Duration,
    /// The job of a purge that is not durable yet.
    purging: Option<u64>,
    /// Checkpoints that the current write keeps, besides the newest checkpoints.
    kept: Vec<LogIndex>,
    /// When a leader last looked for a trim or a purge that is due.
    retention_checked_at: Option<Duration>,
    /// The time from that check to the next check.
    retention_check_after: Duration,
}

impl CheckpointSchedule {
    pub(crate) fn new(durable: &[LogIndex], now: Duration) -> Self {
        Self {
            durable: durable.iter().copied().collect(),
            writing: None,
            is_proposed: false,
            made_at: now,
            paused_until: Duration::ZERO,
            purging: None,
            kept: Vec::new(),
            retention_checked_at: None,
            retention_check_after: RETENTION_CHECK_INTERVAL,
        }
    }

    /// Whether a leader must look for a trim or a purge that is due.
    pub(crate) fn must_check_retention(&mut self, now: Duration) -> bool {
        let checked_at = self.retention_checked_at;
        let is_due = checked_at.is_none_or(|at| now >= at + self.retention_check_after);
        if is_due {
            self.retention_checked_at = Some(now);
            self.retention_check_after = RETENTION_CHECK_INTERVAL;
        }
        is_due
    }

    /// Lets the next check of retention come without waiting for its interval.
    pub(crate) const fn check_retention_soon(&mut self) {
        self.retention_check_after = RETENTION_CHECK_PAUSE;
    }

    /// Lets the next check of retention come after this time at the latest.
    pub(crate) fn check_retention_within(&mut self, time: Duration) {
        self.retention_check_after =
            self.retention_check_after.min(time.max(RETENTION_CHECK_PAUSE));
    }

    /// Whether a leader must propose a checkpoint now. Returns `true` only once for each.
    pub(crate) fn is_due(&mut self, changed: LogIndex, n_bytes: u64, now: Duration) -> bool {
        if self.is_proposed || self.writing.is_some() || changed <= self.newest() {
            return false;
        }
        // The log has not become shorter since the failure. Without this pause, a full disk would
        // get a copy of the whole state at each tick.
        if now < self.paused_until {
            return false;
        }
        let is_old = now.saturating_sub(self.made_at) >= CHECKPOINT_INTERVAL;
        self.is_proposed = is_old || n_bytes >= CHECKPOINT_EVERY_BYTES;
        self.is_proposed
    }

    /// Records that leadership has ended, and the proposal with it.
    pub(crate) fn leadership_lost(&mut self) {
        self.is_proposed = false;
        self.retention_checked_at = None;
    }

    /// Handles an applied Checkpoint entry. Returns whether this replica writes a checkpoint, whose write then keeps
    /// the older checkpoints in `kept`.
    pub(crate) fn start(&mut self, index: LogIndex, kept: Vec<LogIndex>, now: Duration) -> bool {
        self.is_proposed = false;
        self.retention_checked_at = None;
        if !self.is_idle() {
            return false;
        }
        self.start_local(index, kept);
        self.made_at = now;
        true
    }

    /// Starts a checkpoint of this replica alone, which must be idle. It adds no purge point to the state, so it does
    /// not put off the next Checkpoint entry.
    pub(crate) fn start_local(&mut self, index: LogIndex, kept: Vec<LogIndex>) {
        assert!(self.writing.is_none(), "one checkpoint is written at a time");
        assert!(self.purging.is_none(), "no checkpoint starts while a purge is written");
        self.writing = Some(index);
        self.kept = kept;
    }

    /// Whether a checkpoint can start.
    pub(crate) const fn is_idle(&self) -> bool {
        self.writing.is_none() && self.purging.is_none()
    }

    /// The oldest durable checkpoint that covers this entry.
    pub(crate) fn first_from(&self, index: LogIndex) -> Option<LogIndex> {
        self.durable.range(index..).next().copied()
    }

    pub(crate) fn has(&self, index: LogIndex) -> bool {
        self.durable.contains(&index)
    }

    /// Stops counting on a checkpoint whose file is corrupted.
    pub(crate) fn forget(&mut self, index: LogIndex) {
        self.durable.remove(&index);
    }

    pub(crate) fn newest(&self) -> LogIndex {
        self.durable.last().copied().unwrap_or_default()
    }

    /// Records that the checkpoint is durable. Old checkpoints were deleted, except for the checkpoint up to which the
    /// log is purged.
    pub(crate) fn written(&mut self, index: LogIndex, purged: LogIndex) {
        if self.writing == Some(index) {
            self.writing = None;
        }
        self.durable.insert(index);
        let oldest_kept = self.durable.iter().rev().nth(CHECKPOINTS_KEPT - 1).copied();
        let oldest_kept = oldest_kept.unwrap_or_default();
        let Self { durable, kept, .. } = self;
        durable.retain(|index| *index == purged || *index >= oldest_kept || kept.contains(index));
    }

    /// Records that a snapshot is durable, and the log starts after it.
    pub(crate) fn restored(&mut self, index: LogIndex, now: Duration) {
        self.durable.insert(index);
        self.made_at = now;
    }

    /// Records that the checkpoint could not be written.
    pub(crate) fn failed(&mut self, index: LogIndex, now: Duration) {
        if self.writing == Some(index) {
            self.writing = None;
            self.paused_until = now + CHECKPOINT_RETRY_AFTER;
        }
    }

    /// Records that the log is being purged by this job.
    pub(crate) const fn purge_started(&mut self, job: u64) {
        assert!(self.writing.is_none(), "no purge starts while a checkpoint is written");
        self.purging = Some(job);
    }

    /// Records that all jobs up to the given job are durable.
    pub(crate) fn persisted(&mut self, job: u64) {
        self.purging = self.purging.filter(|&purging| job < purging);
    }

    /// The local checkpoints by which the log gets from its last purge to the wanted purge. In small steps, the
    /// archive needs little more space than the log has freed.
    pub(crate) fn purge_steps(
        &self,
        purged: LogIndex,
        wanted: LogIndex,
    ) -> impl Iterator<Item = LogIndex> {
        let steps =
            self.durable.range(purged.next()..).copied().take_while(move |&index| index <= wanted);
        steps.take(PURGE_POINTS_MAX)
    }

    /// The index to purge up to next, once that is safe.
    pub(crate) fn next_purge(&self, purged: LogIndex, wanted: LogIndex) -> Option<LogIndex> {
        // The write of a new checkpoint may delete the checkpoint that this purge would need.
        self.purge_steps(purged, wanted).next().filter(|_| self.writing.is_none())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_is_due_after_bytes_or_time_with_changes() {
        let at = |seconds| Duration::from_secs(seconds);
        let index = LogIndex::new;
        let mut checkpoints = CheckpointSchedule::new(&[index(10)], at(0));
        assert!(!checkpoints.is_due(index(10), u64::MAX, at(700)), "there are no changes");
        assert!(!checkpoints.is_due(index(11), 5, at(599)));
        assert!(checkpoints.is_due(index(11), 5, at(600)));
        assert!(!checkpoints.is_due(index(11), 5, at(601)), "it is proposed already");
        assert!(checkpoints.start(index(12), Vec::new(), at(601)));
        assert!(!checkpoints.start(index(13), Vec::new(), at(602)), "one at a time");
        let purged = index(10);
        assert_eq!(checkpoints.next_purge(purged, index(12)), None, "not durable here");
        checkpoints.written(index(12), purged);
        assert_eq!(checkpoints.next_purge(purged, index(12)), Some(index(12)));
        assert!(checkpoints.is_due(index(14), CHECKPOINT_EVERY_BYTES, at(602)));
    }

    /// Each applied trim asks for another check, so without a pause a busy leader would propose trims in a loop.
    #[test]
    fn retention_is_checked_soon_after_a_change_but_not_at_once() {
        let at = Duration::from_millis;
        let mut checkpoints = CheckpointSchedule::new(&[], at(0));
        assert!(checkpoints.must_check_retention(at(0)));
        checkpoints.check_retention_soon();
        assert!(!checkpoints.must_check_retention(at(199)));
        assert!(checkpoints.must_check_retention(at(200)));
        assert!(!checkpoints.must_check_retention(at(10_199)));
        assert!(checkpoints.must_check_retention(at(10_200)));
    }

    /// One failed write must not end checkpoints, and must not lead to the next checkpoint at once.
    #[test]
    fn failed_checkpoint_is_followed_by_another_after_a_pause() {
        let at = |seconds| Duration::from_secs(seconds);
        let index = LogIndex::new;
        let enough = CHECKPOINT_EVERY_BYTES;
        let mut checkpoints = CheckpointSchedule::new(&[index(10)], at(0));
        assert!(checkpoints.is_due(index(11), enough, at(1)));
        assert!(checkpoints.start(index(12), Vec::new(), at(1)));
        checkpoints.failed(index(11), at(2));
        assert!(!checkpoints.start(index(13), Vec::new(), at(2)), "an older checkpoint has failed");
        checkpoints.failed(index(12), at(5));
        assert_eq!(checkpoints.next_purge(index(10), index(12)), None, "no newer one is durable");
        assert!(!checkpoints.is_due(index(11), enough, at(64)), "the pause");
        assert!(checkpoints.is_due(index(11), enough, at(65)));
        assert!(checkpoints.start(index(14), Vec::new(), at(65)));
        checkpoints.failed(index(14), at(66));
        assert!(
            !checkpoints.is_due(index(11), 5, at(664)),
            "the interval counts from the last attempt"
        );
        assert!(checkpoints.is_due(index(11), 5, at(665)));
        assert!(checkpoints.start(index(15), Vec::new(), at(665)));
    }

    /// While a checkpoint is written, older checkpoints are deleted, except for the checkpoint of
    /// the last purge. Another purge meanwhile would leave the log without its checkpoint.
    #[test]
    fn nothing_is_purged_while_a_checkpoint_is_written() {
        let index = LogIndex::new;
        let durable = [5, 10, 20, 30, 40].map(index);
        let mut checkpoints = CheckpointSchedule::new(&durable, Duration::ZERO);
        assert!(checkpoints.start(index(50), Vec::new(), Duration::ZERO));
        assert_eq!(
            checkpoints.next_purge(index(5), index(10)),
            None,
            "checkpoint 10 is about to be deleted"
        );
        checkpoints.written(index(50), index(5));
        assert_eq!(checkpoints.next_purge(index(5), index(10)), None, "it was deleted");
        assert!(checkpoints.start(index(60), Vec::new(), Duration::ZERO));
        checkpoints.failed(index(60), Duration::ZERO);
        assert_eq!(
            checkpoints.next_purge(index(5), index(50)),
            Some(index(20)),
            "when nothing is being written"
        );
    }

    /// A crash may undo a purge that is not durable. Then the checkpoint of the previous purge is
    /// needed, so no new checkpoint may replace it.
    #[test]
    fn no_checkpoint_starts_while_a_purge_is_written() {
        let index = LogIndex::new;
        let durable = [10, 20, 30, 40].map(index);
        let mut checkpoints = CheckpointSchedule::new(&durable, Duration::ZERO);
        assert_eq!(checkpoints.next_purge(index(10), index(20)), Some(index(20)));
        checkpoints.purge_started(7);
        checkpoints.persisted(6);
        assert!(
            !checkpoints.start(index(50), Vec::new(), Duration::ZERO),
            "checkpoint 10 would be deleted"
        );
        checkpoints.persisted(8);
        assert!(checkpoints.start(index(51), Vec::new(), Duration::ZERO));
    }

    /// A log may be purged only up to a checkpoint that this replica has and keeps. The test
    /// requests purges up to checkpoints that it has skipped or deleted.
    #[test]
    fn purge_ends_at_a_checkpoint_that_is_kept() {
        let index = LogIndex::new;
        let mut checkpoints = CheckpointSchedule::new(&[index(10)], Duration::ZERO);
        let next = checkpoints.next_purge(LogIndex::ZERO, index(20));
        assert_eq!(next, Some(index(10)), "there is no checkpoint 20 here");
        assert_eq!(checkpoints.next_purge(index(10), index(25)), None);
        for at in 30..40 {
            checkpoints.written(index(at), index(10));
        }
        assert_eq!(
            checkpoints.next_purge(index(10), index(35)),
            None,
            "it was deleted, and only 10 was kept"
        );
        assert!(checkpoints.purge_steps(index(10), index(38)).eq([36, 37, 38].map(index)));
    }
}
