//! Decides whether the disk of a replica is slow, by itself and beside the disks of the other replicas.
//!
//! ```text
//!   follower ── its class, in the reply to a heartbeat ──▶ leader
//!   follower ◀── the class of a majority, in a heartbeat ── leader
//! ```
//!
//! A commit waits for the disks of a majority. So a disk is an outlier only if it is much slower than each disk of some
//! majority. Then the cluster is faster without it. Equally slow disks have no outlier, and neither has a lone node.
//!
//! Flushes of the store can be slow although syncs are not, as on a disk with few operations per second. No commit waits
//! for a flush, so that is only reported.
//!
//! The verdicts on syncs count ticks instead of time, so that a process which was suspended does not blame its disk.

use std::time::Duration;

use tidings_types::limits::{CHECKPOINT_INTERVAL, TICK, WRITE_BYTES_MAX};

use crate::options::TimeoutProfile;

/// The longest sync of the fastest class. Times the timeout factor.
const FASTEST_CLASS_MAX: Duration = Duration::from_micros(12_500);
/// An outlier is this many classes above the majority: at least four times as slow, and above 50 ms.
const OUTLIER_CLASSES: u8 = 3;
/// The sync time above which a disk is slow, whatever the other disks do. Times the timeout factor.
const SLOW_SYNC: Duration = Duration::from_millis(250);
/// The time that a healthy disk may need for each MiB. A node that catches up writes more at once than the others.
const TIME_PER_MIB: Duration = Duration::from_millis(20);
/// For how long a disk must be slow more often than not before that counts.
const SLOW_AFTER: Duration = Duration::from_secs(5);
/// The same for its recovery. It takes longer, so that clients do not move back and forth.
const RECOVERED_AFTER: Duration = Duration::from_secs(10);
/// The pause between the writes with which an idle replica finds out whether its disk is still slow.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// The time above which a flush is slow, besides the time for its size. Times the timeout factor.
const SLOW_FLUSH: Duration = Duration::from_secs(2);
/// The same for a flush that has not ended yet, and counts by itself.
const HANGING_FLUSH: Duration = Duration::from_secs(30);
/// For how long a slow flush counts if no other flush follows. A store with few writes flushes only for checkpoints.
const SLOW_FLUSH_COUNTS_FOR: Duration = CHECKPOINT_INTERVAL.saturating_mul(2);

/// How fast the disk of a replica is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DiskSpeed {
    #[default]
    Normal,
    /// Its syncs take this long, but no majority of the voters is much faster. The replica works as usual.
    Slow(Duration),
    /// Its syncs take this long, and a majority of the voters is much faster. The replica avoids leading, and its
    /// clients should use another node.
    Outlier(Duration),
}

impl DiskSpeed {
    pub const fn is_outlier(self) -> bool {
        matches!(self, Self::Outlier(_))
    }
}

/// A sync time in three bits. Each class ends at twice the time of the class before it, and the last class has no end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SyncClass(u8);

impl SyncClass {
    /// Also the class of a disk about which nothing is known.
    pub(crate) const SLOWEST: Self = Self(7);

    fn of(sync_time: Duration, timeouts: TimeoutProfile) -> Self {
        let fits = |class: &u8| sync_time <= FASTEST_CLASS_MAX * (timeouts.factor() << class);
        (0..Self::SLOWEST.0).find(fits).map_or(Self::SLOWEST, Self)
    }

    /// The class that a majority of these voters reaches.
    pub(crate) fn of_majority(mut voters: Vec<Self>) -> Self {
        voters.sort_unstable();
        voters.get(voters.len() / 2).copied().unwrap_or(Self::SLOWEST)
    }

    pub(crate) const fn to_bits(self) -> u64 {
        self.0 as u64
    }

    /// Reads the lowest three bits.
    pub(crate) const fn of_bits(bits: u64) -> Self {
        Self((bits & 7) as u8)
    }
}

/// The sync that a replica waits for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RunningSync {
    /// When the oldest pending write was given to the writer.
    pub(crate) since: Duration,
    /// The bytes of all pending writes.
    pub(crate) n_bytes: usize,
}

/// The sync times of a replica, and the verdicts on them.
#[derive(Debug)]
pub(crate) struct SyncTimes {
    timeouts: TimeoutProfile,
    last: Duration,
    last_ended_at: Duration,
    /// For how long the running sync had run at the last tick.
    running_for: Duration,
    /// The longer of the last sync and the running sync, as of the last tick.
    current: Duration,
    /// The newest value of `current` that was too long.
    last_slow: Duration,
    majority: SyncClass,
    is_slow: Verdict,
    is_outlier: Verdict,
}

impl SyncTimes {
    pub(crate) fn new(timeouts: TimeoutProfile) -> Self {
        Self {
            timeouts,
            last: Duration::ZERO,
            last_ended_at: Duration::ZERO,
            running_for: Duration::ZERO,
            current: Duration::ZERO,
            last_slow: Duration::ZERO,
            majority: SyncClass::SLOWEST,
            is_slow: Verdict::default(),
            is_outlier: Verdict::default(),
        }
    }

    /// Records a write of `n_bytes` and its sync.
    pub(crate) fn synced(&mut self, duration: Duration, n_bytes: usize, now: Duration) {
        self.last = without_transfer(duration, n_bytes);
        self.last_ended_at = now;
        self.running_for = Duration::ZERO;
    }

    pub(crate) const fn set_majority(&mut self, majority: SyncClass) {
        self.majority = majority;
    }

    /// Updates the verdicts. To be called at each tick.
    pub(crate) fn tick(&mut self, running: Option<RunningSync>, now: Duration) {
        let began = running.map_or(now, |it| it.since.max(self.last_ended_at));
        let n_bytes = running.map_or(0, |it| it.n_bytes);
        self.running_for = now.saturating_sub(began);
        self.current = self.last.max(without_transfer(self.running_for, n_bytes));
        if self.looks_slow() || self.looks_like_outlier() {
            self.last_slow = self.current;
        }
        self.is_slow.observe(self.looks_slow());
        self.is_outlier.observe(self.looks_like_outlier());
    }

    pub(crate) const fn speed(&self) -> DiskSpeed {
        if self.is_outlier.holds {
            DiskSpeed::Outlier(self.last_slow)
        } else if self.is_slow.holds {
            DiskSpeed::Slow(self.last_slow)
        } else {
            DiskSpeed::Normal
        }
    }

    pub(crate) const fn current(&self) -> Duration {
        self.current
    }

    pub(crate) const fn running_for(&self) -> Duration {
        self.running_for
    }

    pub(crate) fn class(&self) -> SyncClass {
        SyncClass::of(self.current, self.timeouts)
    }

    pub(crate) const fn majority(&self) -> SyncClass {
        self.majority
    }

    /// Whether a disk of this class is much slower than the majority.
    pub(crate) const fn is_far_behind(&self, class: SyncClass) -> bool {
        class.0 >= self.majority.0 + OUTLIER_CLASSES
    }

    /// Whether a replica without a pending write should write something. Otherwise its last slow sync would count for
    /// as long as the cluster is idle.
    pub(crate) fn needs_probe(&self, now: Duration) -> bool {
        (self.looks_slow() || self.looks_like_outlier())
            && now >= self.last_ended_at + PROBE_INTERVAL
    }

    /// Whether a verdict holds or is on its way, so that ticks must be regular.
    pub(crate) fn needs_ticks(&self) -> bool {
        self.looks_slow() || self.is_slow.holds
    }

    fn looks_slow(&self) -> bool {
        self.current > SLOW_SYNC * self.timeouts.factor()
    }

    fn looks_like_outlier(&self) -> bool {
        self.is_far_behind(self.class())
    }
}

/// The times of a replica's flushes. It takes two slow flushes in a row, because a single one may have deleted a large
/// table or compacted the file.
#[derive(Debug)]
pub(crate) struct FlushTimes {
    timeouts: TimeoutProfile,
    running: Option<RunningFlush>,
    /// The slow flushes since the last fast one.
    n_slow: u64,
    last: Duration,
    last_ended_at: Duration,
}

#[derive(Clone, Copy, Debug)]
struct RunningFlush {
    since: Duration,
    /// The time that a healthy disk may need for its size.
    transfer: Duration,
}

impl FlushTimes {
    pub(crate) const fn new(timeouts: TimeoutProfile) -> Self {
        Self {
            timeouts,
            running: None,
            n_slow: 0,
            last: Duration::ZERO,
            last_ended_at: Duration::ZERO,
        }
    }

    /// Records the start of a flush that writes at most `n_bytes`.
    pub(crate) fn started(&mut self, n_bytes: u64, now: Duration) {
        let transfer = TIME_PER_MIB * u32::try_from(n_bytes >> 20).unwrap_or(u32::MAX);
        self.running = Some(RunningFlush { since: now, transfer });
    }

    pub(crate) fn flushed(&mut self, now: Duration) {
        let Some(RunningFlush { since, transfer }) = self.running.take() else { return };
        self.last = now.saturating_sub(since);
        self.last_ended_at = now;
        let is_slow = self.last > transfer + SLOW_FLUSH * self.timeouts.factor();
        self.n_slow = if is_slow { self.n_slow + 1 } else { 0 };
    }

    /// A flush that has failed says nothing about the speed.
    pub(crate) const fn failed(&mut self) {
        self.running = None;
    }

    /// The time that a flush takes, if flushes are slow.
    pub(crate) fn slow(&self, now: Duration) -> Option<Duration> {
        let hanging = self.running.and_then(|RunningFlush { since, transfer }| {
            let age = now.saturating_sub(since);
            (age > transfer + HANGING_FLUSH * self.timeouts.factor()).then_some(age)
        });
        let is_slow = self.n_slow >= 2 && now < self.last_ended_at + SLOW_FLUSH_COUNTS_FOR;
        hanging.or(is_slow.then_some(self.last))
    }
}

/// The part of a write's duration that its size does not explain.
fn without_transfer(duration: Duration, n_bytes: usize) -> Duration {
    let n_kib = (n_bytes.min(WRITE_BYTES_MAX) >> 10) as u32;
    duration.saturating_sub(TIME_PER_MIB * n_kib / 1024)
}

/// A boolean that changes only after most observations have contradicted it for a while.
#[derive(Clone, Copy, Debug, Default)]
struct Verdict {
    holds: bool,
    /// The ticks that have contradicted it, less the ticks that have confirmed it since.
    doubt: Duration,
}

impl Verdict {
    fn observe(&mut self, holds: bool) {
        if holds == self.holds {
            self.doubt = self.doubt.saturating_sub(TICK);
            return;
        }
        self.doubt += TICK;
        if self.doubt >= if holds { SLOW_AFTER } else { RECOVERED_AFTER } {
            *self = Self { holds, doubt: Duration::ZERO };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    fn class(sync_ms: u64) -> SyncClass {
        SyncClass::of(ms(sync_ms), TimeoutProfile::Normal)
    }

    /// A replica whose log writes without a pause.
    struct Subject {
        times: SyncTimes,
        now: Duration,
        next_tick: Duration,
    }

    impl Subject {
        fn beside(majority_ms: u64) -> Self {
            let mut times = SyncTimes::new(TimeoutProfile::Normal);
            times.set_majority(class(majority_ms));
            Self { times, now: Duration::ZERO, next_tick: TICK }
        }

        fn pass(&mut self, duration: Duration, running: Option<RunningSync>) {
            self.now += duration;
            while self.next_tick <= self.now {
                self.times.tick(running, self.next_tick);
                self.next_tick += TICK;
            }
        }

        fn write(&mut self, n_writes: usize, sync_ms: u64, n_bytes: usize) -> DiskSpeed {
            for _ in 0..n_writes {
                self.pass(ms(sync_ms), Some(RunningSync { since: self.now, n_bytes }));
                self.times.synced(ms(sync_ms), n_bytes, self.now);
            }
            self.times.speed()
        }
    }

    #[test]
    fn a_disk_is_an_outlier_only_beside_a_much_faster_majority() {
        let after = |own_ms, majority_ms| Subject::beside(majority_ms).write(200, own_ms, 100);
        assert_eq!(after(350, 1), DiskSpeed::Outlier(ms(350)));
        assert_eq!(after(350, 40), DiskSpeed::Outlier(ms(350)));
        assert_eq!(after(60, 1), DiskSpeed::Outlier(ms(60)));
        assert_eq!(after(45, 1), DiskSpeed::Normal);
        assert_eq!(after(350, 120), DiskSpeed::Slow(ms(350)));
        assert_eq!(after(9_000, 9_000), DiskSpeed::Slow(ms(9_000)));
    }

    /// Whatever the disks do, the nodes that take clients must be a majority.
    #[test]
    fn outliers_are_a_minority() {
        for n_voters in 1..=5 {
            for digits in 0..1 << (3 * n_voters) {
                let voters: Vec<_> =
                    (0..n_voters).map(|idx| SyncClass::of_bits(digits >> (3 * idx))).collect();
                let mut times = SyncTimes::new(TimeoutProfile::Normal);
                times.set_majority(SyncClass::of_majority(voters.clone()));
                let n_outliers = voters.iter().filter(|&&it| times.is_far_behind(it)).count();
                assert!(2 * n_outliers < n_voters, "{voters:?}");
            }
        }
    }

    #[test]
    fn single_slow_syncs_change_nothing() {
        let mut subject = Subject::beside(1);
        for _ in 0..20 {
            assert_eq!(subject.write(1, 3_000, 100), DiskSpeed::Normal);
            assert_eq!(subject.write(2_000, 2, 100), DiskSpeed::Normal);
        }
    }

    #[test]
    fn a_sync_that_never_ends_counts_with_its_age() {
        let mut subject = Subject::beside(1);
        subject.pass(ms(6_000), Some(RunningSync { since: Duration::ZERO, n_bytes: 100 }));
        assert_eq!(subject.times.speed(), DiskSpeed::Outlier(ms(6_000)));
    }

    #[test]
    fn large_writes_count_only_if_the_disk_is_too_slow_for_their_size() {
        assert_eq!(Subject::beside(1).write(200, 120, 4 << 20), DiskSpeed::Normal);
        let mut subject = Subject::beside(1);
        for _ in 0..40 {
            subject.write(1, 480, 4 << 20);
            subject.write(10, 2, 100);
        }
        assert!(subject.times.speed().is_outlier());
    }

    #[test]
    fn a_disk_recovers_only_after_it_has_been_fast_for_a_while() {
        let mut subject = Subject::beside(1);
        for _ in 0..5 {
            assert!(subject.write(30, 350, 100).is_outlier());
            assert!(subject.write(4_000, 2, 100).is_outlier());
        }
        assert_eq!(subject.write(1_500, 2, 100), DiskSpeed::Normal);
    }

    #[test]
    fn flushes_are_slow_if_two_in_a_row_take_too_long_for_their_size() {
        let mut times = FlushTimes::new(TimeoutProfile::Normal);
        let mut now = Duration::ZERO;
        let mut flush = |flush_ms, n_bytes| {
            times.started(n_bytes, now);
            now += ms(flush_ms);
            times.flushed(now);
            times.slow(now)
        };
        assert_eq!([flush(9_000, 1 << 30), flush(9_000, 1 << 30)], [None, None]);
        assert_eq!([flush(9_000, 100), flush(3_000, 100)], [None, Some(ms(3_000))]);
        assert_eq!([flush(20, 100), flush(3_000, 100)], [None, None]);
        assert_eq!(flush(4_000, 100), Some(ms(4_000)));
        assert_eq!(times.slow(now + SLOW_FLUSH_COUNTS_FOR), None);
    }

    #[test]
    fn an_idle_replica_probes_only_after_a_slow_sync() {
        let mut subject = Subject::beside(1);
        for (sync_ms, needs_probe) in [(2, false), (350, true), (2, false)] {
            subject.write(1, sync_ms, 100);
            assert!(!subject.times.needs_probe(subject.now));
            subject.pass(PROBE_INTERVAL, None);
            assert_eq!(subject.times.needs_probe(subject.now), needs_probe);
        }
    }
}
