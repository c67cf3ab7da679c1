//! A set of keys that is stored as ranges.

use std::collections::BTreeMap;
use std::iter;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::ops::Range;

use bytes::Bytes;

use crate::direction::Direction;

/// Ranges that neither overlap nor touch each other.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RangeSet {
    ends_by_start: BTreeMap<Bytes, Bytes>,
}

impl RangeSet {
    /// Adds a range that is not empty. `removed` is told of the ranges that become a part of it.
    /// Returns the joined range.
    pub(crate) fn insert(
        &mut self,
        mut keys: Range<Bytes>,
        mut removed: impl FnMut(Range<Bytes>),
    ) -> Range<Bytes> {
        while let Some(known) = self.last_from(&keys.end).filter(|it| keys.start <= it.end) {
            self.ends_by_start.remove(&known.start);
            keys = keys.start.min(known.start.clone())..keys.end.max(known.end.clone());
            removed(known);
        }
        self.ends_by_start.insert(keys.start.clone(), keys.end.clone());
        keys
    }

    /// The last range that starts at or before this key.
    fn last_from(&self, key: &[u8]) -> Option<Range<Bytes>> {
        let last = self.ends_by_start.range::<[u8], _>((Unbounded, Included(key))).next_back();
        last.map(|(start, end)| start.clone()..end.clone())
    }

    pub(crate) fn contains(&self, key: &Bytes) -> bool {
        let last = self.ends_by_start.range::<Bytes, _>(..=key).next_back();
        last.is_some_and(|(_, end)| key < end)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Range<&Bytes>> {
        self.ends_by_start.iter().map(|(start, end)| start..end)
    }

    /// The ranges that overlap a range that is not empty, in order.
    pub(crate) fn overlapping(
        &self,
        keys: &Range<Bytes>,
    ) -> impl DoubleEndedIterator<Item = Range<Bytes>> + use<'_> {
        let first = self.last_from(&keys.start).filter(|it| keys.start < it.end);
        let later = (Excluded(keys.start.clone()), Excluded(keys.end.clone()));
        let later = self.ends_by_start.range(later).map(|(start, end)| start.clone()..end.clone());
        first.into_iter().chain(later)
    }

    /// The parts of a range that are not in the set, in the order of a scan.
    pub(crate) fn gaps(
        &self,
        keys: Range<Bytes>,
        direction: Direction,
    ) -> impl Iterator<Item = Range<Bytes>> {
        let mut ranges = direction.order(self.overlapping(&keys));
        let mut rest = Some(keys);
        let gaps = iter::from_fn(move || {
            let keys = rest.take()?;
            let Some(range) = ranges.next() else { return Some(keys) };
            let below = keys.start..range.start;
            let above = range.end..keys.end;
            let (gap, later) = match direction {
                Direction::Forward => (below, above),
                Direction::Backward => (above, below),
            };
            rest = Some(later);
            Some(gap)
        });
        gaps.filter(|gap| !gap.is_empty())
    }
}
