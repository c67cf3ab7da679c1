//! State capacity: the bytes by which the state of a group may still grow.
//!
//! Only the outcome of an event shows whether its row grows. Without capacity, such an outcome is dropped, which uses
//! no attempt, and the event waits. The other keys go on, so deletions and expiries make room again.

/// The time that keys which have waited get to use their capacity, before it is offered to further keys.
const OFFER_INTERVAL_MS: u64 = 250;

#[derive(Debug, Default)]
pub(crate) struct StateCapacity {
    /// The capacity beside the applied state. `None`: there is no limit.
    n_bytes: Option<u64>,
    /// The growth of the transactions that are proposed, or wait for a section.
    proposed_bytes: u64,
    /// The monotonic time before which no capacity is offered.
    offer_after_ms: u64,
}

impl StateCapacity {
    pub(crate) const fn set(&mut self, n_bytes: u64) {
        self.n_bytes = Some(n_bytes);
    }

    fn n_left(&self) -> u64 {
        self.n_bytes.unwrap_or(u64::MAX).saturating_sub(self.proposed_bytes)
    }

    /// Whether a row may grow by these bytes. The last row may exceed the capacity, so that a large row does not wait
    /// behind small rows for ever.
    pub(crate) fn allows(&self, growth_bytes: u64) -> bool {
        growth_bytes == 0 || self.n_left() > 0
    }

    /// Whether many rows may grow by these bytes together.
    pub(crate) fn allows_all(&self, growth_bytes: u64) -> bool {
        growth_bytes <= self.n_left()
    }

    pub(crate) const fn proposed(&mut self, growth_bytes: u64) {
        self.proposed_bytes += growth_bytes;
    }

    /// Notes that such a transaction was applied, lost or dropped.
    pub(crate) const fn ended(&mut self, growth_bytes: u64) {
        self.proposed_bytes -= growth_bytes;
    }

    /// The bytes for keys that wait, if an offer is due.
    pub(crate) fn offer(&mut self, mono_ms: u64) -> Option<u64> {
        let n_bytes = Some(self.n_left()).filter(|&it| it > 0 && mono_ms >= self.offer_after_ms)?;
        self.offer_after_ms = mono_ms + OFFER_INTERVAL_MS;
        Some(n_bytes)
    }
}
