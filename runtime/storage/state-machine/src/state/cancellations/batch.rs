//! Cancels events of one group, and announces them together.

use std::collections::BTreeMap;
use std::sync::Arc;

use tidings_types::answer::Answer;
use tidings_types::effect::Effect;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::acks::{Exception, ack_ranges};
use tidings_types::layout::cancellation::CancelledTimer;
use tidings_types::layout::row::RowTimer;
use tidings_types::limits::{ALL_CANCELLED_TIMERS_MAX, KEPT_CANCELLATION_BYTES_MAX};
use tidings_types::name::CredentialName;
use tidings_types::offset::{Offset, TopicOffset};

use crate::state::asks::pages::Update;
use crate::state::cancellations::table::Cancellation;
use crate::state::groups::table::{Groups, group_mut};
use crate::state::requests::table::Asker;
use crate::state::steps::table::Cancelling;
use crate::state::{StateMachine, requests};

/// An event to cancel.
pub(super) struct Target {
    pub(super) event: TopicOffset,
    pub(super) key_hash: u64,
    pub(super) timer: Option<CancelledTimer>,
}

impl Target {
    fn row_timer(&self) -> Option<&RowTimer> {
        self.timer.as_ref().map(|it| &it.timer)
    }
}

/// The events that one command cancels in one group. They share their effects, so none starts when another is settled.
pub(super) struct Batch {
    group: GroupId,
    by: Option<CredentialName>,
    settled: Vec<TopicOffset>,
    cancelling: Vec<TopicOffset>,
    /// The settled events that were cancelling.
    completed: Vec<TopicOffset>,
    timers: Vec<CancelledTimer>,
}

impl Batch {
    pub(super) const fn new(group: GroupId, by: Option<CredentialName>) -> Self {
        Self {
            group,
            by,
            settled: Vec::new(),
            cancelling: Vec::new(),
            completed: Vec::new(),
            timers: Vec::new(),
        }
    }

    /// Settles an event, or marks it as cancelling if it has steps.
    pub(super) fn cancel(&mut self, state: &mut StateMachine, target: Target) {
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

    pub(super) fn settle(&mut self, state: &mut StateMachine, target: Target) {
        let event = target.event;
        let found = group_mut(&mut state.groups, self.group).expect("it has the event");
        let mut record = self.record(&target, state.wall_ms);
        if found.steps.is_cancelling(event) {
            let first_caller = found.cancellations.take_pending(event);
            record.by = record.by.or(first_caller);
            self.completed.push(event);
        }
        found.steps.end(event, &mut state.quota);
        found.settle_unhandled(event, Exception::Cancelled, &mut state.quota);
        found.note_cancelled(event, target.key_hash, target.row_timer());
        found.cancellations.add(record);
        self.settled.push(event);
        self.timers.extend(target.timer);
    }

    /// Marks a handled event as cancelled, because requests of its asks are, and answers its ticket.
    pub(super) fn close_asker(
        &self,
        state: &mut StateMachine,
        target: &Target,
        effects: &mut Vec<Effect>,
    ) {
        let found = group_mut(&mut state.groups, self.group).expect("it has the event");
        found.note_cancelled(target.event, target.key_hash, target.row_timer());
        let mut record = self.record(target, state.wall_ms);
        let first_caller = found.cancellations.take_pending(target.event);
        record.by = record.by.or(first_caller);
        found.cancellations.add(record);
        if state.requests.get(target.event).is_some_and(|it| it.group == self.group) {
            requests::close_request(state, target.event, Answer::Cancelled, effects);
        } else if let Some((page, asked)) = state.asks.pages.of_request(target.event)
            && asked == self.group
        {
            state.asks.pages.defer(page, Update::Cancelled(target.event), state.wall_ms);
        }
    }

    /// Notes that a handled event is cancelled as soon as one of the cancelling requests below it is.
    pub(super) fn defer_asker(&self, state: &mut StateMachine, target: &Target) {
        let found = group_mut(&mut state.groups, self.group).expect("it has the event");
        if found.cancellations.pending().all(|it| it.event != target.event) {
            let record = self.record(target, state.wall_ms);
            found.cancellations.add(Cancellation { is_pending: true, ..record });
        }
    }

    fn record(&self, target: &Target, cancelled_ms: u64) -> Cancellation {
        let &Target { event, key_hash, .. } = target;
        let by = self.by.clone();
        Cancellation { event, cancelled_ms, by, key_hash, is_pending: false }
    }

    pub(super) fn finish(self, state: &mut StateMachine, effects: &mut Vec<Effect>) {
        let Self { group, settled, cancelling, completed, timers, .. } = self;
        for request in completed {
            close_deferred_askers(state, group, request, effects);
        }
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

/// Cancels the [deferred](Batch::defer_asker) events above a request that is about to be answered as cancelled.
fn close_deferred_askers(
    state: &mut StateMachine,
    group: GroupId,
    request: TopicOffset,
    effects: &mut Vec<Effect>,
) {
    let mut next = deferred_asker(state, group, request);
    while let Some((group, target)) = next {
        // Closing removes the request that links to the next asker, which also ends any cycle.
        next = deferred_asker(state, group, target.event);
        Batch::new(group, None).close_asker(state, &target, effects);
    }
}

/// The event that awaits this request's answer, and its group, if its cancellation is deferred.
fn deferred_asker(
    state: &StateMachine,
    group: GroupId,
    request: TopicOffset,
) -> Option<(GroupId, Target)> {
    let request = state.requests.get(request).filter(|it| it.group == group)?;
    let Asker::Ask { ask, .. } = request.asker else { return None };
    let ask = state.asks.get(ask).filter(|ask| ask.late.is_none())?;
    let mut pending = state.groups.get(&ask.group)?.cancellations.pending();
    let record = pending.find(|it| Some(it.event) == ask.origin && it.key_hash == ask.key.hash)?;
    Some((ask.group, Target { event: record.event, key_hash: record.key_hash, timer: None }))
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
