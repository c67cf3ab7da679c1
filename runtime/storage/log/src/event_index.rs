//! Finds the segment and the section of an event by topic and offset, or by stored time.
//!
//! Memory use: 64 bytes per segment and topic, the sections of segments without an index file, and
//! the [`SectionCache`].

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use tidings_types::effect::OffsetRange;
use tidings_types::id::TopicId;
use tidings_types::offset::{Offset, Position};

use crate::index_file::{SectionList, TopicRange};
use crate::section_cache::SectionCache;
use crate::section_index::{SectionIndex, SectionLocation, encode_local};
use crate::segment::Segment;

/// Index of all readable events.
#[derive(Default)]
pub(crate) struct EventIndex {
    /// All segments with frames, by their first position.
    segments: BTreeMap<Position, Segment>,
    /// Sections of segments without an index file.
    open: BTreeMap<u64, Arc<SectionIndex>>,
    /// For each topic, its first offset in each segment, ascending.
    runs: BTreeMap<TopicId, Vec<SegmentRun>>,
    ends: BTreeMap<TopicId, Offset>,
    pub(crate) cache: SectionCache,
}

#[derive(Clone, Copy)]
struct SegmentRun {
    number: u64,
    first: Offset,
    /// The offset after its last known gap, or else `first`. A snapshot leaves a gap, which index files do not show.
    after_gap: Offset,
    end: Offset,
    /// The latest time at which one of its events was stored.
    newest_stored_ms: u64,
    /// The place of the sections in the segment's index file; `None` until it has one.
    list: Option<SectionList>,
}

/// Result of looking up an event.
pub(crate) enum EventLocation<'a> {
    /// No segment has the event.
    Nothing,
    /// The sections of its topic in its segment are in memory.
    Here(&'a [SectionLocation]),
    /// They must be read from the index file.
    OnDisk(Segment, SectionList),
}

impl EventIndex {
    /// Adds a segment without an index file.
    pub(crate) fn add_segment(&mut self, segment: Segment, sections: SectionIndex) {
        for (&topic, sections) in &sections.by_topic {
            for unbroken in sections.chunk_by(|before, section| before.end() == section.first) {
                if let (Some(first), Some(last)) = (unbroken.first(), unbroken.last()) {
                    let events = first.first..last.end();
                    self.add_run(topic, segment.number, events, last.newest_stored_ms);
                }
            }
        }
        self.segments.insert(segment.first, segment);
        self.open.insert(segment.number, Arc::new(sections));
    }

    /// Adds a segment with an index file.
    pub(crate) fn add_indexed(&mut self, segment: Segment, topics: &[TopicRange]) {
        self.segments.insert(segment.first, segment);
        for &TopicRange { topic, list, first, end, newest_stored_ms } in topics {
            self.add_run(topic, segment.number, first..end, newest_stored_ms).list = Some(list);
        }
    }

    fn add_run(
        &mut self,
        topic: TopicId,
        number: u64,
        events: Range<Offset>,
        stored_ms: u64,
    ) -> &mut SegmentRun {
        let known = self.ends.entry(topic).or_default();
        *known = events.end.max(*known);
        let runs = self.runs.entry(topic).or_default();
        let idx = runs.partition_point(|run| run.number < number);
        if runs.get(idx).is_none_or(|run| run.number != number) {
            let Range { start: first, end } = events;
            let run = SegmentRun {
                number,
                first,
                after_gap: first,
                end,
                newest_stored_ms: 0,
                list: None,
            };
            runs.insert(idx, run);
        }
        let run = runs.get_mut(idx).expect("found or just inserted");
        if events.start > run.end {
            run.after_gap = events.start;
        }
        run.end = run.end.max(events.end);
        run.newest_stored_ms = run.newest_stored_ms.max(stored_ms);
        run
    }

    /// Adds new events. The events of a segment with an index file are already known.
    pub(crate) fn accept(&mut self, offset_range: &OffsetRange, section: SectionLocation) {
        let segment = self.segment_at(section.position).expect("accepted events are in a segment");
        if let Some(sections) = self.open.get_mut(&segment.number) {
            Arc::make_mut(sections).push(offset_range.topic, section);
            let events = section.first..section.end();
            self.add_run(offset_range.topic, segment.number, events, section.newest_stored_ms);
        }
    }

    /// The segment that contains a position.
    pub(crate) fn segment_at(&self, position: Position) -> Option<Segment> {
        let (_, segment) = self.segments.range(..=position).next_back()?;
        (position < segment.end()).then_some(*segment)
    }

    /// All segments with frames, in order.
    pub(crate) fn segments(&self) -> impl DoubleEndedIterator<Item = Segment> {
        self.segments.values().copied()
    }

    /// The next offset of a topic.
    pub(crate) fn end(&self, topic: TopicId) -> Offset {
        self.ends.get(&topic).copied().unwrap_or_default()
    }

    pub(crate) fn locate(&self, topic: TopicId, from: Offset) -> EventLocation<'_> {
        if self.end(topic) <= from {
            return EventLocation::Nothing;
        }
        let runs = self.runs.get(&topic).map(Vec::as_slice).unwrap_or_default();
        let n_upto = runs.partition_point(|run| run.first <= from);
        let run = n_upto.checked_sub(1).and_then(|idx| runs.get(idx));
        run.map_or(EventLocation::Nothing, |run| self.location_of(topic, run))
    }

    /// The first offset of the topic in the first segment that begins after this offset, or in any segment.
    pub(crate) fn next_start(&self, topic: TopicId, after: Option<Offset>) -> Option<Offset> {
        self.runs.get(&topic)?.iter().map(|run| run.first).find(|&first| after < Some(first))
    }

    /// The offset from which the log has the events of the topic without a known gap.
    pub(crate) fn unbroken_start(&self, topic: TopicId) -> Option<Offset> {
        let continues = |before: &SegmentRun, run: &SegmentRun| run.after_gap <= before.end;
        let unbroken = self.runs.get(&topic)?.chunk_by(continues).next_back()?;
        unbroken.first().map(|run| run.after_gap)
    }

    /// The offsets of the topic in the segment that has this offset.
    pub(crate) fn run_at(&self, topic: TopicId, offset: Offset) -> Option<Range<Offset>> {
        let first = self.runs.get(&topic)?.iter().map(|run| run.first).rfind(|&it| it <= offset)?;
        Some(first..self.next_start(topic, Some(offset)).unwrap_or_else(|| self.end(topic)))
    }

    /// The topics with events in the log.
    pub(crate) fn topics(&self) -> impl Iterator<Item = TopicId> {
        self.runs.keys().copied()
    }

    /// The first segment with events of the topic that were stored at `since_ms` or later.
    pub(crate) fn locate_stored_since(&self, topic: TopicId, since_ms: u64) -> EventLocation<'_> {
        let mut runs = self.runs.get(&topic).into_iter().flatten();
        let run = runs.find(|run| run.newest_stored_ms >= since_ms);
        run.map_or(EventLocation::Nothing, |run| self.location_of(topic, run))
    }

    /// The latest stored time in the last segment of each topic.
    pub(crate) fn newest_stored_ms(&self) -> Option<u64> {
        self.runs.values().filter_map(|runs| Some(runs.last()?.newest_stored_ms)).max()
    }

    fn location_of(&self, topic: TopicId, run: &SegmentRun) -> EventLocation<'_> {
        let Some(list) = run.list else {
            let sections = self.open.get(&run.number).and_then(|open| open.by_topic.get(&topic));
            return sections.map_or(EventLocation::Nothing, |it| EventLocation::Here(it));
        };
        if let Some(sections) = self.cache.get((run.number, topic)) {
            return EventLocation::Here(sections);
        }
        let segment = self.segments().rfind(|segment| segment.number == run.number);
        EventLocation::OnDisk(segment.expect("every run belongs to a known segment"), list)
    }

    /// The sections of a segment without an index file.
    pub(crate) fn open_sections(&self, number: u64) -> Option<Arc<SectionIndex>> {
        self.open.get(&number).cloned()
    }

    /// The index file of a segment was written.
    pub(crate) fn index_file_written(&mut self, segment: Segment, topics: &[TopicRange]) {
        if self.open.remove(&segment.number).is_some() {
            self.add_indexed(segment, topics);
        }
    }

    /// The index file of a segment was built again. It can lack the events of purged entries.
    pub(crate) fn index_file_replaced(&mut self, segment: Segment, topics: &[TopicRange]) {
        if self.segments.contains_key(&segment.first) {
            self.runs.values_mut().for_each(|runs| runs.retain(|run| run.number != segment.number));
            self.runs.retain(|_, runs| !runs.is_empty());
            self.add_indexed(segment, topics);
        }
    }

    /// Removes segments below this number.
    pub(crate) fn drop_before(&mut self, number: u64) {
        self.segments.retain(|_, segment| segment.number >= number);
        self.open.retain(|&open, _| open >= number);
        for runs in self.runs.values_mut() {
            runs.retain(|run| run.number >= number);
        }
        self.runs.retain(|_, runs| !runs.is_empty());
    }

    /// The sections of all segments without an index file, for a checkpoint.
    pub(crate) fn local_part(&self) -> Vec<u8> {
        encode_local(self.open.iter().map(|(&number, sections)| (number, &**sections)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Only the archive has the events of a snapshot, so the check for lost files must not end at older events.
    #[test]
    fn the_unbroken_events_start_after_the_gap_of_a_snapshot() {
        let topic = TopicId::new(1);
        let mut index = EventIndex::default();
        let mut start_after = |segment: u64, events: Range<u64>| {
            index.add_run(topic, segment, Offset::new(events.start)..Offset::new(events.end), 0);
            index.unbroken_start(topic).map(Offset::get)
        };
        assert_eq!(start_after(0, 3..7), Some(3));
        assert_eq!(start_after(1, 7..9), Some(3));
        assert_eq!(start_after(1, 20..25), Some(20), "a gap within a segment");
        assert_eq!(start_after(2, 25..30), Some(20));
        assert_eq!(start_after(3, 40..45), Some(40), "a gap between segments");
    }
}
