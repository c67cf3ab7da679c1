//! Suspects in the queues of their keys.

use super::KeyQueues;
use crate::dispatcher::tracked_events::{DeliveryStage, TrackedId};

impl KeyQueues {
    /// Sets the number of processes that died while they handled the event. An attempt that is in
    /// flight or not committed yet is not touched.
    pub(in crate::dispatcher) fn set_deaths(
        &mut self,
        id: TrackedId,
        n_deaths: u32,
        attempts: Option<u32>,
        now_ms: u64,
    ) {
        let tracked = self.tracked.get_mut(id);
        tracked.n_deaths = n_deaths;
        tracked.attempts = attempts.unwrap_or(tracked.attempts);
        if tracked.stage() == DeliveryStage::Blocked {
            self.update_key_of(id, now_ms);
        }
    }

    /// The next suspect to deliver: one that few processes have died of, because it is probably
    /// innocent.
    pub(in crate::dispatcher) fn next_suspect(&self) -> Option<TrackedId> {
        let held = self.tracked.held().iter().copied();
        held.min_by_key(|&id| (self.tracked.get(id).n_deaths, self.tracked.get(id).order))
    }

    /// An earlier event of its key can come back while a suspect waits. Then that one is next. Returns
    /// whether there were any.
    pub(in crate::dispatcher) fn let_earlier_events_pass(&mut self, now_ms: u64) -> bool {
        let is_overtaken = |id: &TrackedId| {
            let tracked = self.tracked.get(*id);
            let queue = self.queues.get(tracked.slot().idx());
            !queue.is_some_and(|queue| queue.is_first(*id, tracked.key_hash))
        };
        let overtaken: Vec<_> = self.tracked.held().iter().copied().filter(is_overtaken).collect();
        for &id in &overtaken {
            self.tracked.unhold(id);
            self.update_key_of(id, now_ms);
        }
        !overtaken.is_empty()
    }

    /// See [`TrackedEvents::revoke`].
    pub(in crate::dispatcher) fn revoke_suspect(&mut self, is_overdue: bool) {
        self.tracked.revoke(is_overdue);
    }

    /// Lets a suspect be delivered, alone, and before other events. At the end of the queue it would wait as
    /// long as there is a backlog.
    pub(in crate::dispatcher) fn release_suspect(&mut self, id: TrackedId, now_ms: u64) {
        self.tracked.release(id);
        self.update_key_of(id, now_ms);
        self.slots.prefer(self.tracked.get(id).slot());
    }

    /// The event gets an outcome without a delivery.
    pub(in crate::dispatcher) fn claim(&mut self, id: TrackedId) {
        let epoch = self.epoch(id);
        self.tracked.claim(id, epoch);
    }
}
