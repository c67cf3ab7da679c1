//! The entries up to which the log may be purged, and the events that each purge would delete.
//!
//! A purge deletes all entries up to and including a Checkpoint entry. Each topic then starts at
//! the end that it had after that entry, no matter where in the entry the command was.
//!
//! ```text
//!   entries   … 41  42  43 Checkpoint │ 44 …
//!   topic       0 ── 17  18 ── 25     │ 26 …     `Purge 43` moves its start to 26
//! ```
//!
//! The log holds the events of all subscriptions, so unsettled events prevent a purge. Only the ack
//! floor counts, not acks above it, because the event at the ack floor would be deleted. Dead
//! letters and redriven events do not prevent a purge: they are settled in their subscription and
//! contain their payload.

use std::collections::VecDeque;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tidings_types::id::TopicId;
use tidings_types::limits::{CHECKPOINTS_KEPT, PURGE_POINTS_MAX};
use tidings_types::offset::{LogIndex, Offset};

use crate::topics::Topics;

/// Checkpoint entries, oldest first: the newest entries, and a selection of the older entries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PurgePoints(VecDeque<PurgePoint>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct PurgePoint {
    index: LogIndex,
    /// The end of each topic after this entry, sorted by topic. Shared between clones.
    ends: Arc<Vec<(TopicId, Offset)>>,
    facts: PurgePointFacts,
}

/// The offset of a topic in a list that is sorted by topic.
pub(crate) fn offset_of(offsets: &[(TopicId, Offset)], topic: TopicId) -> Option<Offset> {
    let idx = offsets.binary_search_by_key(&topic, |&(topic, _)| topic).ok()?;
    offsets.get(idx).map(|&(_, offset)| offset)
}

/// The facts that decide when a purge is due.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PurgePointFacts {
    /// Counts all Checkpoint entries.
    number: u64,
    /// Cluster time of the entry.
    pub(crate) ts_ms: u64,
    /// Bytes of all entries up to the given entry.
    pub(crate) log_bytes: u64,
}

impl PurgePoints {
    /// Adds a Checkpoint entry, after all its sections were applied: with the end of each topic, its
    /// cluster time and the size of all entries.
    pub(crate) fn add(
        &mut self,
        index: LogIndex,
        ends: Vec<(TopicId, Offset)>,
        (ts_ms, log_bytes): (u64, u64),
    ) {
        let number = self.0.back().map_or(0, |last| last.facts.number + 1);
        let facts = PurgePointFacts { number, ts_ms, log_bytes };
        self.0.push_back(PurgePoint { index, ends: Arc::new(ends), facts });
        if PURGE_POINTS_MAX < self.0.len() {
            self.thin_out();
        }
    }

    /// Drops one of the older purge points so that the other points stay evenly spread. The first
    /// point stays: the log may start there.
    fn thin_out(&mut self) {
        let number = |idx: usize| self.0.get(idx).map_or(0, |point| point.facts.number);
        let gap = |idx: &usize| number(idx + 1) - number(idx - 1);
        if let Some(idx) = (1..self.0.len() - CHECKPOINTS_KEPT).min_by_key(gap) {
            self.0.remove(idx);
        }
    }

    /// Each purge point with its facts and the end of each topic, oldest first.
    pub(crate) fn iter(
        &self,
    ) -> impl DoubleEndedIterator<Item = (LogIndex, PurgePointFacts, &[(TopicId, Offset)])> {
        self.0.iter().map(|point| (point.index, point.facts, point.ends.as_slice()))
    }

    /// The entries up to which a purge is possible, oldest first.
    pub(crate) fn indexes(&self) -> impl Iterator<Item = LogIndex> {
        self.0.iter().map(|purge_point| purge_point.index)
    }

    /// The first offset of each topic after a purge up to this entry. `None`: it is not one of
    /// [`PurgePoints::indexes`].
    pub(crate) fn starts_after(&self, index: LogIndex) -> Option<Arc<Vec<(TopicId, Offset)>>> {
        let found = self.0.iter().find(|purge_point| purge_point.index == index);
        found.map(|purge_point| Arc::clone(&purge_point.ends))
    }

    /// Drops the purge points below a purged entry.
    pub(crate) fn drop_before(&mut self, index: LogIndex) {
        self.0.retain(|purge_point| index <= purge_point.index);
    }

    /// Validates decoded purge points against the topics and the last applied entry.
    pub(crate) fn is_sound(&self, topics: &Topics, applied: LogIndex) -> bool {
        let is_real = |purge_point: &PurgePoint| {
            let is_past = |&(topic, end): &(TopicId, Offset)| {
                topics.get(topic).is_none_or(|found| end <= found.end)
            };
            purge_point.index <= applied
                && purge_point.ends.is_sorted_by(|(left, _), (right, _)| left < right)
                && purge_point.ends.iter().all(is_past)
        };
        self.0.len() <= PURGE_POINTS_MAX
            && self.0.iter().is_sorted_by(|left, right| left.index < right.index)
            && self.0.iter().is_sorted_by(|left, right| left.facts.number < right.facts.number)
            && self.0.iter().all(is_real)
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
            purge_points.add(LogIndex::new(number), Vec::new(), (number, number));
        }
        let indexes: Vec<u64> = purge_points.indexes().map(LogIndex::get).collect();
        assert_eq!(indexes.len(), PURGE_POINTS_MAX);
        assert_eq!(indexes[0], 1);
        assert_eq!(indexes[PURGE_POINTS_MAX - CHECKPOINTS_KEPT..], [997, 998, 999, 1_000]);
        let gaps = indexes.windows(2).map(|pair| pair[1] - pair[0]);
        assert!(gaps.clone().max().unwrap() <= 1_000 / 10, "{:?}", gaps.collect::<Vec<_>>());
    }
}
