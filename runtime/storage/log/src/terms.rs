//! The terms of all entries in the log, stored as runs because terms rarely change.

use std::collections::VecDeque;

use tidings_types::offset::{EntryId, LogIndex, Term};

/// The term of every entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Terms {
    /// Index and term of the last purged entry.
    base: EntryId,
    /// First entry of each run.
    runs: VecDeque<EntryId>,
    last: LogIndex,
}

impl Terms {
    /// A log without entries, purged up to `base`.
    pub(crate) fn new(base: EntryId) -> Self {
        Self { base, runs: VecDeque::new(), last: base.index }
    }

    pub(crate) fn base(&self) -> EntryId {
        self.base
    }

    pub(crate) fn last(&self) -> LogIndex {
        self.last
    }

    /// The term of an entry in the log, or of the last purged entry.
    pub(crate) fn term(&self, index: LogIndex) -> Option<Term> {
        if index == self.base.index {
            return Some(self.base.term);
        }
        if index < self.base.index || index > self.last {
            return None;
        }
        let n_upto = self.runs.partition_point(|run| run.index <= index);
        self.runs.get(n_upto.checked_sub(1)?).map(|run| run.term)
    }

    /// Sets the term of an entry and removes all entries after it.
    pub(crate) fn put(&mut self, EntryId { index, term }: EntryId) {
        assert!(self.base.index < index, "entry {index} is purged");
        assert!(index <= self.last.next(), "entry {index} leaves a gap");
        while self.runs.back().is_some_and(|run| run.index >= index) {
            self.runs.pop_back();
        }
        if self.runs.back().is_none_or(|run| run.term != term) {
            self.runs.push_back(EntryId { index, term });
        }
        self.last = index;
    }

    /// Replaces all entries from the first run on; `last` is the end of the last run.
    pub(crate) fn put_runs(&mut self, runs: &[EntryId], last: LogIndex) {
        for &first in runs {
            self.put(first);
            self.last = last;
        }
    }

    /// Removes the entries up to `base`.
    pub(crate) fn purge(&mut self, base: EntryId) {
        assert!(base.index >= self.base.index, "purged entries never come back");
        while let Some(&EntryId { term, .. }) = self.runs.front() {
            let ends_at = self.runs.get(1).map_or(self.last.next(), |next| next.index);
            self.runs.pop_front();
            if base.index.next() < ends_at {
                self.runs.push_front(EntryId { index: base.index.next(), term });
                break;
            }
        }
        self.base = base;
        self.last = self.last.max(base.index);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Runs must behave like a plain map. Entries are appended, replaced and purged at random.
        #[test]
        fn terms_behave_like_a_map(steps in prop::collection::vec((0_u8..8, 0_u64..5), 0..60)) {
            let mut terms = Terms::default();
            let mut model = BTreeMap::<u64, u64>::from([(0, 0)]);
            for (step, back) in steps {
                let (&first, _) = model.first_key_value().unwrap();
                let (&last, _) = model.last_key_value().unwrap();
                let at = last.saturating_sub(back).max(first);
                if step == 0 {
                    terms.purge(EntryId { index: LogIndex::new(at), term: Term::new(model[&at]) });
                    model = model.split_off(&at);
                } else {
                    let index = if step < 6 { last + 1 } else { at + 1 };
                    let term = u64::from(step) / 3;
                    terms.put(EntryId { index: LogIndex::new(index), term: Term::new(term) });
                    model.split_off(&index);
                    model.insert(index, term);
                }
                for index in 0..70 {
                    let term = terms.term(LogIndex::new(index)).map(Term::get);
                    prop_assert_eq!(term, model.get(&index).copied());
                }
            }
        }
    }
}
