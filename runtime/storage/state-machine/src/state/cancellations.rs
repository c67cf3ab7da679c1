//! Cancellations: the commands that cancel events, and that declare which events can be cancelled.
//!
//! ```text
//!   open ── without steps, or forced ──────────────────────────────▶ cancelled
//!     └── with steps ──▶ cancelling ── compensated, or forced ─────────┘
//!                           ├── success ──▶ handled
//!                           └── any other failure ──▶ retried, paused or dead-lettered, and still cancelling
//! ```

mod batch;
#[cfg(test)]
mod cancellations_test;
mod propagation;
pub(crate) mod queries;
pub(crate) mod table;

use std::sync::Arc;

use bytes::Bytes;
use tidings_types::effect::{CommandReply, Effect, Refused};
use tidings_types::erasure::ErasureScope;
use tidings_types::filter::EventFilters;
use tidings_types::id::GroupId;
use tidings_types::layout::cancellation::{
    CancelCounts, CancelEvents, CancelledEvent, CancelledTimer,
};
use tidings_types::layout::records::{Event, Records};
use tidings_types::limits::{ALL_TYPES_MAX, GROUP_TYPES_MAX, KEY_BYTES_MAX, TIMER_NAME_BYTES_MAX};
use tidings_types::offset::{Offset, TopicOffset};
use tidings_types::timer::timer_of;
use tidings_types::workflow::DeclaredWorkflow;

use crate::state::StateMachine;
use crate::state::cancellations::batch::{Batch, Target};
use crate::state::groups::table::group_mut;

/// The deferred events of one command whose spilled asks are loaded together.
const PREFETCHED_EVENTS: u32 = 32;

/// Cancels the events that are still open, or that wait for their asks.
///
/// # Errors
/// If the group does not exist, or a timer is malformed.
pub(crate) fn cancel(
    state: &mut StateMachine,
    command: CancelEvents,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    let CancelEvents { group, by, is_forced, key_hash, timer_key, events } = command;
    let timer_topic = group_mut(&mut state.groups, group)?.timer_topic(&state.topics);
    let is_malformed = |it: &CancelledEvent| {
        it.timer.as_ref().is_some_and(|timer| {
            Some(it.event.topic) != timer_topic
                || !(1..=KEY_BYTES_MAX).contains(&timer_key.len())
                || timer.name.len() > TIMER_NAME_BYTES_MAX
        })
    };
    if events.iter().any(is_malformed) {
        return Err(Refused::Malformed);
    }
    let mut counts = CancelCounts::default();
    let mut batch = Batch::new(group, by.clone());
    for CancelledEvent { event, is_running, timer } in events {
        let waits =
            counts.n_deferred < PREFETCHED_EVENTS && propagation::wake_pages(state, group, event);
        if waits || counts.n_deferred > 0 {
            counts.n_deferred += 1;
            continue;
        }
        let TopicOffset { topic, offset } = event;
        let timer = timer.map(|it| CancelledTimer { topic, key: timer_key.clone(), timer: *it });
        let target = Target { event, key_hash, timer };
        if state.cancellations().awaits_asks(group, event) {
            propagation::cancel_asks(state, group, target, by.as_ref(), &mut counts, effects);
            continue;
        }
        let found = group_mut(&mut state.groups, group).expect("just found");
        if found.check_open(topic, offset, &state.topics).is_err() {
            counts.n_events += u32::from(state.cancellations().of_event(group, event).is_some());
            continue;
        }
        if is_forced {
            batch.settle(state, target);
        } else {
            batch.cancel(state, target);
        }
        counts.n_events += 1;
        counts.n_cancelling += u32::from(state.cancellations().is_cancelling(group, event));
        counts.n_may_continue += u32::from(state.cancellations().may_continue(group, event));
        counts.was_running |= is_running;
    }
    batch.finish(state, effects);
    Ok(CommandReply::Cancelled(counts))
}

/// Settles an open event that was cancelled earlier, and has nothing left to compensate.
pub(crate) fn complete(
    state: &mut StateMachine,
    group: GroupId,
    position: TopicOffset,
    event: &Event,
    effects: &mut Vec<Effect>,
) {
    let found = group_mut(&mut state.groups, group).expect("it has the event");
    let topic = position.topic;
    let is_timer = found.timer_topic(&state.topics) == Some(topic);
    let timer = timer_of(event).filter(|_| is_timer);
    let timer = timer.map(|timer| CancelledTimer {
        topic,
        key: Bytes::copy_from_slice(event.key()),
        timer,
    });
    let mut batch = Batch::new(group, found.cancellations.take_pending(position));
    batch.settle(state, Target { event: position, key_hash: event.key_hash, timer });
    batch.finish(state, effects);
}

/// Cancels the timers, just appended from `first` on, that were cancelled before a replay set them again.
pub(crate) fn cancel_repeated_timers(
    state: &mut StateMachine,
    group: GroupId,
    records: &Records,
    first: Offset,
    effects: &mut Vec<Effect>,
) {
    let subscription = state.groups.get(&group).and_then(|it| it.subscriptions.get(&records.topic));
    let Some(subscription) = subscription.filter(|it| it.marks.has_cancelled_timers()) else {
        return;
    };
    let fired = (0..).zip(records.events().flatten());
    let repeated: Vec<_> =
        fired.filter(|(_, event)| subscription.marks.repeats_cancelled_timer(event)).collect();
    for (n_before, event) in repeated {
        complete(
            state,
            group,
            TopicOffset::new(records.topic, first.plus(n_before)),
            &event,
            effects,
        );
    }
}

/// Notes which handlers of a service are cancellable, and which belong to workflows.
///
/// # Errors
/// If the group does not exist, or the workflows have too many event types.
pub(crate) fn declare(
    state: &mut StateMachine,
    group: GroupId,
    handled: &EventFilters,
    cancellable: &EventFilters,
    workflows: &[DeclaredWorkflow],
) -> Result<CommandReply, Refused> {
    let others = state.groups.iter().filter(|&(&id, _)| id != group);
    let n_elsewhere: usize = others.map(|(_, it)| it.workflows.n_filters()).sum();
    let found = group_mut(&mut state.groups, group)?;
    let workflows = found.workflows.after(&found.filters, handled, workflows);
    if workflows.n_filters() > GROUP_TYPES_MAX.min(ALL_TYPES_MAX.saturating_sub(n_elsewhere)) {
        return Err(Refused::TooManyTypes);
    }
    found.workflows = workflows;
    for filter in handled.iter() {
        found.cancellations.set_cancellable(filter, cancellable.position(filter).is_some());
    }
    found.cancellations.keep_cancellable(&found.filters);
    // Other groups may have forgotten filters since their last declaration.
    let n_all: usize = state.groups.values().map(|it| it.cancellations.n_cancellable()).sum();
    if n_all > ALL_TYPES_MAX {
        for found in state.groups.values_mut().map(Arc::make_mut) {
            found.cancellations.keep_cancellable(&found.filters);
        }
    }
    Ok(CommandReply::Done)
}

/// Drops all that the groups remember of the cancellations of erased keys.
pub(crate) fn erase(state: &mut StateMachine, scope: &ErasureScope) {
    for found in state.groups.values_mut().filter(|it| !it.cancellations.is_empty()) {
        Arc::make_mut(found).cancellations.erase(scope);
    }
}
