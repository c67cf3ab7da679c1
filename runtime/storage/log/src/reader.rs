//! Reads events by topic and offset: the newest from memory, older events from the log or the archive.

use std::io;
use std::sync::Arc;

use tidings_types::effect::OffsetRange;
use tidings_types::id::{ClusterId, TopicId};
use tidings_types::layout::entry::stored_ms;
use tidings_types::layout::frame::FrameKind;
use tidings_types::layout::records::Records;
use tidings_types::limits::READ_STEP_BYTES;
use tidings_types::offset::{Offset, Position};

use crate::archive_file::{self, ReadFrom};
use crate::archive_index;
use crate::archive_name::ArchiveName;
use crate::archive_set::ArchiveSet;
use crate::block::{Block, DiskSpace, TailRead};
use crate::error::ReadError;
use crate::event_index::EventLocation;
use crate::frames::{Frame, Frames};
use crate::index_file;
use crate::section_index::{SectionIndex, SectionLocation};
use crate::segment::{self, Segment};
use crate::shared::Shared;

/// Reads events and entries; clones share the same log.
#[derive(Clone)]
pub struct Reader {
    pub(crate) shared: Arc<Shared>,
}

pub(crate) fn failed(what: &'static str, number: u64) -> impl FnOnce(io::Error) -> ReadError {
    move |source| ReadError::Io { what: format!("{what} of segment {number}"), source }
}

impl Reader {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self { shared }
    }

    /// The cluster to which the data directory belongs.
    pub fn cluster(&self) -> ClusterId {
        self.shared.owner.cluster
    }

    /// The data directory.
    pub fn disk(&self) -> &dyn crate::disk::Disk {
        &*self.shared.disk
    }

    /// Reads from memory without blocking. The first block contains the event at `from`, even if it
    /// exceeds `max_bytes`.
    pub fn read_tail(&self, topic: TopicId, from: Offset, max_bytes: usize) -> TailRead {
        let events = self.shared.events();
        if events.end(topic) <= from {
            return TailRead::End;
        }
        match events.tail.read(topic, from, max_bytes) {
            Some(blocks) => TailRead::Hit(blocks),
            None => TailRead::Miss,
        }
    }

    /// [`Reader::read_disk`], without noting damage.
    pub(crate) fn events_on_disk(
        &self,
        topic: TopicId,
        from: Offset,
        max_bytes: usize,
    ) -> Result<Vec<Block>, ReadError> {
        let find = |files: &ArchiveSet| files.containing(topic, from);
        let in_archive = |name| self.read_archive_file(name, ReadFrom::Offset(from), max_bytes);
        // Events that are appended during the read are not missing.
        let end = self.shared.events().end(topic);
        let in_log = || match self.events_in_log(topic, from, max_bytes)? {
            blocks if blocks.is_empty() => {
                self.shared.events().gap_at(topic, from, end).map_or(Ok(blocks), Err)
            }
            blocks => Ok(blocks),
        };
        self.wherever(find, in_archive, in_log)
    }

    /// [`Reader::first_stored_since`], without noting damage.
    pub(crate) fn find_stored_since(
        &self,
        topic: TopicId,
        since_ms: u64,
    ) -> Result<Option<Offset>, ReadError> {
        let find = |files: &ArchiveSet| {
            files.of_topic(topic).iter().copied().find(|name| since_ms <= name.newest_stored_ms)
        };
        let in_archive = |name| {
            let blocks = self.read_archive_file(name, ReadFrom::StoredSince(since_ms), 0)?;
            Ok(blocks.first().map(|block| block.offset_range.first))
        };
        let in_log = || {
            let location = self.shared.events().index.locate_stored_since(topic, since_ms);
            Ok(self.sections(location)?.and_then(|it| it.first_stored_since(topic, since_ms)))
        };
        self.wherever(find, in_archive, in_log)
    }

    /// Reads from the archive file that `find` chooses, or else from the log. Events move to other files while
    /// they are being read, so a failed read is repeated if the choice has changed.
    fn wherever<T>(
        &self,
        find: impl Fn(&ArchiveSet) -> Option<ArchiveName>,
        in_archive: impl Fn(ArchiveName) -> Result<T, ReadError>,
        in_log: impl Fn() -> Result<T, ReadError>,
    ) -> Result<T, ReadError> {
        let mut file = find(&self.shared.events().archive.files);
        loop {
            let result = file.map_or_else(&in_log, &in_archive);
            if result.is_ok() {
                return result;
            }
            let before = std::mem::replace(&mut file, find(&self.shared.events().archive.files));
            if before == file {
                return result;
            }
        }
    }

    fn read_archive_file(
        &self,
        name: ArchiveName,
        from: ReadFrom,
        max_bytes: usize,
    ) -> Result<Vec<Block>, ReadError> {
        let path = archive_index::path(self.cluster(), name);
        let blocks = self.shared.disk.open(&path).and_then(|file| {
            archive_file::read(&*file, &name, from, max_bytes, &self.shared.chunks)
        });
        blocks.map_err(|source| match source.kind() {
            io::ErrorKind::InvalidData => {
                ReadError::DamagedArchive { name, why: source.to_string() }
            }
            _ => ReadError::Io { what: format!("reading {path}"), source },
        })
    }

    /// Empty if the log does not have the event at `from`.
    fn events_in_log(
        &self,
        topic: TopicId,
        from: Offset,
        max_bytes: usize,
    ) -> Result<Vec<Block>, ReadError> {
        let location = self.shared.events().index.locate(topic, from);
        let Some(sections) = self.sections(location)? else { return Ok(Vec::new()) };
        let mut sections = sections.from(topic, from, max_bytes);
        // A snapshot leaves a gap between the events before it and the events after it.
        if let Some(after) = sections.first().filter(|it| from < it.first) {
            let archived = self.shared.events().archive.files.next_start(topic, from);
            return Err(ReadError::Purged {
                offset: from,
                start: archived.map_or(after.first, |it| it.min(after.first)),
            });
        }
        sections
            .truncate(sections.chunk_by(|a, b| a.end() == b.first).next().map_or(0, <[_]>::len));
        self.blocks(topic, &sections)
    }

    fn sections(&self, location: EventLocation) -> Result<Option<Arc<SectionIndex>>, ReadError> {
        match location {
            EventLocation::Nothing => Ok(None),
            EventLocation::Here(sections) => Ok(Some(sections)),
            EventLocation::OnDisk(segment) => self.load(&segment).map(Some),
        }
    }

    /// When the newest events were stored, in milliseconds of wall time; `None` without events.
    pub fn newest_stored_ms(&self) -> Option<u64> {
        let events = self.shared.events();
        let archived = || events.archive.files.iter().map(|name| name.newest_stored_ms).max();
        events.index.newest_stored_ms().or_else(archived)
    }

    pub(crate) fn load(&self, segment: &Segment) -> Result<Arc<SectionIndex>, ReadError> {
        let number = segment.number;
        let disk = &*self.shared.disk;
        let damaged = |why| {
            // The next start rebuilds a missing index file.
            // If the file cannot be removed, the node stays damaged, and says so.
            let _ = disk.remove(&index_file::path(number));
            ReadError::DamagedIndex { segment: number, why }
        };
        let head = index_file::read_head(disk, segment);
        let head = head.map_err(failed("reading the index", number))?;
        let head = head.ok_or_else(|| damaged("it is missing, or its header is invalid"))?;
        let rest = head.read_rest(disk, number).map_err(failed("reading the index", number))?;
        let (sections, _) = rest.ok_or_else(|| damaged("crc does not match"))?;
        let sections = Arc::new(sections);
        self.shared.events().index.loaded(number, sections.clone());
        Ok(sections)
    }

    /// Reads sections of one segment, in ascending order of their frames.
    fn blocks(
        &self,
        topic: TopicId,
        sections: &[SectionLocation],
    ) -> Result<Vec<Block>, ReadError> {
        let Some(first) = sections.first() else { return Ok(Vec::new()) };
        let segment = self.shared.events().index.segment_at(first.position);
        let Some(segment) = segment else {
            // Purged after the lookup.
            return Ok(Vec::new());
        };
        let file = self.shared.disk.open(&segment::path(segment.number));
        let file = file.map_err(failed("opening the file", segment.number))?;
        let mut frames = Frames::new(segment, file, READ_STEP_BYTES);
        let mut blocks = Vec::with_capacity(sections.len());
        let mut frame: Option<Frame> = None;
        for section in sections {
            let known = frame.take().filter(|frame| frame.position == section.position);
            let known = match known {
                Some(known) => known,
                None => entry_frame(&mut frames, section.position)?,
            };
            blocks.push(block(&frames, topic, section, &known)?);
            frame = Some(known);
        }
        Ok(blocks)
    }

    /// Bytes that can be written before another segment is needed.
    pub fn prepared_bytes(&self) -> u64 {
        self.shared.gauge.space_left()
    }

    /// Whether the disk has space for more segments.
    pub fn space(&self) -> DiskSpace {
        self.shared.space()
    }

    /// The free bytes of the disk beyond the reserve of this node. 0 if and only if the disk counts as full.
    pub fn spare_bytes(&self) -> u64 {
        if self.space() == DiskSpace::Available { self.shared.spare.n_bytes() } else { 0 }
    }

    /// Reads the free space again, after files have changed. The call waits for the disk.
    pub fn measure_space(&self) {
        self.shared.spare.measure(self.disk());
    }

    /// Keeps this many bytes of the disk free for the next flushes of the store.
    pub fn reserve_for_flush(&self, n_bytes: u64) {
        self.shared.spare.reserve_for_flush(n_bytes);
    }

    /// Keeps this many bytes of the disk free for the next checkpoint.
    pub fn reserve_for_checkpoint(&self, n_bytes: u64) {
        self.shared.spare.reserve_for_checkpoint(n_bytes);
    }

    /// Whether [`Reader::space`] is paused for lack of a file descriptor, and not of disk space.
    pub fn lacks_descriptor(&self) -> bool {
        self.space() != DiskSpace::Available && self.shared.lacks_descriptor()
    }

    /// Bytes that can still be written without another segment, if the disk is full.
    pub fn bytes_left(&self) -> Option<u64> {
        let is_full = self.space() != DiskSpace::Available;
        is_full.then(|| self.shared.gauge.space_left())
    }

    /// Size of the log and the archive on disk, without prepared segments.
    pub fn log_bytes(&self) -> u64 {
        self.shared.log_bytes() + self.shared.events().archive.files.n_bytes()
    }

    /// The log is durable up to this position.
    pub fn durable(&self) -> Position {
        self.shared.durable()
    }
}

fn entry_frame(frames: &mut Frames, position: Position) -> Result<Frame, ReadError> {
    let segment = frames.segment.number;
    let damaged = |why| ReadError::Damaged { segment, position, why };
    let frame = frames.read(position).map_err(failed("reading the file", segment))?;
    let frame = frame.ok_or(damaged("invalid frame"))?;
    if frame.header.kind != FrameKind::Entry {
        return Err(damaged("the frame is not an entry"));
    }
    Ok(frame)
}

fn block(
    frames: &Frames,
    topic: TopicId,
    section: &SectionLocation,
    frame: &Frame,
) -> Result<Block, ReadError> {
    let segment = frames.segment.number;
    let damaged = |why| ReadError::Damaged { segment, position: section.position, why };
    let (start, n_skipped) = (section.at as usize, section.n_skipped_bytes as usize);
    let end = start + n_skipped + section.len as usize;
    if frame.body.len() < end {
        return Err(damaged("the section exceeds its entry"));
    }
    let parse = |bytes| Records::parse(bytes).map_err(|malformed| damaged(malformed.why));
    let bytes = frame.body.slice(start..end);
    let stored = parse(bytes.clone())?;
    let records = if stored.n_events == section.n_events {
        parse(frames.detach(bytes))?
    } else {
        // The section has duplicates. The state machine has checked its crc, and the frame has its own.
        let n_bytes = stored.events_bytes();
        parse(stored.run(n_skipped.min(n_bytes)..n_bytes, section.n_events))?
    };
    records.check().map_err(|malformed| damaged(malformed.why))?;
    if records.topic != topic {
        return Err(damaged("the section belongs to another topic"));
    }
    let offset_range = OffsetRange { topic, first: section.first, n_events: section.n_events };
    let (index, at) = (frame.header.index, section.at);
    Ok(Block { offset_range, index, at, stored_ms: stored_ms(&frame.body), records })
}
