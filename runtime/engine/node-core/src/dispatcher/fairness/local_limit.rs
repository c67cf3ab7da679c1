//! The part of a service's limit that this cluster enforces.
//!
//! Each cell gets the fraction of a limit that it has of the partitions, so all cells together stay within the limit
//! without exchanging a message. A cluster that is no cell gets the whole limit.

use std::num::NonZeroU32;

use tidings_core::declaration::{Limit, Rate};
use tidings_types::ownership::{Ownership, Role};

/// The fraction of the partitions whose events this cluster handles.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CellShare {
    n_own: u64,
    n_all: u64,
}

impl Default for CellShare {
    fn default() -> Self {
        Self { n_own: 1, n_all: 1 }
    }
}

impl CellShare {
    /// A cell without partitions counts as having one, because it may still have events of its own topics.
    pub(crate) fn of(ownership: &Ownership) -> Self {
        let handled = [Role::Arriving, Role::Owned, Role::Frozen];
        let n_own = ownership.tenures().filter(|(_, it)| handled.contains(&it.role)).count();
        Self { n_own: n_own.max(1) as u64, n_all: ownership.cell.n_partitions.into() }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LocalLimit {
    /// At least one handler call runs in each cell.
    pub(crate) concurrency: Option<NonZeroU32>,
    pub(crate) rate: Option<LocalRate>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LocalRate {
    /// The period of the declared rate.
    pub(crate) period_ns: u64,
    /// The time between two attempts.
    pub(crate) interval_ns: u64,
    /// The attempts in a second, rounded down.
    pub(crate) n_per_second: u64,
}

impl LocalLimit {
    pub(crate) fn new(limit: Limit, share: CellShare) -> Self {
        let part_of = |max: NonZeroU32| {
            let n_calls = u64::from(max.get()) * share.n_own / share.n_all;
            u32::try_from(n_calls).ok().and_then(NonZeroU32::new).unwrap_or(NonZeroU32::MIN)
        };
        Self {
            concurrency: limit.concurrency.map(part_of),
            rate: limit.rate.map(|rate| LocalRate::new(rate, share)),
        }
    }
}

impl LocalRate {
    pub(crate) fn new(rate: Rate, CellShare { n_own, n_all }: CellShare) -> Self {
        let n_attempts = u64::from(rate.n_attempts.get());
        let period_ns = rate.period.seconds() * 1_000_000_000;
        Self {
            period_ns,
            interval_ns: (period_ns * n_all).div_ceil(n_attempts * n_own),
            n_per_second: n_attempts * n_own / n_all / rate.period.seconds(),
        }
    }
}

#[cfg(test)]
mod tests {
    use tidings_core::declaration::Period;

    use super::*;

    #[test]
    fn cells_divide_a_limit_by_their_partitions() {
        let limit = Limit { concurrency: NonZeroU32::new(10), rate: Rate::new(2, Period::Second) };
        let part = |n_own| {
            let local = LocalLimit::new(limit, CellShare { n_own, n_all: 256 });
            (local.concurrency.unwrap().get(), local.rate.unwrap().interval_ns / 1_000_000)
        };
        assert_eq!([256, 192, 64, 1].map(part), [(10, 500), (7, 666), (2, 2_000), (1, 128_000)]);
    }
}
