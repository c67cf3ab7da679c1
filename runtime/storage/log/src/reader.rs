//! Reads events by topic and offset: the newest from memory, older events from the log or the archive.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tidings_types::id::{ClusterId, TopicId};
use tidings_types::limits::READ_CHUNK_BYTES;
use tidings_types::offset::{Offset, Position};

use crate::archive_file::{self, ReadFrom};
use crate::archive_index;
use crate::archive_name::ArchiveName;
use crate::archive_set::ArchiveSet;
use crate::block::{Block, DiskSpace, TailRead};
use crate::error::{ReadError, archive_failed, segment_failed};
use crate::event_index::{EventIndex, EventLocation};
use crate::index_file;
use crate::key_list::KeyList;
use crate::section_index::{SectionLocation, first_stored_since, sections_from};
use crate::section_reader::read_blocks;
use crate::segment::{self, Segment};
use crate::shared::Shared;

/// Reads events and entries; clones share the same log.
#[derive(Clone)]
pub struct Reader {
    pub(crate) shared: Arc<Shared>,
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
        let read = || {
            let events = self.shared.events();
            if events.end(topic) <= from {
                return Err(TailRead::End);
            }
            events.tail.read(topic, from, max_bytes).ok_or(TailRead::Miss)
        };
        self.filtered(from, read).map_or_else(|nothing| nothing, TailRead::Hit)
    }

    /// The same offsets, with gaps in place of the events that were erased and are not wiped yet. Every read does
    /// this, so only blocks that were read before an erasure need it.
    pub fn without_erased(&self, blocks: Vec<Block>) -> Vec<Block> {
        let filter = self.shared.erasures();
        if !blocks.iter().any(|block| filter.concerns(block)) {
            return blocks;
        }
        drop(filter);
        blocks.into_iter().flat_map(|block| self.shared.erasures().apply(block)).collect()
    }

    /// The number of these offsets whose events were compacted or erased. Offsets that cannot be read do not count, so
    /// that an operator can still move a group past corruption. The call waits for the disk.
    pub fn count_gaps(&self, topic: TopicId, offsets: Range<Offset>) -> u64 {
        let mut n_gaps = 0;
        let mut next = offsets.start;
        while next < offsets.end {
            let file = self.shared.events().archive.files.containing(topic, next);
            let part = next..file.map_or(offsets.end, |file| file.end.min(offsets.end));
            next = part.end;
            n_gaps += match file {
                _ if self.may_have_erased(topic, file) => self.read_gaps(topic, part),
                Some(file) if part == (file.first..file.end) => {
                    file.end.since(file.first).saturating_sub(file.n_events)
                }
                Some(file) if file.has_gaps() => self.read_gaps(topic, part),
                _ => 0,
            };
        }
        n_gaps
    }

    /// Whether an archive file, or else the log, can have erased events that are not wiped yet.
    fn may_have_erased(&self, topic: TopicId, file: Option<ArchiveName>) -> bool {
        if !self.shared.erasures().has_topic(topic) {
            return false;
        }
        let path = file.map(|name| archive_index::path(self.cluster(), name));
        let keys = path.and_then(|path| KeyList::read(self.disk(), &path));
        keys.is_none_or(|keys| self.shared.erasures().concerns_keys(&keys))
    }

    fn read_gaps(&self, topic: TopicId, offsets: Range<Offset>) -> u64 {
        let mut n_gaps = 0;
        let mut next = offsets.start;
        while next < offsets.end
            && let Ok(blocks) = self.read(topic, next, READ_CHUNK_BYTES)
            && let Some(last) = blocks.last()
        {
            for gap in blocks.iter().filter(|block| block.is_gap()) {
                let first = gap.offset_range.first.clamp(next, offsets.end);
                n_gaps += gap.end().clamp(next, offsets.end).since(first);
            }
            next = last.end();
        }
        n_gaps
    }

    /// Runs a read at `from`, and filters its result. A read that outlasts a wipe is repeated: it may have used an
    /// old file, whose erasures have left the filter.
    pub(crate) fn filtered<E>(
        &self,
        from: Offset,
        read: impl Fn() -> Result<Vec<Block>, E>,
    ) -> Result<Vec<Block>, E> {
        let generation = || self.shared.filter_generation.load(Ordering::SeqCst);
        loop {
            let before = generation();
            let mut blocks = self.without_erased(read()?);
            if before == generation() {
                // The filter may have split the first block.
                blocks.drain(..blocks.partition_point(|block| block.end() <= from));
                return Ok(blocks);
            }
        }
    }

    /// [`Reader::read_disk`], without noting corruption.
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

    /// [`Reader::first_stored_since`], without noting corruption.
    pub(crate) fn find_stored_since(
        &self,
        topic: TopicId,
        since_ms: u64,
    ) -> Result<Option<Offset>, ReadError> {
        let find = |files: &ArchiveSet| {
            files.of_topic(topic).iter().copied().find(|name| name.newest_stored_ms >= since_ms)
        };
        let in_archive = |name| {
            let blocks = self.read_archive_file(name, ReadFrom::StoredSince(since_ms), 0)?;
            Ok(blocks.first().map(|block| block.offset_range.first))
        };
        let in_log = || {
            self.search_sections(
                topic,
                |index| index.locate_stored_since(topic, since_ms),
                |sections| first_stored_since(sections, since_ms),
            )
        };
        // The lost offsets are noted before the search, because their repair can end just after it has missed them.
        let events = self.shared.events();
        let lost: Vec<_> = events.archive.suspects.lost_events(topic).collect();
        let end = events.end(topic);
        drop(events);
        let found = self.wherever(find, in_archive, in_log)?;
        // The times of lost events are unknown, so a lost event just before the result may be the right answer.
        match lost.into_iter().find(|lost| lost.end == found.unwrap_or(end)) {
            Some(Range { start: first, end }) => Err(ReadError::Missing { topic, first, end }),
            None => Ok(found),
        }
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

    pub(crate) fn read_archive_file(
        &self,
        name: ArchiveName,
        from: ReadFrom,
        max_bytes: usize,
    ) -> Result<Vec<Block>, ReadError> {
        let path = archive_index::path(self.cluster(), name);
        let blocks = self.shared.disk.open(&path).and_then(|file| {
            archive_file::read(&*file, &name, from, max_bytes, &self.shared.chunks)
        });
        blocks.map_err(archive_failed(name))
    }

    /// Reads events from the segments. The result is empty if the log does not have the event at `from`.
    pub(crate) fn events_in_log(
        &self,
        topic: TopicId,
        from: Offset,
        max_bytes: usize,
    ) -> Result<Vec<Block>, ReadError> {
        let mut sections = self.search_sections(
            topic,
            |index| index.locate(topic, from),
            |sections| sections_from(sections, from, max_bytes),
        )?;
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

    /// Searches the sections that a topic has in the segment that `locate` chooses.
    pub(crate) fn search_sections<T>(
        &self,
        topic: TopicId,
        locate: impl FnOnce(&EventIndex) -> EventLocation<'_>,
        search: impl FnOnce(&[SectionLocation]) -> T,
    ) -> Result<T, ReadError> {
        let (segment, list) = match locate(&self.shared.events().index) {
            EventLocation::Nothing => return Ok(search(&[])),
            EventLocation::Here(sections) => return Ok(search(sections)),
            EventLocation::OnDisk(segment, list) => (segment, list),
        };
        let sections = self.intact_index(&segment, list.read(self.disk(), &segment))?;
        let found = search(&sections);
        self.shared.events().index.cache.insert((segment.number, topic), sections);
        Ok(found)
    }

    /// Whether an event of a topic was stored at this wall time or later. Also true while the topic has lost events,
    /// because their times are unknown. Does not block.
    pub fn has_stored_since(&self, topic: TopicId, since_ms: u64) -> bool {
        let events = self.shared.events();
        !matches!(events.index.locate_stored_since(topic, since_ms), EventLocation::Nothing)
            || events.archive.files.of_topic(topic).iter().any(|it| it.newest_stored_ms >= since_ms)
            || events.archive.suspects.lost_events(topic).next().is_some()
    }

    /// When the newest events were stored, in milliseconds of wall time; `None` without events.
    pub fn newest_stored_ms(&self) -> Option<u64> {
        let events = self.shared.events();
        let archived = || events.archive.files.iter().map(|name| name.newest_stored_ms).max();
        events.index.newest_stored_ms().or_else(archived)
    }

    /// Reads the whole index file of a segment, to find corruption.
    pub(crate) fn verify_index(&self, segment: &Segment) -> Result<(), ReadError> {
        let head = self.intact_index(segment, index_file::read_head(self.disk(), segment))?;
        self.intact_index(segment, head.read_rest(self.disk(), segment.number)).map(drop)
    }

    /// Unwraps a part of an index file. A corrupted file is removed, so that no start uses it before it is built again.
    fn intact_index<T>(
        &self,
        segment: &Segment,
        read: io::Result<Option<T>>,
    ) -> Result<T, ReadError> {
        let segment = segment.number;
        index_file::unless_unreadable(read)
            .map_err(segment_failed("reading the index", segment))?
            .ok_or_else(|| {
                // If the file cannot be removed, the node stays corrupted, and says so.
                let _ = self.disk().remove(&index_file::path(segment));
                ReadError::CorruptedIndex {
                    segment,
                    why: "it is missing, or its crc does not match",
                }
            })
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
        let file = file.map_err(segment_failed("opening the file", segment.number))?;
        read_blocks(&segment, &*file, topic, sections)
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

    /// As [`Reader::reserve_for_checkpoint`], but a larger reserve stays.
    pub fn raise_reserve_for_checkpoint(&self, n_bytes: u64) {
        self.shared.spare.raise_reserve_for_checkpoint(n_bytes);
    }

    /// Keeps this many bytes of the disk free for the copies of a purge, besides those that the size of the log calls
    /// for.
    pub fn reserve_for_purge(&self, n_bytes: u64) {
        self.shared.spare.reserve_for_purge(n_bytes);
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

    /// The position up to which the log is durable.
    pub fn durable(&self) -> Position {
        self.shared.durable()
    }
}
