//! Retry policy: whether and when a failed event is retried.
//!
//! The decision is pure: randomness is passed in. The limit of the delay doubles with each attempt,
//! and the delay is random below it (full jitter). So events that failed together, for example
//! because a mail server was down, are not retried together.

use std::time::Duration;

use tidings_types::backoff::Backoff;
use tidings_types::limits::{ATTEMPTS_DEFAULT, RETRY_DELAY_MAX, RETRY_DELAY_MIN};
use tidings_types::seam::Rng;

/// How failed events are retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetryPolicy {
    /// Limit of the first delay.
    pub min: Duration,
    /// Limit of all delays.
    pub max: Duration,
    /// Maximum number of attempts; `None` if the service has not set one.
    pub attempts: Option<u32>,
}

impl RetryPolicy {
    /// Whether this many attempts use up the policy.
    pub fn is_exhausted_by(&self, n_attempts: u32) -> bool {
        n_attempts >= self.attempts.unwrap_or(ATTEMPTS_DEFAULT)
    }
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self { min: RETRY_DELAY_MIN, max: RETRY_DELAY_MAX, attempts: None }
    }
}

/// The decision about a retry after a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryDecision {
    /// The event is retried.
    Again {
        /// Back-off before the next attempt.
        after: Duration,
    },
    /// The event becomes a dead letter.
    Dead,
}

/// Decides after a failed attempt. `attempts_so_far` includes it.
pub fn decide(policy: &RetryPolicy, attempts_so_far: u32, rng: &mut impl Rng) -> RetryDecision {
    if policy.is_exhausted_by(attempts_so_far) {
        return RetryDecision::Dead;
    }
    let bound = Backoff::new(policy.min, policy.max).delay_after(attempts_so_far.saturating_sub(1));
    let bound_ns = u64::try_from(bound.as_nanos()).unwrap_or(u64::MAX - 1);
    RetryDecision::Again { after: Duration::from_nanos(rng.below(bound_ns.saturating_add(1))) }
}

#[cfg(test)]
mod tests {
    use tidings_types::seam::SplitMix;

    use super::*;

    struct Highest;

    impl Rng for Highest {
        fn next_u64(&mut self) -> u64 {
            u64::MAX
        }
    }

    /// With the largest random values the delays must double up to the limit, and then retries must
    /// end.
    #[test]
    fn delays_double_up_to_the_limit() {
        let [min, max] = [100, 500].map(Duration::from_millis);
        let policy = RetryPolicy { min, max, attempts: Some(6) };
        let decisions = (1..=6).map(|n_failed| decide(&policy, n_failed, &mut Highest));
        let delays = [100, 200, 400, 500, 500].map(Duration::from_millis);
        let mut expected = delays.map(|after| RetryDecision::Again { after }).to_vec();
        expected.push(RetryDecision::Dead);
        assert_eq!(decisions.collect::<Vec<_>>(), expected);
    }

    /// The delivery reference states these times for 20 attempts. Change them together with the defaults.
    #[test]
    fn default_delays_take_the_documented_time() {
        fn total(rng: &mut impl Rng) -> Duration {
            let delay = |n_failed| match decide(&RetryPolicy::default(), n_failed, rng) {
                RetryDecision::Again { after } => Some(after),
                RetryDecision::Dead => None,
            };
            (1..).map_while(delay).sum()
        }
        assert_eq!(total(&mut Highest).as_secs(), 351);
        let mut rng = SplitMix::new(7);
        let mean = (0..10_000).map(|_| total(&mut rng)).sum::<Duration>() / 10_000;
        assert!((174..178).contains(&mean.as_secs()), "{mean:?}");
    }

    /// The delays must cover the whole range. With a fixed part, events would be retried together.
    #[test]
    fn jitter_is_full() {
        let mut rng = SplitMix::new(7);
        let policy = RetryPolicy { min: Duration::from_secs(8), ..RetryPolicy::default() };
        let mut n_by_second = [0; 8];
        for _ in 0..8_000 {
            let RetryDecision::Again { after } = decide(&policy, 1, &mut rng) else {
                unreachable!()
            };
            n_by_second[usize::try_from(after.as_secs()).unwrap().min(7)] += 1;
        }
        assert!(n_by_second.iter().all(|n| (900..1_100).contains(n)), "{n_by_second:?}");
    }

    /// No policy may cause an overflow.
    #[test]
    fn extreme_policies_do_not_overflow() {
        let policy =
            RetryPolicy { min: Duration::MAX, max: Duration::MAX, attempts: Some(u32::MAX) };
        assert!(matches!(decide(&policy, u32::MAX - 1, &mut Highest), RetryDecision::Again { .. }));
        let none = RetryPolicy { attempts: Some(0), ..policy };
        assert_eq!(decide(&none, 0, &mut Highest), RetryDecision::Dead);
    }
}
