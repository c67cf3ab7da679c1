//! Statistics of a run.

use serde::Serialize;

use crate::facts::{CallResult, Facts, Source};
use crate::history::{HandlerOutcome, HistoryEvent, Installed};

/// A fault and an acknowledged publish overlap if the publish was in flight within this time of the
/// fault.
const NEAR_US: u64 = 500_000;

/// Counts of a history. All except `faults_*`, `calls` and `duplicates_bound` count events or
/// handlings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct HistoryStats {
    /// Publish calls.
    pub calls: u64,
    /// Events whose publish succeeded.
    pub acknowledged: u64,
    /// Events whose publish had no conclusive result.
    pub unknown: u64,
    /// The number of `unknown` events that were found in the log.
    pub unknown_stored: u64,
    /// The number of `unknown` events that are not in the log.
    pub unknown_not_stored: u64,
    /// Events whose publish was refused.
    pub refused: u64,
    /// Events that the run did not publish itself: those of a user's load, of handlers and of timers.
    pub from_programs: u64,
    /// Handlings that started.
    pub delivered: u64,
    /// The number of `delivered` events that the group had started before.
    pub redelivered: u64,
    /// Events that a group has no handler for, once for each group. They are not `delivered`.
    pub ignored: u64,
    /// Attempts that failed.
    pub failed_attempts: u64,
    /// Handlings without an observed end, because their worker or process ended first.
    pub lost_attempts: u64,
    /// Dead letters.
    pub dead_letters: u64,
    /// Acknowledged events that are missing in a node's log or in a group at the end.
    pub missing: u64,
    /// Handlings that started before an earlier event of the same key was settled.
    pub out_of_order: u64,
    /// Handlings beyond the first handling per event and group, except for retries of failed
    /// attempts.
    pub duplicates: u64,
    /// Upper bound of the duplicates: events in flight at each crash, and events taken from removed
    /// members.
    pub duplicates_bound: u64,
    /// Handlers that started with an old fencing token, after a suspension or the loss of a lease.
    pub late_starts: u64,
    /// Faults that took effect.
    pub faults_installed: u64,
    /// The number of `faults_installed` that had an acknowledged publish in flight within half a
    /// second. If only programs publish, a delivery counts instead.
    pub faults_overlapped: u64,
    /// Faults that were skipped or whose effect is unknown.
    pub faults_skipped: u64,
}

impl HistoryStats {
    /// Whether all events come from programs, so that the history has no acknowledgements.
    pub const fn has_only_programs(&self) -> bool {
        self.calls == 0 && self.from_programs > 0
    }

    /// What the `faults_overlapped` have overlapped, as a phrase.
    pub const fn activity(&self) -> &'static str {
        if self.has_only_programs() { "a delivery" } else { "an acknowledged publish" }
    }

    /// Computes all counts except the counts that the invariants add: missing, out of order,
    /// duplicates' bound.
    pub(crate) fn of(facts: &Facts<'_>) -> Self {
        let calls = facts.calls.iter().filter(|call| call.is_of_run()).count() as u64;
        let mut stats = Self { calls, late_starts: facts.n_late_starts, ..Self::default() };
        for sent in facts.sent.iter().filter(|sent| sent.call.is_some()) {
            if facts.call_of_programs(sent).is_some() {
                stats.from_programs += 1;
            } else if sent.acked.is_some() {
                stats.acknowledged += 1;
            } else if sent.n_refused == sent.n_calls {
                stats.refused += 1;
            } else {
                stats.unknown += 1;
                let place = sent.place.and_then(|place| {
                    facts.topics.get(sent.topic).and_then(|topic| topic.offset_facts.get(place))
                });
                let is_stored = place.is_some_and(|place| place.source == Source::Log);
                stats.unknown_stored += u64::from(is_stored);
                stats.unknown_not_stored += u64::from(!is_stored);
            }
        }
        for handling in &facts.handlings {
            stats.delivered += 1;
            stats.redelivered += u64::from(handling.prev.is_some());
            match handling.end {
                Some((_, HandlerOutcome::Done)) => {}
                Some((_, HandlerOutcome::Again | HandlerOutcome::Dead)) => {
                    stats.failed_attempts += 1
                }
                Some((_, HandlerOutcome::Lost)) | None => stats.lost_attempts += 1,
            }
        }
        let slots = facts.subscriptions.iter().flat_map(|subscription| &subscription.event_facts);
        stats.ignored = slots.clone().filter(|slot| slot.is_ignored).count() as u64;
        stats.dead_letters = slots.filter(|slot| slot.dead_letter.is_some()).count() as u64;
        stats.faults(facts);
        stats
    }

    fn faults(&mut self, facts: &Facts<'_>) {
        let at_us = |line: usize| facts.lines.get(line).map_or(0, |line| line.at_us);
        let told = |call: &crate::facts::Call<'_>| match call.result {
            CallResult::Stored { line, .. } => Some((at_us(call.line), at_us(line))),
            _ => None,
        };
        let mut acked: Vec<(u64, u64)> = facts.calls.iter().filter_map(told).collect();
        if self.has_only_programs() {
            acked.extend(facts.handlings.iter().map(|it| (at_us(it.line), at_us(it.line))));
        }
        acked.sort_unstable();
        // From here on: the time at which the last of all calls up to this call had its result.
        let mut latest = 0;
        for (_, told) in &mut acked {
            latest = latest.max(*told);
            *told = latest;
        }
        for line in facts.lines {
            let HistoryEvent::Fault { installed, .. } = &line.seen else { continue };
            if *installed != Installed::Yes {
                self.faults_skipped += 1;
                continue;
            }
            self.faults_installed += 1;
            let until = line.at_us.saturating_add(NEAR_US);
            let n_called = acked.partition_point(|(called, _)| *called <= until);
            let told = n_called.checked_sub(1).and_then(|idx| acked.get(idx));
            let from = line.at_us.saturating_sub(NEAR_US);
            self.faults_overlapped += u64::from(told.is_some_and(|(_, told)| *told >= from));
        }
    }
}
