//! Reads whole files past the page cache, only to find corruption.

use std::io;
use std::ops::Range;

use tidings_types::id::TopicId;
use tidings_types::offset::{EntryId, LogIndex, Offset, Position};

use crate::archive_file::ArchiveFile;
use crate::archive_index;
use crate::archive_name::ArchiveName;
use crate::checkpoint::{self, Origin};
use crate::error::{ReadError, archive_failed, segment_failed};
use crate::frames::SCAN_STEP_BYTES;
use crate::reader::Reader;
use crate::segment::{HeaderRead, Segment};
use crate::segment_head::SegmentHead;
use crate::small_file;

/// Size of the frames that one call reads.
const FRAMES_STEP_BYTES: u64 = 4 << 20;

impl Reader {
    /// Verifies some durable frames from this position on. Returns the position of the next frame, if the
    /// segment has one. The first call for a segment also verifies its header and its index file.
    pub(crate) fn verify_frames(&self, from: Position) -> Result<Option<Position>, ReadError> {
        let Some(segment) = self.shared.events().index.segment_at(from) else { return Ok(None) };
        let number = segment.number;
        let end = self.end_of_frames(&segment)?;
        let corrupted = |position, why| ReadError::Corrupted { segment: number, position, why };
        let mut frames = self.frames(&segment, SCAN_STEP_BYTES)?;
        if from == segment.first_frame() {
            frames.file().drop_cache();
            let header = Segment::read(&**frames.file())
                .map_err(segment_failed("reading the header", number))?;
            if header != HeaderRead::Intact(segment) {
                return Err(corrupted(segment.first, "invalid header"));
            }
            if self.shared.events().index.open_sections(number).is_none() {
                self.verify_index(&segment)?;
            }
        }
        let mut at = from;
        while at < end.min(from.plus(FRAMES_STEP_BYTES)) {
            let frame = frames.read(at).map_err(segment_failed("reading the file", number))?;
            at = frame.ok_or(corrupted(at, "invalid frame"))?.end();
        }
        Ok((at < end).then_some(at))
    }

    /// The end of a closed segment is in the Head of the next segment.
    pub(crate) fn end_of_frames(&self, segment: &Segment) -> Result<Position, ReadError> {
        let durable = self.durable();
        let next = self.shared.events().index.segment_at(segment.end());
        let Some(next) = next.filter(|_| segment.end() < durable) else { return Ok(durable) };
        let position = next.first_frame();
        let frame = self
            .frames(&next, 0)?
            .read(position)
            .map_err(segment_failed("reading the file", next.number))?;
        let head = frame.and_then(|it| {
            let last = EntryId { index: it.header.index, term: it.header.term };
            SegmentHead::parse(last, it.body).ok()
        });
        let corrupted =
            ReadError::Corrupted { segment: next.number, position, why: "invalid Head frame" };
        Ok(head.ok_or(corrupted)?.closed_at)
    }

    /// Verifies an archive file, unless it is no longer needed.
    pub(crate) fn verify_archive_file(&self, name: ArchiveName) -> Result<(), ReadError> {
        let path = archive_index::path(self.cluster(), name);
        let read = self.read_uncached(&path);
        if !self.shared.events().archive.files.contains(name) {
            return Ok(());
        }
        let corrupted = |why: &str| ReadError::CorruptedArchive { name, why: why.to_owned() };
        let bytes =
            read.map_err(archive_failed(name))?.ok_or_else(|| corrupted("it is missing"))?;
        ArchiveFile::verify(name, bytes.into())
            .map(drop)
            .map_err(|malformed| corrupted(malformed.why))
    }

    /// Verifies the file that [`checkpoint::read_part`] reads. Only the checkpoint of the last purge must exist.
    pub(crate) fn verify_checkpoint(&self, index: LogIndex) -> Result<(), ReadError> {
        let corrupted = |why| ReadError::CorruptedCheckpoint { index, why };
        for origin in [Origin::Own, Origin::Installed] {
            let bytes = self.read_uncached(&checkpoint::path(index, origin));
            if let Some(bytes) = bytes.map_err(checkpoint_failed(index))? {
                let found = checkpoint::parse(&bytes).filter(|found| found.index == index);
                return found.map(drop).ok_or(corrupted("checksum does not match"));
            }
        }
        if index == self.shared.purged() { Err(corrupted("its file is missing")) } else { Ok(()) }
    }

    /// Verifies that the archive has the retained events at these offsets, up to the events that the log has
    /// without a gap.
    ///
    /// # Errors
    /// Names the first missing events.
    pub fn verify_retained(&self, topic: TopicId, offsets: Range<Offset>) -> Result<(), ReadError> {
        let events = self.shared.events();
        let start = offsets.start.max(events.archive.starts.of(topic));
        let end = offsets.end;
        let first = events.archive.files.first_missing(topic, start);
        let end = events.index.unbroken_start(topic).map_or(end, |in_log| in_log.min(end));
        if end <= first {
            return Ok(());
        }
        let end = events.archive.files.next_start(topic, first).map_or(end, |next| next.min(end));
        Err(ReadError::Missing { topic, first, end })
    }

    fn read_uncached(&self, path: &str) -> io::Result<Option<Vec<u8>>> {
        // The read reports any error.
        if let Ok(file) = self.shared.disk.open(path) {
            file.drop_cache();
        }
        small_file::read(&*self.shared.disk, path)
    }
}

pub(crate) fn checkpoint_failed(index: LogIndex) -> impl FnOnce(io::Error) -> ReadError {
    move |source| ReadError::Io { what: format!("reading checkpoint {index}"), source }
}
