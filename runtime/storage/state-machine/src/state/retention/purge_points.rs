//! The entries up to which the log may be purged, and the events that come before each of them.
//!
//! A purge deletes all entries up to and including a Checkpoint entry, no matter where in the entry the
//! command was.

use std::collections::VecDeque;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tidings_types::id::TopicId;
use tidings_types::limits::{CHECKPOINTS_KEPT, PURGE_POINTS_MAX};
use tidings_types::offset::{LogIndex, Offset};

/// Checkpoint entries, oldest first: the newest entries, and a selection of the older entries. Each has
/// its number among all Checkpoint entries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PurgePoints(VecDeque<(u64, PurgePoint)>);

/// The log after an entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PurgePoint {
    pub(crate) index: LogIndex,
    /// Cluster time of the entry.
    pub(crate) ts_ms: u64,
    /// Bytes of all entries up to this entry.
    pub(crate) log_bytes: u64,
    /// The ends of all topics, sorted by topic. Clones share them.
    pub(crate) ends: Arc<Vec<TopicEnd>>,
}

/// The end of a topic after an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TopicEnd {
    pub(crate) topic: TopicId,
    pub(crate) offset: Offset,
    /// Bytes of all sections that the topic has had until then.
    pub(crate) n_bytes: u64,
}

impl PurgePoint {
    /// The end of a topic at this point. `None` if the topic did not exist.
    pub(crate) fn end_of(&self, topic: TopicId) -> Option<&TopicEnd> {
        self.ends.get(self.ends.binary_search_by_key(&topic, |end| end.topic).ok()?)
    }
}

impl PurgePoints {
    /// Adds a Checkpoint entry, after all its sections were applied.
    pub(crate) fn add(&mut self, point: PurgePoint) {
        if let Some((_, newest)) = self.0.back() {
            assert!(point.index > newest.index, "purge points are in the order of the log");
            assert!(
                point.log_bytes >= newest.log_bytes,
                "the count of applied bytes never decreases"
            );
        }
        let number = self.0.back().map_or(0, |(number, _)| number + 1);
        self.0.push_back((number, point));
        if self.0.len() > PURGE_POINTS_MAX {
            self.thin_out();
        }
    }

    /// Drops one of the older purge points so that the other points stay evenly spread. The first
    /// point stays: the log may start there.
    fn thin_out(&mut self) {
        let number = |idx: usize| self.0.get(idx).map_or(0, |&(number, _)| number);
        let gap = |idx: &usize| number(idx + 1) - number(idx - 1);
        if let Some(idx) = (1..self.0.len() - CHECKPOINTS_KEPT).min_by_key(gap) {
            self.0.remove(idx);
        }
    }

    /// The purge points, oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &PurgePoint> {
        self.0.iter().map(|(_, point)| point)
    }

    pub(crate) fn get(&self, index: LogIndex) -> Option<&PurgePoint> {
        self.iter().find(|point| point.index == index)
    }

    /// Drops the purge points below a purged entry.
    pub(crate) fn drop_before(&mut self, index: LogIndex) {
        self.0.retain(|(_, point)| point.index >= index);
    }

    /// Validates decoded purge points against the point after the last applied entry.
    pub(crate) fn is_sound(&self, now: &PurgePoint) -> bool {
        let is_past =
            |end: &TopicEnd| now.end_of(end.topic).is_none_or(|now| end.offset <= now.offset);
        let is_real = |point: &PurgePoint| {
            point.index <= now.index
                && point.ends.is_sorted_by(|left, right| left.topic < right.topic)
                && point.ends.iter().all(is_past)
        };
        self.0.len() <= PURGE_POINTS_MAX
            && self.0.iter().is_sorted_by(|(number, point), (next_number, next)| {
                number < next_number && point.index < next.index
            })
            && self.iter().chain([now]).is_sorted_by_key(|point| point.log_bytes)
            && self.iter().all(is_real)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A week of checkpoints must leave the newest purge points, and older points at even
    /// distances, so that the log can be purged up to any age or size.
    #[test]
    fn older_purge_points_are_thinned_out_evenly() {
        let mut purge_points = PurgePoints::default();
        for number in 1..=1_000 {
            purge_points.add(PurgePoint { index: LogIndex::new(number), ..PurgePoint::default() });
        }
        let indexes: Vec<u64> = purge_points.iter().map(|point| point.index.get()).collect();
        assert_eq!(indexes.len(), PURGE_POINTS_MAX);
        assert_eq!(indexes[0], 1);
        assert_eq!(indexes[PURGE_POINTS_MAX - CHECKPOINTS_KEPT..], [997, 998, 999, 1_000]);
        let gaps = indexes.windows(2).map(|pair| pair[1] - pair[0]);
        assert!(gaps.clone().max().unwrap() <= 1_000 / 10, "{:?}", gaps.collect::<Vec<_>>());
    }
}
