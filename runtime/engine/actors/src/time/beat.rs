//! The beat of periodic checks: each runs at the multiples of its interval, so that many share one wake-up.
//!
//! Waking a thread costs far more than a check that finds nothing. With timers of their own, the checks of 40 hosted
//! instances would wake a node hundreds of times a second.

use std::time::Duration;

use tokio::time::{Sleep, sleep};

/// The first multiple of `interval` after the monotonic time `now`.
pub fn next(now: Duration, interval: Duration) -> Duration {
    let passed = Duration::from_nanos((now.as_nanos() % interval.as_nanos()) as u64);
    now + interval.saturating_sub(passed)
}

/// Waits from the monotonic time `now` until the [`next`] beat.
pub fn wait(now: Duration, interval: Duration) -> Sleep {
    sleep(next(now, interval).saturating_sub(now))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_that_start_at_different_times_meet_within_their_interval() {
        let next_ms = |ms| next(Duration::from_millis(ms), Duration::from_millis(200)).as_millis();
        assert_eq!([1_000, 1_001, 1_199, 1_200].map(next_ms), [1_200, 1_200, 1_200, 1_400]);
    }
}
