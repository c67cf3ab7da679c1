//! Archived sizes: keeps the sizes of topics true when their events shrink in the archive.
//!
//! Limits and disk quotas count bytes on the disk, and must be equal on all replicas. The archives of replicas differ a
//! little, so the leader measures its own archive, and proposes the result.

use std::iter::once;
use std::ops::Range;

use tidings_types::id::TopicId;
use tidings_types::offset::Offset;
use tidings_types::retention::{ArchivedSize, EventsSize};

use crate::state::StateMachine;
use crate::state::disk::burst_allowance;
use crate::state::retention::purge_points::TopicEnd;
use crate::state::retention::queries::RetentionQueries;

/// The largest number of topics in one command.
const TOPICS_AT_ONCE: usize = 128;
/// The tolerance of a size: it may be too large by this fraction and these bytes.
const TOLERATED_FRACTION: u64 = 64;
const TOLERATED_BYTES: u64 = 4 << 10;

impl RetentionQueries<'_> {
    /// Some of the topics whose sizes differ from the sizes that `measure` finds in the archive. It returns `None`
    /// if the archive lacks some of the offsets.
    pub fn due_archived_sizes(
        self,
        measure: impl Fn(TopicId, Range<Offset>) -> Option<EventsSize>,
    ) -> Vec<ArchivedSize> {
        let due = |&TopicEnd { topic: id, offset: end, n_bytes }: &TopicEnd| {
            let topic = self.state.topics.get(id).filter(|topic| topic.start < end)?;
            let EventsSize { n_events, stored_bytes, .. } = measure(id, topic.start..end)?;
            let bytes_max = stored_bytes + stored_bytes / TOLERATED_FRACTION + TOLERATED_BYTES;
            if n_bytes.saturating_sub(topic.spans.bytes_before(0)) <= bytes_max
                && end.since(topic.start).saturating_sub(n_events) == topic.n_removed
            {
                return None;
            }
            let inner = topic.spans.list().iter().map(|span| span.end).filter(|&it| it < end);
            let parts = once(topic.start).chain(inner.clone()).zip(inner.chain([end]));
            let parts = parts.map(|(first, end)| Some((first, measure(id, first..end)?)));
            Some(ArchivedSize { topic: id, end, parts: parts.collect::<Option<_>>()? })
        };
        let ends = self
            .state
            .purge_points
            .get(self.state.purged)
            .into_iter()
            .flat_map(|point| point.ends.iter());
        ends.filter_map(due).take(TOPICS_AT_ONCE).collect()
    }
}

/// Takes a measured size, unless more events were purged meanwhile.
pub(crate) fn shrink_topic(state: &mut StateMachine, size: &ArchivedSize) {
    let &ArchivedSize { topic, end, ref parts } = size;
    let purged = state.purge_points.get(state.purged).and_then(|point| point.end_of(topic));
    let Some(purged) = purged.filter(|purged| purged.offset == end) else { return };
    let Some(topic) = state.topics.get_mut(topic).filter(|it| it.start < end) else { return };
    let sum_from = |offset: Offset, count: fn(&EventsSize) -> u64| {
        let later = parts.iter().filter(|(first, _)| *first >= offset);
        later.map(|(_, size)| count(size)).fold(0, u64::saturating_add)
    };
    let n_events = sum_from(topic.start, |size| size.n_events);
    topic.n_removed = end.since(topic.start).saturating_sub(n_events);
    let bytes_from = |offset| sum_from(offset, |size| size.stored_bytes);
    let bytes_before = topic.spans.n_bytes();
    topic.spans.shrink(topic.start..end, purged.n_bytes, bytes_from);
    let freed_bytes = bytes_before.saturating_sub(topic.spans.n_bytes());
    // Without gaps, the known sizes are exact.
    if topic.n_removed > 0 {
        let bytes_from = |offset| sum_from(offset, |size| size.uncompressed_bytes);
        topic.spans.set_uncompressed(topic.start, end, bytes_from);
    }
    burst_allowance::repay_burst_allowances(state, size.topic, freed_bytes);
}
