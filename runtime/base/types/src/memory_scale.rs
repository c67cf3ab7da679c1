//! How caches and quotas shrink on a node with little memory.

use serde::{Deserialize, Serialize};

/// The memory budget from which every cache and quota has its full size.
pub const FULL_SCALE_BYTES: usize = 2 << 30;
/// The smallest memory budget. A smaller container gets the sizes of this one.
pub const MEMORY_BUDGET_BYTES_MIN: usize = 256 << 20;

/// The scale shrinks in steps, so that nodes with almost the same memory agree on it.
const N_STEPS: usize = 16;
const STEP_BYTES: usize = FULL_SCALE_BYTES / N_STEPS;

/// The fraction of their full sizes that caches and quotas get, from an eighth to all. The default is [`Self::FULL`].
///
/// The quotas of the replicated state must be equal on all nodes, so they use the smallest scale in the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryScale {
    /// The sixteenths that are taken off.
    reduction: u8,
}

impl MemoryScale {
    pub const FULL: Self = Self { reduction: 0 };

    /// The scale for a node with this memory budget, in bytes.
    pub fn of_budget(budget_bytes: usize) -> Self {
        let n_steps = budget_bytes.clamp(MEMORY_BUDGET_BYTES_MIN, FULL_SCALE_BYTES) / STEP_BYTES;
        Self { reduction: (N_STEPS - n_steps) as u8 }
    }

    /// The size of a cache or a quota whose full size is `full`.
    pub const fn apply(self, full: usize) -> usize {
        full / N_STEPS * (N_STEPS - self.to_bits() as usize)
    }

    /// The smaller of two scales.
    #[must_use]
    pub fn min(self, other: Self) -> Self {
        Self { reduction: self.reduction.max(other.reduction) }
    }

    /// The scale in four bits. The full scale is 0.
    pub const fn to_bits(self) -> u8 {
        self.reduction & 0xF
    }

    /// The reverse of [`Self::to_bits`]. Higher bits are ignored.
    pub const fn of_bits(bits: u8) -> Self {
        Self { reduction: bits & 0xF }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_follow_the_budget_between_an_eighth_and_all() {
        let of_mib = |n_mib: usize| MemoryScale::of_budget(n_mib << 20).apply(128);
        assert_eq!(
            [0, 256, 512, 600, 1_024, 2_048, 99_999].map(of_mib),
            [16, 16, 32, 32, 64, 128, 128]
        );
        assert_eq!(MemoryScale::of_budget(usize::MAX), MemoryScale::FULL);
    }

    #[test]
    fn the_smaller_budget_decides() {
        let small = MemoryScale::of_budget(512 << 20);
        assert_eq!(MemoryScale::FULL.min(small), small);
        assert_eq!(MemoryScale::of_bits(small.to_bits()), small);
    }
}
