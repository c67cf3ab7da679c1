//! Reads the records sections of one topic from a segment, without the other bytes of their entries.
//!
//! So the replay of a quiet topic does not pay for the busy topics around it. The crc of a frame cannot be checked in
//! this way. Instead, the index has a crc of each section's header, and the header has a crc of the events.

use std::ops::Range;

use bytes::Bytes;
use tidings_types::effect::OffsetRange;
use tidings_types::id::TopicId;
use tidings_types::layout::Malformed;
use tidings_types::layout::frame::FRAME_HEADER_BYTES;
use tidings_types::layout::records::Records;

use crate::block::Block;
use crate::disk::File;
use crate::error::{ReadError, segment_failed};
use crate::section_index::SectionLocation;
use crate::segment::Segment;

/// The largest distance at which sections share a read, because a system call costs more than copying the bytes between
/// them.
const GAP_BYTES_MAX: u64 = 2 << 10;
/// The maximum number of sections that share a read. This limits the bytes between them.
const READ_SECTIONS_MAX: usize = 256;

/// Reads these sections of a segment. The blocks keep no other bytes in memory, and are already decompressed.
pub(crate) fn read_blocks(
    segment: &Segment,
    file: &dyn File,
    topic: TopicId,
    locations: &[SectionLocation],
) -> Result<Vec<Block>, ReadError> {
    // A section with duplicates has a location for each of its runs.
    let of_sections = locations.chunk_by(|a, b| (a.position, a.at) == (b.position, b.at));
    let sections: Vec<_> = of_sections.filter_map(|runs| Section::new(segment, runs)).collect();
    let mut blocks = Vec::with_capacity(locations.len());
    for near in sections.chunk_by(Section::is_near).flat_map(|it| it.chunks(READ_SECTIONS_MAX)) {
        let (Some(first), Some(last)) = (near.first(), near.last()) else { continue };
        let start = first.in_file.start;
        let bytes = read(segment, file, start..last.in_file.end)?;
        for section in near {
            let [from, to] = [section.in_file.start, section.in_file.end]
                .map(|at| bytes.len().min((at - start) as usize));
            section.add_blocks(topic, bytes.slice(from..to), &mut blocks).map_err(|malformed| {
                let position = section.location.position;
                let why = malformed.why;
                ReadError::Corrupted { segment: segment.number, position, why }
            })?;
        }
    }
    Ok(blocks)
}

/// The block at a location in the data of an entry; `None` if the entry has other bytes there.
pub(crate) fn block_in_entry(
    data: &Bytes,
    topic: TopicId,
    location: &SectionLocation,
) -> Option<Block> {
    let start = location.at as usize;
    let bytes = data.slice_ref(data.get(start..start + location.stored.n_bytes as usize)?);
    let mut blocks = Vec::new();
    let section = Section { in_file: 0..0, location, runs: std::slice::from_ref(location) };
    section.add_blocks(topic, bytes, &mut blocks).ok()?;
    blocks.pop()
}

/// Reads a range of a segment's file. The result is shorter if the file ends within the range.
fn read(segment: &Segment, file: &dyn File, range: Range<u64>) -> Result<Bytes, ReadError> {
    let mut bytes = vec![0; range.end.min(segment.size).saturating_sub(range.start) as usize];
    let n_read = file
        .read_at(&mut bytes, range.start)
        .map_err(segment_failed("reading the file", segment.number))?;
    bytes.truncate(n_read);
    Ok(bytes.into())
}

/// A section, and the runs of its events that are wanted.
struct Section<'a> {
    in_file: Range<u64>,
    /// The first of the runs.
    location: &'a SectionLocation,
    runs: &'a [SectionLocation],
}

impl<'a> Section<'a> {
    fn new(segment: &Segment, runs: &'a [SectionLocation]) -> Option<Self> {
        let location = runs.first()?;
        let frame = location.position.get().saturating_sub(segment.first.get());
        let start = frame.min(segment.size) + FRAME_HEADER_BYTES as u64 + u64::from(location.at);
        Some(Self { in_file: start..start + u64::from(location.stored.n_bytes), location, runs })
    }

    fn is_near(&self, next: &Self) -> bool {
        next.in_file.start.checked_sub(self.in_file.end).is_some_and(|gap| gap <= GAP_BYTES_MAX)
    }

    /// Verifies the bytes of the section, and adds a block for each run.
    fn add_blocks(
        &self,
        topic: TopicId,
        bytes: Bytes,
        blocks: &mut Vec<Block>,
    ) -> Result<(), Malformed> {
        let whole = Records::parse(bytes)?;
        if whole.stored() != self.location.stored || whole.topic != topic {
            return Err(MISMATCH);
        }
        whole.check()?;
        for run in self.runs {
            let &SectionLocation { first, n_events, index, at, stored_ms, .. } = run;
            let records =
                if n_events == whole.n_events { whole.copied() } else { cut(&whole, run)? };
            let offset_range = OffsetRange { topic, first, n_events };
            blocks.push(Block { offset_range, index, at, stored_ms, records });
        }
        Ok(())
    }
}

const MISMATCH: Malformed =
    Malformed { what: "records section", why: "the section does not match its index" };

/// Cuts a run out of a section with duplicates.
fn cut(whole: &Records, run: &SectionLocation) -> Result<Records, Malformed> {
    let start = run.n_skipped_bytes as usize;
    let end = start + run.events_bytes as usize;
    if whole.events_bytes() < end {
        return Err(MISMATCH);
    }
    let records = Records::parse(whole.run(start..end, run.n_events))?;
    records.check()?;
    Ok(records)
}

#[cfg(test)]
mod tests {
    use tidings_types::event::NewEvent;
    use tidings_types::id::{ClusterId, NodeId};
    use tidings_types::layout::records::RecordsBuilder;
    use tidings_types::offset::{LogIndex, Offset, Position};

    use super::*;
    use crate::disk::{Disk, MemoryDisk};

    const TOPIC: TopicId = TopicId::new(1);
    const PATH: &str = "segment";
    const EVENT: NewEvent<'_> =
        NewEvent { id: "0", kind: "t.v1", key: b"k", time_ms: 5, headers: b"", payload: &[7; 80] };

    /// A disk with one compressed section, whose events have the ids 0 to 5.
    fn stored() -> (MemoryDisk, Records) {
        let mut builder = RecordsBuilder::with_capacity(0);
        (0..6).for_each(|id| builder.push(&NewEvent { id: &id.to_string(), ..EVENT }));
        let disk = MemoryDisk::new();
        let section = builder.finish_compressed(TOPIC);
        disk.create(PATH).unwrap();
        disk.put(PATH, FRAME_HEADER_BYTES as u64, &section);
        let records = Records::parse(section).unwrap();
        assert!(records.is_compressed());
        (disk, records)
    }

    /// Each run is given by its first event and its number of events.
    fn read_runs(
        disk: &MemoryDisk,
        whole: &Records,
        runs: &[(u32, u32)],
    ) -> Result<Vec<Block>, ReadError> {
        let position = Position::new(0);
        let cluster = ClusterId::new([5; 16]);
        let node = NodeId::new(1);
        let segment = Segment {
            number: 0,
            first: position,
            size: 4_096,
            salt: 7,
            created_ms: 9,
            cluster,
            node,
        };
        let locate = |&(first, n_events): &(u32, u32)| SectionLocation {
            first: Offset::new(first.into()),
            position,
            index: LogIndex::new(1),
            stored_ms: 9,
            at: 0,
            stored: whole.stored(),
            n_events,
            n_skipped_bytes: first * EVENT.encoded_bytes() as u32,
            events_bytes: n_events * EVENT.encoded_bytes() as u32,
            newest_stored_ms: 9,
        };
        let locations: Vec<_> = runs.iter().map(locate).collect();
        read_blocks(&segment, &*disk.open(PATH).unwrap(), TOPIC, &locations)
    }

    #[test]
    fn duplicates_in_a_compressed_section_are_left_out() {
        let (disk, whole) = stored();
        let blocks = read_runs(&disk, &whole, &[(1, 2), (4, 1)]).unwrap();
        let events = blocks.iter().flat_map(|block| block.records.events().flatten());
        assert_eq!(events.map(|event| event.id().to_owned()).collect::<Vec<_>>(), ["1", "2", "4"]);
    }

    /// No crc of a frame helps here, so the fields of the header need a protection of their own.
    #[test]
    fn no_flipped_bit_changes_a_block() {
        let (disk, whole) = stored();
        let intact = read_runs(&disk, &whole, &[(0, 6)]).unwrap();
        for bit in 8 * FRAME_HEADER_BYTES..8 * (FRAME_HEADER_BYTES + whole.stored_bytes()) {
            assert!(disk.flip(PATH, bit as u64));
            match read_runs(&disk, &whole, &[(0, 6)]) {
                Ok(blocks) => assert_eq!(blocks, intact, "bit {bit}"),
                Err(error) => assert!(matches!(error, ReadError::Corrupted { .. }), "{error}"),
            }
            disk.flip(PATH, bit as u64);
        }
    }
}
