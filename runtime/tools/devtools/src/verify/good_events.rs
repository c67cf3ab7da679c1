//! Checks that the test service with a database has handled all its events: none of them is at fault.

use std::collections::{BTreeMap, BTreeSet};

use tidings_checker::history::{HandlerOutcome, HistoryEvent, Impact, Line};
use tidings_types::limits::BREAKER_EVENTS;

use crate::harness::handler_script::ATTEMPTS_MAX;

/// The fate of the events of that service.
#[derive(Debug, Default)]
pub(super) struct GoodEvents {
    has_database_failed: bool,
    /// The offsets of the events with a failed attempt.
    failed: BTreeSet<u64>,
    /// The offsets of the events that were ignored, or that failures have made dead letters.
    given_up: Vec<u64>,
}

impl GoodEvents {
    /// Finds what became of the good events of a group. While nothing succeeds and too few events fail to open a
    /// circuit breaker, nobody can tell an outage from bad events. So an event that has spent its attempts in such a
    /// time may be a dead letter.
    pub(super) fn of(lines: &[Line], of_group: u32) -> Self {
        let mut found = Self::default();
        let mut excused = BTreeSet::new();
        let mut failures_since_success = BTreeMap::<u64, u32>::new();
        for line in lines {
            match line.seen {
                HistoryEvent::Ended { group, outcome: HandlerOutcome::Done, .. }
                    if group == of_group =>
                {
                    failures_since_success.clear();
                }
                HistoryEvent::Ended { group, offset, .. } if group == of_group => {
                    found.failed.insert(offset);
                    let n_failures =
                        *failures_since_success.entry(offset).and_modify(|n| *n += 1).or_insert(1);
                    // The leader may learn of the last failure before it learns of an earlier failure elsewhere.
                    if n_failures + 1 >= ATTEMPTS_MAX
                        && failures_since_success.len() < BREAKER_EVENTS
                    {
                        excused.insert(offset);
                    }
                }
                // Without a failure, only kills have caused it, which another invariant judges.
                HistoryEvent::DeadLetter { group, offset, .. }
                    if group == of_group
                        && found.failed.contains(&offset)
                        && !excused.contains(&offset) =>
                {
                    found.given_up.push(offset);
                }
                HistoryEvent::Ignored { group, offset, .. } if group == of_group => {
                    found.given_up.push(offset)
                }
                ref other => found.has_database_failed |= is_database_fault(other),
            }
        }
        found
    }

    pub(super) fn violation(&self) -> Option<String> {
        let first = self.given_up.first()?;
        let n_events = self.given_up.len();
        Some(format!(
            "an event pays only for its own faults: {n_events} good events became dead letters or were ignored, \
             the first at offset {first}"
        ))
    }

    pub(super) fn doubt(&self) -> Option<String> {
        (self.has_database_failed && self.failed.is_empty())
            .then(|| "no handler encountered a database fault".to_owned())
    }
}

pub(super) fn is_database_fault(seen: &HistoryEvent) -> bool {
    matches!(seen, HistoryEvent::Fault { impact: Some(Impact::Database), .. })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A digit is a failure of that event, and `+` a success. Event 0 ends as a dead letter.
    fn is_violated(outcomes: &str) -> bool {
        let group = 1;
        let topic = 1;
        let ended = outcomes.chars().map(|it| {
            let (offset, outcome) = it
                .to_digit(10)
                .map_or((9, HandlerOutcome::Done), |n| (n.into(), HandlerOutcome::Again));
            HistoryEvent::Ended { group, node: 1, worker: 1, topic, offset, outcome }
        });
        let dead = HistoryEvent::DeadLetter {
            group,
            topic,
            offset: 0,
            event: 0,
            attempts: 5,
            is_fatal: false,
        };
        let lines: Vec<_> = ended.chain([dead]).map(|seen| Line { at_us: 0, seen }).collect();
        GoodEvents::of(&lines, group).violation().is_some()
    }

    #[test]
    fn a_dead_letter_is_a_violation_if_other_events_have_shown_the_real_fault() {
        assert!(is_violated("0+0+0+0+0"), "another process has succeeded");
        assert!(is_violated("012340000"), "all events have failed");
        assert!(!is_violated("0100200"), "these three events could be bad");
    }
}
