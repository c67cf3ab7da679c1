//! Names of consumer groups, and how their handlers are doing.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError, RwLock};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::name::GroupName;

use crate::recent_durations::RecentDurations;
use crate::recent_rate::RecentRate;

/// Group names, pauses and attempts, shared by the PubSub actor and API calls.
#[derive(Debug, Default)]
pub(crate) struct GroupTable {
    names: RwLock<BTreeMap<GroupId, GroupName>>,
    pauses: RwLock<BTreeMap<GroupId, BTreeMap<PauseCause, Pause>>>,
    attempts: Mutex<BTreeMap<GroupId, AttemptSummary>>,
}

/// Why delivery to a group is paused. Several causes can hold at once; causes that need an operator
/// come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PauseCause {
    Operator,
    ReadFailed(TopicId),
}

impl PauseCause {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Operator => "operator",
            Self::ReadFailed(_) => "read_error",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Pause {
    pub(crate) reason: String,
    /// Wall time. `None` if the pause is older than this process.
    pub(crate) since_ms: Option<u64>,
}

/// The reason that is shown for a group that an operator has paused.
pub fn operator_pause(group: &str) -> String {
    format!("paused by an operator; resume with `tidings group resume {group}`")
}

/// A summary of the newest attempts of a group's handler.
#[derive(Clone, Debug, Default)]
pub(crate) struct AttemptSummary {
    /// The durations of successful attempts.
    pub(crate) durations: RecentDurations,
    /// Successful attempts.
    handled: RecentRate,
    /// Events of types without a handler. They say nothing about the health of the handlers.
    ignored: RecentRate,
    /// First attempts that have failed since the last success.
    pub(crate) n_failed: u32,
    /// Wall time of the first of them.
    pub(crate) failing_since_ms: u64,
}

/// How delivery to a group is going, as far as this node knows. Only the leader knows all of it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DeliverySummary {
    /// As in [`GroupInfo`](tidings_api::GroupInfo).
    pub paused_by: Option<String>,
    pub reason: Option<String>,
    /// Wall time of the pause, or of the first failure.
    pub since_ms: Option<u64>,
    pub consecutive_failures: u32,
    /// Run time of recent successful attempts: 50th and 99th percentile.
    pub duration_us: Option<(u64, u64)>,
    pub handled_per_second: f64,
    pub ignored_per_second: f64,
}

impl AttemptSummary {
    pub(crate) fn succeeded(&mut self, duration: Duration, now: Duration) {
        self.durations.add(duration);
        self.handled.add(now);
        self.n_failed = 0;
    }

    pub(crate) fn ignored(&mut self, now: Duration) {
        self.ignored.add(now);
    }

    /// Only first attempts count, so that one event that is retried again and again does not make its
    /// service look broken.
    pub(crate) fn failed(&mut self, attempt: u32, at_ms: u64) {
        if self.n_failed == 0 {
            self.failing_since_ms = at_ms;
        }
        self.n_failed += u32::from(attempt == 1);
    }
}

impl GroupTable {
    pub(crate) fn insert(&self, group: GroupId, name: &GroupName) {
        // A panic cannot leave the map half-changed, so a poisoned lock is safe to use.
        let mut names = self.names.write().unwrap_or_else(PoisonError::into_inner);
        names.entry(group).or_insert_with(|| name.clone());
    }

    /// Forgets a group that was removed.
    pub(crate) fn remove(&self, group: GroupId) {
        self.names.write().unwrap_or_else(PoisonError::into_inner).remove(&group);
        self.pauses.write().unwrap_or_else(PoisonError::into_inner).remove(&group);
        self.attempts.lock().unwrap_or_else(PoisonError::into_inner).remove(&group);
    }

    pub(crate) fn ids(&self) -> Vec<GroupId> {
        self.names.read().unwrap_or_else(PoisonError::into_inner).keys().copied().collect()
    }

    /// The group's name, or its id if the name is unknown.
    pub(crate) fn name_of(&self, group: GroupId) -> String {
        let names = self.names.read().unwrap_or_else(PoisonError::into_inner);
        names.get(&group).map_or_else(|| group.to_string(), ToString::to_string)
    }

    /// Adds a cause for which the group is paused.
    pub(crate) fn add_pause(&self, group: GroupId, cause: PauseCause, pause: Pause) {
        let mut pauses = self.pauses.write().unwrap_or_else(PoisonError::into_inner);
        pauses.entry(group).or_default().insert(cause, pause);
    }

    /// Removes one cause. The group stays paused while other causes remain.
    pub(crate) fn remove_pause(&self, group: GroupId, cause: PauseCause) {
        let mut pauses = self.pauses.write().unwrap_or_else(PoisonError::into_inner);
        pauses.entry(group).or_default().remove(&cause);
    }

    /// Removes all causes of one group that the dispatcher has reported.
    pub(crate) fn clear_pauses_of(&self, group: GroupId) {
        let mut pauses = self.pauses.write().unwrap_or_else(PoisonError::into_inner);
        pauses.entry(group).or_default().retain(|cause, _| *cause == PauseCause::Operator);
    }

    /// Forgets the state that only the leader has, because this process no longer leads.
    pub(crate) fn leadership_lost(&self) {
        let mut pauses = self.pauses.write().unwrap_or_else(PoisonError::into_inner);
        for causes in pauses.values_mut() {
            causes.retain(|cause, _| *cause == PauseCause::Operator);
        }
        self.attempts.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }

    /// Why the group is paused: the first cause, the reasons of all, and since when. `None` if it is
    /// not paused.
    pub(crate) fn pause_of(&self, group: GroupId) -> Option<(PauseCause, Pause)> {
        let pauses = self.pauses.read().unwrap_or_else(PoisonError::into_inner);
        let causes = pauses.get(&group)?;
        let (&cause, first) = causes.first_key_value()?;
        let reasons: Vec<_> = causes.values().map(|pause| pause.reason.as_str()).collect();
        Some((cause, Pause { reason: reasons.join("; and "), since_ms: first.since_ms }))
    }

    pub(crate) fn change_attempts(&self, group: GroupId, change: impl FnOnce(&mut AttemptSummary)) {
        let mut attempts = self.attempts.lock().unwrap_or_else(PoisonError::into_inner);
        change(attempts.entry(group).or_default());
    }

    /// Everything that is known of delivery, by the groups' names.
    pub(crate) fn deliveries(&self, now: Duration) -> BTreeMap<String, DeliverySummary> {
        let names = self.names.read().unwrap_or_else(PoisonError::into_inner).clone();
        let attempts = self.attempts.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let summary = |(id, name): (GroupId, GroupName)| {
            let attempts = attempts.get(&id).cloned().unwrap_or_default();
            let (cause, pause) = self.pause_of(id).unzip();
            let failing_since_ms = (0 < attempts.n_failed).then_some(attempts.failing_since_ms);
            let micros =
                |percent| attempts.durations.percentile(percent).map(|it| it.as_micros() as u64);
            let summary = DeliverySummary {
                paused_by: cause.map(|cause| cause.as_str().to_owned()),
                since_ms: pause.as_ref().map_or(failing_since_ms, |pause| pause.since_ms),
                reason: pause.map(|pause| pause.reason),
                consecutive_failures: attempts.n_failed,
                duration_us: micros(50).zip(micros(99)),
                handled_per_second: attempts.handled.per_second(now),
                ignored_per_second: attempts.ignored.per_second(now),
            };
            (summary != DeliverySummary::default()).then(|| (name.to_string(), summary))
        };
        names.into_iter().filter_map(summary).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pause(reason: &str) -> Pause {
        Pause { reason: reason.to_owned(), since_ms: Some(7) }
    }

    /// A group must stay paused, with the right reason, until its last cause is removed.
    #[test]
    fn group_is_paused_until_its_last_cause_is_removed() {
        let (groups, group) = (GroupTable::default(), GroupId::new(1));
        groups.add_pause(group, PauseCause::ReadFailed(TopicId::new(2)), pause("it fails"));
        groups.add_pause(group, PauseCause::Operator, pause("maintenance"));
        let both = (PauseCause::Operator, pause("maintenance; and it fails"));
        assert_eq!(groups.pause_of(group), Some(both));
        groups.remove_pause(group, PauseCause::ReadFailed(TopicId::new(2)));
        groups.remove_pause(group, PauseCause::ReadFailed(TopicId::new(1)));
        assert_eq!(groups.pause_of(group), Some((PauseCause::Operator, pause("maintenance"))));
        groups.remove_pause(group, PauseCause::Operator);
        assert_eq!(groups.pause_of(group), None);
    }

    /// The pause of an operator is in the log, so a change of leadership does not end it.
    #[test]
    fn an_operators_pause_outlives_the_leader() {
        let (groups, group) = (GroupTable::default(), GroupId::new(1));
        groups.add_pause(group, PauseCause::ReadFailed(TopicId::new(2)), pause("it fails"));
        groups.add_pause(group, PauseCause::Operator, pause("maintenance"));
        groups.leadership_lost();
        assert_eq!(groups.pause_of(group), Some((PauseCause::Operator, pause("maintenance"))));
    }

    /// A poison event alone is no outage: it is retried while other events succeed or no events are
    /// published.
    #[test]
    fn only_first_attempts_make_a_handler_look_broken() {
        let mut attempts = AttemptSummary::default();
        (1..=20).for_each(|attempt| attempts.failed(attempt, 100));
        assert_eq!(attempts.n_failed, 1);
        (0..4).for_each(|_| attempts.failed(1, 200));
        assert_eq!((attempts.n_failed, attempts.failing_since_ms), (5, 100));
        attempts.succeeded(Duration::from_millis(2), Duration::ZERO);
        assert_eq!(attempts.n_failed, 0);
    }
}
