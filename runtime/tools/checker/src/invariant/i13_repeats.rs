//! I13: every duplicate has a cause.
//!
//! For a user: "at least once" does not mean "often". An event is handled again only if its handler
//! failed, or if its worker, process or membership ended before the outcome was committed. A run
//! without faults and failures has no duplicates, a change of leader alone causes none, and settled
//! events are never redelivered. A stateful group also repeats an event whose outcome it has rejected.
//!
//! Each duplicate must have its cause, and their total must not exceed the events in flight at each
//! crash, plus the events taken from removed members, plus failed attempts.

use crate::facts::{Facts, GroupEvent, Handling, Interruption};
use crate::findings::{Breaks, Findings, Point};
use crate::history::{HandlerOutcome, HistoryEvent};
use crate::violation::Invariant;

pub(super) fn judge(facts: &Facts<'_>, findings: &mut Findings<'_>) {
    let mut breaks = Breaks::default();
    let mut n_repeats = 0;
    let mut bound = in_flight(facts);
    // The number of repeats that are retries after a failed attempt, and the number of failures.
    let mut n_retries = 0;
    let mut n_failures = 0;
    let mut last = 0;
    for handling in &facts.handlings {
        n_failures += u64::from(matches!(
            handling.end,
            Some((_, HandlerOutcome::Again | HandlerOutcome::Dead))
        ));
        let is_lost = matches!(handling.end, Some((_, HandlerOutcome::Lost)));
        // The events of a worker that has ended are already counted as in flight.
        let is_in_flight = matches!(handling.interruption, Some((_, Interruption::Gone)));
        bound = bound.saturating_add(u64::from(is_lost && !is_in_flight));
        let Some(before) = facts.chain(handling.prev).next() else { continue };
        n_repeats += 1;
        last = handling.line;
        let cause = cause(facts, handling, before);
        bound = bound
            .saturating_add(u64::from(matches!(cause, Ok(Cause::Removed | Cause::Invalidated))));
        n_retries += u64::from(cause == Ok(Cause::Failed));
        let Err(why) = cause else { continue };
        breaks.add(handling.line, || {
            let GroupEvent { group, offset, .. } = facts.about(handling);
            let number = facts.number(handling.event);
            let what = format!("group {group} began event {number} (offset {offset}) again: {why}");
            let topic = facts
                .subscriptions
                .get(handling.subscription)
                .map(|subscription| subscription.topic);
            let place = topic.map(|topic| (topic, offset));
            let lines = [Some(before.line), before.over()].into_iter().flatten().collect();
            (Point { event: Some(handling.event), place, lines }, what)
        });
    }
    let n_caused = bound.saturating_add(n_failures);
    if n_repeats > n_caused {
        breaks.add(last, || {
            let what = format!("{n_repeats} repeats, and no more than {n_caused} have a cause");
            (Point::default(), what)
        });
    }
    if facts.handlings.is_empty() {
        findings.not_checked(Invariant::I13, "no handler was seen");
    }
    findings.repeats = (n_repeats - n_retries, bound);
    findings.report(Invariant::I13, breaks);
}

/// Upper bound of the redeliveries after crashes.
fn in_flight(facts: &Facts<'_>) -> u64 {
    let of_worker = facts.run.map_or(0, |run| run.worker_in_flight_max);
    let of_line = |seen: &HistoryEvent| match seen {
        HistoryEvent::Down { in_flight, .. } => *in_flight,
        HistoryEvent::WorkerGone { .. } => of_worker,
        _ => 0,
    };
    facts.lines.iter().fold(0, |sum: u64, line| sum.saturating_add(of_line(&line.seen)))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    Failed,
    Crashed,
    Removed,
    Invalidated,
}

fn cause(facts: &Facts<'_>, handling: &Handling, before: &Handling) -> Result<Cause, &'static str> {
    let subscription = facts.subscriptions.get(handling.subscription);
    let slot = subscription.and_then(|subscription| subscription.event_facts.get(handling.place));
    // An operator can give up or cancel an event that a worker already has.
    let is_forced = slot.is_some_and(|slot| slot.forced.or(slot.cancelled).is_some());
    let settled = slot.and_then(|slot| slot.settled).filter(|_| !is_forced);
    if settled.is_some_and(|settled| settled < handling.line) {
        return Err("the log had its outcome");
    }
    match (before.end, facts.taken(before, before.line, handling.line)) {
        (Some((_, HandlerOutcome::Again | HandlerOutcome::Dead | HandlerOutcome::Lost)), _) => {
            Ok(Cause::Failed)
        }
        (Some((_, HandlerOutcome::Done)), Some(Interruption::Gone))
            if facts.may_have_rejoined(before) =>
        {
            Ok(Cause::Removed)
        }
        (_, Some(Interruption::Gone)) => Ok(Cause::Crashed),
        (_, Some(Interruption::Removed)) => Ok(Cause::Removed),
        (Some((_, HandlerOutcome::Done)), None) if facts.may_be_removed(before, handling) => {
            Ok(Cause::Removed)
        }
        (Some((_, HandlerOutcome::Done)), None) if facts.is_invalidated(handling) => {
            Ok(Cause::Invalidated)
        }
        (Some((_, HandlerOutcome::Done)), None) => {
            Err("it had succeeded, and neither its worker nor its process nor its membership ended")
        }
        (None, None) => Err("its handler still ran"),
    }
}
