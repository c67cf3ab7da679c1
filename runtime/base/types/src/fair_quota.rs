//! The rule by which services and callers share a fixed amount of memory.

/// One holder's quota of a shared capacity, in bytes.
///
/// A holder may fill half of what the other holders leave, so a flood always leaves capacity for everyone else.
/// Work that has already begun may burst to three quarters, because finishing it frees capacity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FairQuota {
    left_by_others: usize,
    used_by_holder: usize,
}

impl FairQuota {
    /// `used_by_all` includes `used_by_holder`. Either may exceed the capacity.
    pub const fn new(capacity_bytes: usize, used_by_all: usize, used_by_holder: usize) -> Self {
        let used_by_others = used_by_all.saturating_sub(used_by_holder);
        Self { left_by_others: capacity_bytes.saturating_sub(used_by_others), used_by_holder }
    }

    /// The holder's limit for new work.
    pub const fn quota_bytes(self) -> usize {
        self.left_by_others / 2
    }

    /// The holder's limit for work that has begun.
    pub const fn burst_bytes(self) -> usize {
        self.left_by_others / 4 * 3
    }

    /// The unused part of [`Self::quota_bytes`].
    pub const fn free_bytes(self) -> usize {
        self.quota_bytes().saturating_sub(self.used_by_holder)
    }

    /// Whether `n_bytes` more stay within [`Self::quota_bytes`].
    pub const fn admits(self, n_bytes: usize) -> bool {
        self.used_by_holder.saturating_add(n_bytes) <= self.quota_bytes()
    }

    /// Whether `n_bytes` more stay within [`Self::burst_bytes`].
    pub const fn admits_burst(self, n_bytes: usize) -> bool {
        self.used_by_holder.saturating_add(n_bytes) <= self.burst_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_holder_gets_half_of_what_the_others_leave_and_bursts_to_three_quarters() {
        let quota = FairQuota::new(1_000, 300, 100);
        assert_eq!((quota.quota_bytes(), quota.burst_bytes(), quota.free_bytes()), (400, 600, 300));
        assert!(quota.admits(300) && !quota.admits(301));
        assert!(quota.admits_burst(500) && !quota.admits_burst(501));
    }

    #[test]
    fn an_exceeded_capacity_admits_nothing() {
        let quota = FairQuota::new(1_000, 1_500, 100);
        assert_eq!(quota.free_bytes(), 0);
        assert!(!quota.admits(0) && !quota.admits_burst(usize::MAX));
    }
}
