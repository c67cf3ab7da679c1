//! Clocks: the system's, and one that follows the runtime's paused time.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use rustix::time::ClockId;
use tidings_types::seam::{Clock, millis};
use tokio::time::Instant;

/// The clock that continues during a suspend. On Linux, `CLOCK_MONOTONIC` stops during a suspend.
#[cfg(target_os = "linux")]
const SINCE_BOOT: ClockId = ClockId::Boottime;
/// The clock that continues during a suspend. macOS has no `CLOCK_BOOTTIME`, and its `CLOCK_MONOTONIC` continues while
/// the system sleeps.
#[cfg(not(target_os = "linux"))]
const SINCE_BOOT: ClockId = ClockId::Monotonic;

/// The system's clock. Its monotonic time includes suspend, because a lease must not outlive a
/// suspend.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn now(&self) -> Duration {
        elapsed(SINCE_BOOT)
    }

    fn wall_ms(&self) -> u64 {
        millis(elapsed(ClockId::Realtime))
    }
}

/// The time for which the calling thread has run. It does not grow while other threads have the processor.
pub fn thread_cpu_time() -> Duration {
    elapsed(ClockId::ThreadCPUTime)
}

fn elapsed(clock: ClockId) -> Duration {
    let time = rustix::time::clock_gettime(clock);
    // A wall clock set before 1970 reads as 1970.
    let seconds = u64::try_from(time.tv_sec).unwrap_or_default();
    let nanoseconds = u32::try_from(time.tv_nsec).unwrap_or_default();
    Duration::new(seconds, nanoseconds)
}

/// A test clock. Monotonic time follows the runtime's clock, which a test may pause. Wall time
/// starts at a fixed date, and a test may change it.
#[derive(Debug)]
pub struct RuntimeClock {
    origin: Instant,
    wall_offset_ms: AtomicI64,
    skipped_ms: AtomicU64,
}

/// Wall time at the start of a [`RuntimeClock`]: 2026-01-01, in milliseconds since 1970.
const WALL_ORIGIN_MS: u64 = 1_767_225_600_000;

impl RuntimeClock {
    /// Starts at the current time of the runtime.
    pub fn start() -> Self {
        Self {
            origin: Instant::now(),
            wall_offset_ms: AtomicI64::new(0),
            skipped_ms: AtomicU64::new(0),
        }
    }

    /// Moves monotonic time and wall time ahead of the runtime's clock, by whole milliseconds.
    pub fn skip(&self, time: Duration) {
        self.skipped_ms.fetch_add(millis(time), Ordering::Relaxed);
    }

    /// Moves wall time by `by_ms`, as an operator or NTP would. Monotonic time is not affected.
    pub fn set_wall_clock(&self, by_ms: i64) {
        self.wall_offset_ms.fetch_add(by_ms, Ordering::Relaxed);
    }
}

impl Clock for RuntimeClock {
    fn now(&self) -> Duration {
        self.origin.elapsed() + Duration::from_millis(self.skipped_ms.load(Ordering::Relaxed))
    }

    fn wall_ms(&self) -> u64 {
        let elapsed_ms = u64::try_from(self.now().as_millis()).unwrap_or(u64::MAX / 2);
        let moved_ms = self.wall_offset_ms.load(Ordering::Relaxed);
        (WALL_ORIGIN_MS + elapsed_ms).saturating_add_signed(moved_ms)
    }
}
