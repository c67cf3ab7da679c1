//! Token bucket: limits how many attempts start in a second, a minute or an hour.
//!
//! The bucket stores only the time of its next token, as the generic cell rate algorithm does
//! (ITU-T I.371). Its times count from the moment at which this leader has taken over the group.

use crate::dispatcher::fairness::local_limit::LocalRate;

const NS_PER_MS: u64 = 1_000_000;
/// The divisor for the part of a period whose tokens the bucket holds in addition to one token. So a late timer does
/// not lower the rate, and a burst after a pause exceeds it by 2 % at most.
const BURST_FRACTION: u64 = 50;

/// A bucket that has one token at the time zero, so that a new leader grants no burst. Each call gets the rate, because
/// a deploy can change it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TokenBucket {
    next_ns: u64,
}

const fn burst_ns(rate: LocalRate) -> u64 {
    rate.period_ns / BURST_FRACTION
}

impl TokenBucket {
    /// The number of tokens. Without a rate it is unlimited.
    pub(crate) fn n_tokens(self, rate: Option<LocalRate>, now_ms: u64) -> u64 {
        let Some(rate) = rate else { return u64::MAX };
        let spare_ns = now_ms.saturating_mul(NS_PER_MS).checked_sub(self.next_ns);
        spare_ns.map_or(0, |spare_ns| 1 + spare_ns.min(burst_ns(rate)) / rate.interval_ns)
    }

    /// The number of tokens for one call of a batch handler. It may take the tokens of a whole second in advance.
    pub(crate) fn n_tokens_for_batch(self, rate: Option<LocalRate>, now_ms: u64) -> u64 {
        let n_per_second = rate.map_or(0, |it| it.n_per_second);
        self.n_tokens(rate, now_ms).max(n_per_second)
    }

    /// Takes a token. If there is none, the next tokens come later.
    pub(crate) fn take(&mut self, rate: Option<LocalRate>, now_ms: u64) {
        let Some(rate) = rate else { return };
        let oldest_ns = now_ms.saturating_mul(NS_PER_MS).saturating_sub(burst_ns(rate));
        self.next_ns = self.next_ns.max(oldest_ns).saturating_add(rate.interval_ns);
    }

    /// Adapts the bucket to a new rate, so that its next token does not wait for the interval of a lower rate.
    pub(crate) fn change_rate(&mut self, rate: Option<LocalRate>, now_ms: u64) {
        let wait_ns = rate.map_or(0, |it| it.interval_ns);
        self.next_ns = self.next_ns.min(now_ms.saturating_mul(NS_PER_MS).saturating_add(wait_ns));
    }

    /// When the bucket will have more than `n_tokens`. `None` if it never holds more.
    pub(crate) fn more_than_ms(self, n_tokens: u64, rate: LocalRate) -> Option<u64> {
        let span_ns = n_tokens.saturating_mul(rate.interval_ns);
        (span_ns <= burst_ns(rate))
            .then(|| self.next_ns.saturating_add(span_ns).div_ceil(NS_PER_MS))
    }

    /// The time from which the bucket is as good as an unused bucket.
    pub(crate) fn full_ms(self, rate: LocalRate) -> u64 {
        self.next_ns.saturating_add(burst_ns(rate)).div_ceil(NS_PER_MS)
    }
}

#[cfg(test)]
mod tests {
    use tidings_core::declaration::{Period, Rate};

    use super::*;
    use crate::dispatcher::fairness::local_limit::CellShare;

    const HOUR_MS: u64 = 3_600_000;

    fn whole_rate(n_attempts: u32, period: Period) -> Option<LocalRate> {
        Rate::new(n_attempts, period).map(|rate| LocalRate::new(rate, CellShare::default()))
    }

    /// The rate must be reached and not exceeded, also if each timer is a few milliseconds late.
    #[test]
    fn late_timers_keep_the_rate() {
        for period in [Period::Second, Period::Minute, Period::Hour] {
            for n_attempts in [1, 20, 333, 50_000] {
                let rate = whole_rate(n_attempts, period).unwrap();
                let mut bucket = TokenBucket::default();
                let start_ms = 1_700_000_000_000;
                let mut now_ms = start_ms;
                let mut n_taken = 0;
                while now_ms < start_ms + 10_000 * period.seconds() {
                    while bucket.n_tokens(Some(rate), now_ms) > 0 {
                        bucket.take(Some(rate), now_ms);
                        n_taken += 1;
                    }
                    now_ms = bucket.more_than_ms(0, rate).unwrap() + n_taken % 7;
                }
                let expected = 10 * u64::from(n_attempts);
                assert!(n_taken.abs_diff(expected) <= 1 + expected / 100, "{n_taken} at {rate:?}");
            }
        }
    }

    #[test]
    fn a_pause_allows_a_small_burst() {
        let rate = whole_rate(1_000, Period::Hour);
        let bucket = TokenBucket::default();
        assert_eq!(bucket.n_tokens(rate, 0), 1);
        assert_eq!(bucket.n_tokens(rate, 24 * HOUR_MS), 21);
        assert_eq!(bucket.n_tokens_for_batch(rate, 24 * HOUR_MS), 21);
        assert_eq!(bucket.n_tokens_for_batch(whole_rate(500, Period::Second), 0), 500);
    }
}
