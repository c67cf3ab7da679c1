//! Locations of the accepted records sections of one segment, by topic, offset and stored time.
//!
//! ```text
//!   section   first offset u64 · frame position u64 · at u32 · length u32
//!             events u32 · skipped bytes u32 · newest stored time u64
//! ```
//!
//! Duplicates stay in their entry, but get no offset. A section with duplicates has a location for each
//! run of events between them.

use std::collections::BTreeMap;

use bytes::Bytes;
use tidings_types::id::TopicId;
use tidings_types::layout::{ByteReader, Malformed};
use tidings_types::offset::{Offset, Position};

/// Size of an encoded section.
pub(crate) const SECTION_BYTES: usize = 40;

/// Location of one accepted records section, or of a run of its events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SectionLocation {
    /// Offset of the first event.
    pub(crate) first: Offset,
    /// Position of the frame.
    pub(crate) position: Position,
    /// Start of the section in the frame's body.
    pub(crate) at: u32,
    /// Size of the section's header and of these events.
    pub(crate) len: u32,
    pub(crate) n_events: u32,
    /// Size of the section's events before the run.
    pub(crate) n_skipped_bytes: u32,
    /// The latest stored time of this section and the earlier sections of its topic in the segment.
    /// Stored times can step back, but this maximum cannot, so it allows a binary search.
    pub(crate) newest_stored_ms: u64,
}

impl SectionLocation {
    /// Offset after the last event.
    pub(crate) fn end(&self) -> Offset {
        self.first.plus(u64::from(self.n_events))
    }

    pub(crate) fn encode(&self, bytes: &mut Vec<u8>) {
        bytes.extend(self.first.get().to_le_bytes());
        bytes.extend(self.position.get().to_le_bytes());
        for number in [self.at, self.len, self.n_events, self.n_skipped_bytes] {
            bytes.extend(number.to_le_bytes());
        }
        bytes.extend(self.newest_stored_ms.to_le_bytes());
    }

    pub(crate) fn take(reader: &mut ByteReader) -> Result<Self, Malformed> {
        Ok(Self {
            first: Offset::new(reader.u64()?),
            position: Position::new(reader.u64()?),
            at: reader.u32()?,
            len: reader.u32()?,
            n_events: reader.u32()?,
            n_skipped_bytes: reader.u32()?,
            newest_stored_ms: reader.u64()?,
        })
    }
}

/// All accepted sections of one segment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SectionIndex {
    /// Ascending by offset.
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

    /// The section that contains the offset, and later sections, up to `max_bytes`.
    pub(crate) fn from(
        &self,
        topic: TopicId,
        from: Offset,
        max_bytes: usize,
    ) -> Vec<SectionLocation> {
        let sections = self.by_topic.get(&topic).map(Vec::as_slice).unwrap_or_default();
        let start = sections.partition_point(|section| section.end() <= from);
        let mut n_bytes = 0;
        let within = sections.iter().skip(start).take_while(|section| {
            let is_first = n_bytes == 0;
            n_bytes += section.len as usize;
            is_first || n_bytes <= max_bytes
        });
        within.copied().collect()
    }

    /// The first offset of the first section that was stored at `since_ms` or later.
    pub(crate) fn first_stored_since(&self, topic: TopicId, since_ms: u64) -> Option<Offset> {
        let sections = self.by_topic.get(&topic)?;
        let idx = sections.partition_point(|section| section.newest_stored_ms < since_ms);
        sections.get(idx).map(|section| section.first)
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        let n_sections: usize = self.by_topic.values().map(Vec::len).sum();
        n_sections * SECTION_BYTES + self.by_topic.len() * 64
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
            let mut sections = Vec::with_capacity(n_sections.min(reader.n_left() / SECTION_BYTES));
            for _ in 0..n_sections {
                sections.push(SectionLocation::take(reader)?);
            }
            by_topic.insert(topic, sections);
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
