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
//!
//! Keys that are blocked leave gaps between the ranges, up to a million of them. So a checkpoint has
//! only the lengths of gaps and ranges, as LEB128 numbers: two or three bytes for each gap.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use tidings_types::layout::acks::AckRange;
use tidings_types::layout::leb128;
use tidings_types::offset::Offset;

use crate::collections::chunked_map::ChunkedMap;

/// The ack floor of a subscription and the ranges settled above it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "EncodedCursor", try_from = "EncodedCursor")]
pub(crate) struct Cursor {
    floor: Offset,
    /// Start and exclusive end of each range.
    ranges: ChunkedMap<Offset>,
    /// Number of events in the ranges.
    n_acked_above: u64,
}

/// A cursor as a checkpoint has it.
#[derive(Serialize, Deserialize)]
struct EncodedCursor {
    floor: Offset,
    /// For each range the length of the gap below it, and its own length.
    lengths: Vec<u8>,
}

impl Cursor {
    /// A cursor with nothing settled from `floor` on.
    pub(crate) const fn new(floor: Offset) -> Self {
        Self { floor, ranges: ChunkedMap::new(), n_acked_above: 0 }
    }

    /// The ack floor: the first event that is not settled.
    pub(crate) const fn floor(&self) -> Offset {
        self.floor
    }

    pub(crate) fn is_acked(&self, offset: Offset) -> bool {
        offset < self.floor || self.range_at(offset).is_some_and(|range| offset < range.end)
    }

    /// Whether any event of a range that is not empty is settled.
    pub(crate) fn is_any_acked(&self, events: Range<Offset>) -> bool {
        let last = self.range_at(Offset::new(events.end.get() - 1));
        events.start < self.floor || last.is_some_and(|range| events.start < range.end)
    }

    /// Settles events; repeats have no effect.
    pub(crate) fn ack(&mut self, events: Range<Offset>) {
        let mut start = events.start.max(self.floor);
        let mut end = events.end;
        if end <= start {
            return;
        }
        // Replace all touching or overlapping ranges by a single range that covers them.
        if let Some(left) = self.range_at(start).filter(|left| start <= left.end) {
            start = left.start;
        }
        while let Some((merged, merged_end)) = self.ranges.pop_first_in(start..end.next()) {
            self.n_acked_above -= merged_end.since(merged);
            end = end.max(merged_end);
        }
        if start == self.floor {
            self.floor = end;
        } else {
            self.ranges.insert(start, end);
            self.n_acked_above += end.since(start);
        }
        assert!(self.n_acked_above >= self.ranges.len() as u64, "no settled range is empty");
        debug_assert!(!self.is_acked(self.floor), "the event at the ack floor is not settled");
    }

    /// Removes offsets from a cursor that serves as a set.
    pub(crate) fn remove(&mut self, Range { start, end }: Range<Offset>) {
        if end <= start {
            return;
        }
        // Cut off everything that overlaps, then put back the part beyond `end`.
        let mut cut_until = self.floor;
        self.floor = self.floor.min(start);
        if let Some(left) = self.range_at(start)
            && left.start < start
            && start < left.end
        {
            self.ranges.insert(left.start, start);
            self.n_acked_above -= left.end.since(start);
            cut_until = left.end;
        }
        while let Some((cut, cut_end)) = self.ranges.pop_first_in(start..end) {
            self.n_acked_above -= cut_end.since(cut);
            cut_until = cut_end;
        }
        self.ack(end..cut_until);
    }

    /// Number of settled events above the ack floor.
    pub(crate) const fn n_acked_above(&self) -> u64 {
        self.n_acked_above
    }

    /// The offset after the last settled event.
    pub(crate) fn end(&self) -> Offset {
        self.range_at(Offset::new(u64::MAX)).map_or(self.floor, |last| last.end)
    }

    /// Number of settled ranges above the ack floor.
    pub(crate) const fn n_ranges(&self) -> usize {
        self.ranges.len()
    }

    /// All settled events in ascending order, including those below the ack floor. No span is empty.
    pub(crate) fn spans(&self) -> impl Iterator<Item = Range<Offset>> {
        let below_floor = (self.floor > Offset::ZERO).then_some(Offset::ZERO..self.floor);
        below_floor.into_iter().chain(self.ranges.iter().map(|(start, &end)| start..end))
    }

    /// The end of the first settled range above the ack floor.
    pub(crate) fn first_range_end(&self) -> Option<Offset> {
        self.ranges.iter().next().map(|(_, &end)| end)
    }

    /// Number of settled events in this range.
    pub(crate) fn n_acked_in(&self, events: Range<Offset>) -> u64 {
        let floor = self.floor.clamp(events.start, events.end.max(events.start));
        let above = self.ranges.iter().map(|(start, &end)| {
            let start = start.max(events.start);
            let end = end.min(events.end);
            if start < end { end.since(start) } else { 0 }
        });
        floor.since(events.start) + above.sum::<u64>()
    }

    /// The settled ranges above the ack floor, in ascending order.
    pub(crate) fn ranges(&self) -> Vec<AckRange> {
        let mut ranges = Vec::with_capacity(self.ranges.len());
        self.ranges.iter().for_each(|(start, &end)| push_range(start..end, &mut ranges));
        ranges
    }

    /// The unsettled ranges below `end`, in ascending order.
    pub(crate) fn gaps(&self, end: Offset) -> Vec<AckRange> {
        let mut gaps = Vec::new();
        let mut start = self.floor;
        for (settled, &settled_end) in self.ranges.iter().take_while(|(settled, _)| *settled < end)
        {
            push_range(start..settled, &mut gaps);
            start = settled_end;
        }
        push_range(start..end, &mut gaps);
        gaps
    }

    /// Validates a decoded cursor on a topic that ends at `end`.
    pub(crate) fn is_sound(&self, end: Offset) -> bool {
        self.end() <= end
    }

    /// The last range that starts at or below the offset.
    fn range_at(&self, offset: Offset) -> Option<Range<Offset>> {
        let (start, &end) = self.ranges.last_up_to(offset)?;
        Some(start..end)
    }
}

impl From<Cursor> for EncodedCursor {
    fn from(cursor: Cursor) -> Self {
        let mut lengths = Vec::with_capacity(2 * cursor.ranges.len());
        let mut below = cursor.floor;
        for (start, &end) in cursor.ranges.iter() {
            leb128::put(start.since(below), &mut lengths);
            leb128::put(end.since(start), &mut lengths);
            below = end;
        }
        Self { floor: cursor.floor, lengths }
    }
}

impl TryFrom<EncodedCursor> for Cursor {
    type Error = &'static str;

    fn try_from(EncodedCursor { floor, lengths }: EncodedCursor) -> Result<Self, Self::Error> {
        const INVALID: &str = "a cursor has a length that is zero, too large or truncated";
        let mut cursor = Self::new(floor);
        let mut rest = lengths.as_slice();
        let mut end = floor;
        while !rest.is_empty() {
            let mut after = |offset: Offset| {
                offset.checked_plus(leb128::take(&mut rest).filter(|length| *length > 0)?)
            };
            let start = after(end).ok_or(INVALID)?;
            end = after(start).ok_or(INVALID)?;
            cursor.ranges.insert(start, end);
            cursor.n_acked_above += end.since(start);
        }
        Ok(cursor)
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
    use tidings_types::codec;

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
        assert_eq!(codec::decode(&codec::encode(&cursor)), Ok(cursor));
    }

    #[test]
    fn cursors_that_break_an_invariant_are_rejected() {
        let is_sound = |floor, lengths: &[u8]| {
            let encoded = EncodedCursor { floor: Offset::new(floor), lengths: lengths.to_vec() };
            Cursor::try_from(encoded).is_ok_and(|cursor| cursor.is_sound(Offset::new(9)))
        };
        assert!(is_sound(3, &[1, 1, 1, 3]));
        assert!(!is_sound(3, &[0, 1]), "touches the ack floor");
        assert!(!is_sound(3, &[1, 1, 0, 1]), "touches another range");
        assert!(!is_sound(3, &[1, 0]), "empty");
        assert!(!is_sound(3, &[1, 6]) && !is_sound(10, &[]), "beyond the end");
        assert!(!is_sound(3, &[1]) && !is_sound(3, &[1, 0x81]), "truncated");
        assert!(!is_sound(u64::MAX, &[1, 1]), "overflows");
        assert!(!is_sound(3, &[&[0x81][..], &[0x80; 8], &[2, 1]].concat()), "exceeds 64 bits");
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
                let n_above = model.iter().filter(|&&number| number > floor).count();
                prop_assert_eq!(cursor.n_acked_above(), n_above as u64);
                let n_within = model.range(start..start + len + 7).count();
                prop_assert_eq!(cursor.n_acked_in(range(start, start + len + 7)), n_within as u64);
                prop_assert!(cursor.is_sound(Offset::new(48)));
                prop_assert_eq!(codec::decode(&codec::encode(&cursor)), Ok(cursor.clone()));
            }
        }
    }
}
