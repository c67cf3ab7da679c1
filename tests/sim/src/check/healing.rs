//! I34: a broken member makes no good event a dead letter, and soon gets only probes.
//! I35: when a member works again or an outage ends, the failed events go on.
//!
//! These checks apply to runs in which handlers fail for no other reason, and one member is never broken.

use std::ops::Range;

use crate::check::breakers::{OPENING_EVENTS, REPORT_US};
use crate::check::group_model::{GroupModel, Results, Stage, Unsettled};
use crate::workload::KEYLESS;

/// The shortest pause between two probes, on the fastest clock.
const PROBE_PAUSE_US: u64 = 850_000;
/// The longest time from a delivery until its handler starts.
const START_US: u64 = 100_000;
/// The time within which a group must resume. It covers a back-off, a probe, and the retries of the other events.
const RESUME_US: u64 = 10_000_000;
/// The longest time that a failing handler runs in an outage.
const FAILING_US: u64 = 10_000;

/// Checks an event that has become a dead letter. I30 limits the dead letters of an outage.
pub(crate) fn check_dead_letter(event: &Unsettled, outage_us: &Range<u64>) -> Result<(), String> {
    let outage_us = outage_us.start..outage_us.end + FAILING_US;
    let was_in_outage = event.failures.iter().any(|failure| outage_us.contains(&failure.at_us));
    // A stateful group refuses an event without a key, and runs no handler for it.
    if was_in_outage || (event.key >= KEYLESS && event.failures.is_empty()) {
        return Ok(());
    }
    Err(format!("I34: a good event has become a dead letter: {event:?}"))
}

/// Checks the start of an attempt at a member with these results. Returns whether it must be a probe.
pub(crate) fn check_probe(results: &Results, now_us: u64) -> Result<bool, String> {
    let (Some(ejected_us), Some(&(failed_us, _))) = (ejected_us(results), results.errors.last())
    else {
        return Ok(false);
    };
    if results.started_us < ejected_us + START_US {
        return Ok(false);
    }
    if now_us < results.started_us + PROBE_PAUSE_US {
        return Err(format!(
            "I34: a member that is known to be broken since {ejected_us} µs, and has failed at {failed_us} µs, \
             gets more than probes"
        ));
    }
    Ok(true)
}

/// The time from which a member is certainly ejected. From this time on the leader knows: five events have failed at
/// the member since its last success, they have succeeded elsewhere, and the member has failed again.
fn ejected_us(results: &Results) -> Option<u64> {
    let from_us = results.successes_us.last().map_or(0, |at_us| at_us + REPORT_US);
    let mut refuted = results.refuted_us.iter().filter(|(failed_us, _)| *failed_us >= from_us);
    let &(_, refuted_us) = refuted.nth(OPENING_EVENTS - 1)?;
    let (failed_us, _) =
        results.errors.iter().find(|(at_us, _)| *at_us > refuted_us + REPORT_US)?;
    Some(failed_us + REPORT_US)
}

/// Checks that no failed event still waits long after `healed_us`. Returns the number of waiting events.
pub(crate) fn check_resumed(
    model: &GroupModel,
    healed_us: u64,
    now_us: u64,
) -> Result<u64, String> {
    let is_waiting = |event: &&Unsettled| {
        now_us > healed_us
            && !event.failures.is_empty()
            && matches!(event.stage, Stage::Due { .. } | Stage::GivenUp)
    };
    let mut waiting = model.unsettled.values().filter(is_waiting).peekable();
    match waiting.peek() {
        Some(event) if now_us > healed_us + RESUME_US => {
            Err(format!("I35: all handlers work since {healed_us} µs, and {event:?} still waits"))
        }
        _ => Ok(waiting.count() as u64),
    }
}
