//! How delivery to each group is going: its pauses, and how its handlers are doing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tidings_actors::status::bridge::bridge_name;
use tidings_api::PausedBy;
use tidings_types::id::{GroupId, TopicId};

use crate::recorder::cycles::{Cycle, Cycles};
use crate::recorder::emitted_duplicates::{EmittedDuplicate, EmittedDuplicates};
use crate::recorder::missed_tickets::{MissedCounts, MissedTickets};
use crate::recorder::recent_durations::RecentDurations;
use crate::recorder::recent_rate::RecentRate;
use crate::recorder::waiting_events::{WaitingEvents, WaitingSummary};

/// The record of each group that was paused or has had an attempt.
#[derive(Clone, Debug, Default)]
pub(crate) struct Deliveries(BTreeMap<GroupId, GroupRecord>);

#[derive(Clone, Debug, Default)]
pub(crate) struct GroupRecord {
    /// The pauses of the group, by their causes. The group stays paused until the last cause is removed.
    pub(crate) pauses: BTreeMap<PauseCause, Pause>,
    pub(crate) attempts: AttemptSummary,
    pub(crate) cycles: Cycles,
    pub(crate) duplicates: EmittedDuplicates,
    pub(crate) missed_tickets: MissedTickets,
    pub(crate) waiting: WaitingEvents,
    /// The name under which its attempts are counted. The node has forgotten it when it reports the removal.
    pub(crate) metric_label: String,
}

/// Why delivery to a group is paused. Several causes can hold at once; causes that need an operator
/// come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PauseCause {
    Operator,
    ReadFailed(TopicId),
    StoreFailed,
}

impl PauseCause {
    const fn paused_by(self) -> PausedBy {
        match self {
            Self::Operator => PausedBy::Operator,
            Self::ReadFailed(_) | Self::StoreFailed => PausedBy::ReadError,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Pause {
    pub(crate) reason: String,
    /// The wall time at which the pause began. `None` if the pause is older than this process.
    pub(crate) since_ms: Option<u64>,
}

/// The reason that is shown for a group that an operator has paused.
pub(crate) fn operator_pause(group: &str) -> String {
    // A webhook pauses itself with the same command.
    if let Some(bridge) = bridge_name(group) {
        return format!("it copies nothing; resume with `tidings bridge resume {bridge}`");
    }
    format!("paused by an operator; resume with `tidings service resume {group}`")
}

/// A summary of the newest attempts of a group's handler.
#[derive(Clone, Debug, Default)]
pub(crate) struct AttemptSummary {
    /// The durations of successful attempts.
    durations: RecentDurations,
    /// Successful attempts.
    handled: RecentRate,
    /// Events that a handler skipped. Skips are no work, so they are part of neither the rate nor the durations.
    skipped: RecentRate,
    /// Events of types without a handler. They say nothing about the health of the handlers.
    ignored: RecentRate,
    /// First attempts that have failed since the last success.
    n_failed: u32,
    /// Wall time of the first of them.
    failing_since_ms: u64,
}

/// How delivery to a group is going, as far as this node knows. Only the leader knows all of it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct DeliverySummary {
    /// The cause of the pause, as in [`ServiceInfo`](tidings_api::ServiceInfo).
    pub(crate) paused_by: Option<PausedBy>,
    pub(crate) reason: Option<String>,
    /// Wall time of the pause, or of the first failure.
    pub(crate) since_ms: Option<u64>,
    pub(crate) consecutive_failures: u32,
    /// Run time of recent successful attempts: 50th and 99th percentile.
    pub(crate) duration_us: Option<(u64, u64)>,
    pub(crate) handled_per_second: f64,
    pub(crate) skipped_per_second: f64,
    pub(crate) ignored_per_second: f64,
    pub(crate) cycle: Option<Cycle>,
    pub(crate) duplicate: Option<EmittedDuplicate>,
    pub(crate) missed_tickets: Option<MissedCounts>,
    pub(crate) unreadable: Option<WaitingSummary>,
    pub(crate) unavailable: Option<WaitingSummary>,
    pub(crate) has_blocked_asks: bool,
}

impl AttemptSummary {
    pub(crate) fn succeeded(&mut self, duration: Duration, now: Duration) {
        self.durations.add(duration);
        self.handled.add(now);
        self.n_failed = 0;
    }

    pub(crate) fn skipped(&mut self, now: Duration) {
        self.skipped.add(now);
        self.n_failed = 0;
    }

    pub(crate) fn ignored(&mut self, now: Duration) {
        self.ignored.add(now);
    }

    /// Notes a failed attempt. Only first attempts count, so that one event that is retried again and again does not
    /// make its service look broken.
    pub(crate) fn failed(&mut self, attempt: u32, at_ms: u64) {
        if self.n_failed == 0 {
            self.failing_since_ms = at_ms;
        }
        self.n_failed += u32::from(attempt == 1);
    }
}

impl Deliveries {
    pub(crate) fn of(&mut self, group: GroupId) -> &mut GroupRecord {
        self.0.entry(group).or_default()
    }

    pub(crate) fn all(&mut self) -> impl Iterator<Item = &mut GroupRecord> {
        self.0.values_mut()
    }

    /// Forgets a group that was removed.
    pub(crate) fn remove(&mut self, group: GroupId) -> Option<GroupRecord> {
        self.0.remove(&group)
    }

    /// Forgets the state that only the leader has, because this process no longer leads.
    pub(crate) fn leadership_lost(&mut self) {
        for record in self.0.values_mut() {
            record.clear_dispatcher_reports();
            record.attempts = AttemptSummary::default();
        }
    }

    /// Copies the records of these groups.
    pub(crate) fn select(&self, groups: &BTreeSet<GroupId>) -> Self {
        Self(groups.iter().filter_map(|group| Some((*group, self.0.get(group)?.clone()))).collect())
    }

    pub(crate) fn summaries(&self, now: Duration) -> Vec<(GroupId, DeliverySummary)> {
        self.0.iter().map(|(group, record)| (*group, record.summary(now))).collect()
    }
}

impl GroupRecord {
    /// Removes the pauses and waiting events that the dispatcher has reported. The pause of an operator is in the log.
    pub(crate) fn clear_dispatcher_reports(&mut self) {
        self.waiting = WaitingEvents::default();
        self.pauses.retain(|cause, _| *cause == PauseCause::Operator);
    }

    /// Why the group is paused: the first cause, the reasons of all, and since when. `None` if it is
    /// not paused.
    fn pause(&self) -> Option<(PauseCause, Pause)> {
        let (&cause, first) = self.pauses.first_key_value()?;
        let reasons: Vec<_> = self.pauses.values().map(|pause| pause.reason.as_str()).collect();
        Some((cause, Pause { reason: reasons.join("; and "), since_ms: first.since_ms }))
    }

    fn summary(&self, now: Duration) -> DeliverySummary {
        let attempts = &self.attempts;
        let (cause, pause) = self.pause().unzip();
        let failing_since_ms = (attempts.n_failed > 0).then_some(attempts.failing_since_ms);
        let micros =
            |percent| attempts.durations.percentile(percent).map(|it| it.as_micros() as u64);
        DeliverySummary {
            paused_by: cause.map(|cause| cause.paused_by()),
            since_ms: pause.as_ref().map_or(failing_since_ms, |pause| pause.since_ms),
            reason: pause.map(|pause| pause.reason),
            consecutive_failures: attempts.n_failed,
            duration_us: micros(50).zip(micros(99)),
            handled_per_second: attempts.handled.per_second(now),
            skipped_per_second: attempts.skipped.per_second(now),
            ignored_per_second: attempts.ignored.per_second(now),
            cycle: self.cycles.summary(now),
            duplicate: self.duplicates.summary(now),
            missed_tickets: self.missed_tickets.summary(now),
            unreadable: self.waiting.unreadable.summary(now),
            unavailable: self.waiting.unavailable.summary(now),
            has_blocked_asks: self.waiting.state_full.summary(now).is_some(),
        }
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
        let mut deliveries = Deliveries::default();
        let group = GroupId::new(1);
        deliveries
            .of(group)
            .pauses
            .insert(PauseCause::ReadFailed(TopicId::new(2)), pause("it fails"));
        deliveries.of(group).pauses.insert(PauseCause::Operator, pause("maintenance"));
        let both = (PauseCause::Operator, pause("maintenance; and it fails"));
        assert_eq!(deliveries.of(group).pause(), Some(both));
        deliveries.of(group).pauses.remove(&PauseCause::ReadFailed(TopicId::new(2)));
        deliveries.of(group).pauses.remove(&PauseCause::ReadFailed(TopicId::new(1)));
        assert_eq!(
            deliveries.of(group).pause(),
            Some((PauseCause::Operator, pause("maintenance")))
        );
        deliveries.of(group).pauses.remove(&PauseCause::Operator);
        assert_eq!(deliveries.of(group).pause(), None);
    }

    /// The pause of an operator is in the log, so a change of leadership does not end it.
    #[test]
    fn an_operators_pause_outlives_the_leader() {
        let mut deliveries = Deliveries::default();
        let group = GroupId::new(1);
        deliveries
            .of(group)
            .pauses
            .insert(PauseCause::ReadFailed(TopicId::new(2)), pause("it fails"));
        deliveries.of(group).pauses.insert(PauseCause::Operator, pause("maintenance"));
        deliveries.leadership_lost();
        assert_eq!(
            deliveries.of(group).pause(),
            Some((PauseCause::Operator, pause("maintenance")))
        );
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
