//! Sorts events into runs, such as one for each topic, without changing the order of the events of any key.

#![expect(clippy::disallowed_types, reason = "the map is never iterated")]

use std::collections::HashMap;

/// A sequence of runs. Events of different keys change places if that makes the runs longer.
#[derive(Debug)]
pub struct Runs<R> {
    runs: Vec<R>,
    /// The index of the last run with each key hash, unless that is the first run. So a single run costs no hashing.
    last_runs: HashMap<u64, usize>,
}

impl<R> Runs<R> {
    pub const fn n_runs(&self) -> usize {
        self.runs.len()
    }

    /// The run for the next event of a key: the last one that `fits`, unless the key is in a later one. Otherwise
    /// `begin` makes a further run. The caller must add the event to it.
    #[inline]
    pub fn run_for(
        &mut self,
        key_hash: u64,
        fits: impl Fn(&R) -> bool,
        begin: impl FnOnce() -> R,
    ) -> &mut R {
        let earliest = self.last_runs.get(&key_hash).copied().unwrap_or(0);
        let idx = self.runs.iter().rposition(fits).filter(|&idx| idx >= earliest);
        let idx = idx.unwrap_or_else(|| {
            self.runs.push(begin());
            self.runs.len() - 1
        });
        if idx > earliest {
            self.last_runs.insert(key_hash, idx);
        }
        self.runs.get_mut(idx).expect("it was found or added")
    }

    /// The runs in their order.
    pub fn finish(self) -> Vec<R> {
        self.runs
    }
}

impl<R> Default for Runs<R> {
    fn default() -> Self {
        Self { runs: Vec::new(), last_runs: HashMap::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_joins_an_earlier_run_unless_it_would_overtake_its_key() {
        let mut runs = Runs::<(char, Vec<u64>)>::default();
        for (topic, key) in [('a', 1), ('b', 1), ('a', 2), ('a', 1), ('b', 2), ('a', 2)] {
            runs.run_for(key, |run| run.0 == topic, || (topic, Vec::new())).1.push(key);
        }
        assert_eq!(runs.finish(), [('a', vec![1, 2]), ('b', vec![1, 2]), ('a', vec![1, 2])]);
    }
}
