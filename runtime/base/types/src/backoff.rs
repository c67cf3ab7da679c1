//! Exponential back-off: delays that double up to a limit.

use std::time::Duration;

/// The delays between the attempts of one operation. It has no clock: the caller waits, and adds
/// jitter where it needs some.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    min: Duration,
    max: Duration,
    n_doublings: u32,
}

impl Backoff {
    /// A back-off whose first delay is `min`, and whose delays never exceed `max`.
    pub const fn new(min: Duration, max: Duration) -> Self {
        Self { min, max, n_doublings: 0 }
    }

    /// The current delay.
    pub fn delay(&self) -> Duration {
        self.delay_after(self.n_doublings)
    }

    /// The delay after the first one has doubled this often, for callers that count attempts themselves.
    pub fn delay_after(&self, n_doublings: u32) -> Duration {
        self.min.saturating_mul(2_u32.saturating_pow(n_doublings)).min(self.max)
    }

    /// Returns the current delay, and doubles it for the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.delay();
        self.n_doublings = self.n_doublings.saturating_add(1);
        delay
    }

    /// Starts again with the first delay.
    pub const fn reset(&mut self) {
        self.n_doublings = 0;
    }

    /// Whether no delay was taken since the start or the last reset.
    pub const fn is_reset(&self) -> bool {
        self.n_doublings == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// No number of attempts may overflow the delay or take it beyond its limit.
    #[test]
    fn delays_double_up_to_the_limit_until_a_reset() {
        let min = Duration::from_millis(100);
        let max = Duration::from_millis(500);
        let mut backoff = Backoff::new(min, max);
        assert_eq!([(); 5].map(|()| backoff.next_delay().as_millis()), [100, 200, 400, 500, 500]);
        assert_eq!(backoff.delay_after(u32::MAX), max);
        assert!(!backoff.is_reset());
        backoff.reset();
        assert!(backoff.is_reset());
        assert_eq!(backoff.delay(), min);
    }
}
