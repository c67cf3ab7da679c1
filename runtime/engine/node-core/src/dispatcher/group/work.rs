//! Work: the events of a group that are at its members, and why other events wait.

use tidings_types::offset::TopicOffset;

use crate::dispatcher::events::healthy_batch::HealthyBatch;
use crate::dispatcher::group::GroupDispatcher;
use crate::dispatcher::members::event_types::MemberIdx;
use crate::dispatcher::members::in_flight::{MemberBatch, OpenBatch};
use crate::dispatcher::turn::Sessions;
use crate::work::{EventWait, InFlightEvent, UnsettledEvent, WaitCause};

impl GroupDispatcher {
    /// The unsettled events that members have got and have not reported.
    pub(crate) fn in_flight(&self) -> impl Iterator<Item = InFlightEvent> {
        self.scheduler.batches().open().flat_map(move |OpenBatch { sent, since_ms, n_ahead }| {
            let member = self.members.get(sent.member);
            let declaration = member.declaration.as_ref();
            // A member that drains has returned the batches that it had not started. One without workers has only
            // resumed events.
            let has_worker =
                declaration.is_none() || member.n_workers == 0 || n_ahead < member.n_workers;
            let batch = MemberBatch { member: sent.member, batch: sent.id };
            let healthy = self.scheduler.find_healthy(batch);
            let healthy = healthy.and_then(|id| self.scheduler.healthy_batch(id));
            let healthy = healthy.into_iter().flat_map(HealthyBatch::addresses);
            let healthy = healthy.enumerate().map(move |(idx, event)| InFlightEvent {
                event,
                member: member.node,
                attempt: 1,
                since_ms,
                is_running: has_worker && idx == 0,
            });
            let unreported = sent.events.iter().skip(sent.n_reported).enumerate();
            let tracked = unreported.filter_map(move |(idx, &id)| {
                let id = id?;
                let tracked = self.scheduler.get(id);
                let is_next =
                    idx == 0 || declaration.is_some_and(|it| self.scheduler.is_batched(id, it));
                (!tracked.is_settled).then(|| InFlightEvent {
                    event: tracked.address(),
                    member: member.node,
                    attempt: tracked.attempts().saturating_add(1),
                    since_ms,
                    is_running: has_worker && is_next,
                })
            });
            healthy.chain(tracked)
        })
    }

    /// The events that a member has got and not reported, each with the number of its crashes.
    pub(crate) fn unreported(&self, member: MemberIdx) -> impl Iterator<Item = (TopicOffset, u32)> {
        let healthy =
            self.scheduler.healthy_in_flight().filter(move |(sent, _)| sent.batch.member == member);
        let tracked = self.scheduler.batches().unreported(member).map(|id| self.scheduler.get(id));
        let tracked = tracked.map(|event| (event.address(), event.n_crashes()));
        healthy.map(|(_, event)| (event, 0)).chain(tracked)
    }

    /// Why an event waits, given that it does not run.
    pub(crate) fn wait_of(&self, event: UnsettledEvent, sessions: &Sessions) -> EventWait {
        if self.scheduler.is_claimed(event.event) {
            return EventWait::Own(WaitCause::Claim);
        }
        let wait = self.scheduler.wait_of(event, self.outcome_queue.is_quota_full());
        match (wait, self.halt(sessions)) {
            (EventWait::Own(own), Some(cause)) if own != WaitCause::Commit => EventWait::Own(cause),
            (EventWait::BehindWaiting { first, .. }, Some(cause)) => {
                EventWait::BehindWaiting { first, cause }
            }
            (wait, _) => wait,
        }
    }

    /// Why the group starts no event at all.
    fn halt(&self, sessions: &Sessions) -> Option<WaitCause> {
        if self.is_paused {
            Some(WaitCause::Paused)
        } else if !self.members.can_deliver(sessions) {
            Some(WaitCause::NoMember)
        } else {
            self.is_throttled.then_some(WaitCause::PublishRate)
        }
    }
}
