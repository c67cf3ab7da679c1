//! Token bucket: limits how many attempts start in a second.
//!
//! The bucket stores only the time of its next token, as the generic cell rate algorithm does
//! (ITU-T I.371).

use std::num::NonZeroU32;

const NS_PER_MS: u64 = 1_000_000;
/// The time whose tokens the bucket holds in addition to one token. So a late timer does not lower the rate, and a
/// pause allows hardly any burst.
const BURST_NS: u64 = 20 * NS_PER_MS;

/// A bucket that starts full. Each call gets the rate, because a deploy can change it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TokenBucket {
    next_ns: u64,
}

const fn interval_ns(per_second: NonZeroU32) -> u64 {
    (1_000 * NS_PER_MS).div_ceil(per_second.get() as u64)
}

impl TokenBucket {
    /// The number of tokens. Without a rate it is unlimited.
    pub(super) fn n_tokens(self, per_second: Option<NonZeroU32>, now_ms: u64) -> u64 {
        let Some(per_second) = per_second else { return u64::MAX };
        let spare_ns = now_ms.saturating_mul(NS_PER_MS).checked_sub(self.next_ns);
        spare_ns.map_or(0, |spare_ns| 1 + spare_ns.min(BURST_NS) / interval_ns(per_second))
    }

    /// Takes a token. If there is none, the next tokens come later.
    pub(super) fn take(&mut self, per_second: Option<NonZeroU32>, now_ms: u64) {
        let Some(per_second) = per_second else { return };
        let oldest_ns = now_ms.saturating_mul(NS_PER_MS).saturating_sub(BURST_NS);
        self.next_ns = self.next_ns.max(oldest_ns).saturating_add(interval_ns(per_second));
    }

    /// When the bucket will have more than `n_tokens`. `None` if it never holds more.
    pub(super) fn more_than_ms(self, n_tokens: u64, per_second: NonZeroU32) -> Option<u64> {
        let span_ns = n_tokens.saturating_mul(interval_ns(per_second));
        (span_ns <= BURST_NS).then(|| self.next_ns.saturating_add(span_ns).div_ceil(NS_PER_MS))
    }

    /// The time from which the bucket is as good as a new bucket.
    pub(super) const fn full_ms(self) -> u64 {
        self.next_ns.saturating_add(BURST_NS).div_ceil(NS_PER_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The rate must be reached and not exceeded, also if each timer is a few milliseconds late.
    #[test]
    fn late_timers_keep_the_rate() {
        for rate in [1, 20, 333, 50_000] {
            let per_second = NonZeroU32::new(rate).unwrap();
            let mut bucket = TokenBucket::default();
            let start_ms = 1_700_000_000_000;
            let mut now_ms = start_ms;
            let mut n_taken = 0;
            while now_ms < start_ms + 10_000 {
                while bucket.n_tokens(Some(per_second), now_ms) > 0 {
                    bucket.take(Some(per_second), now_ms);
                    n_taken += 1;
                }
                now_ms = bucket.more_than_ms(0, per_second).unwrap() + n_taken % 7;
            }
            let expected = 10 * u64::from(rate);
            assert!(n_taken.abs_diff(expected) <= 1 + expected / 100, "{n_taken} at {rate}/s");
        }
    }
}
