//! Offset index: finds the tracked events of a group by topic and offset.
//!
//! Events are read in the order of their offsets, so a sorted list needs no insertions. It costs
//! the same for each event, however many settled events lie between two tracked events.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use tidings_types::id::TopicId;
use tidings_types::offset::{Offset, TopicOffset};

use crate::dispatcher::events::tracked_events::TrackedId;
use crate::dispatcher::fairness::budget::ENTRIES_KEPT;

/// Ids of tracked events by topic and offset.
#[derive(Debug, Default)]
pub(crate) struct OffsetIndex {
    read: BTreeMap<TopicId, SortedOffsets>,
    /// Redriven events, and events that a member has reported before they were read.
    others: BTreeMap<TopicOffset, TrackedId>,
}

#[derive(Debug, Default)]
struct SortedOffsets {
    /// The events in the order of their offsets. A removed event leaves `None`, until half of the list is empty.
    entries: VecDeque<(Offset, Option<TrackedId>)>,
    n_removed: usize,
}

impl OffsetIndex {
    /// Adds an event that was read after all other events of its topic.
    pub(crate) fn push(&mut self, TopicOffset { topic, offset }: TopicOffset, id: TrackedId) {
        self.read.entry(topic).or_default().entries.push_back((offset, Some(id)));
    }

    /// Adds an event at any offset.
    pub(crate) fn insert(&mut self, event: TopicOffset, id: TrackedId) {
        self.others.insert(event, id);
    }

    /// Finds an event that was [inserted](Self::insert).
    pub(crate) fn find_inserted(&self, event: TopicOffset) -> Option<TrackedId> {
        self.others.get(&event).copied()
    }

    pub(crate) fn find(&self, event: TopicOffset) -> Option<TrackedId> {
        self.find_inserted(event).or_else(|| {
            let entries = &self.read.get(&event.topic)?.entries;
            entries.get(entries.binary_search_by_key(&event.offset, |entry| entry.0).ok()?)?.1
        })
    }

    /// The events in a range.
    pub(crate) fn range(
        &self,
        topic: TopicId,
        Range { start, end }: Range<Offset>,
    ) -> impl Iterator<Item = TrackedId> {
        let read =
            self.read.get(&topic).into_iter().flat_map(move |SortedOffsets { entries, .. }| {
                let first = entries.partition_point(|entry| entry.0 < start);
                entries
                    .range(first..)
                    .take_while(move |entry| entry.0 < end)
                    .filter_map(|entry| entry.1)
            });
        read.chain(self.others.range(TopicOffset::range(topic, start..end)).map(|(_, &id)| id))
    }

    /// Removes the events in a range, and appends their ids to `removed`.
    pub(crate) fn remove(
        &mut self,
        topic: TopicId,
        Range { start, end }: Range<Offset>,
        removed: &mut Vec<TrackedId>,
    ) {
        while let Some((&event, &id)) =
            self.others.range(TopicOffset::range(topic, start..end)).next()
        {
            self.others.remove(&event);
            removed.push(id);
        }
        let Some(SortedOffsets { entries, n_removed }) = self.read.get_mut(&topic) else { return };
        let first = entries.partition_point(|entry| entry.0 < start);
        let n_before = removed.len();
        let in_range = entries.range_mut(first..).take_while(|entry| entry.0 < end);
        removed.extend(in_range.filter_map(|entry| entry.1.take()));
        *n_removed += removed.len() - n_before;
        if entries.len() < 2 * *n_removed {
            entries.retain(|entry| entry.1.is_some());
            entries.shrink_to(ENTRIES_KEPT.max(4 * entries.len()));
            *n_removed = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
            /// The index must behave like a plain map. Every third offset is tracked, some of them out
            /// of order, and ranges are removed at random.
            #[test]
            fn index_behaves_like_a_map(ranges in prop::collection::vec((0_u64..99, 0_u64..30), 0..20)) {
                let mut index = OffsetIndex::default();
    let mut model = BTreeMap::new();
                let at = |offset| TopicOffset::new(TopicId::new(1), Offset::new(offset));
                for offset in (0..99).step_by(3) {
                    let id = TrackedId::of(offset as usize);
                    if offset % 5 == 0 { index.insert(at(offset), id) } else { index.push(at(offset), id) }
                    model.insert(offset, id);
                }
                for (start, len) in ranges {
                    let mut removed = Vec::new();
                    index.remove(at(0).topic, at(start).offset..at(start + len).offset, &mut removed);
                    removed.sort_unstable();
                    let expected: Vec<_> = (start..start + len).filter_map(|n| model.remove(&n)).collect();
                    prop_assert_eq!(removed, expected);
                    for offset in 0..99 {
                        prop_assert_eq!(index.find(at(offset)), model.get(&offset).copied());
                    }
                }
            }
        }
}
