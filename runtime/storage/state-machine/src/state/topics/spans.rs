//! Spans: the size and age of a topic's events, in a few dozen consecutive parts.
//!
//! ```text
//!   start ├── span ──┼── span ──┼ … ┼─ span ─┤ end
//! ```
//!
//! Each accepted section adds a span. Beyond [`TOPIC_SPANS_MAX`], the two neighbours merge that have the
//! smallest quota of the topic's bytes and time. Retention deletes whole spans, so it keeps a few percent
//! more than its limits ask for, and never less.
//!
//! Retention protects the disk, so bytes are counted as they are stored. The uncompressed size is only shown.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use tidings_types::limits::TOPIC_SPANS_MAX;
use tidings_types::offset::Offset;
use tidings_types::retention::EventsSize;

/// Consecutive sections of a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Span {
    /// The offset after its last event.
    pub(crate) end: Offset,
    /// Bytes of all sections that the topic has ever had up to that offset.
    end_bytes: u64,
    /// The size of its own sections without compression.
    uncompressed_bytes: u64,
    /// Cluster time of its oldest section.
    pub(crate) oldest_ms: u64,
    /// Cluster time of its newest section.
    pub(crate) newest_ms: u64,
}

/// The retained events of a topic.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Spans {
    /// Bytes of the sections that were deleted.
    start_bytes: u64,
    oldest_first: Vec<Span>,
}

impl Spans {
    pub(crate) fn list(&self) -> &[Span] {
        &self.oldest_first
    }

    /// Bytes of all sections that the topic has ever had before the span with this index.
    pub(crate) fn bytes_before(&self, idx: usize) -> u64 {
        let before = idx.checked_sub(1).and_then(|idx| self.oldest_first.get(idx));
        before.map_or(self.start_bytes, |span| span.end_bytes)
    }

    /// Bytes of all sections that the topic has ever had.
    pub(crate) fn end_bytes(&self) -> u64 {
        self.bytes_before(self.oldest_first.len())
    }

    /// Bytes of the retained sections.
    pub(crate) fn n_bytes(&self) -> u64 {
        self.end_bytes() - self.start_bytes
    }

    /// Bytes of the retained sections without compression.
    pub(crate) fn uncompressed_bytes(&self) -> u64 {
        self.oldest_first.iter().map(|span| span.uncompressed_bytes).fold(0, u64::saturating_add)
    }

    /// The number of spans that end at this offset or before it.
    pub(crate) fn n_before(&self, offset: Offset) -> usize {
        self.oldest_first.partition_point(|span| span.end <= offset)
    }

    /// The number of spans whose events all have this age at the cluster time `now_ms`.
    pub(crate) fn n_older(&self, age_ms: u64, now_ms: u64) -> usize {
        self.oldest_first.partition_point(|span| span.newest_ms.saturating_add(age_ms) <= now_ms)
    }

    /// Adds a section that ends at `end`, at this cluster time.
    pub(crate) fn push(&mut self, end: Offset, size: EventsSize, now_ms: u64) {
        if let Some(newest) = self.oldest_first.last() {
            assert!(end > newest.end, "each span has an event");
            assert!(now_ms >= newest.newest_ms, "cluster time never decreases");
        }
        let end_bytes = self.end_bytes() + size.stored_bytes;
        self.oldest_first.push(Span {
            end,
            end_bytes,
            uncompressed_bytes: size.uncompressed_bytes,
            oldest_ms: now_ms,
            newest_ms: now_ms,
        });
        if self.oldest_first.len() > TOPIC_SPANS_MAX {
            self.merge_smallest(now_ms);
        }
    }

    fn merge_smallest(&mut self, now_ms: u64) {
        let all_ms = 1 + now_ms - self.oldest_first.first().map_or(now_ms, |span| span.oldest_ms);
        let all_bytes = self.n_bytes();
        let pairs = self.oldest_first.iter().zip(self.oldest_first.iter().skip(1)).enumerate();
        let smallest = pairs.min_by_key(|&(idx, (older, newer))| {
            let n_bytes = newer.end_bytes - self.bytes_before(idx);
            let n_ms = newer.newest_ms - older.oldest_ms;
            // Both quotas are multiplied by both totals.
            (u128::from(n_bytes) * u128::from(all_ms)).max(u128::from(n_ms) * u128::from(all_bytes))
        });
        let Some((idx, _)) = smallest else { return };
        let older = self.oldest_first.remove(idx);
        let merged = self.oldest_first.get_mut(idx).expect("it was one of a pair");
        merged.oldest_ms = older.oldest_ms;
        merged.uncompressed_bytes =
            merged.uncompressed_bytes.saturating_add(older.uncompressed_bytes);
    }

    /// Deletes the spans that end at this offset or before it.
    pub(crate) fn trim(&mut self, start: Offset) {
        let n_deleted = self.n_before(start);
        self.start_bytes = self.bytes_before(n_deleted);
        self.oldest_first.drain(..n_deleted);
    }

    /// Lowers the sizes of the events from `start` to `end`, before which the topic has had `end_bytes`. `bytes_from`
    /// gives the size from an offset to `end`. The saved bytes count as deleted, so later counts stay valid.
    pub(crate) fn shrink(
        &mut self,
        Range { start, end }: Range<Offset>,
        end_bytes: u64,
        bytes_from: impl Fn(Offset) -> u64,
    ) {
        let ends = self.oldest_first.iter_mut().map(|span| (span.end, &mut span.end_bytes));
        let mut next_bytes = end_bytes;
        for (offset, n_bytes) in ends.rev().chain([(start, &mut self.start_bytes)]) {
            if offset < end {
                let measured = end_bytes.saturating_sub(bytes_from(offset));
                // No span becomes empty.
                *n_bytes = measured.min(next_bytes.saturating_sub(1)).max(*n_bytes);
            }
            next_bytes = next_bytes.min(*n_bytes);
        }
    }

    /// Replaces the uncompressed sizes of the spans between `start` and `end`. `bytes_from` gives that size from an
    /// offset to `end`.
    pub(crate) fn set_uncompressed(
        &mut self,
        mut start: Offset,
        end: Offset,
        bytes_from: impl Fn(Offset) -> u64,
    ) {
        for span in self.oldest_first.iter_mut().take_while(|span| span.end <= end) {
            span.uncompressed_bytes = bytes_from(start) - bytes_from(span.end);
            start = span.end;
        }
    }

    /// Whether decoded spans cover exactly these events, and none is newer than this cluster time.
    pub(crate) fn is_sound(&self, start: Offset, end: Offset, now_ms: u64) -> bool {
        let mut before = Span {
            end: start,
            end_bytes: self.start_bytes,
            uncompressed_bytes: 0,
            oldest_ms: 0,
            newest_ms: 0,
        };
        let are_ordered = self.oldest_first.iter().all(|&span| {
            let before = std::mem::replace(&mut before, span);
            before.end < span.end
                && before.end_bytes < span.end_bytes
                && [before.newest_ms, span.oldest_ms, span.newest_ms, now_ms].is_sorted()
        });
        are_ordered && before.end == end && self.oldest_first.len() <= TOPIC_SPANS_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Retention by age and retention by size must both be accurate, also if a burst follows a long quiet time.
    #[test]
    fn no_span_has_a_large_share_of_the_bytes_or_the_time() {
        let mut spans = Spans::default();
        let quiet = (0..5_000).map(|number| (100, number * 1_000));
        let burst = (0..5_000).map(|number| (100_000, 5_000_000 + number));
        for (end, (n_bytes, now_ms)) in (1..).zip(quiet.chain(burst)) {
            let size =
                EventsSize { n_events: 1, stored_bytes: n_bytes, uncompressed_bytes: 3 * n_bytes };
            spans.push(Offset::new(end), size, now_ms);
        }
        assert!(spans.is_sound(Offset::ZERO, Offset::new(10_000), 5_005_000));
        assert_eq!(spans.n_bytes(), 5_000 * 100_100);
        assert_eq!(spans.uncompressed_bytes(), 3 * spans.n_bytes());
        for (idx, span) in spans.list().iter().enumerate() {
            assert!(span.end_bytes - spans.bytes_before(idx) < spans.n_bytes() / 10, "{span:?}");
            assert!(span.newest_ms - span.oldest_ms < 5_005_000 / 10, "{span:?}");
        }
    }
}
