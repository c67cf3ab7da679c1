//! Budget: the share of the dispatcher's memory that one group may use.
//!
//! All groups share two pools: one of payload bytes and one of tracked events. A group may grow
//! while it holds less than the pool has free. So a lone group gets half of a pool, and no group
//! can take everything from the other groups.

use std::ops::{Add, Sub};

/// The capacity beyond which an empty table gives its memory back.
pub(crate) const ENTRIES_KEPT: usize = 1 << 16;
/// The divisor for the part of the pool that each group may track, also if the pool is used up.
const GUARANTEED_FRACTION: usize = 200;

/// An amount of memory, in the units of the two pools.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Budget {
    pub(crate) payload_bytes: usize,
    pub(crate) n_events: usize,
}

impl Budget {
    /// The budget of one group, if this is the size of the pools and the other groups use `others`.
    /// It always allows one event.
    pub(crate) fn share(self, others: Self) -> Self {
        // Checkpoints have capacity for twice the pool. Beyond that, a group gets one event at a time.
        let has_reserve = others.n_events < 2 * self.n_events;
        let n_guaranteed = if has_reserve { self.n_events / GUARANTEED_FRACTION } else { 0 }.max(1);
        Self {
            payload_bytes: (self.payload_bytes.saturating_sub(others.payload_bytes) / 2).max(1),
            n_events: (self.n_events.saturating_sub(others.n_events) / 2).max(n_guaranteed),
        }
    }

    /// The part for the payloads of waiting events.
    pub(crate) const fn cache_bytes(self) -> usize {
        self.payload_bytes / 4
    }

    /// The part for the payloads of events in flight.
    pub(crate) const fn in_flight_bytes(self) -> usize {
        self.payload_bytes - self.cache_bytes()
    }
}

impl Add for Budget {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            payload_bytes: self.payload_bytes + other.payload_bytes,
            n_events: self.n_events + other.n_events,
        }
    }
}

impl Sub for Budget {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        assert!(other.payload_bytes <= self.payload_bytes, "only bytes that are in use are freed");
        assert!(other.n_events <= self.n_events, "only events that are tracked are freed");
        Self {
            payload_bytes: self.payload_bytes - other.payload_bytes,
            n_events: self.n_events - other.n_events,
        }
    }
}
