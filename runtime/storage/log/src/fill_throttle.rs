//! Throttles the zero-filling of new segments, and ends it under load.
//!
//! A sync is faster in a range that was written before, because the file system has no metadata to commit. That
//! matters for the latency under light load. Under heavy load, the zeros would only double the writes. So a
//! segment is filled in small steps with pauses, as long as the fill stays ahead of the writer:
//!
//! ```text
//!   space at the start of the fill ├──── consumed ────┤┄┄┄┄┄ left ┄┄┄┄┄┤
//!   the new segment                ├───────── filled ─────────┤┄┄ to do ┄┄┤
//!   ahead while                      consumed / space  ≤  filled / size / 2
//! ```
//!
//! At that rate the segment is ready when half of the space is left. This needs no clock, because both sides grow
//! with time. A fill that falls behind leaves the rest of its segment allocated. Only if the file system cannot
//! allocate, it continues at full speed.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

/// Size of a small step: less than a millisecond of disk time.
pub(crate) const SMALL_STEP_BYTES: u64 = 256 << 10;
/// With these pauses between small steps, the fill uses about 2 % of the disk time and writes 6 MiB/s. A burst
/// can use up small segments within one long pause.
const PAUSES: [Duration; 4] = [Duration::from_millis(10); 4];

/// State of the writer that a fill needs. It only controls the speed, so no memory ordering is
/// required.
#[derive(Debug, Default)]
pub(crate) struct WriterGauge {
    space: AtomicU64,
    is_urgent: AtomicBool,
    is_closing: AtomicBool,
}

impl WriterGauge {
    /// Sets the bytes that can be written before another segment is needed.
    pub(crate) fn set_space_left(&self, n_bytes: u64) {
        self.space.store(n_bytes, Ordering::Relaxed);
    }

    /// Sets whether writes or publishers wait for a segment.
    pub(crate) fn set_urgent(&self, is_urgent: bool) {
        self.is_urgent.store(is_urgent, Ordering::Relaxed);
    }

    /// Cancels fills, because the log is closing.
    pub(crate) fn close(&self) {
        self.is_closing.store(true, Ordering::Relaxed);
    }

    pub(crate) fn space_left(&self) -> u64 {
        self.space.load(Ordering::Relaxed)
    }
}

/// Decides the speed of a fill, step by step.
pub(crate) enum FillThrottle<'a> {
    /// The whole segment at full speed.
    Off,
    /// In the background of a writer, with the remaining bytes at the start of the fill.
    Background(&'a WriterGauge, u64),
}

/// The next step of a fill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FillSpeed {
    Full,
    /// A small step and a pause.
    Throttled,
    /// The segment is needed as soon as possible.
    Behind,
}

impl<'a> FillThrottle<'a> {
    /// For a fill in the background of the writer.
    pub(crate) fn background(gauge: &'a WriterGauge) -> Self {
        Self::Background(gauge, gauge.space_left())
    }

    /// The speed of the next step after `done` of `all` bytes.
    ///
    /// # Errors
    /// [`io::ErrorKind::Interrupted`] if the log is closing and does not need the segment any more.
    pub(crate) fn speed(&self, done: u64, all: u64) -> io::Result<FillSpeed> {
        let &Self::Background(gauge, space) = self else { return Ok(FillSpeed::Full) };
        if gauge.is_closing.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::Interrupted.into());
        }
        let consumed = u128::from(space.saturating_sub(gauge.space_left()));
        let is_ahead = 2 * consumed * u128::from(all)
            <= u128::from(space) * u128::from(done + SMALL_STEP_BYTES);
        let is_urgent = gauge.is_urgent.load(Ordering::Relaxed);
        Ok(if is_ahead && !is_urgent { FillSpeed::Throttled } else { FillSpeed::Behind })
    }

    /// Pauses between two small steps, unless the fill falls behind meanwhile.
    pub(crate) fn pause(&self, done: u64, all: u64) {
        let is_ahead = |_: &Duration| matches!(self.speed(done, all), Ok(FillSpeed::Throttled));
        // This thread is never unparked, and waking early would be harmless.
        PAUSES.into_iter().take_while(is_ahead).for_each(thread::park_timeout);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A fill must be slow while little space is consumed, and end before it would be too late.
    #[test]
    fn fill_stays_ahead_of_the_consumed_space() {
        let gauge = WriterGauge::default();
        gauge.set_space_left(1_000);
        let throttle = FillThrottle::background(&gauge);
        let speed = |left, n_steps| {
            gauge.set_space_left(left);
            throttle.speed(n_steps * SMALL_STEP_BYTES, 100 * SMALL_STEP_BYTES).unwrap()
        };
        assert_eq!(speed(995, 0), FillSpeed::Throttled);
        assert_eq!(speed(950, 9), FillSpeed::Throttled);
        assert_eq!(speed(949, 9), FillSpeed::Behind);
        assert_eq!(speed(500, 99), FillSpeed::Throttled);
        assert_eq!(speed(0, 99), FillSpeed::Behind);
        assert_eq!(FillThrottle::Off.speed(0, 100).unwrap(), FillSpeed::Full);

        gauge.set_urgent(true);
        assert_eq!(speed(1_000, 0), FillSpeed::Behind);
        gauge.set_urgent(false);
        assert_eq!(speed(1_000, 0), FillSpeed::Throttled);
        gauge.close();
        let error = throttle.speed(50, 100).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::Interrupted);
    }
}
