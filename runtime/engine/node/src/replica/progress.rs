//! The progress of groups, for readers that commit to another system.

use tidings_types::layout::acks::AckRange;
use tidings_types::offset::Offset;

/// Which events of a topic a group has settled.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The next offset of the topic.
    pub end: Offset,
    /// The ranges of unsettled events, in ascending order.
    pub unsettled: Vec<AckRange>,
}

impl Progress {
    /// Whether all events below this offset are settled.
    pub fn has_reached(&self, end: Offset) -> bool {
        self.unsettled.first().is_none_or(|first| first.start >= end)
    }

    pub fn is_settled(&self, offset: Offset) -> bool {
        let idx = self.unsettled.partition_point(|range| range.start <= offset);
        let before = idx.checked_sub(1).and_then(|idx| self.unsettled.get(idx));
        offset < self.end && before.is_none_or(|range| range.start.plus(range.len.into()) <= offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offsets_between_the_ranges_are_settled() {
        let range = |start, len| AckRange { start: Offset::new(start), len };
        let progress = Progress { end: Offset::new(9), unsettled: vec![range(2, 2), range(6, 1)] };
        let settled = (0..11).filter(|offset| progress.is_settled(Offset::new(*offset)));
        assert_eq!(settled.collect::<Vec<_>>(), [0, 1, 4, 5, 7, 8]);
        assert!(progress.has_reached(Offset::new(2)) && !progress.has_reached(Offset::new(3)));
    }
}
