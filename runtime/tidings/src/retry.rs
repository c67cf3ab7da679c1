//! The number of attempts of an event, and the delays between them.

use std::ops::RangeInclusive;
use std::time::Duration;

use tidings_core::retry::RetryPolicy;
use tidings_types::limits::ATTEMPTS_DEFAULT;

/// Retry with exponential back-off: `Retry::exponential(100.millis()..=30.secs()).attempts(20)`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Retry {
    pub(crate) policy: RetryPolicy,
}

impl Retry {
    /// The limit of the delay doubles from the first to the last value. Each delay is random between
    /// zero and its limit, so half of it on average (full jitter). Thus events that failed together
    /// are not retried together.
    ///
    /// # Panics
    /// If the range is empty.
    #[must_use]
    pub fn exponential(delays: RangeInclusive<Duration>) -> Self {
        let (min, max) = delays.into_inner();
        assert!(min <= max, "the first delay {min:?} exceeds the last one {max:?}");
        Self { policy: RetryPolicy { min, max, attempts: ATTEMPTS_DEFAULT } }
    }

    /// Maximum number of attempts, including the first one. Default: 20.
    ///
    /// # Panics
    /// If `n_attempts` is 0.
    #[must_use]
    pub const fn attempts(mut self, n_attempts: u32) -> Self {
        assert!(0 < n_attempts, "an event has at least one attempt");
        self.policy.attempts = n_attempts;
        self
    }
}
