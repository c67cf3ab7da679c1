//! An amount for each of some holders, and the sum of these amounts.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// No amount is zero, so equal amounts make equal tallies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Tally<K> {
    amounts: BTreeMap<K, usize>,
    sum: usize,
}

impl<K: Ord> Tally<K> {
    pub(crate) fn of(&self, holder: &K) -> usize {
        self.amounts.get(holder).copied().unwrap_or_default()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, usize)> {
        self.amounts.iter().map(|(holder, &amount)| (holder, amount))
    }

    pub(crate) const fn sum(&self) -> usize {
        self.sum
    }

    /// Replaces a part of the holder's amount, which it must have, by another.
    pub(crate) fn replace(&mut self, holder: K, n_removed: usize, n_added: usize) {
        if n_removed == n_added {
            return;
        }
        self.sum = self.sum + n_added - n_removed;
        match self.amounts.entry(holder) {
            Entry::Occupied(entry) if *entry.get() + n_added == n_removed => _ = entry.remove(),
            entry => {
                let amount = entry.or_default();
                *amount = *amount + n_added - n_removed;
            }
        }
    }
}

impl<K> Default for Tally<K> {
    fn default() -> Self {
        Self { amounts: BTreeMap::new(), sum: 0 }
    }
}
