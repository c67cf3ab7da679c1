//! Circuit breakers: keep an outage from turning events into dead letters.
//!
//! ```text
//!   closed ── five different events fail, and none succeeds between them ──▶ open
//!     ▲                                                                       │
//!     └──────────────────── any event succeeds, or an operator ───────────────┘
//! ```
//!
//! Each event type has [its own breaker](crate::dispatcher::failures::breaker_names), because handlers depend on different systems.
//!
//! A breaker holds back retries, never first attempts: only the events of other keys can tell a
//! failing tenant from an outage. While it is open, a retry starts and uses an attempt only if a
//! success has followed the last failure of its event. The other retries take turns as probes, and
//! their failures use no attempt. So an outage exhausts only the four events that failed before the
//! breaker opened, and an event that fails beside successes still becomes a dead letter.
//!
//! The failures in a batch's [tail](super::tail) don't open a breaker, so they use their attempts.
//!
//! Circuit breaker: M. Nygard, Release It!, 2007.

use std::collections::BTreeMap;

use tidings_types::erasure::ERASED_TEXT;
use tidings_types::limits::{BREAKER_EVENTS, BREAKER_PROBE_INTERVAL};
use tidings_types::offset::TopicOffset;
use tidings_types::seam::millis;

use crate::dispatcher::failures::breaker_names::BreakerId;
use crate::dispatcher::failures::event_history::ResultNumber;
use crate::dispatcher::failures::tail::FailurePlace;

/// The circuit breakers of one group. A type has a breaker from its first failure on.
#[derive(Debug, Default)]
pub(crate) struct CircuitBreakers {
    breakers: BTreeMap<BreakerId, Breaker>,
    n_results: u64,
}

#[derive(Debug, Default)]
struct Breaker {
    /// The different events that have failed since the last success, up to [`BREAKER_EVENTS`].
    failed: Vec<TopicOffset>,
    /// The same for the failures at [`FailurePlace::Outage`], which open the breaker even beside a tail.
    failed_in_outage: Vec<TopicOffset>,
    /// Whether the latest of the other failures was in a tail.
    is_tail: bool,
    last_success: ResultNumber,
    last_error: String,
    /// The retry that may start although the breaker is open.
    probe: Option<TopicOffset>,
    next_probe_ms: u64,
    /// Wall time at which operators were told that the breaker is open.
    reported_ms: Option<u64>,
}

/// How a breaker has judged a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Judgement {
    pub(crate) number: ResultNumber,
    /// Whether the failure uses an attempt.
    pub(crate) is_counted: bool,
}

/// A breaker that has opened or closed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct BreakerChange {
    pub(crate) breaker: BreakerId,
    pub(crate) is_open: bool,
    pub(crate) last_error: String,
}

/// Lasting failures of the events of one breaker, in the whole group or at one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Outage<'a> {
    pub(crate) breaker: BreakerId,
    pub(crate) last_error: &'a str,
    /// The wall time at which it was reported.
    pub(crate) since_ms: u64,
}

impl Breaker {
    const fn is_open(&self) -> bool {
        let failed = if self.is_tail { &self.failed_in_outage } else { &self.failed };
        failed.len() >= BREAKER_EVENTS
    }

    fn add_failure(&mut self, event: TopicOffset, place: FailurePlace) {
        let add_to = |failed: &mut Vec<TopicOffset>| {
            if failed.len() < BREAKER_EVENTS && !failed.contains(&event) {
                failed.push(event);
            }
        };
        add_to(&mut self.failed);
        match place {
            FailurePlace::Tail => self.is_tail = true,
            FailurePlace::Backlog => self.is_tail = false,
            FailurePlace::Outage => add_to(&mut self.failed_in_outage),
        }
    }

    fn close(&mut self, number: ResultNumber) {
        self.failed.clear();
        self.failed_in_outage.clear();
        self.is_tail = false;
        self.probe = None;
        self.last_success = number;
    }
}

impl CircuitBreakers {
    /// Whether no event has failed in this term.
    pub(crate) fn is_empty(&self) -> bool {
        self.breakers.is_empty()
    }

    pub(crate) fn succeeded(&mut self, id: BreakerId) {
        let number = self.next_number();
        if let Some(breaker) = self.breakers.get_mut(&id) {
            breaker.close(number);
        }
    }

    /// Counts a failed attempt, and judges it. `previous` is the failure of the same event before it.
    pub(crate) fn failed(
        &mut self,
        id: BreakerId,
        event: TopicOffset,
        place: FailurePlace,
        previous: Option<ResultNumber>,
        error: &str,
        now_ms: u64,
    ) -> Judgement {
        let number = self.next_number();
        let breaker = self.breakers.entry(id).or_default();
        if !breaker.is_open() {
            breaker.next_probe_ms = now_ms + millis(BREAKER_PROBE_INTERVAL);
        }
        breaker.add_failure(event, place);
        error.clone_into(&mut breaker.last_error);
        let follows_success = previous.is_some_and(|previous| previous <= breaker.last_success);
        Judgement { number, is_counted: !breaker.is_open() || follows_success }
    }

    /// Forgets the failure of an event that another breaker judges from now on.
    pub(crate) fn forget(&mut self, id: BreakerId, event: TopicOffset) {
        if let Some(breaker) = self.breakers.get_mut(&id) {
            breaker.failed.retain(|failed| *failed != event);
            breaker.failed_in_outage.retain(|failed| *failed != event);
        }
    }

    pub(crate) fn forget_errors(&mut self) {
        self.breakers.values_mut().for_each(|it| it.last_error = ERASED_TEXT.to_owned());
    }

    /// Closes all breakers, at the request of an operator.
    pub(crate) fn close_all(&mut self) {
        let number = self.next_number();
        self.breakers.values_mut().for_each(|breaker| breaker.close(number));
    }

    /// Whether the retry after this failure has to wait, unless it is the probe.
    pub(crate) fn holds(&self, id: BreakerId, failure: ResultNumber) -> bool {
        let breaker = self.breakers.get(&id);
        breaker.is_some_and(|breaker| breaker.is_open() && breaker.last_success < failure)
    }

    pub(crate) fn is_probe(&self, id: BreakerId, event: TopicOffset) -> bool {
        self.breakers.get(&id).is_some_and(|breaker| breaker.probe == Some(event))
    }

    /// When the next probe may start. `None` while a probe is running.
    pub(crate) fn next_probe_ms(&self, id: BreakerId) -> Option<u64> {
        let breaker = self.breakers.get(&id)?;
        breaker.probe.is_none().then_some(breaker.next_probe_ms)
    }

    pub(crate) fn start_probe(&mut self, id: BreakerId, event: TopicOffset) {
        self.breakers.entry(id).or_default().probe = Some(event);
    }

    /// Ends the probe, if it is this event. The next probe follows after a pause.
    pub(crate) fn end_probe(&mut self, id: BreakerId, event: TopicOffset, now_ms: u64) {
        if let Some(breaker) = self.breakers.get_mut(&id)
            && breaker.probe.take_if(|probe| *probe == event).is_some()
        {
            breaker.next_probe_ms = now_ms + millis(BREAKER_PROBE_INTERVAL);
        }
    }

    /// The breakers that have opened or closed since the last call.
    ///
    /// Beside healthy events, the breaker of a failing tenant opens and closes all the time. So a
    /// breaker counts as open only once it has stayed open until its first probe.
    pub(crate) fn take_changes(&mut self, now_ms: u64, wall_ms: u64) -> Vec<BreakerChange> {
        let mut changes = Vec::new();
        for (&id, breaker) in &mut self.breakers {
            let has_lasted = breaker.probe.is_some() || breaker.next_probe_ms <= now_ms;
            breaker.reported_ms = match (breaker.reported_ms, breaker.is_open()) {
                (None, true) if has_lasted => Some(wall_ms),
                (Some(_), false) => None,
                _ => continue,
            };
            let last_error = breaker.last_error.clone();
            changes.push(BreakerChange { breaker: id, is_open: breaker.is_open(), last_error });
        }
        changes
    }

    /// The outages of the breakers that were reported as open.
    pub(crate) fn reported(&self) -> impl Iterator<Item = Outage<'_>> {
        self.breakers.iter().filter_map(|(&id, breaker)| {
            Some(Outage {
                breaker: id,
                last_error: &breaker.last_error,
                since_ms: breaker.reported_ms?,
            })
        })
    }

    const fn next_number(&mut self) -> ResultNumber {
        self.n_results += 1;
        ResultNumber(ResultNumber::EARLIER_TERM.0 + self.n_results)
    }
}

#[cfg(test)]
mod tests {
    use tidings_types::id::TopicId;
    use tidings_types::offset::Offset;

    use super::*;

    fn fail(
        breakers: &mut CircuitBreakers,
        id: BreakerId,
        offset: u64,
        previous: Option<Judgement>,
    ) -> Judgement {
        let event = TopicOffset::new(TopicId::new(1), Offset::new(offset));
        breakers.failed(id, event, FailurePlace::Outage, previous.map(|it| it.number), "down", 0)
    }

    /// One event must never open the breaker, and the fifth different event must open it.
    #[test]
    fn opens_with_the_fifth_failing_event() {
        let mut breakers = CircuitBreakers::default();
        let [a, b] = [0, 1].map(BreakerId);
        let mut last = None;
        for _ in 0..100 {
            last = Some(fail(&mut breakers, a, 0, last));
            assert!(last.unwrap().is_counted);
        }
        let counted = [1, 2, 3, 4, 5].map(|at| fail(&mut breakers, a, at, None).is_counted);
        assert_eq!(counted, [true, true, true, false, false]);
        assert!(breakers.holds(a, last.unwrap().number));
        assert!(fail(&mut breakers, b, 9, None).is_counted, "each type has its own breaker");
        breakers.succeeded(b);
        assert!(breakers.holds(a, last.unwrap().number));
    }

    /// A success must give each event that failed before it one attempt that counts, also if the
    /// breaker has opened again meanwhile.
    #[test]
    fn success_lets_one_retry_count() {
        let mut breakers = CircuitBreakers::default();
        let [a, _] = [0, 1].map(BreakerId);
        let first: Vec<_> = (0..9).map(|at| fail(&mut breakers, a, at, None)).collect();
        breakers.succeeded(a);
        for (at, &first) in (0..).zip(&first) {
            assert!(!breakers.holds(a, first.number));
            assert!(fail(&mut breakers, a, at, Some(first)).is_counted);
        }
        let last = fail(&mut breakers, a, 9, None);
        assert!(breakers.holds(a, last.number) && !last.is_counted);
        assert!(!fail(&mut breakers, a, 9, Some(last)).is_counted, "a probe uses no attempt");
    }

    /// A backlog that shrinks to a tail must use its attempts again, until five newer events fail too.
    #[test]
    fn a_tail_does_not_keep_the_breaker_open() {
        let mut breakers = CircuitBreakers::default();
        let mut n_counted = |offsets: std::ops::Range<u64>, place| {
            let events = offsets.map(|at| TopicOffset::new(TopicId::new(1), Offset::new(at)));
            events
                .filter(|&it| breakers.failed(BreakerId(0), it, place, None, "down", 0).is_counted)
                .count()
        };
        assert_eq!(n_counted(0..10, FailurePlace::Backlog), 4);
        assert_eq!(n_counted(0..10, FailurePlace::Tail), 10);
        assert_eq!(n_counted(10..20, FailurePlace::Outage), 4);
        assert_eq!(n_counted(0..10, FailurePlace::Tail), 0);
    }

    /// Operators must be told of an outage once, and not of a breaker that closes at once.
    #[test]
    fn only_a_lasting_outage_is_reported() {
        let mut breakers = CircuitBreakers::default();
        let [a, _] = [0, 1].map(BreakerId);
        (0..5).for_each(|at| _ = fail(&mut breakers, a, at, None));
        let change = |is_open| BreakerChange { breaker: a, is_open, last_error: "down".to_owned() };
        assert_eq!(breakers.take_changes(999, 7), []);
        assert_eq!(breakers.take_changes(1_000, 7), [change(true)]);
        assert_eq!(breakers.take_changes(2_000, 8), []);
        let outage = Outage { breaker: a, last_error: "down", since_ms: 7 };
        assert_eq!(breakers.reported().collect::<Vec<_>>(), [outage]);
        breakers.close_all();
        assert_eq!(breakers.take_changes(2_000, 8), [change(false)]);
    }
}
