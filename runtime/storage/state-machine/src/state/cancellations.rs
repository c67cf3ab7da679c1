//! Cancellations: the commands that cancel events, and that declare which events can be cancelled.
//!
//! ```text
//!   open ── without steps, or forced ──────────────────────────────▶ cancelled
//!     └── with steps ──▶ cancelling ── fatal error, or forced ─────────┘
//!                           ├── success ──▶ handled
//!                           └── any other failure ──▶ retried, paused or dead-lettered, and still cancelling
//! ```

#[cfg(test)]
mod cancellations_test;
pub(crate) mod queries;
pub(crate) mod table;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use tidings_types::answer::Answer;
use tidings_types::effect::{CommandReply, Effect, Refused};
use tidings_types::erasure::ErasureScope;
use tidings_types::filter::EventFilters;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::acks::{Exception, ack_ranges};
use tidings_types::layout::cancellation::{
    CancelCounts, CancelEvents, CancelledEvent, CancelledTimer,
};
use tidings_types::layout::records::{Event, Records};
use tidings_types::layout::row::RowTimer;
use tidings_types::limits::{
    ALL_CANCELLED_TIMERS_MAX, ALL_TYPES_MAX, KEPT_CANCELLATION_BYTES_MAX, KEY_BYTES_MAX,
    TIMER_NAME_BYTES_MAX,
};
use tidings_types::name::CredentialName;
use tidings_types::offset::{Offset, TopicOffset};
use tidings_types::timer::timer_of;

use crate::state::cancellations::table::Cancellation;
use crate::state::groups::table::{Groups, group_mut};
use crate::state::steps::table::Cancelling;
use crate::state::topics::table::Topics;
use crate::state::{StateMachine, requests};

/// Cancels the events that are still open.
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
    let mut batch = Batch::new(group, by);
    for CancelledEvent { event, is_running, timer } in events {
        let TopicOffset { topic, offset } = event;
        let found = group_mut(&mut state.groups, group).expect("just found");
        if found.check_open(topic, offset, &state.topics).is_err() {
            counts.n_events += u32::from(state.cancellations().of_event(group, event).is_some());
            continue;
        }
        let timer = timer.map(|it| CancelledTimer { topic, key: timer_key.clone(), timer: *it });
        let target = Target { event, key_hash, timer };
        if is_forced {
            batch.settle(state, target);
        } else {
            batch.cancel(state, target);
        }
        counts.n_events += 1;
        counts.n_cancelling += u32::from(state.cancellations().is_cancelling(group, event));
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

/// Notes which handlers of a service are cancellable.
///
/// # Errors
/// If the group does not exist.
pub(crate) fn declare(
    state: &mut StateMachine,
    group: GroupId,
    handled: &EventFilters,
    cancellable: &EventFilters,
) -> Result<CommandReply, Refused> {
    let found = group_mut(&mut state.groups, group)?;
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

/// Drops the steps of the cancelled events that retention has deleted, because their results are data of these events.
pub(crate) fn trim(groups: &mut Groups, topics: &Topics) {
    let has_expired = |it: &Cancellation| !it.steps.is_empty() && is_trimmed(it.event, topics);
    for found in groups.values_mut().filter(|it| it.cancellations.latest().any(has_expired)) {
        Arc::make_mut(found).cancellations.forget_steps(has_expired);
    }
}

/// An open event to cancel.
struct Target {
    event: TopicOffset,
    key_hash: u64,
    timer: Option<CancelledTimer>,
}

impl Target {
    fn row_timer(&self) -> Option<&RowTimer> {
        self.timer.as_ref().map(|it| &it.timer)
    }
}

/// The events that one command cancels in one group. They share their effects, so none starts when another is settled.
struct Batch {
    group: GroupId,
    by: Option<CredentialName>,
    settled: Vec<TopicOffset>,
    cancelling: Vec<TopicOffset>,
    timers: Vec<CancelledTimer>,
}

impl Batch {
    const fn new(group: GroupId, by: Option<CredentialName>) -> Self {
        Self { group, by, settled: Vec::new(), cancelling: Vec::new(), timers: Vec::new() }
    }

    /// Settles an event, or marks it as cancelling if it has steps.
    fn cancel(&mut self, state: &mut StateMachine, target: Target) {
        let event = target.event;
        let found = group_mut(&mut state.groups, self.group).expect("it has the event");
        if found.steps.of(event).is_empty() {
            self.settle(state, target);
        } else if !found.steps.is_cancelling(event) {
            found.steps.set_cancelling(event, Cancelling::Unseen);
            found.note_cancelled(event, target.key_hash, target.row_timer());
            let record = self.record(&target, state.wall_ms);
            found.cancellations.add(Cancellation { is_pending: true, ..record });
            self.cancelling.push(event);
        }
    }

    fn settle(&mut self, state: &mut StateMachine, target: Target) {
        let event = target.event;
        let found = group_mut(&mut state.groups, self.group).expect("it has the event");
        let mut steps = found.take_steps(event, &mut state.quota);
        // A redriven event can be older than its topic's retention.
        if is_trimmed(event, &state.topics) {
            steps = Vec::new();
        }
        found.settle_unhandled(event, Exception::Cancelled, &mut state.quota);
        found.note_cancelled(event, target.key_hash, target.row_timer());
        found.cancellations.add(Cancellation { steps, ..self.record(&target, state.wall_ms) });
        self.settled.push(event);
        self.timers.extend(target.timer);
    }

    fn record(&self, target: &Target, cancelled_ms: u64) -> Cancellation {
        let &Target { event, key_hash, .. } = target;
        let by = self.by.clone();
        Cancellation { event, cancelled_ms, by, key_hash, steps: Vec::new(), is_pending: false }
    }

    fn finish(self, state: &mut StateMachine, effects: &mut Vec<Effect>) {
        let Self { group, settled, cancelling, timers, .. } = self;
        shrink_records(&mut state.groups);
        if !settled.is_empty() {
            keep_timers(&mut state.groups, group, &timers);
            announce(state, group, settled, timers, effects);
        }
        if cancelling.is_empty() {
            return;
        }
        effects.push(Effect::Cancelling { group, events: cancelling.clone() });
        let found = group_mut(&mut state.groups, group).expect("it has the events");
        for TopicOffset { topic, offset } in cancelling {
            if found.retry_now(topic, offset) {
                effects.push(Effect::RetryNow { group, topic, offset });
            }
        }
    }
}

fn is_trimmed(event: TopicOffset, topics: &Topics) -> bool {
    topics.get(event.topic).is_some_and(|topic| event.offset < topic.start)
}

/// Keeps timers for the next leader, as far as there is capacity. The present leader gets all of them as an effect.
fn keep_timers(groups: &mut Groups, group: GroupId, timers: &[CancelledTimer]) {
    if timers.is_empty() {
        return;
    }
    let n_kept: usize = groups.values().map(|it| it.cancellations.timers.len()).sum();
    let fitting = timers.iter().take(ALL_CANCELLED_TIMERS_MAX.saturating_sub(n_kept));
    group_mut(groups, group).expect("just found").cancellations.timers.extend(fitting.cloned());
}

/// Keeps the records of all groups within their limit. The group with the largest records loses its oldest ones, so no
/// group can displace the records of a more modest group.
fn shrink_records(groups: &mut Groups) {
    loop {
        let all_bytes: usize = groups.values().map(|it| it.cancellations.n_bytes()).sum();
        let excess_bytes = all_bytes.saturating_sub(KEPT_CANCELLATION_BYTES_MAX);
        if excess_bytes == 0 {
            return;
        }
        let largest = groups.values_mut().max_by_key(|it| it.cancellations.n_bytes());
        let records = &mut Arc::make_mut(largest.expect("some group has records")).cancellations;
        let n_bytes = records.n_bytes();
        records.shrink_to(n_bytes.saturating_sub(excess_bytes).max(n_bytes / 2));
    }
}

/// Appends the effects of events that were just cancelled, and answers their requests.
fn announce(
    state: &mut StateMachine,
    group: GroupId,
    events: Vec<TopicOffset>,
    timers: Vec<CancelledTimer>,
    effects: &mut Vec<Effect>,
) {
    let mut by_topic: BTreeMap<TopicId, Vec<Offset>> = BTreeMap::new();
    for &TopicOffset { topic, offset } in &events {
        by_topic.entry(topic).or_default().push(offset);
    }
    effects.push(Effect::Cancelled { group, events, timers });
    for (topic, mut offsets) in by_topic {
        for range in ack_ranges(&mut offsets) {
            effects.push(Effect::Settled { group, topic, range, dead: false });
            let offsets = range.start..range.start.plus(range.len.into());
            requests::answer_settled(state, group, topic, offsets, &Answer::Cancelled, effects);
        }
    }
}
