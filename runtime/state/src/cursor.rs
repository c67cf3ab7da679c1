//! The cursor of a subscription: which events of a topic the group has settled.
//!
//! Workers finish out of order, so a cursor is an ack floor plus the ranges settled above it:
//!
//! ```text
//!   offset   0 1 2 3 4 5 6 7 8 9
//!   settled  x x x . x x . . x .      ack floor 3, ranges [4, 6) and [8, 9)
//! ```
//!
//! Invariants: all events below the ack floor are settled, the event at the ack floor is not, and
//! no range touches another or the ack floor. So equal sets of settled events give equal cursors in
//! any order of acks, which replicas depend on.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};
use tidings_types::layout::acks::AckRange;
use tidings_types::offset::Offset;

/// The ack floor of a subscription and the ranges settled above it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cursor {
    floor: Offset,
    /// Start and exclusive end of each range.
    ranges: BTreeMap<Offset, Offset>,
}

impl Cursor {
    /// A cursor with nothing settled from `floor` on.
    pub(crate) const fn new(floor: Offset) -> Self {
        Self { floor, ranges: BTreeMap::new() }
    }

    /// The ack floor: the first event that is not settled.
    pub(crate) const fn floor(&self) -> Offset {
        self.floor
    }

    pub(crate) fn is_acked(&self, offset: Offset) -> bool {
        offset < self.floor || self.range_at(offset).is_some_and(|range| offset < range.end)
    }

    /// Settles events; repeats have no effect.
    pub(crate) fn ack(&mut self, events: Range<Offset>) {
        let (mut start, mut end) = (events.start.max(self.floor), events.end);
        if end <= start {
            return;
        }
        // Replace all touching or overlapping ranges by one that covers them.
        if let Some(left) = self.range_at(start).filter(|left| start <= left.end) {
            start = left.start;
        }
        while let Some((&merged, &merged_end)) = self.ranges.range(start..=end).next() {
            self.ranges.remove(&merged);
            end = end.max(merged_end);
        }
        if start == self.floor {
            self.floor = end;
        } else {
            self.ranges.insert(start, end);
        }
    }

    /// Number of settled events above the ack floor.
    pub(crate) fn n_acked_above(&self) -> u64 {
        self.ranges.iter().map(|(&start, &end)| end.since(start)).sum()
    }

    /// Number of settled events in this range.
    pub(crate) fn n_acked_in(&self, events: Range<Offset>) -> u64 {
        let floor = self.floor.clamp(events.start, events.end.max(events.start));
        let above = self.ranges.iter().map(|(&start, &end)| {
            let (start, end) = (start.max(events.start), end.min(events.end));
            if start < end { end.since(start) } else { 0 }
        });
        floor.since(events.start) + above.sum::<u64>()
    }

    /// The settled ranges above the ack floor, in ascending order.
    pub(crate) fn ranges(&self) -> Vec<AckRange> {
        let mut ranges = Vec::with_capacity(self.ranges.len());
        self.ranges.iter().for_each(|(&start, &end)| push_range(start..end, &mut ranges));
        ranges
    }

    /// The unsettled ranges below `end`, in ascending order.
    pub(crate) fn gaps(&self, end: Offset) -> Vec<AckRange> {
        let mut gaps = Vec::new();
        let mut start = self.floor;
        for (&settled, &settled_end) in self.ranges.range(..end) {
            push_range(start..settled, &mut gaps);
            start = settled_end;
        }
        push_range(start..end, &mut gaps);
        gaps
    }

    /// Validates a decoded cursor on a topic that ends at `end`.
    pub(crate) fn is_sound(&self, end: Offset) -> bool {
        let mut below = self.floor;
        for (&start, &range_end) in &self.ranges {
            if start <= below || range_end <= start {
                return false;
            }
            below = range_end;
        }
        below <= end
    }

    /// The last range that starts at or below the offset.
    fn range_at(&self, offset: Offset) -> Option<Range<Offset>> {
        let (&start, &end) = self.ranges.range(..=offset).next_back()?;
        Some(start..end)
    }
}

/// Appends a range, which may be longer than one [`AckRange`] can express.
fn push_range(events: Range<Offset>, ranges: &mut Vec<AckRange>) {
    let Range { mut start, end } = events;
    while start < end {
        let len = u32::try_from(end.since(start)).unwrap_or(u32::MAX);
        ranges.push(AckRange { start, len });
        start = start.plus(len.into());
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn range(start: u64, end: u64) -> Range<Offset> {
        Offset::new(start)..Offset::new(end)
    }

    #[test]
    fn ack_floor_moves_only_when_the_gap_is_acked() {
        let mut cursor = Cursor::new(Offset::new(3));
        cursor.ack(range(4, 6));
        assert_eq!(cursor.floor(), Offset::new(3));
        cursor.ack(range(3, 4));
        assert_eq!(cursor.floor(), Offset::new(6));
        assert_eq!(cursor.ranges(), []);
    }

    #[test]
    fn long_ranges_are_split_for_the_layout() {
        let mut cursor = Cursor::new(Offset::ZERO);
        cursor.ack(range(1, (1 << 32) + 5));
        let lens: Vec<_> = cursor.ranges().iter().map(|range| range.len).collect();
        assert_eq!(lens, [u32::MAX, 5]);
        assert_eq!(cursor.n_acked_above(), (1 << 32) + 4);
    }

    #[test]
    fn cursors_that_break_an_invariant_are_rejected() {
        let end = Offset::new(9);
        let cursor = |floor, ranges: &[(u64, u64)]| {
            let offset = |&(start, end)| (Offset::new(start), Offset::new(end));
            Cursor { floor: Offset::new(floor), ranges: ranges.iter().map(offset).collect() }
        };
        assert!(cursor(3, &[(4, 5), (6, 9)]).is_sound(end));
        assert!(!cursor(3, &[(3, 4)]).is_sound(end), "touches the ack floor");
        assert!(!cursor(3, &[(4, 5), (5, 6)]).is_sound(end), "touches another range");
        assert!(!cursor(3, &[(4, 4)]).is_sound(end), "empty");
        assert!(!cursor(3, &[(4, 10)]).is_sound(end), "beyond the end");
    }

    proptest! {
        /// The cursor must behave like a plain set of settled offsets. Acks in a small span, in any
        /// order and with repeats, make ranges grow, merge and reach the ack floor.
        #[test]
        fn cursor_behaves_like_a_set(acks in prop::collection::vec((0_u64..40, 0_u64..6), 0..60)) {
            let mut cursor = Cursor::new(Offset::ZERO);
            let mut model = BTreeSet::new();
            for (start, len) in acks {
                model.extend(start..start + len);
                cursor.ack(range(start, start + len));

                let floor = (0..).find(|number| !model.contains(number)).unwrap();
                prop_assert_eq!(cursor.floor().get(), floor);
                for number in 0..48 {
                    prop_assert_eq!(cursor.is_acked(Offset::new(number)), model.contains(&number));
                }
                let n_above = model.iter().filter(|&&number| floor < number).count();
                prop_assert_eq!(cursor.n_acked_above(), n_above as u64);
                let n_within = model.range(start..start + len + 7).count();
                prop_assert_eq!(cursor.n_acked_in(range(start, start + len + 7)), n_within as u64);
                prop_assert!(cursor.is_sound(Offset::new(48)));
            }
        }
    }
}
