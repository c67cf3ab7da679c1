//! The part of the dispatcher in a cancellation: it interrupts handlers, and voids the work that rests on their results.
//!
//! The log has settled the event, so no outcome of it counts any more. If the event is in flight, it keeps its key until
//! its member has reported on it. So the next event of the key never runs beside a handler that cannot be interrupted.
//! A cancelling event is not settled: it is only interrupted, and its outcomes count as usual.

use std::collections::BTreeSet;

use tidings_core::session::ToMember;
use tidings_core::worker_batches::DeliveryResult;
use tidings_types::id::GroupId;
use tidings_types::layout::cancellation::CancelledTimer;
use tidings_types::offset::TopicOffset;

use crate::dispatcher::Dispatcher;
use crate::dispatcher::events::tracked_events::{Stage, TrackedId};
use crate::dispatcher::group::GroupDispatcher;
use crate::dispatcher::members::in_flight::MemberBatch;
use crate::dispatcher::turn::TurnContext;

impl Dispatcher {
    /// Whether a member has got an unsettled event and has not reported on it, or a client has claimed it.
    pub(crate) fn is_event_in_flight(&self, group: GroupId, event: TopicOffset) -> bool {
        self.groups.get(&group).is_some_and(|found| {
            let scheduler = &found.scheduler;
            scheduler.is_claimed(event)
                || scheduler.healthy_in_flight().any(|(_, healthy)| healthy == event)
                || scheduler
                    .find(event)
                    .is_some_and(|id| scheduler.get(id).stage() == Stage::InFlight)
        })
    }
}

impl GroupDispatcher {
    /// Ends all work on events that the log has just settled without their handlers. The scheduler must still have them.
    pub(super) fn cancel(&mut self, events: &[TopicOffset], turn: &mut TurnContext<'_>) {
        let mut in_flight = BTreeSet::new();
        for &event in events {
            let Some(id) = self.scheduler.find(event) else { continue };
            match self.scheduler.get(id).stage() {
                Stage::InFlight => {
                    in_flight.insert(id);
                }
                Stage::Reported if self.is_stateful() => self.void_later_results(id),
                _ => {}
            }
        }
        if !in_flight.is_empty() {
            self.interrupt(|id| in_flight.contains(&id), turn);
        }
    }

    /// Interrupts the running attempts of events that stay unsettled. Their next attempts compensate.
    pub(super) fn interrupt_cancelling(&self, events: &[TopicOffset], turn: &mut TurnContext<'_>) {
        let tracked = events.iter().filter_map(|&event| self.scheduler.find(event));
        let in_flight: BTreeSet<_> =
            tracked.filter(|&id| self.scheduler.get(id).stage() == Stage::InFlight).collect();
        if !in_flight.is_empty() {
            self.interrupt(|id| in_flight.contains(&id), turn);
        }
    }

    /// Tells the members to interrupt the handlers of the selected events.
    pub(super) fn interrupt(
        &self,
        is_selected: impl Fn(TrackedId) -> bool,
        turn: &mut TurnContext<'_>,
    ) {
        for (MemberBatch { member, batch }, ids) in self.scheduler.batches().select(is_selected) {
            let events = ids.into_iter().map(|id| self.scheduler.get(id).address()).collect();
            self.members.send(member, ToMember::Cancel { group: turn.group, batch, events }, turn);
        }
    }

    /// Takes timers out of their rows, before any further event of their keys starts.
    pub(super) fn remove_timers(&mut self, timers: &[CancelledTimer]) {
        for timer in timers {
            self.commits.add_cancelled_timer(timer, &mut self.scheduler);
        }
    }

    /// Lets the later events of a batch come again, which have seen the uncommitted row of this event.
    fn void_later_results(&mut self, id: TrackedId) {
        if self.scheduler.get(id).position.is_some() {
            self.scheduler.keep_order(id, &mut DeliveryResult::NotStarted);
        }
        self.commits.void_failures(self.scheduler.key_hash(id), &self.scheduler);
    }
}
