//! How many events per second there were in the last seconds.

use std::collections::VecDeque;
use std::time::Duration;

/// Current rates are averages over this time.
pub(crate) const RATE_WINDOW: Duration = Duration::from_secs(10);
/// The time within which events share one bucket, which bounds the memory.
const BUCKET: Duration = Duration::from_millis(100);

/// Counts events. All times are monotonic.
#[derive(Clone, Debug, Default)]
pub(crate) struct RecentRate {
    /// Time of the first event ever.
    first_at: Option<Duration>,
    /// The buckets of the window, oldest first.
    buckets: VecDeque<Bucket>,
}

/// The events within [`BUCKET`] after a start.
#[derive(Clone, Debug)]
struct Bucket {
    start: Duration,
    n_events: u64,
}

impl RecentRate {
    pub(crate) fn add(&mut self, now: Duration) {
        if let Some(bucket) = self.buckets.back_mut().filter(|it| now < it.start + BUCKET) {
            bucket.n_events += 1;
            return;
        }
        self.first_at.get_or_insert(now);
        self.buckets.retain(|bucket| now < bucket.start + RATE_WINDOW);
        self.buckets.push_back(Bucket { start: now, n_events: 1 });
    }

    /// The average over [`RATE_WINDOW`]. A new leader has counted for a shorter time, and averages over
    /// that time, or over a second at least.
    pub(crate) fn per_second(&self, now: Duration) -> f64 {
        let recent = self.buckets.iter().filter(|bucket| now < bucket.start + RATE_WINDOW);
        let n_events: u64 = recent.map(|bucket| bucket.n_events).sum();
        let counted = now.saturating_sub(self.first_at.unwrap_or_default());
        round_rate(
            n_events as f64 / counted.clamp(Duration::from_secs(1), RATE_WINDOW).as_secs_f64(),
        )
    }
}

/// Rounds a rate to one digit, because the exact moment of a sample is chance.
pub(crate) fn round_rate(rate: f64) -> f64 {
    (rate * 10.0).round() / 10.0
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A steady rate must be right from the first second on, and fall to 0 when the events stop.
    #[test]
    fn the_rate_follows_the_last_seconds() {
        let at = |ms: u64| Duration::from_millis(500_000 + ms);
        let mut rate = RecentRate::default();
        assert_eq!(rate.per_second(at(0)), 0.0);
        (0..2_000).step_by(5).for_each(|ms| rate.add(at(ms)));
        assert_eq!(rate.per_second(at(2_000)), 200.0);
        (2_000..60_000).step_by(5).for_each(|ms| rate.add(at(ms)));
        assert_eq!(rate.per_second(at(59_999)), 200.0);
        assert_eq!(rate.buckets.len(), 100);
        assert_eq!(rate.per_second(at(64_999)), 100.0);
        assert_eq!(rate.per_second(at(70_000)), 0.0);
    }
}
