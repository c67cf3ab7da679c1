//! Locations of the accepted records sections of one segment, by topic, offset and stored time.
//!
//! ```text
//!   section   first offset u64 · frame position u64 · entry index u64 · stored time u64
//!             at u32 · stored bytes u32 · header crc u32 · events u32 · skipped bytes u32 · events bytes u32
//! ```
//!
//! A location has everything that a reader needs from the frame and the entry, so it reads only the section.
//!
//! Duplicates stay in their entry, but get no offset. A section with duplicates has a location for each
//! run of events between them.

use std::collections::BTreeMap;

use bytes::Bytes;
use tidings_types::effect::Accepted;
use tidings_types::id::TopicId;
use tidings_types::layout::records::{RECORDS_HEADER_BYTES, StoredSection};
use tidings_types::layout::{ByteReader, Malformed};
use tidings_types::offset::{LogIndex, Offset, Position};

/// Size of an encoded section.
pub(crate) const SECTION_BYTES: usize = 56;

/// Location of one accepted records section, or of a run of its events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SectionLocation {
    /// Offset of the first event.
    pub(crate) first: Offset,
    /// Position of the frame.
    pub(crate) position: Position,
    /// The entry in that frame.
    pub(crate) index: LogIndex,
    /// The stored time of the entry.
    pub(crate) stored_ms: u64,
    /// Start of the section in the frame's body.
    pub(crate) at: u32,
    /// The whole section, also for a run.
    pub(crate) stored: StoredSection,
    pub(crate) n_events: u32,
    /// Uncompressed size of the section's events before the run.
    pub(crate) n_skipped_bytes: u32,
    /// Uncompressed size of these events.
    pub(crate) events_bytes: u32,
    /// The latest stored time of this section and the earlier sections of its topic in the segment.
    /// Stored times can step back, but this maximum cannot, so it allows a binary search.
    pub(crate) newest_stored_ms: u64,
}

impl SectionLocation {
    /// The location of events that the entry at this position has brought.
    pub(crate) fn of(accepted: &Accepted, position: Position, stored_ms: u64) -> Self {
        Self {
            first: accepted.offset_range.first,
            position,
            at: accepted.at,
            index: accepted.index,
            stored_ms,
            stored: accepted.stored,
            events_bytes: u32::try_from(accepted.records.events_bytes()).expect("it fits a frame"),
            n_events: accepted.offset_range.n_events,
            n_skipped_bytes: accepted.n_skipped_bytes,
            newest_stored_ms: stored_ms,
        }
    }

    /// Offset after the last event.
    pub(crate) fn end(&self) -> Offset {
        self.first.plus(u64::from(self.n_events))
    }

    pub(crate) fn encode(&self, bytes: &mut Vec<u8>) {
        for number in [self.first.get(), self.position.get(), self.index.get(), self.stored_ms] {
            bytes.extend(number.to_le_bytes());
        }
        let Self { at, stored, n_events, n_skipped_bytes, events_bytes, .. } = *self;
        for number in
            [at, stored.n_bytes, stored.header_crc, n_events, n_skipped_bytes, events_bytes]
        {
            bytes.extend(number.to_le_bytes());
        }
    }

    /// Reads all sections that one topic has in a segment.
    pub(crate) fn take_all(
        reader: &mut ByteReader,
        n_sections: usize,
    ) -> Result<Vec<Self>, Malformed> {
        let mut sections = Vec::with_capacity(n_sections.min(reader.n_left() / SECTION_BYTES));
        let mut newest_stored_ms = 0;
        for _ in 0..n_sections {
            let first = Offset::new(reader.u64()?);
            let position = Position::new(reader.u64()?);
            let index = LogIndex::new(reader.u64()?);
            let stored_ms = reader.u64()?;
            newest_stored_ms = stored_ms.max(newest_stored_ms);
            sections.push(Self {
                first,
                position,
                index,
                stored_ms,
                at: reader.u32()?,
                stored: StoredSection { n_bytes: reader.u32()?, header_crc: reader.u32()? },
                n_events: reader.u32()?,
                n_skipped_bytes: reader.u32()?,
                events_bytes: reader.u32()?,
                newest_stored_ms,
            });
        }
        Ok(sections)
    }
}

/// The section of a topic that contains the offset, and later sections, up to `max_bytes` without compression.
pub(crate) fn sections_from(
    sections: &[SectionLocation],
    from: Offset,
    max_bytes: usize,
) -> Vec<SectionLocation> {
    let start = sections.partition_point(|section| section.end() <= from);
    let mut n_bytes = 0;
    let within = sections.iter().skip(start).take_while(|section| {
        let is_first = n_bytes == 0;
        n_bytes += RECORDS_HEADER_BYTES + section.events_bytes as usize;
        is_first || n_bytes <= max_bytes
    });
    within.copied().collect()
}

/// The first offset of the first section of a topic that was stored at `since_ms` or later.
pub(crate) fn first_stored_since(sections: &[SectionLocation], since_ms: u64) -> Option<Offset> {
    let idx = sections.partition_point(|section| section.newest_stored_ms < since_ms);
    sections.get(idx).map(|section| section.first)
}

/// All accepted sections of one segment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SectionIndex {
    /// The sections of each topic, ascending by offset.
    pub(crate) by_topic: BTreeMap<TopicId, Vec<SectionLocation>>,
}

impl SectionIndex {
    pub(crate) fn push(&mut self, topic: TopicId, mut section: SectionLocation) {
        let sections = self.by_topic.entry(topic).or_default();
        if let Some(last) = sections.last() {
            assert!(last.end() <= section.first, "offsets ascend in log order");
            section.newest_stored_ms = section.newest_stored_ms.max(last.newest_stored_ms);
        }
        sections.push(section);
    }

    /// Appends the encoded index, which [`SectionIndex::take`] reads.
    pub(crate) fn encode(&self, bytes: &mut Vec<u8>) {
        let length = |n: usize| u32::try_from(n).expect("a segment has far fewer sections");
        bytes.extend(length(self.by_topic.len()).to_le_bytes());
        for (topic, sections) in &self.by_topic {
            bytes.extend(topic.get().to_le_bytes());
            bytes.extend(length(sections.len()).to_le_bytes());
            sections.iter().for_each(|section| section.encode(bytes));
        }
    }

    pub(crate) fn take(reader: &mut ByteReader) -> Result<Self, Malformed> {
        let mut by_topic = BTreeMap::new();
        for _ in 0..reader.u32()? {
            let topic = TopicId::new(reader.u32()?);
            let n_sections = reader.u32()? as usize;
            by_topic.insert(topic, SectionLocation::take_all(reader, n_sections)?);
        }
        Ok(Self { by_topic })
    }
}

const LOCAL_VERSION: u32 = 1;

/// Encodes the local part of a checkpoint: the section indexes of segments.
pub(crate) fn encode_local<'a>(segments: impl Iterator<Item = (u64, &'a SectionIndex)>) -> Vec<u8> {
    let mut bytes = LOCAL_VERSION.to_le_bytes().to_vec();
    for (number, sections) in segments {
        bytes.extend(number.to_le_bytes());
        sections.encode(&mut bytes);
    }
    bytes
}

/// Parses the result of [`encode_local`].
pub(crate) fn parse_local(bytes: Bytes) -> Result<BTreeMap<u64, SectionIndex>, Malformed> {
    let mut segments = BTreeMap::new();
    let mut reader = ByteReader::new("local part of a checkpoint", bytes);
    if reader.n_left() == 0 {
        return Ok(segments);
    }
    if reader.u32()? != LOCAL_VERSION {
        return Err(reader.malformed("unknown version"));
    }
    while reader.n_left() > 0 {
        let number = reader.u64()?;
        segments.insert(number, SectionIndex::take(&mut reader)?);
    }
    Ok(segments)
}
