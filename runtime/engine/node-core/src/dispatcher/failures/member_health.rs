//! Member health: finds the members that fail while other members succeed.
//!
//! ```text
//!   healthy ── five different events fail ──▶ suspect ── one of them succeeds elsewhere ──▶ ejected
//!      ▲                                         │                                            │
//!      └──────────────── any event succeeds at the member, or an operator ────────────────────┘
//! ```
//!
//! A member is judged for each circuit breaker, so it keeps the types that it can handle. Failures alone
//! eject no member, because its events may be bad. Neither does the end of an outage: the other member
//! must have worked all the time, or the suspect must fail once more.
//!
//! Load balancers know this as outlier detection.

use std::collections::BTreeMap;

use tidings_types::erasure::ERASED_TEXT;
use tidings_types::limits::{BREAKER_EVENTS, BREAKER_PROBE_INTERVAL, RETRY_DELAY_MAX};
use tidings_types::offset::TopicOffset;
use tidings_types::seam::millis;

use crate::dispatcher::failures::breaker::Outage;
use crate::dispatcher::failures::breaker_names::BreakerId;
use crate::dispatcher::failures::event_history::ResultNumber;
use crate::dispatcher::members::event_types::MemberIdx;

/// The multiple of a probe's duration by which the pause after it grows. A probe that hangs holds up its key.
const PAUSE_PER_PROBE_TIME: u64 = 10;

/// The handlers of one member for the events of one circuit breaker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Handlers {
    pub(crate) breaker: BreakerId,
    pub(crate) member: MemberIdx,
}

/// The health of a member, the best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Health {
    Healthy,
    Suspect,
    Ejected,
}

/// The health of the members of one group.
#[derive(Debug, Default)]
pub(crate) struct MemberHealth {
    streaks: BTreeMap<Handlers, Streak>,
    last_failures: BTreeMap<Handlers, ResultNumber>,
    /// The wall time of each ejection.
    ejected: BTreeMap<Handlers, u64>,
}

/// The failures of a member since its last success.
#[derive(Debug, Default)]
struct Streak {
    first: ResultNumber,
    /// The different events, until the member is a suspect.
    events: Vec<TopicOffset>,
    last_error: String,
    /// Whether an event that has failed here has succeeded at another member.
    has_failed_good_event: bool,
    /// The running probe, and its start.
    probe: Option<(TopicOffset, u64)>,
    next_probe_ms: u64,
}

impl Streak {
    const fn is_long(&self) -> bool {
        self.events.len() >= BREAKER_EVENTS
    }
}

impl MemberHealth {
    pub(crate) fn of(&self, handlers: Handlers) -> Health {
        match self.streaks.get(&handlers) {
            Some(_) if self.ejected.contains_key(&handlers) => Health::Ejected,
            Some(streak) if streak.is_long() => Health::Suspect,
            _ => Health::Healthy,
        }
    }

    pub(crate) fn is_any_ejected(&self) -> bool {
        !self.ejected.is_empty()
    }

    pub(crate) fn is_any_ejected_for(&self, breaker: BreakerId) -> bool {
        let of = |member| Handlers { breaker, member };
        self.ejected.range(of(0)..=of(MemberIdx::MAX)).next().is_some()
    }

    /// The outages for which a member is ejected.
    pub(crate) fn ejections(&self, member: MemberIdx) -> impl Iterator<Item = Outage<'_>> {
        let own = self.ejected.iter().filter(move |(handlers, _)| handlers.member == member);
        own.filter_map(|(handlers, &since_ms)| {
            let last_error = self.streaks.get(handlers)?.last_error.as_str();
            Some(Outage { breaker: handlers.breaker, last_error, since_ms })
        })
    }

    pub(crate) fn failed(
        &mut self,
        handlers: Handlers,
        event: TopicOffset,
        number: ResultNumber,
        error: &str,
        wall_ms: u64,
    ) {
        self.last_failures.insert(handlers, number);
        let new = || Streak { first: number, ..Streak::default() };
        let streak = self.streaks.entry(handlers).or_insert_with(new);
        if !streak.is_long() && !streak.events.contains(&event) {
            streak.events.push(event);
        }
        error.clone_into(&mut streak.last_error);
        if streak.is_long() && streak.has_failed_good_event {
            self.ejected.entry(handlers).or_insert(wall_ms);
        }
    }

    pub(crate) fn succeeded(&mut self, handlers: Handlers) {
        if self.streaks.remove(&handlers).is_some() {
            self.ejected.remove(&handlers);
        }
    }

    /// Notes that an event has succeeded here that has failed at the member `other`, no later than `failure`.
    pub(crate) fn succeeded_after(
        &mut self,
        handlers: Handlers,
        other: MemberIdx,
        failure: ResultNumber,
        wall_ms: u64,
    ) {
        let other = Handlers { member: other, ..handlers };
        let Some(streak) = self.streaks.get_mut(&other).filter(|it| it.first <= failure) else {
            return;
        };
        streak.has_failed_good_event = true;
        if streak.is_long() && self.last_failures.get(&handlers) < Some(&streak.first) {
            self.ejected.entry(other).or_insert(wall_ms);
        }
    }

    /// Forgets a member whose place another process has taken.
    pub(crate) fn forget(&mut self, member: MemberIdx) {
        self.streaks.retain(|handlers, _| handlers.member != member);
        self.ejected.retain(|handlers, _| handlers.member != member);
    }

    pub(crate) fn forget_errors(&mut self) {
        self.streaks.values_mut().for_each(|it| it.last_error = ERASED_TEXT.to_owned());
    }

    pub(crate) fn is_probe_due(&self, handlers: Handlers, now_ms: u64) -> bool {
        self.streaks
            .get(&handlers)
            .is_some_and(|it| it.probe.is_none() && it.next_probe_ms <= now_ms)
    }

    pub(crate) fn start_probe(&mut self, handlers: Handlers, event: TopicOffset, now_ms: u64) {
        if let Some(streak) = self.streaks.get_mut(&handlers) {
            streak.probe = Some((event, now_ms));
        }
    }

    /// Ends the probe, if it is this event. The next probe follows after a pause.
    pub(crate) fn end_probe(&mut self, handlers: Handlers, event: TopicOffset, now_ms: u64) {
        if let Some(streak) = self.streaks.get_mut(&handlers)
            && let Some((_, started_ms)) = streak.probe.take_if(|(probe, _)| *probe == event)
        {
            let extra_ms = PAUSE_PER_PROBE_TIME * now_ms.saturating_sub(started_ms);
            let pause_ms = millis(BREAKER_PROBE_INTERVAL) + extra_ms;
            streak.next_probe_ms = now_ms + pause_ms.min(millis(RETRY_DELAY_MAX));
        }
    }
}
