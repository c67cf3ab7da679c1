//! The newest durations of one kind, for percentiles that follow the present.

use std::collections::VecDeque;
use std::time::Duration;

/// The number of durations that are kept. More values would only make percentiles follow more slowly.
const DURATIONS_MAX: usize = 200;

#[derive(Clone, Debug, Default)]
pub(crate) struct RecentDurations(VecDeque<Duration>);

impl RecentDurations {
    pub(crate) fn add(&mut self, duration: Duration) {
        if self.0.len() == DURATIONS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(duration);
    }

    /// The duration that this percentage of them does not exceed. `None` if there are none.
    pub(crate) fn percentile(&self, percent: usize) -> Option<Duration> {
        let mut sorted: Vec<_> = self.0.iter().copied().collect();
        sorted.sort_unstable();
        sorted.get(sorted.len().saturating_sub(1) * percent / 100).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_follow_the_newest_durations() {
        let mut durations = RecentDurations::default();
        assert_eq!(durations.percentile(50), None);
        (1..=1_000).for_each(|ms| durations.add(Duration::from_millis(ms)));
        assert_eq!(durations.percentile(0), Some(Duration::from_millis(801)));
        assert_eq!(durations.percentile(50), Some(Duration::from_millis(900)));
        assert_eq!(durations.percentile(99), Some(Duration::from_millis(998)));
    }
}
