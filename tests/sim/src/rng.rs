//! Random numbers that are determined by the seed.

use tidings_types::seam::{Rng, SplitMix};

/// Random number generator of a simulation.
#[derive(Clone, Debug)]
pub(crate) struct SimRng(SplitMix);

impl SimRng {
    pub(crate) const fn new(seed: u64) -> Self {
        Self(SplitMix::new(seed))
    }

    /// A number below `end`; 0 if `end` is 0.
    pub(crate) fn below(&mut self, end: u64) -> u64 {
        if end == 0 { 0 } else { self.0.below(end) }
    }

    /// A number from `start` to `end`, both inclusive.
    pub(crate) fn between(&mut self, start: u64, end: u64) -> u64 {
        start + self.below(end.saturating_sub(start) + 1)
    }

    /// Returns `true` with a probability of `n` percent.
    pub(crate) fn percent(&mut self, n: u64) -> bool {
        self.below(100) < n
    }

    pub(crate) fn number(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// A random item; `None` if there is none.
    pub(crate) fn pick<T: Copy>(&mut self, items: &[T]) -> Option<T> {
        let idx = self.below(items.len() as u64) as usize;
        items.get(idx).copied()
    }

    /// An independent generator that takes no number from this one. A further choice that uses it leaves the rest of
    /// each seed's plan as it is, so the seeds that have found bugs keep their meaning.
    pub(crate) fn aside(&self) -> Self {
        Self::new(self.clone().number())
    }

    /// An independent generator.
    pub(crate) fn generator(&mut self) -> SplitMix {
        SplitMix::new(self.number())
    }
}
