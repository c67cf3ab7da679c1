//! Retry policies: how many attempts an event gets, and the delays between them.

use std::ops::RangeInclusive;
use std::time::Duration;

use tidings_core::retry::RetryPolicy;

/// Retry with exponential backoff, for [`HandlerExt::retry`](crate::handler::HandlerExt::retry).
///
/// ```
/// # use tidings::prelude::*;
/// let patient = Retry::exponential(1.secs()..=10.mins()).attempts(100);
/// let once = Retry::exponential(0.secs()..=0.secs()).attempts(1);
/// ```
///
/// The delays follow "full jitter" in M. Brooker, Exponential Backoff And Jitter, AWS Architecture
/// Blog, 2015.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Retry {
    pub(crate) policy: RetryPolicy,
}

impl Retry {
    /// A policy with exponential backoff. The delay cap doubles from the start of the range to its end. Each delay is
    /// random between zero and the cap (full jitter), so events that failed together are not retried together. On
    /// average, a delay is half the cap.
    ///
    /// # Panics
    /// If the range is empty.
    #[must_use]
    pub fn exponential(delays: RangeInclusive<Duration>) -> Self {
        let (min, max) = delays.into_inner();
        assert!(min <= max, "the first delay {min:?} exceeds the last one {max:?}");
        Self { policy: RetryPolicy { min, max, attempts: None } }
    }

    /// Maximum number of attempts, including the first one. Default:
    /// [a day of retries](crate::handler::HandlerExt::retry).
    ///
    /// # Panics
    /// If `n_attempts` is 0.
    #[must_use]
    pub const fn attempts(mut self, n_attempts: u32) -> Self {
        assert!(n_attempts > 0, "an event has at least one attempt");
        self.policy.attempts = Some(n_attempts);
        self
    }
}
