//! Queries about cancelled and cancellable events.

use std::collections::BTreeSet;

use tidings_types::filter::EventFilters;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::name::GroupName;
use tidings_types::offset::TopicOffset;
use tidings_types::step::StepResult;
use tidings_types::workflow::DeclaredWorkflow;

use crate::state::StateMachine;
use crate::state::cancellations::table::{CancellableHandlers, Cancellation};
use crate::state::steps::table::Cancelling;

/// Queries about cancelled and cancellable events.
#[derive(Clone, Copy, Debug)]
pub struct CancellationQueries<'a> {
    state: &'a StateMachine,
}

impl StateMachine {
    pub const fn cancellations(&self) -> CancellationQueries<'_> {
        CancellationQueries { state: self }
    }
}

impl<'a> CancellationQueries<'a> {
    /// Whether an event is cancelled, and stays unsettled until its handler has compensated.
    pub fn is_cancelling(self, group: GroupId, event: TopicOffset) -> bool {
        self.state.groups.get(&group).is_some_and(|found| found.steps.is_cancelling(event))
    }

    /// Whether a fatal error would now settle an event as cancelled, instead of as a dead letter.
    pub fn has_compensated(self, group: GroupId, event: TopicOffset) -> bool {
        self.state.groups.get(&group).is_some_and(|found| found.steps.has_compensated(event))
    }

    /// Whether a cancelling event's handler may never see the cancellation, because it sees a step failure first.
    pub(crate) fn may_continue(self, group: GroupId, event: TopicOffset) -> bool {
        let steps = self.state.steps().of_event(group, event);
        self.is_cancelling(group, event)
            && steps.iter().any(|step| matches!(step.result, StepResult::Failed(_)))
            && steps.iter().all(|step| step.result != StepResult::Cancelled)
    }

    /// Each group's events that have been cancelling since this wall time or longer, as far as their records are kept.
    pub fn cancelling_since(
        self,
        wall_ms: u64,
    ) -> impl Iterator<Item = (&'a GroupName, BTreeSet<TopicOffset>)> {
        self.state.groups.values().map(move |found| {
            let old = found.cancellations.pending().filter(|it| it.cancelled_ms <= wall_ms);
            let events = old.map(|it| it.event).filter(|&event| found.steps.is_cancelling(event));
            (&found.name, events.collect())
        })
    }

    /// The first redriven event from `from` on that is cancelling.
    pub fn first_redriven(self, group: GroupId, from: TopicOffset) -> Option<TopicOffset> {
        let found = self.state.groups.get(&group)?;
        let events = TopicOffset::range(from.topic, from.offset..self.state.topics.end(from.topic));
        found.steps.events_in(events).into_iter().find(|&event| {
            found.steps.is_cancelling(event)
                && found.dead_letters.is_redriven(event.topic, event.offset)
        })
    }

    /// Whether an event is cancelling, and its running attempt may have started before the cancellation.
    pub fn is_unseen(self, group: GroupId, event: TopicOffset) -> bool {
        let stage = self.state.groups.get(&group).and_then(|found| found.steps.cancelling(event));
        stage == Some(Cancelling::Unseen)
    }

    /// The record of a cancelled event, while it is among the latest ones of its group.
    pub fn of_event(self, group: GroupId, event: TopicOffset) -> Option<&'a Cancellation> {
        self.of_group(group).find(|it| it.event == event)
    }

    /// Whether a handled event waits for asks, and is not cancelled yet. Asks after a cancellation are its compensation.
    pub fn awaits_asks(self, group: GroupId, event: TopicOffset) -> bool {
        let found = self.state.groups.get(&group).and_then(|it| it.subscriptions.get(&event.topic));
        found.is_some_and(|it| {
            it.cursor().is_acked(event.offset) && !it.marks.is_cancelled(event.offset)
        }) && (self.state.asks.of_origin(group, event).next().is_some()
            || self.state.asks.pages.of_origin(group, event).next().is_some())
    }

    /// The events of a key that [wait for asks](Self::awaits_asks) in memory.
    pub fn awaiting_asks(self, group: GroupId, key_hash: u64) -> BTreeSet<TopicOffset> {
        let asks =
            self.state.asks.cancellable().filter(|it| it.group == group && it.key.hash == key_hash);
        asks.filter_map(|ask| ask.origin).filter(|&event| self.awaits_asks(group, event)).collect()
    }

    /// Whether a cancellation may settle requests of this topic and type. It never settles a workflow's events.
    pub(crate) fn is_cancellable(self, group: GroupId, topic: TopicId, event_type: &str) -> bool {
        let found = self.state.groups.get(&group).filter(|it| it.cancellations.n_cancellable() > 0);
        let Some(found) = found else { return false };
        let topic = self.state.topic_name(topic).map_or("", |name| name.shown());
        found.filters.find(topic, event_type).is_some_and(|it| {
            found.cancellations.is_cancellable(it) && !found.workflows.contains(it)
        })
    }

    /// The latest cancellations of a group, the newest first.
    pub fn of_group(self, group: GroupId) -> impl Iterator<Item = &'a Cancellation> {
        self.state.groups.get(&group).into_iter().flat_map(|found| found.cancellations.latest())
    }

    /// The handlers that decide what publishers may cancel in a group; `None` if the group does not exist.
    pub fn cancellable_handlers(self, group: GroupId) -> Option<CancellableHandlers> {
        self.state.groups.get(&group).map(|found| found.cancellations.handlers(&found.filters))
    }

    /// Whether a declaration of handlers would change nothing.
    pub fn has_declared(
        self,
        group: GroupId,
        handled: &EventFilters,
        cancellable: &EventFilters,
        workflows: &[DeclaredWorkflow],
    ) -> bool {
        self.state.groups.get(&group).is_some_and(|found| {
            let is_known =
                |it| found.cancellations.is_cancellable(it) == cancellable.position(it).is_some();
            handled.iter().all(is_known)
                && found.workflows.after(&found.filters, handled, workflows) == found.workflows
        })
    }
}
