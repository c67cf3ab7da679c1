//! The terms of all entries in the log, stored as runs because terms rarely change.

use std::collections::VecDeque;

use tidings_types::offset::{LogIndex, Term};

/// The term of every entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Terms {
    /// Index and term of the last purged entry.
    base: (LogIndex, Term),
    /// First entry of each run.
    runs: VecDeque<(LogIndex, Term)>,
    last: LogIndex,
}

impl Terms {
    /// A log without entries, purged up to `base`.
    pub(crate) fn new(base: (LogIndex, Term)) -> Self {
        Self { base, runs: VecDeque::new(), last: base.0 }
    }

    pub(crate) fn base(&self) -> (LogIndex, Term) {
        self.base
    }

    pub(crate) fn last(&self) -> LogIndex {
        self.last
    }

    /// The term of an entry in the log, or of the last purged entry.
    pub(crate) fn term(&self, index: LogIndex) -> Option<Term> {
        if index == self.base.0 {
            return Some(self.base.1);
        }
        if index < self.base.0 || self.last < index {
            return None;
        }
        let n_upto = self.runs.partition_point(|&(first, _)| first <= index);
        self.runs.get(n_upto.checked_sub(1)?).map(|&(_, term)| term)
    }

    /// Sets the term of an entry and removes all entries after it.
    pub(crate) fn put(&mut self, index: LogIndex, term: Term) {
        assert!(self.base.0 < index, "entry {index} is purged");
        assert!(index <= self.last.next(), "entry {index} leaves a gap");
        while self.runs.back().is_some_and(|&(first, _)| index <= first) {
            self.runs.pop_back();
        }
        if self.runs.back().is_none_or(|&(_, last)| last != term) {
            self.runs.push_back((index, term));
        }
        self.last = index;
    }

    /// Replaces all entries from the first run on; `last` is the end of the last run.
    pub(crate) fn put_runs(&mut self, runs: &[(LogIndex, Term)], last: LogIndex) {
        for &(first, term) in runs {
            self.put(first, term);
            self.last = last;
        }
    }

    /// Removes the entries up to `base`.
    pub(crate) fn purge(&mut self, base: (LogIndex, Term)) {
        while let Some(&(_, term)) = self.runs.front() {
            let ends_at = self.runs.get(1).map_or(self.last.next(), |&(next, _)| next);
            self.runs.pop_front();
            if base.0.next() < ends_at {
                self.runs.push_front((base.0.next(), term));
                break;
            }
        }
        self.base = base;
        self.last = self.last.max(base.0);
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
                    terms.purge((LogIndex::new(at), Term::new(model[&at])));
                    model = model.split_off(&at);
                } else {
                    let index = if step < 6 { last + 1 } else { at + 1 };
                    let term = u64::from(step) / 3;
                    terms.put(LogIndex::new(index), Term::new(term));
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
