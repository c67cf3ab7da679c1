//! Steps: opens, records and ends them.
//!
//! ```text
//!   RecordStep ──▶ step table ──AddDeadLetter──▶ row of the dead letter
//!                    │    ▲                           │
//!                    │    └──────── Redrive ──────────┘
//!                    └──▶ ended, when the event is settled in any other way
//! ```
//!
//! Invariant: between two sections, only unsettled and redriven events have steps. An erasure settles the events of its
//! keys, so it ends their steps, and a late record is refused.

pub(crate) mod queries;
#[cfg(test)]
mod steps_test;
pub(crate) mod table;

use std::ops::Range;

use tidings_types::effect::{CommandReply, Effect, Refused};
use tidings_types::id::GroupId;
use tidings_types::offset::TopicOffset;
use tidings_types::step::{StepRecord, StepResult};

use crate::state::StateMachine;
use crate::state::groups::table::group_mut;

/// Applies [`Command::RecordStep`](tidings_types::layout::command::Command::RecordStep).
pub(crate) fn record_step(
    state: &mut StateMachine,
    record: StepRecord,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    if let Some(reply) = state.steps().check(&record)? {
        return Ok(reply);
    }
    let StepRecord { group, event, key_hash, step, .. } = record;
    let found = group_mut(&mut state.groups, group)?;
    if matches!(step.result, StepResult::Running { is_after_failure: true }) {
        found.steps.mark_failures_handled(event);
    }
    if step.result == StepResult::Cancelled {
        found.steps.note_cancellation_seen(event);
    }
    let is_progress = step.result.is_finished();
    found.steps.add(event, key_hash, step, &mut state.quota);
    if is_progress
        && let Some(failures) = found.renew_attempts(event, state.ts_ms, &mut state.quota)
    {
        effects.push(Effect::AttemptsRenewed { group, event, failures });
    }
    Ok(CommandReply::StepRecorded { earlier: None })
}

/// Ends the steps of events that a group has just settled.
pub(crate) fn end_steps(
    state: &mut StateMachine,
    group: GroupId,
    events: Range<TopicOffset>,
    is_dead: bool,
    effects: &mut Vec<Effect>,
) {
    if state.quota.step_bytes() == 0 {
        return;
    }
    let Ok(found) = group_mut(&mut state.groups, group) else { return };
    for event in found.steps.events_in(events) {
        // A move settles the placeholder of a dead letter, and redrives it in the same command.
        if found.dead_letters.is_redriven(event.topic, event.offset) {
            continue;
        }
        // A success outruns the cancellation, unless the handler saw it. A replay would then do the cancelled work.
        if !is_dead
            && found.steps.is_cancelling(event)
            && found.steps.of(event).iter().all(|step| step.result != StepResult::Cancelled)
            && let Some(subscription) = found.subscriptions.get_mut(&event.topic)
        {
            subscription.marks.clear_cancelled(event.offset);
        }
        let steps = found.take_steps(event, &mut state.quota).into();
        effects.push(Effect::StepsEnded { group, event, steps });
    }
}
