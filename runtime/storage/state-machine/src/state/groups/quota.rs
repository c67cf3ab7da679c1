//! Quotas that all groups share, which bound the size of a checkpoint.

use std::sync::Arc;

use tidings_types::limits::{ALL_STEPS_BYTES_MAX, POISON_EVENTS_MAX, REDRIVEN_BYTES_MAX};
use tidings_types::memory_scale::MemoryScale;

/// Bytes of error texts of failed attempts over all groups. Beyond it, attempts are stored without
/// a text.
pub(crate) const FAILED_MESSAGE_BYTES_MAX: usize = 8 << 20;

/// Used quotas. Derived from the groups, so they are not stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Quota {
    redriven_bytes: u64,
    message_bytes: usize,
    n_poison_events: usize,
    step_bytes: usize,
    pub(crate) scale: MemoryScale,
}

impl Quota {
    pub(crate) fn new(scale: MemoryScale) -> Self {
        Self { scale, ..Self::default() }
    }

    /// The memory that groups share for their steps. [`ALL_STEPS_BYTES_MAX`] stays the hard limit, so that begun jobs can
    /// still finish after the scale has shrunk.
    pub(crate) const fn step_capacity_bytes(&self) -> usize {
        self.scale.apply(ALL_STEPS_BYTES_MAX)
    }

    /// The bytes that are left for redriven events.
    pub(crate) const fn free_redriven_bytes(&self) -> u64 {
        REDRIVEN_BYTES_MAX as u64 - self.redriven_bytes
    }

    /// Reserves bytes for redriven events. `false`: not enough are left.
    pub(crate) const fn reserve_redriven(&mut self, n_bytes: u64) -> bool {
        let has_capacity = n_bytes <= self.free_redriven_bytes();
        if has_capacity {
            self.redriven_bytes += n_bytes;
        }
        has_capacity
    }

    /// Releases the quota that [`Quota::reserve_redriven`] reserved.
    pub(crate) fn release_redriven(&mut self, n_bytes: u64) {
        assert!(n_bytes <= self.redriven_bytes, "more released than reserved");
        self.redriven_bytes -= n_bytes;
    }

    /// Reserves quota for a possible poison event. `false`: none is left.
    pub(crate) const fn reserve_poison_event(&mut self) -> bool {
        let has_capacity = self.n_poison_events < POISON_EVENTS_MAX;
        self.n_poison_events += has_capacity as usize;
        has_capacity
    }

    /// Releases the quota of possible poison events.
    pub(crate) fn release_poison_events(&mut self, n_poison_events: usize) {
        assert!(n_poison_events <= self.n_poison_events, "more released than reserved");
        self.n_poison_events -= n_poison_events;
    }

    /// The memory of the steps of all groups.
    pub(crate) const fn step_bytes(&self) -> usize {
        self.step_bytes
    }

    /// Reserves memory for steps. `false`: not enough is left.
    pub(crate) const fn reserve_steps(&mut self, n_bytes: usize) -> bool {
        let has_capacity = self.step_bytes + n_bytes <= ALL_STEPS_BYTES_MAX;
        if has_capacity {
            self.step_bytes += n_bytes;
        }
        has_capacity
    }

    /// Releases the memory that [`Quota::reserve_steps`] reserved.
    pub(crate) fn release_steps(&mut self, n_bytes: usize) {
        assert!(n_bytes <= self.step_bytes, "more released than reserved");
        self.step_bytes -= n_bytes;
    }

    /// Reserves quota for an error text, or returns an empty text if not enough is left.
    pub(crate) fn reserve_message(&mut self, message: &str) -> Arc<str> {
        if self.message_bytes + message.len() > FAILED_MESSAGE_BYTES_MAX {
            return Arc::default();
        }
        self.message_bytes += message.len();
        Arc::from(message)
    }

    /// Releases the quota that [`Quota::reserve_message`] reserved.
    pub(crate) fn release_message(&mut self, message: &str) {
        assert!(message.len() <= self.message_bytes, "more released than reserved");
        self.message_bytes -= message.len();
    }
}
