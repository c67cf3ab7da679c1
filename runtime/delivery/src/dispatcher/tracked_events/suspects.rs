//! Suspects among the tracked events: those that were handled when a process died.
//!
//! Each one is held back until it can be delivered alone, so that another death shows whether it is
//! to blame.

use tidings_types::offset::GroupEpoch;

use super::{DeliveryStage, TrackedEvents, TrackedId};

impl TrackedEvents {
    /// Whether the event is a suspect that may not be delivered now.
    pub(in crate::dispatcher) fn is_held_back(&self, id: TrackedId) -> bool {
        0 < self.get(id).n_deaths && self.released != Some(id)
    }

    /// The suspect could be delivered now. It has to wait until it is released.
    pub(in crate::dispatcher) fn hold(&mut self, id: TrackedId) {
        if !self.held.contains(&id) {
            self.held.push(id);
        }
    }

    /// The suspect no longer comes first.
    pub(in crate::dispatcher) fn unhold(&mut self, id: TrackedId) {
        self.held.retain(|&held| held != id);
    }

    pub(in crate::dispatcher) fn held(&self) -> &[TrackedId] {
        &self.held
    }

    pub(in crate::dispatcher) const fn released(&self) -> Option<TrackedId> {
        self.released
    }

    /// Lets a suspect be delivered.
    pub(in crate::dispatcher) fn release(&mut self, id: TrackedId) {
        assert!(self.released.is_none(), "suspects are delivered one at a time");
        self.unhold(id);
        self.released = Some(id);
    }

    /// A released suspect gives way to others if it was not delivered yet or is overdue.
    pub(in crate::dispatcher) fn revoke(&mut self, is_overdue: bool) {
        let Some(id) = self.released else { return };
        let is_in_flight = self.get(id).stage == DeliveryStage::InFlight;
        if !is_in_flight || is_overdue {
            self.released = None;
        }
        if !is_in_flight {
            self.hold(id);
        }
    }

    /// The event gets an outcome without a delivery.
    pub(in crate::dispatcher) fn claim(&mut self, id: TrackedId, epoch: GroupEpoch) {
        self.unhold(id);
        self.n_deliveries += 1;
        let delivery_id = self.n_deliveries;
        let tracked = self.get_mut(id);
        (tracked.delivery_id, tracked.epoch) = (delivery_id, epoch);
    }
}
