//! A set of archive files, by topic and offset.
//!
//! Files may overlap and may leave offsets out, but no file lies within another. So the files of a topic have the
//! same order by their first offsets as by their ends.

use std::collections::BTreeMap;
use std::ops::Range;

use tidings_types::id::TopicId;
use tidings_types::offset::{Offset, TopicOffset};
use tidings_types::retention::EventsSize;

use crate::archive_name::ArchiveName;

/// The names of the files of a node's archive, or of a backup.
#[derive(Clone, Debug, Default)]
pub struct ArchiveSet {
    by_topic: BTreeMap<TopicId, Vec<ArchiveName>>,
    n_bytes: u64,
}

impl ArchiveSet {
    /// Adds a file. Returns the files that are no longer needed, which can be the new file.
    pub fn add(&mut self, name: ArchiveName) -> Vec<ArchiveName> {
        if let Some(known) = self.containing(name.topic, name.first).filter(|it| it.replaces(&name))
        {
            return (known != name).then_some(name).into_iter().collect();
        }
        let files = self.by_topic.entry(name.topic).or_default();
        let start = files.partition_point(|it| it.first < name.first);
        let end = files.partition_point(|it| it.end <= name.end);
        let replaced: Vec<_> = files.splice(start..end, [name]).collect();
        self.n_bytes =
            self.n_bytes + name.n_bytes - replaced.iter().map(|it| it.n_bytes).sum::<u64>();
        replaced
    }

    /// Removes a file, if the set has it.
    pub(crate) fn remove(&mut self, name: ArchiveName) {
        if self.contains(name) {
            self.by_topic.entry(name.topic).or_default().retain(|it| *it != name);
            self.n_bytes -= name.n_bytes;
        }
    }

    pub(crate) fn contains(&self, name: ArchiveName) -> bool {
        self.containing(name.topic, name.first) == Some(name)
    }

    /// Removes and returns the files that end before the start of their topic.
    pub(crate) fn trim(&mut self, start_of: impl Fn(TopicId) -> Offset) -> Vec<ArchiveName> {
        let mut removed = Vec::new();
        self.by_topic.retain(|&topic, files| {
            let start = start_of(topic);
            removed.extend(files.drain(..files.partition_point(|it| it.end <= start)));
            !files.is_empty()
        });
        self.n_bytes -= removed.iter().map(|it| it.n_bytes).sum::<u64>();
        removed
    }

    /// The files of a topic, in the order of their offsets.
    pub(crate) fn of_topic(&self, topic: TopicId) -> &[ArchiveName] {
        self.by_topic.get(&topic).map_or(&[], Vec::as_slice)
    }

    /// The files of a topic that end after an offset, and the files of all later topics.
    pub(crate) fn after(&self, from: TopicOffset) -> impl Iterator<Item = ArchiveName> {
        self.by_topic.range(from.topic..).flat_map(move |(_, files)| {
            files
                .iter()
                .skip(files.partition_point(|it| TopicOffset::new(it.topic, it.end) <= from))
                .copied()
        })
    }

    /// The files with at least one of these events.
    pub fn overlapping(&self, topic: TopicId, events: &Range<Offset>) -> &[ArchiveName] {
        let files = self.of_topic(topic);
        let start = files.partition_point(|it| it.end <= events.start);
        let end = files.partition_point(|it| it.first < events.end);
        files.get(start..end).filter(|_| !events.is_empty()).unwrap_or_default()
    }

    /// The file with this event that reaches furthest.
    pub(crate) fn containing(&self, topic: TopicId, offset: Offset) -> Option<ArchiveName> {
        let files = self.of_topic(topic);
        let idx = files.partition_point(|it| it.first <= offset).checked_sub(1)?;
        files.get(idx).copied().filter(|it| offset < it.end)
    }

    /// The start of the first file that begins after this offset.
    pub(crate) fn next_start(&self, topic: TopicId, offset: Offset) -> Option<Offset> {
        let files = self.of_topic(topic);
        files.get(files.partition_point(|it| it.first <= offset)).map(|it| it.first)
    }

    /// The first offset from `from` on that no file has.
    pub fn first_missing(&self, topic: TopicId, mut from: Offset) -> Offset {
        while let Some(file) = self.containing(topic, from) {
            from = file.end;
        }
        from
    }

    /// The parts of these offsets that no file has, in order.
    pub(crate) fn missing(&self, topic: TopicId, offsets: Range<Offset>) -> Vec<Range<Offset>> {
        let mut parts = Vec::new();
        let mut first = self.first_missing(topic, offsets.start);
        while first < offsets.end {
            let end = self.next_start(topic, first).map_or(offsets.end, |it| it.min(offsets.end));
            parts.push(first..end);
            first = self.first_missing(topic, end);
        }
        parts
    }

    /// The size of the events at these offsets. For a part of a file it is an estimate, which assumes that the
    /// gaps come first: compaction removes the older events.
    pub(crate) fn size_of(&self, topic: TopicId, mut offsets: Range<Offset>) -> EventsSize {
        let mut size = EventsSize::default();
        for file in self.overlapping(topic, &offsets) {
            let n_from = |offset: Offset| file.end.since(offset.min(file.end)).min(file.n_events);
            let n_events = n_from(offsets.start).saturating_sub(n_from(offsets.end));
            let share = |n_bytes: u64| n_bytes.saturating_mul(n_events) / file.n_events.max(1);
            size.n_events += n_events;
            size.stored_bytes += share(file.n_bytes);
            size.uncompressed_bytes += share(file.uncompressed_bytes);
            offsets.start = file.end;
        }
        size
    }

    /// All files, by topic and offset.
    pub fn iter(&self) -> impl Iterator<Item = ArchiveName> {
        self.by_topic.values().flatten().copied()
    }

    /// Size of all files.
    pub const fn n_bytes(&self) -> u64 {
        self.n_bytes
    }
}

impl FromIterator<ArchiveName> for ArchiveSet {
    fn from_iter<T: IntoIterator<Item = ArchiveName>>(names: T) -> Self {
        let mut set = Self::default();
        names.into_iter().for_each(|name| drop(set.add(name)));
        set
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Crashes and snapshots leave files that overlap in any way.
        #[test]
        fn set_finds_exactly_the_events_of_its_files(ranges in prop::collection::vec((0_u64..30, 1_u64..9), 0..12)) {
            let topic = TopicId::new(1);
            let name = |&(first, n_events): &(u64, u64)| {
                let end = Offset::new(first + n_events);
                let first = Offset::new(first);
                ArchiveName { topic, first, end, newest_stored_ms: 0, n_events, uncompressed_bytes: 0, n_bytes: n_events, hash: 0 }
            };
            let set: ArchiveSet = ranges.iter().map(name).collect();
            let has = |offset: &u64| ranges.iter().any(|(first, n_events)| (*first..first + n_events).contains(offset));
            for offset in 0..40 {
                let missing = (offset..).find(|offset| !has(offset)).unwrap();
                prop_assert_eq!(set.first_missing(topic, Offset::new(offset)).get(), missing);
            }
            prop_assert_eq!(set.n_bytes(), set.iter().map(|it| it.n_bytes).sum::<u64>());
        }
    }
}
