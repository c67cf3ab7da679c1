//! The last hour: how many events were published and handled, and how many were left.
//!
//! The history is computed from samples of the replicated state. Only the leader knows how many
//! events were handled, because the log does not tell them from ignored events.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tidings_api::{HistoryInfo, HistoryTotals};
use tidings_state_machine::{GroupView, TopicView};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::seam::millis;

use crate::recorder::recent_rate::{RATE_WINDOW, round_rate};

/// Interval of the samples that are kept for an hour.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
const SAMPLES_MAX: usize = 361;
/// Samples per value in the history of one topic or group.
const SAMPLES_PER_DETAIL: usize = 6;
/// Least time between two samples for current rates.
const RATE_STEP: Duration = Duration::from_millis(500);

/// The positions of all topics and groups at one time.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Sample {
    /// Monotonic time.
    at: Duration,
    /// The next offset of each topic.
    ends: BTreeMap<TopicId, u64>,
    groups: BTreeMap<GroupId, GroupSample>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct GroupSample {
    handled_per_second: f64,
    lag: u64,
    n_dead: u64,
}

impl Sample {
    pub(crate) fn new(
        at: Duration,
        topics: &[TopicView],
        groups: &[GroupView],
        handled_per_second: impl Fn(&GroupView) -> f64,
    ) -> Self {
        let sample = |group: &GroupView| GroupSample {
            handled_per_second: handled_per_second(group),
            lag: group.subscriptions.iter().map(|it| it.lag).sum(),
            n_dead: group.n_dead as u64,
        };
        Self {
            at,
            ends: topics.iter().map(|topic| (topic.id, topic.end.get())).collect(),
            groups: groups.iter().map(|group| (group.id, sample(group))).collect(),
        }
    }

    /// Events per second in the topic since an earlier sample.
    fn published(&self, topic: TopicId, since: &Self) -> f64 {
        rate(self.at, self.end(topic), since.at, since.end(topic))
    }

    fn end(&self, topic: TopicId) -> u64 {
        self.ends.get(&topic).copied().unwrap_or_default()
    }
}

/// Events per second between two times. It is 0 for a topic or group that no longer exists.
fn rate(now: Duration, n_now: u64, then: Duration, n_then: u64) -> f64 {
    let seconds = now.saturating_sub(then).as_secs_f64();
    let n_events = n_now.saturating_sub(n_then);
    if seconds == 0.0 { 0.0 } else { round_rate(n_events as f64 / seconds) }
}

#[derive(Debug, Default)]
pub(crate) struct History {
    /// The samples of the last hour, oldest first.
    hour: VecDeque<Arc<Sample>>,
    /// The samples of the last seconds, oldest first.
    recent: VecDeque<Arc<Sample>>,
}

impl History {
    /// Adds a sample, if one is due.
    pub(crate) fn add(&mut self, sample: &Arc<Sample>) {
        let is_due = |samples: &VecDeque<Arc<Sample>>, interval| {
            samples.back().is_none_or(|newest| sample.at >= newest.at + interval)
        };
        // Half a step early, because timers are never exact.
        if is_due(&self.hour, SAMPLE_INTERVAL - RATE_STEP) {
            self.hour.push_back(Arc::clone(sample));
            if self.hour.len() > SAMPLES_MAX {
                self.hour.pop_front();
            }
        }
        if is_due(&self.recent, RATE_STEP) {
            self.recent.push_back(Arc::clone(sample));
        }
        // One sample before the window is kept, so that rates are known at once after a pause.
        while self.recent.get(1).is_some_and(|second| sample.at >= second.at + RATE_WINDOW) {
            self.recent.pop_front();
        }
    }

    /// Events published per second to a topic that ends at this offset now.
    pub(crate) fn published(&self, now: Duration, topic: TopicId, end: u64) -> f64 {
        self.recent.front().map_or(0.0, |since| rate(now, end, since.at, since.end(topic)))
    }

    pub(crate) fn info(
        &self,
        topic_name: impl Fn(TopicId) -> String,
        group_name: impl Fn(GroupId) -> String,
    ) -> HistoryInfo {
        let details: Vec<_> = self.hour.iter().rev().step_by(SAMPLES_PER_DETAIL).rev().collect();
        let newest = self.hour.back();
        let topics = newest.iter().flat_map(|newest| newest.ends.keys()).map(|&topic| {
            let rates = pairs(&details).map(|(since, now)| now.published(topic, since));
            (topic_name(topic), rates.collect())
        });
        let groups = newest.iter().flat_map(|newest| newest.groups.keys()).map(|&group| {
            let lag = |sample: &&Arc<Sample>| sample.groups.get(&group).map_or(0, |it| it.lag);
            (group_name(group), details.iter().map(lag).collect())
        });
        HistoryInfo {
            interval_ms: millis(SAMPLE_INTERVAL),
            totals: self.totals(),
            detail_interval_ms: millis(SAMPLE_INTERVAL) * SAMPLES_PER_DETAIL as u64,
            topics: topics.collect(),
            services: groups.collect(),
        }
    }

    fn totals(&self) -> HistoryTotals {
        let samples: Vec<_> = self.hour.iter().collect();
        let mut totals = HistoryTotals::default();
        for (since, now) in pairs(&samples) {
            let published = now.ends.keys().map(|&topic| now.published(topic, since));
            let handled = now.groups.values().map(|group| group.handled_per_second);
            totals.published.push(round_rate(published.sum()));
            totals.handled.push(round_rate(handled.sum()));
            totals.lag.push(now.groups.values().map(|group| group.lag).sum());
            totals.dead_letters.push(now.groups.values().map(|group| group.n_dead).sum());
        }
        totals
    }
}

fn pairs<'a>(
    samples: &'a [&'a Arc<Sample>],
) -> impl Iterator<Item = (&'a Arc<Sample>, &'a Arc<Sample>)> {
    samples.iter().copied().zip(samples.iter().copied().skip(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOPIC: TopicId = TopicId::new(1);
    const GROUP: GroupId = GroupId::new(2);

    /// 20 events are published each second, and the group handles half of them.
    fn sample(second: u64) -> Arc<Sample> {
        let group = GroupSample { handled_per_second: 10.0, lag: 10 * second, n_dead: 1 };
        Arc::new(Sample {
            at: Duration::from_secs(second),
            ends: [(TOPIC, 20 * second)].into(),
            groups: [(GROUP, group)].into(),
        })
    }

    fn info(history: &History) -> HistoryInfo {
        history.info(|topic| topic.to_string(), |group| group.to_string())
    }

    #[test]
    fn an_hour_is_kept_however_often_samples_are_taken() {
        let mut history = History::default();
        assert_eq!(info(&history).totals, HistoryTotals::default());
        (0..7_200).for_each(|second| history.add(&sample(second)));
        let HistoryInfo { totals, topics, services: groups, .. } = info(&history);
        assert_eq!(totals.published, vec![20.0; 360]);
        assert_eq!(totals.handled, vec![10.0; 360]);
        assert_eq!((totals.lag.len(), totals.lag.last()), (360, Some(&71_900)));
        assert_eq!(topics["topic 1"], vec![20.0; 60]);
        assert_eq!(groups["group 2"].len(), 61);
    }

    /// A page that is opened must show rates at once, also if no client has asked for minutes.
    #[test]
    fn rates_are_known_at_the_first_request() {
        let mut history = History::default();
        history.add(&sample(0));
        history.add(&sample(10));
        history.add(&sample(11));
        let now = Duration::from_secs(11);
        assert_eq!(history.published(now, TOPIC, 220), 20.0);
        assert_eq!(history.published(now, TopicId::new(9), 0), 0.0, "an unknown topic");
    }
}
