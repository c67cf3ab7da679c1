//! I30: an outage exhausts at most four new events and a batch's tail, and beside successes a failure counts.
//!
//! The leader sees results a little later than handlers end, and perhaps in another order. So these
//! checks apply only where the results are far enough apart to leave no doubt, and only to the time
//! since `from_us`, in which there was one leader and no fault.

use std::collections::BTreeSet;

use crate::check::group_model::{GroupModel, Results, Stage, Unsettled};

/// Longest time from the end of a handler until the leader knows its result.
pub(crate) const REPORT_US: u64 = 60_000;
/// Different events that must fail to open a breaker.
pub(crate) const OPENING_EVENTS: usize = 5;
/// The most events in a batch's tail, whose failures open no breaker.
const TAIL_EVENTS_MAX: usize = 32;

/// The end of the last success before a time.
fn last_success(results: &Results, before_us: u64) -> Option<u64> {
    results.successes_us.iter().rev().copied().find(|at_us| *at_us < before_us)
}

/// Whether enough of the events stored since `stored_us` have failed between these times.
fn can_open(results: &Results, stored_us: u64, from_us: u64, to_us: u64) -> bool {
    let errors = results.errors.iter().rev().skip_while(|(at_us, _)| *at_us > to_us);
    let mut events = BTreeSet::new();
    errors.take_while(|(at_us, _)| *at_us >= from_us).any(|(_, event)| {
        if results.stored_us.get(event).is_some_and(|at_us| *at_us >= stored_us) {
            events.insert(*event);
        }
        events.len() >= OPENING_EVENTS
    })
}

/// Whether a retry after a failure at `failed_us` certainly starts and counts at `now_us`: a success
/// has followed that failure, or too few events have failed to open the breaker.
pub(crate) fn lets_pass(
    results: &Results,
    failed_us: Option<u64>,
    from_us: u64,
    now_us: u64,
) -> bool {
    let success_us = last_success(results, now_us.saturating_sub(REPORT_US));
    let success_us = success_us.filter(|at_us| *at_us >= from_us);
    let follows_success =
        failed_us.zip(success_us).is_some_and(|(failed, success)| success > failed + REPORT_US);
    let closed_us = success_us.map_or(0, |at_us| at_us.saturating_sub(REPORT_US));
    follows_success || !can_open(results, 0, closed_us, u64::MAX)
}

/// Whether so many events like this one may have failed at a member that the leader prefers other members.
pub(crate) fn may_be_suspect(
    model: &GroupModel,
    event: &Unsettled,
    node: u32,
    from_us: u64,
    now_us: u64,
) -> bool {
    let results = model.member_results.get(&(event.breaker(), node));
    results.is_some_and(|results| !lets_pass(results, None, from_us, now_us))
}

/// Whether the failure of this attempt must use an attempt. `None` if the simulator cannot know.
pub(crate) fn must_count(
    model: &GroupModel,
    event: &Unsettled,
    attempt: u32,
    from_us: u64,
) -> Option<bool> {
    let results = model.results.get(&event.breaker())?;
    let mut failures = event.failures.iter().rev();
    let failure = failures.next().filter(|it| it.attempt == attempt && it.at_us >= from_us)?;
    if failure.is_wanted {
        return Some(false);
    }
    let previous_us = failures.next().filter(|it| !it.is_wanted).map(|it| it.at_us);
    if lets_pass(results, previous_us, from_us, failure.at_us) {
        return Some(true);
    }
    let failing_us = outage_start_us(results, from_us);
    // Older events open the breaker only if they are certainly too many for a tail.
    let mut backlog = model.unsettled.values().filter(|it| {
        it.breaker() == event.breaker()
            && it.stored_us + REPORT_US < failing_us
            && matches!(it.stage, Stage::Due { .. })
    });
    let stored_us = if backlog.nth(2 * TAIL_EVENTS_MAX).is_some() { 0 } else { failing_us };
    let is_open = can_open(results, stored_us, failing_us, failure.at_us.saturating_sub(REPORT_US));
    let is_new = event.failures.first().is_some_and(|first| first.at_us >= failing_us);
    (is_open && is_new && event.has_known_breaker()).then_some(false)
}

/// The time from which the leader has certainly seen only failures.
fn outage_start_us(results: &Results, from_us: u64) -> u64 {
    results.successes_us.last().map_or(0, |at_us| at_us + REPORT_US).max(from_us)
}

/// Checks the events that have first failed and used up their attempts since the last success.
pub(crate) fn check_exhausted(results: &Results, from_us: u64) -> Result<(), String> {
    let start_us = outage_start_us(results, from_us);
    let in_outage = results
        .exhausted
        .iter()
        .filter(|it| it.failures.first().is_some_and(|first| first.at_us >= start_us));
    let n_all = in_outage.clone().count();
    let n_new = in_outage.filter(|it| it.stored_us >= start_us).count();
    if n_new < OPENING_EVENTS && n_all < OPENING_EVENTS + TAIL_EVENTS_MAX {
        return Ok(());
    }
    Err(format!(
        "I30: an outage since {start_us} µs has made {n_all} dead letters, {n_new} of new events"
    ))
}
