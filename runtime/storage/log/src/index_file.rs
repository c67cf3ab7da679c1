//! Index files: the positions of all entries and events of one closed segment.
//!
//! ```text
//!    0 magic u32       4 crc32c u32 of part a from 8 on        8 format u32   12 salt u32
//!   16 segment u64    24 first index u64     32 max index u64  40 reset index u64 (all ones: none)
//!   48 reset term u64 56 newest time u64     64 n_entries u32  68 n_runs u32
//!   72 n_topics u32   76 n_sections u32      80 crc32c u32 of part b   84 0 u32
//!   88 index u64 · term u64                                    (n_runs times)
//!      topic u32 · n_sections u32 · first offset u64 · end offset u64
//!      · newest stored time u64 · crc32c u32 of its sections   (n_topics times)
//!   part b
//!      section 56 B, see `section_index`                              (n_sections times, by topic)
//!      frame position u64                                       (n_entries times)
//! ```
//!
//! An index file is written once all entries of its segment are applied, and can be rebuilt by
//! applying them again. A start reads part a of each file; a reader of a topic reads only the sections of
//! that topic. The segment's salt ties the file to its segment.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use tidings_types::id::TopicId;
use tidings_types::layout::{ByteReader, Malformed};
use tidings_types::offset::{EntryId, LogIndex, Offset, Position, Term};

use crate::disk::{Disk, File};
use crate::error::is_shortage;
use crate::identity::{FORMAT, Identity};
use crate::section_index::{SECTION_BYTES, SectionIndex, SectionLocation};
use crate::segment::{self, Segment};
use crate::segment_entries::{ClosedSegment, SegmentEntries};
use crate::small_file;

const MAGIC: u32 = 0x5844_4954; // "TIDX"
const HEADER_BYTES: usize = 88;
const SALT_AT: u64 = 12;
const RUN_BYTES: usize = 16;
const TOPIC_BYTES: usize = 36;
/// Size of the first read; part a is rarely larger.
const READ_BYTES: usize = 16 << 10;

/// The decoded part a of an index file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct IndexHead {
    pub(crate) first: LogIndex,
    pub(crate) max_index: LogIndex,
    pub(crate) reset: Option<EntryId>,
    pub(crate) newest_ms: u64,
    pub(crate) runs: Vec<EntryId>,
    /// The events of each topic, ascending by topic.
    pub(crate) topics: Vec<TopicRange>,
    n_entries: u32,
    n_sections: u32,
    crc_b: u32,
    a_bytes: usize,
    /// The positions that the segment covers.
    space: Range<Position>,
}

/// The events of one topic in one segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TopicRange {
    pub(crate) topic: TopicId,
    pub(crate) list: SectionList,
    pub(crate) first: Offset,
    pub(crate) end: Offset,
    /// The latest time at which one of them was stored.
    pub(crate) newest_stored_ms: u64,
}

/// Where an index file has the sections of one topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SectionList {
    at: u64,
    n_sections: u32,
    crc: u32,
}

impl SectionList {
    const fn n_bytes(self) -> usize {
        self.n_sections as usize * SECTION_BYTES
    }

    /// Reads the sections; `None` if the file does not exist or they are corrupted.
    pub(crate) fn read(
        self,
        disk: &dyn Disk,
        segment: &Segment,
    ) -> io::Result<Option<Vec<SectionLocation>>> {
        let Some(file) = open(disk, segment)? else { return Ok(None) };
        let mut bytes = vec![0; self.n_bytes()];
        let n_read = file.read_at(&mut bytes, self.at)?;
        bytes.truncate(n_read);
        Ok(self.parse(bytes.into(), &(segment.first_frame()..segment.end())).ok())
    }

    fn parse(
        self,
        bytes: Bytes,
        space: &Range<Position>,
    ) -> Result<Vec<SectionLocation>, Malformed> {
        let crc = crc32c::crc32c(&bytes);
        let mut reader = ByteReader::new("index file", bytes);
        if crc != self.crc {
            return Err(reader.malformed("crc does not match"));
        }
        let sections = SectionLocation::take_all(&mut reader, self.n_sections as usize)?;
        let mut end = 0;
        for section in &sections {
            if section.first.get() < end || !space.contains(&section.position) {
                return Err(reader.malformed("section at an invalid position"));
            }
            let next = section.first.get().checked_add(section.n_events.into());
            end = next.ok_or(reader.malformed("offset overflows"))?;
        }
        Ok(sections)
    }
}

fn length(n: usize) -> [u8; 4] {
    u32::try_from(n).expect("a segment has far fewer").to_le_bytes()
}

/// Writes the index file of a closed segment, and returns its topics.
pub(crate) fn write(
    disk: &dyn Disk,
    closed: &ClosedSegment,
    sections: &SectionIndex,
) -> io::Result<Vec<TopicRange>> {
    let ClosedSegment { segment, entries } = closed;
    let mut b = Vec::new();
    let mut topics = Vec::new();
    for (topic, sections) in &sections.by_topic {
        let (Some(first), Some(last)) = (sections.first(), sections.last()) else { continue };
        topics.extend(topic.get().to_le_bytes());
        topics.extend(length(sections.len()));
        topics.extend(first.first.get().to_le_bytes());
        topics.extend(last.end().get().to_le_bytes());
        topics.extend(last.newest_stored_ms.to_le_bytes());
        let start = b.len();
        sections.iter().for_each(|section| section.encode(&mut b));
        topics.extend(crc32c::crc32c(b.split_at(start).1).to_le_bytes());
    }
    let n_sections = b.len() / SECTION_BYTES;
    for (_, position) in &entries.entries {
        b.extend(position.get().to_le_bytes());
    }
    let runs = entries.runs();
    let reset =
        entries.reset.unwrap_or(EntryId { index: LogIndex::new(u64::MAX), term: Term::ZERO });

    let mut a = FORMAT.to_le_bytes().to_vec();
    a.extend(segment.salt.to_le_bytes());
    let numbers = [
        segment.number,
        entries.first.get(),
        entries.max_index.get(),
        reset.index.get(),
        reset.term.get(),
        entries.newest_ms,
    ];
    numbers.iter().for_each(|number| a.extend(number.to_le_bytes()));
    for n in [entries.entries.len(), runs.len(), topics.len() / TOPIC_BYTES, n_sections] {
        a.extend(length(n));
    }
    a.extend(crc32c::crc32c(&b).to_le_bytes());
    a.extend([0; 4]);
    for EntryId { index, term } in runs {
        a.extend(index.get().to_le_bytes());
        a.extend(term.get().to_le_bytes());
    }
    a.extend(topics);
    let head = [&MAGIC.to_le_bytes(), &crc32c::crc32c(&a).to_le_bytes(), a.as_slice()].concat();
    small_file::replace(disk, segment::DIR, &segment::index_name(segment.number), &[&head, &b])?;
    Ok(parse_head(segment, head.into()).expect("it was just encoded").topics)
}

/// An index file that the disk cannot read is built again, like a corrupted one.
pub(crate) fn unless_unreadable<T>(read: io::Result<Option<T>>) -> io::Result<Option<T>> {
    read.or_else(|error| if is_shortage(&error) { Err(error) } else { Ok(None) })
}

/// Path of a segment's index file.
pub(crate) fn path(number: u64) -> String {
    format!("{}/{}", segment::DIR, segment::index_name(number))
}

/// Opens the index file of a segment; `None` if the file does not exist.
fn open(disk: &dyn Disk, segment: &Segment) -> io::Result<Option<Arc<dyn File>>> {
    match disk.open(&path(segment.number)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        opened => opened.map(Some),
    }
}

/// Reads part a; `None` if the file does not exist or is corrupted.
pub(crate) fn read_head(disk: &dyn Disk, segment: &Segment) -> io::Result<Option<IndexHead>> {
    let Some(file) = open(disk, segment)? else { return Ok(None) };
    let file_bytes = usize::try_from(file.len_bytes()?).map_err(io::Error::other)?;
    let mut bytes = vec![0; READ_BYTES.min(file_bytes)];
    file.read_at(&mut bytes, 0)?;
    let Some(a_bytes) = a_bytes(&bytes).filter(|&a_bytes| a_bytes <= file_bytes) else {
        return Ok(None);
    };
    if a_bytes > bytes.len() {
        bytes.resize(a_bytes, 0);
        file.read_at(&mut bytes, 0)?;
    }
    bytes.truncate(a_bytes);
    let head = parse_head(segment, bytes.into()).ok();
    let is_whole =
        |head: &IndexHead| head.a_bytes + head.b_bytes() == file_bytes && head.is_sound();
    Ok(head.filter(is_whole))
}

/// Reads all sections of a segment that may be lost; `None` if the file does not exist or is corrupted. Nothing ties the
/// file to this log then, so the caller must verify each section.
pub(crate) fn read_sections(
    disk: &dyn Disk,
    owner: Identity,
    number: u64,
) -> io::Result<Option<SectionIndex>> {
    let Identity { cluster, node, .. } = owner;
    let first = Position::ZERO;
    let anywhere =
        Segment { number, first, size: u64::MAX / 2, salt: 0, created_ms: 0, cluster, node };
    let Some(file) = open(disk, &anywhere)? else { return Ok(None) };
    let mut salt = [0; 4];
    file.read_at(&mut salt, SALT_AT)?;
    let segment = Segment { salt: u32::from_le_bytes(salt), ..anywhere };
    let Some(head) = read_head(disk, &segment)? else { return Ok(None) };
    Ok(head.read_rest(disk, number)?.map(|(sections, _)| sections))
}

fn a_bytes(bytes: &[u8]) -> Option<usize> {
    let u32_at = |at: usize| bytes.get(at..at + 4)?.try_into().ok().map(u32::from_le_bytes);
    let n_runs = u32_at(68)? as usize;
    let n_topics = u32_at(72)? as usize;
    Some(HEADER_BYTES + n_runs * RUN_BYTES + n_topics * TOPIC_BYTES)
}

fn parse_head(segment: &Segment, bytes: Bytes) -> Result<IndexHead, Malformed> {
    let a_bytes = bytes.len();
    let crc = bytes.get(8..).map(crc32c::crc32c);
    let mut reader = ByteReader::new("index file", bytes);
    let is_ours = reader.u32()? == MAGIC && Some(reader.u32()?) == crc;
    let is_of_segment =
        reader.u32()? == FORMAT && reader.u32()? == segment.salt && reader.u64()? == segment.number;
    if !is_ours || !is_of_segment {
        return Err(reader.malformed("it belongs to another segment"));
    }
    let first = LogIndex::new(reader.u64()?);
    let max_index = LogIndex::new(reader.u64()?);
    let reset_index = reader.u64()?;
    let reset_term = Term::new(reader.u64()?);
    let reset = (reset_index != u64::MAX)
        .then_some(EntryId { index: LogIndex::new(reset_index), term: reset_term });
    let newest_ms = reader.u64()?;
    let n_entries = reader.u32()?;
    let n_runs = reader.u32()?;
    let n_topics = reader.u32()?;
    let n_sections = reader.u32()?;
    let crc_b = reader.u32()?;
    reader.u32()?;
    let mut runs = Vec::new();
    for _ in 0..n_runs {
        runs.push(EntryId { index: LogIndex::new(reader.u64()?), term: Term::new(reader.u64()?) });
    }
    let mut topics = Vec::new();
    let mut at = a_bytes as u64;
    for _ in 0..n_topics {
        let topic = TopicId::new(reader.u32()?);
        let n_sections = reader.u32()?;
        let first = Offset::new(reader.u64()?);
        let end = Offset::new(reader.u64()?);
        let newest_stored_ms = reader.u64()?;
        let list = SectionList { at, n_sections, crc: reader.u32()? };
        at += list.n_bytes() as u64;
        topics.push(TopicRange { topic, list, first, end, newest_stored_ms });
    }
    reader.end()?;
    Ok(IndexHead {
        first,
        max_index,
        reset,
        newest_ms,
        runs,
        topics,
        n_entries,
        n_sections,
        crc_b,
        a_bytes,
        space: segment.first_frame()..segment.end(),
    })
}

impl IndexHead {
    /// Index of the last entry, if any.
    pub(crate) fn last(&self) -> Option<LogIndex> {
        let n_after = u64::from(self.n_entries).checked_sub(1)?;
        Some(self.first.plus(n_after))
    }

    /// Whether the entries fit between the last entry before the segment and the last entry at its
    /// end.
    pub(crate) fn follows(&self, before: LogIndex, after: LogIndex) -> bool {
        let (is_gapless, ended) = match self.reset {
            Some(reset) => (true, reset.index),
            None => (self.n_entries == 0 || self.first <= before.next(), before),
        };
        is_gapless && self.last().unwrap_or(ended) == after
    }

    /// Whether a segment can have such contents. A matching crc does not prove that they are
    /// correct. An invalid file is rebuilt.
    fn is_sound(&self) -> bool {
        let n_entries = u64::from(self.n_entries);
        let Some(end) = self.first.get().checked_add(n_entries).map(LogIndex::new) else {
            return false;
        };
        let first = self.runs.first().map(|run| run.index);
        let starts = self.runs.iter().map(|run| run.index);
        let n_sections: u64 =
            self.topics.iter().map(|range| u64::from(range.list.n_sections)).sum();
        first == (n_entries > 0).then_some(self.first)
            && starts.is_sorted_by(|a, b| a < b)
            && self.runs.last().is_none_or(|run| run.index < end)
            && self.last().is_none_or(|last| last <= self.max_index)
            && self.reset.is_none_or(|reset| reset.index < self.first)
            && self.topics.is_sorted_by(|a, b| a.topic < b.topic)
            && n_sections == u64::from(self.n_sections)
    }

    fn b_bytes(&self) -> usize {
        self.n_sections as usize * SECTION_BYTES + self.n_entries as usize * 8
    }

    /// Reads part b; `None` if it is corrupted.
    pub(crate) fn read_rest(
        &self,
        disk: &dyn Disk,
        number: u64,
    ) -> io::Result<Option<(SectionIndex, SegmentEntries)>> {
        let mut bytes = vec![0; self.b_bytes()];
        let n_read = disk.open(&path(number))?.read_at(&mut bytes, self.a_bytes as u64)?;
        if n_read < bytes.len() || crc32c::crc32c(&bytes) != self.crc_b {
            return Ok(None);
        }
        Ok(self.parse_rest(bytes.into()).ok())
    }

    fn parse_rest(&self, bytes: Bytes) -> Result<(SectionIndex, SegmentEntries), Malformed> {
        let mut reader = ByteReader::new("index file", bytes);
        let mut sections = SectionIndex::default();
        for range in &self.topics {
            let of_topic = range.list.parse(reader.bytes(range.list.n_bytes())?, &self.space)?;
            sections.by_topic.insert(range.topic, of_topic);
        }
        let mut entries = Vec::with_capacity(self.n_entries as usize);
        let mut runs = self.runs.iter().peekable();
        let mut term = Term::ZERO;
        for idx in 0..u64::from(self.n_entries) {
            if let Some(run) = runs.next_if(|run| run.index == self.first.plus(idx)) {
                term = run.term;
            }
            let position = Position::new(reader.u64()?);
            if !self.space.contains(&position) {
                return Err(reader.malformed("entry at an invalid position"));
            }
            entries.push((term, position));
        }
        reader.end()?;
        let segment_entries = SegmentEntries {
            first: self.first,
            entries,
            max_index: self.max_index,
            reset: self.reset,
            newest_ms: self.newest_ms,
        };
        Ok((sections, segment_entries))
    }
}

#[cfg(test)]
mod tests {
    use tidings_types::id::{ClusterId, NodeId};
    use tidings_types::layout::records::StoredSection;

    use super::*;
    use crate::disk::MemoryDisk;

    fn sample() -> (ClosedSegment, SectionIndex) {
        let segment = Segment {
            number: 3,
            first: Position::new(0x1_0000),
            size: 0x2_0000,
            salt: 7,
            created_ms: 9,
            cluster: ClusterId::new([5; 16]),
            node: NodeId::new(1),
        };
        let mut entries = SegmentEntries { newest_ms: 77, ..SegmentEntries::default() };
        for (index, term) in [(10, 1), (11, 1), (12, 4)] {
            let at = EntryId { index: LogIndex::new(index), term: Term::new(term) };
            entries.add_entry(at, Position::new(0x1_1000 + index * 64), false, b"");
        }
        let mut sections = SectionIndex::default();
        for (topic, first, newest_stored_ms) in [(2, 5, 9), (1, 0, 6), (2, 8, 7)] {
            let first = Offset::new(first);
            let position = Position::new(0x1_1280);
            let section = SectionLocation {
                first,
                position,
                at: 24,
                index: LogIndex::new(10),
                stored_ms: newest_stored_ms,
                stored: StoredSection { n_bytes: 99, header_crc: 4 },
                events_bytes: 200,
                n_events: 3,
                n_skipped_bytes: 0,
                newest_stored_ms,
            };
            sections.push(TopicId::new(topic), section);
        }
        (ClosedSegment { segment, entries }, sections)
    }

    #[test]
    fn index_file_round_trips() {
        let disk = MemoryDisk::new();
        let (closed, sections) = sample();
        write(&disk, &closed, &sections).unwrap();
        disk.crash();
        let head = read_head(&disk, &closed.segment).unwrap().unwrap();
        assert_eq!(head.runs, closed.entries.runs());
        let ranges =
            head.topics.iter().map(|it| (it.first.get()..it.end.get(), it.newest_stored_ms));
        assert!(ranges.eq([(0..3, 6), (5..11, 9)]));
        for TopicRange { topic, list, .. } in &head.topics {
            assert_eq!(
                list.read(&disk, &closed.segment).unwrap().unwrap(),
                sections.by_topic[topic]
            );
        }
        let rest = head.read_rest(&disk, 3).unwrap();
        assert_eq!(rest, Some((sections, closed.entries)));
    }

    #[test]
    fn layout_has_its_golden_bytes() {
        let disk = MemoryDisk::new();
        let (closed, sections) = sample();
        write(&disk, &closed, &sections).unwrap();
        let bytes = disk.bytes(&path(3)).unwrap();
        assert_eq!(bytes.len(), 88 + 2 * 16 + 2 * 36 + 3 * 56 + 3 * 8);
        assert_eq!(bytes[..4], *b"TIDX");
        assert_eq!(bytes[8..16], *b"\x01\0\0\0\x07\0\0\0");
        assert_eq!(bytes[64..80], *b"\x03\0\0\0\x02\0\0\0\x02\0\0\0\x03\0\0\0");
        assert_eq!(bytes[192..224], *[0, 0x1_1280, 10, 6].map(u64::to_le_bytes).as_flattened());
        assert_eq!(bytes[224..248], *[24, 99, 4, 3, 0, 200].map(u32::to_le_bytes).as_flattened());
    }

    /// Every changed byte must be detected.
    #[test]
    fn flipped_bytes_are_detected() {
        let disk = MemoryDisk::new();
        let (closed, sections) = sample();
        write(&disk, &closed, &sections).unwrap();
        let bytes = disk.bytes(&path(3)).unwrap();
        for (at, &byte) in bytes.iter().enumerate() {
            disk.put(&path(3), at as u64, &[byte ^ 1]);
            let head = read_head(&disk, &closed.segment).unwrap();
            let rest = head.and_then(|head| head.read_rest(&disk, 3).unwrap());
            assert_eq!(rest, None, "byte {at}");
            disk.put(&path(3), at as u64, &[byte]);
        }
        disk.cut(&path(3), bytes.len() as u64 - 1);
        assert_eq!(read_head(&disk, &closed.segment).unwrap(), None);
    }

    /// Invalid contents with matching crcs must be rejected, so that the file is rebuilt.
    #[test]
    fn invalid_contents_with_matching_crcs_are_rejected() {
        let disk = MemoryDisk::new();
        let (closed, sections) = sample();
        write(&disk, &closed, &sections).unwrap();
        let whole = disk.bytes(&path(3)).unwrap();
        let a_bytes = 88 + 2 * 16 + 2 * 36;
        let section = a_bytes;
        let entry = a_bytes + 3 * 56;
        let invalid: [(usize, &[u8]); 9] = [
            (24, &[0xff; 8]),        // first index
            (32, &[0; 8]),           // highest index, below the last entry
            (88, &[9]),              // the first run starts before the entries
            (104, &[99]),            // a run after the last entry
            (124, &[0xff; 4]),       // too many sections of a topic
            (section, &[0xff; 8]),   // an offset that overflows
            (section + 8, &[0; 8]),  // a frame before the segment
            (section + 58, &[0xff]), // descending offsets
            (entry + 5, &[0xff]),    // an entry after the segment
        ];
        for (at, bytes) in invalid {
            let mut bad = whole.clone();
            bad[at..at + bytes.len()].copy_from_slice(bytes);
            for (crc_at, list) in [(152, section..section + 56), (188, section + 56..entry)] {
                let crc = crc32c::crc32c(&bad[list]).to_le_bytes();
                bad[crc_at..crc_at + 4].copy_from_slice(&crc);
            }
            let crc_b = crc32c::crc32c(&bad[a_bytes..]).to_le_bytes();
            bad[80..84].copy_from_slice(&crc_b);
            let crc_a = crc32c::crc32c(&bad[8..a_bytes]).to_le_bytes();
            bad[4..8].copy_from_slice(&crc_a);
            disk.put(&path(3), 0, &bad);
            let head = read_head(&disk, &closed.segment).unwrap();
            let rest = head.and_then(|head| head.read_rest(&disk, 3).unwrap());
            assert_eq!(rest, None, "byte {at}");
        }
    }
}
