//! Blame: decides whether a failure is the fault of its event. Only then does it use an attempt.

use tidings_types::timer::is_timer_type;

use super::Scheduler;
use crate::dispatcher::events::healthy_batch::HealthyEvent;
use crate::dispatcher::events::key_table::{Purpose, Route};
use crate::dispatcher::events::tracked_events::{Stage, TrackedEvent, TrackedId};
use crate::dispatcher::failures::breaker::BreakerChange;
use crate::dispatcher::failures::breaker_names::BreakerId;
use crate::dispatcher::failures::member_health::{Handlers, Health, MemberHealth};
use crate::dispatcher::failures::tail::FailurePlace;
use crate::dispatcher::members::event_types::MemberIdx;

/// The cause of a failure, as far as the leader can tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Blame {
    Event,
    /// There may be an outage, or another member may succeed.
    Unknown,
    /// The member is ejected.
    Member {
        has_substitute: bool,
    },
}

impl Scheduler {
    /// Notes that a handler has succeeded, which closes the circuit breaker of the event and clears its member.
    pub(crate) fn note_success(&mut self, id: TrackedId, wall_ms: u64) {
        let &TrackedEvent { topic, type_hash, .. } = self.get(id);
        self.successes.add(topic, type_hash, 1, self.table.last_order());
        if self.breakers.is_empty() {
            return;
        }
        let payload = self.table.events.payload(id);
        let Some(breaker) = payload.and_then(|it| self.breaker_names.of_success(topic, it)) else {
            return;
        };
        let handlers = Handlers { breaker, member: self.member_of(id) };
        self.breakers.succeeded(breaker);
        self.health.succeeded(handlers);
        if let Some(history) = self.table.events.get(id).history() {
            let failure = history.last_failure.unwrap_or_default();
            for other in history.failed_at.members() {
                self.health.succeeded_after(handlers, other, failure, wall_ms);
            }
            self.set_breaker(id, breaker);
        }
    }

    /// The same for a healthy batch, none of whose events has failed before.
    pub(super) fn note_successes(&mut self, member: MemberIdx, events: &[HealthyEvent]) {
        let is_alike = |a: &HealthyEvent, b: &HealthyEvent| {
            (a.at.topic, a.type_hash, a.is_ignored) == (b.at.topic, b.type_hash, b.is_ignored)
        };
        for alike in events.chunk_by(is_alike) {
            let Some(first) = alike.first().filter(|first| !first.is_ignored) else { continue };
            let topic = first.at.topic;
            self.successes.add(topic, first.type_hash, alike.len() as u64, self.table.last_order());
            if !self.breakers.is_empty()
                && let Some(breaker) = self.breaker_names.of_success(topic, &first.event)
            {
                self.breakers.succeeded(breaker);
                self.health.succeeded(Handlers { breaker, member });
            }
        }
    }

    /// Tells whether a failed event is part of a batch's tail, while the group has `n_unread` events left to read.
    pub(crate) fn failure_place(&self, id: TrackedId, n_unread: u64) -> FailurePlace {
        let tracked = self.get(id);
        // Timers share one type but not one handler, and a redriven event's order is not that of its arrival.
        let is_comparable = tracked.redrive().is_none()
            && self.payload(id).is_some_and(|it| !is_timer_type(it.kind()));
        let Some(order) = tracked.order.filter(|_| is_comparable) else {
            return FailurePlace::Outage;
        };
        let stages = [Stage::Waiting, Stage::InFlight, Stage::Failing];
        let n_read: usize = stages.into_iter().map(|stage| self.events().count(stage)).sum();
        self.successes.place_of(
            tracked.topic,
            tracked.type_hash,
            order.get(),
            n_read as u64 + n_unread,
        )
    }

    /// Notes that a handler has failed, and returns the cause. `is_last` says whether the retry policy allows no
    /// further attempt.
    pub(crate) fn note_failure(
        &mut self,
        id: TrackedId,
        place: FailurePlace,
        error: &str,
        is_last: bool,
        wall_ms: u64,
    ) -> Blame {
        let member = self.member_of(id);
        let history = self.history_mut(id);
        let known = history.breaker;
        let previous = history.last_failure;
        let failed_at = history.failed_at;
        history.failed_at.add(member);
        let tracked = self.table.events.get(id);
        let payload = self.table.events.payload(id);
        let event = tracked.address();
        let read = payload.map(|it| self.breaker_names.of_failure(event.topic, it));
        // A new leader that has not read the event yet cannot tell whether there is an outage.
        let Some(breaker) = read.or(known) else { return Blame::Unknown };
        let restriction = self.restriction(id);
        let purpose = if tracked.n_crashes() > 0 { Purpose::AfterCrash } else { Purpose::Retry };
        let blame = self.blame(member, Route { purpose, breaker, failed_at, restriction }, is_last);
        self.set_breaker(id, breaker);
        let judgement =
            self.breakers.failed(breaker, event, place, previous, error, self.turn.now_ms);
        self.health.failed(Handlers { breaker, member }, event, judgement.number, error, wall_ms);
        self.history_mut(id).last_failure = Some(judgement.number);
        if blame == Blame::Event && !judgement.is_counted { Blame::Unknown } else { blame }
    }

    /// The cause of a failure at this member. Nobody knows that a member is broken when its first events fail. So an
    /// event is given up only after it has failed at three members, or at all members that are as healthy as this
    /// member.
    fn blame(&self, member: MemberIdx, route: Route, is_last: bool) -> Blame {
        let health = |member| self.health.of(Handlers { breaker: route.breaker, member });
        let mut others = self.takers(route).map(|it| it.member).filter(|&it| it != member);
        if health(member) == Health::Ejected {
            return Blame::Member { has_substitute: others.any(|it| health(it) < Health::Ejected) };
        }
        let needs_other_member = is_last
            && route.purpose == Purpose::Retry
            && !route.failed_at.is_full_without(member)
            && others.any(|it| route.failed_at.recency(it) == 0 && health(it) <= health(member));
        if needs_other_member || !self.suits_best(member, route) {
            return Blame::Unknown;
        }
        Blame::Event
    }

    /// Closes all circuit breakers and clears all members, at the request of an operator.
    pub(crate) fn close_breakers(&mut self) {
        self.breakers.close_all();
        self.health = MemberHealth::default();
    }

    /// Clears a member whose place another process has taken.
    pub(crate) fn forget_health(&mut self, member: MemberIdx) {
        self.health.forget(member);
    }

    /// The circuit breakers that have opened or closed since the last call.
    pub(crate) fn take_breaker_changes(&mut self, wall_ms: u64) -> Vec<BreakerChange> {
        self.breakers.take_changes(self.turn.now_ms, wall_ms)
    }

    /// The name by which operators know a circuit breaker.
    pub(crate) fn breaker_name(&self, breaker: BreakerId) -> &str {
        self.breaker_names.name(breaker)
    }

    /// Sets the circuit breaker of an event. A timer changes its breaker when a second key uses its name.
    fn set_breaker(&mut self, id: TrackedId, breaker: BreakerId) {
        let tracked = self.get(id);
        if let Some(old) = tracked.history().and_then(|it| it.breaker).filter(|&it| it != breaker) {
            self.breakers.forget(old, tracked.address());
            self.end_probes(id);
        }
        self.history_mut(id).breaker = Some(breaker);
    }

    /// Ends the event's turn as the probe of its circuit breaker or of its member.
    pub(super) fn end_probes(&mut self, id: TrackedId) {
        let tracked = self.get(id);
        if let Some(breaker) = tracked.history().and_then(|history| history.breaker) {
            let event = tracked.address();
            self.breakers.end_probe(breaker, event, self.turn.now_ms);
            let handlers = Handlers { breaker, member: self.member_of(id) };
            self.health.end_probe(handlers, event, self.turn.now_ms);
        }
    }
}
