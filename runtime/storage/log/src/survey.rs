//! The survey of a log that cannot be opened: which entries are intact, and which are missing. It changes nothing.
//!
//! A start refuses a log with a hole, which is a range of durable frames that cannot be read. The survey reads past
//! every hole: a corrupted frame, an unreadable sector, a truncated file or a missing file.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use tidings_types::layout::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind};
use tidings_types::limits::{READ_CHUNK_BYTES, SEGMENT_HEADER_BYTES};
use tidings_types::offset::{EntryId, LogIndex, Position};

use crate::checkpoint::{self, Checkpoint, Origin};
use crate::directory_scan::{failed, head_of};
use crate::disk::Disk;
use crate::entry::LogEntry;
use crate::error::OpenError;
use crate::frames::{Frame, Frames, SCAN_STEP_BYTES};
use crate::identity::{self, Identity, IdentityFile};
use crate::intact_frames::{FoundEntry, IntactFrames, TailLoss};
use crate::salvage::{SalvagedFile, with_salt};
use crate::segment::{self, HeaderRead, Segment};
use crate::segment_head::SegmentHead;
use crate::segment_swap;

/// The size of a hole whose end is unknown.
const UNKNOWN_BYTES: u64 = u64::MAX;

/// The intact parts of a log.
pub struct Survey {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) identity: IdentityFile,
    /// The segments whose frames can be read, by their first position.
    segments: BTreeMap<Position, Segment>,
    /// The number after the numbers of all segments.
    pub(crate) next_number: u64,
    /// The segments that have no corruption before them, each with its Head.
    pub(crate) clean_starts: Vec<(Segment, SegmentHead)>,
    pub(crate) frames: IntactFrames,
    /// The numbers of the corrupted and the missing segments.
    corrupted: BTreeSet<u64>,
    /// Whether an unfinished write may follow the last durable frame.
    is_torn: bool,
}

/// Consecutive entries that are missing or doubtful.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap {
    pub first: LogIndex,
    /// The intact entry after them.
    pub anchor: EntryId,
}

/// The checkpoint after which a repaired log can start.
pub struct LogBase {
    /// `None` if the log starts with the first entry.
    pub checkpoint: Option<Checkpoint>,
    /// Whether it is beyond the last purge, because the checkpoint of that purge is corrupted. The archive then lacks the
    /// events in between.
    pub skips_entries: bool,
}

impl LogBase {
    /// The last entry before the log.
    pub fn id(&self) -> EntryId {
        let id = |it: &Checkpoint| EntryId { index: it.index, term: it.term };
        self.checkpoint.as_ref().map(id).unwrap_or_default()
    }
}

impl Survey {
    /// Reads every frame of the log.
    ///
    /// # Errors
    /// If IDENTITY is missing or corrupted, or a segment belongs to another log.
    pub fn read(disk: Arc<dyn Disk>) -> Result<Self, OpenError> {
        segment_swap::check_complete(&*disk)?;
        let identity = IdentityFile::read(&*disk)?.ok_or(OpenError::NoLog)?;
        let listing = |source| OpenError::Io { what: "listing the segments".to_owned(), source };
        let names = disk.list(segment::DIR).map_err(listing)?;
        let numbers: Vec<u64> = names.iter().filter_map(|name| segment::number_of(name)).collect();
        let next_number = numbers.iter().copied().fold(identity.known.segment, u64::max) + 1;
        let mut survey = Self {
            disk,
            identity,
            segments: BTreeMap::new(),
            next_number,
            clean_starts: Vec::new(),
            frames: IntactFrames::default(),
            corrupted: BTreeSet::new(),
            is_torn: false,
        };
        let headers = survey.read_headers(&numbers)?;
        survey.read_segments(&numbers, &headers)?;
        Ok(survey)
    }

    pub const fn identity(&self) -> Identity {
        self.identity.identity
    }

    /// The paths of the corrupted and the missing segments.
    pub fn corrupted_files(&self) -> impl Iterator<Item = String> {
        self.corrupted.iter().copied().map(segment::path)
    }

    /// The last entry that the log knows to be committed.
    pub fn commit(&self) -> LogIndex {
        self.frames.hard_state().commit
    }

    /// The last entry that the log knows to be purged.
    pub const fn purged(&self) -> LogIndex {
        self.frames.head.purged.index
    }

    pub fn tail_loss(&self) -> TailLoss {
        let by_tear = if self.is_torn { TailLoss::LastBatch } else { TailLoss::Nothing };
        self.frames.tail_loss().max(by_tear)
    }

    /// Chooses the oldest checkpoint that the log can start from. The entries after it must all be there, because a
    /// start applies them again to find their events.
    ///
    /// # Errors
    /// If no intact checkpoint covers the purged entries.
    pub fn base(&self) -> Result<LogBase, OpenError> {
        let reading = |source| OpenError::Io { what: "reading a checkpoint".to_owned(), source };
        let IntactFrames { before_first, may_hide_purge, .. } = self.frames;
        let purged = self.purged();
        // A purge that a hole hides has removed the segments before the first segment.
        let removed = before_first.unwrap_or(purged.next());
        let hidden = may_hide_purge.then_some(purged.max(removed));
        let listed = checkpoint::list(&*self.disk).map_err(reading)?;
        for oldest in hidden.into_iter().chain([purged]) {
            if oldest == LogIndex::ZERO {
                return Ok(LogBase { checkpoint: None, skips_entries: false });
            }
            let mut has_skipped = !may_hide_purge;
            for &(index, origin) in listed.iter().rev().filter(|(index, _)| *index >= oldest) {
                let is_pending = origin == Origin::Installed && purged < index && !may_hide_purge;
                let checkpoint = checkpoint::read(&*self.disk, index, origin).map_err(reading)?;
                if checkpoint.is_some() && !is_pending {
                    return Ok(LogBase {
                        checkpoint,
                        skips_entries: has_skipped && purged < index,
                    });
                }
                has_skipped = true;
            }
        }
        Err(OpenError::MissingCheckpoint { purged })
    }

    /// The oldest intact checkpoint that this node has written for this entry or a later one.
    ///
    /// # Errors
    /// If the checkpoints cannot be listed or opened.
    pub fn own_checkpoint(&self, from: LogIndex) -> Result<Option<Checkpoint>, OpenError> {
        let reading = |source| OpenError::Io { what: "reading a checkpoint".to_owned(), source };
        let listed = checkpoint::list(&*self.disk).map_err(reading)?.into_iter().rev();
        let mut own = listed.filter(|&(index, origin)| index >= from && origin == Origin::Own);
        let read = |(index, origin)| checkpoint::read(&*self.disk, index, origin).transpose();
        own.find_map(read).transpose().map_err(reading)
    }

    /// The last intact entry after `base`, or else `base`.
    pub fn last(&self, base: EntryId) -> EntryId {
        let entries = &self.frames.entries;
        // A hole has hidden that a snapshot has replaced all entries.
        let is_replaced =
            entries.get(&base.index).is_some_and(|it| it.term != base.term && !it.is_doubtful);
        let last = entries.range(base.index.next()..).next_back().filter(|_| !is_replaced);
        last.map_or(base, |(&index, entry)| EntryId { index, term: entry.term })
    }

    /// The gaps between `base` and the last intact entry, in order.
    pub fn gaps(&self, base: EntryId) -> Vec<Gap> {
        let mut gaps = Vec::new();
        let mut next = base.index.next();
        for (index, entry) in self.found(next..self.last(base).index.next()) {
            if entry.is_doubtful {
                continue;
            }
            if index > next {
                gaps.push(Gap { first: next, anchor: EntryId { index, term: entry.term } });
            }
            next = index.next();
        }
        gaps
    }

    /// The runs of entries in a range that have no intact frame.
    pub fn missing(&self, range: Range<LogIndex>) -> Vec<RangeInclusive<LogIndex>> {
        let mut missing = Vec::new();
        let mut next = range.start;
        for index in self.found(range.clone()).map(|(index, _)| index).chain([range.end]) {
            if index > next {
                missing.push(next..=LogIndex::new(index.get() - 1));
            }
            next = index.next();
        }
        missing
    }

    /// Whether a hole may hide the replacement of an entry in a range.
    pub fn has_doubtful(&self, range: Range<LogIndex>) -> bool {
        self.found(range).any(|(_, entry)| entry.is_doubtful)
    }

    /// Reads the intact entries in a range, also the doubtful ones. It stops once they have `max_bytes`.
    ///
    /// # Errors
    /// If an entry is no longer intact.
    pub fn read_entries(
        &self,
        range: Range<LogIndex>,
        max_bytes: usize,
    ) -> Result<Vec<LogEntry>, OpenError> {
        let mut entries = Vec::new();
        let mut n_bytes = 0;
        let mut reader: Option<Frames> = None;
        for (index, FoundEntry { term, position, .. }) in self.found(range) {
            let found = self.segments.range(..=position).next_back();
            let (_, &segment) = found.expect("every entry is in a segment");
            let frames = match reader.take().filter(|frames| frames.segment == segment) {
                Some(frames) => frames,
                None => Frames::new(segment, self.open(segment.number)?, READ_CHUNK_BYTES),
            };
            let frame = reader.insert(frames).read(position);
            let frame = frame.map_err(failed("reading", segment.number))?;
            let why = "invalid frame";
            let frame =
                frame.ok_or(OpenError::Corrupted { segment: segment.number, position, why })?;
            n_bytes += FrameHeader::frame_bytes(frame.body.len());
            entries.push(LogEntry { index, term, kind: frame.header.flags, data: frame.body });
            if n_bytes >= max_bytes {
                break;
            }
        }
        Ok(entries)
    }

    /// The position after all segments.
    pub(crate) fn end_of_segments(&self) -> Position {
        let last = self.segments.last_key_value().map(|(_, segment)| segment.end());
        let end = last.unwrap_or_default().max(self.identity.known.durable);
        Position::new(end.get().next_multiple_of(SEGMENT_HEADER_BYTES))
    }

    fn found(&self, range: Range<LogIndex>) -> impl Iterator<Item = (LogIndex, FoundEntry)> {
        let from_start = self.frames.entries.range(range.start..);
        from_start.map(|(&index, &entry)| (index, entry)).take_while(move |it| it.0 < range.end)
    }

    fn open(&self, number: u64) -> Result<Arc<SalvagedFile>, OpenError> {
        let file = self.disk.open(&segment::path(number)).and_then(SalvagedFile::new);
        file.map_err(failed("opening", number))
    }

    /// The headers of the segments. A corrupted header follows from a neighbour and the frames, if they are intact.
    fn read_headers(&self, numbers: &[u64]) -> Result<BTreeMap<u64, Header>, OpenError> {
        let Identity { cluster, node, .. } = self.identity();
        let mut intact = BTreeMap::new();
        for &number in numbers {
            match Segment::read(&*self.open(number)?).map_err(failed("reading", number))? {
                HeaderRead::Intact(it)
                    if (it.cluster, it.node, it.number) == (cluster, node, number) =>
                {
                    intact.insert(number, it);
                }
                HeaderRead::Intact(other) => {
                    return Err(OpenError::Foreign { segment: number, found: other.node });
                }
                HeaderRead::OtherVersion(found) => {
                    let file = segment::path(number);
                    return Err(OpenError::OtherVersion { file, found, ours: identity::FORMAT });
                }
                HeaderRead::Corrupted => {}
            }
        }
        let mut headers = BTreeMap::new();
        for &number in numbers {
            if let Some(&segment) = intact.get(&number) {
                headers.insert(number, Header { segment, is_intact: true });
                continue;
            }
            let file = self.open(number)?;
            let size = file.n_bytes();
            let by_previous = match number.checked_sub(1) {
                Some(previous) => headers.get(&previous).map(|it| it.segment.end()),
                None => Some(Position::ZERO),
            };
            let by_next = intact.get(&(number + 1)).and_then(|it| it.first.get().checked_sub(size));
            let Some(first) = by_previous.or(by_next.map(Position::new)) else { continue };
            let segment = Segment { number, first, size, salt: 0, created_ms: 0, cluster, node };
            if let Some(segment) = with_salt(segment, &file).map_err(failed("reading", number))? {
                headers.insert(number, Header { segment, is_intact: false });
            }
        }
        Ok(headers)
    }

    fn read_segments(
        &mut self,
        numbers: &[u64],
        headers: &BTreeMap<u64, Header>,
    ) -> Result<(), OpenError> {
        let known = self.identity.known;
        let mut last_used = known.segment;
        for header in headers.values().filter(|it| it.segment.number > known.segment) {
            let Segment { number, .. } = header.segment;
            let mut frames = Frames::new(header.segment, self.open(number)?, SCAN_STEP_BYTES);
            if has_frames(&mut frames).map_err(failed("reading", number))? {
                last_used = number;
            }
        }
        let first = numbers.first().copied().unwrap_or(last_used).min(last_used);
        self.frames.before_first = (first == 0).then_some(LogIndex::ZERO);
        let mut end = None;
        for number in first..=last_used {
            end = match headers.get(&number) {
                Some(&header) => Some(self.read_segment(header, end, number < last_used)?),
                None => {
                    self.add_hole(number, UNKNOWN_BYTES);
                    None
                }
            };
        }
        // Nothing but the entries before the first Head shows that the oldest segments are lost, and were not purged.
        let lacks_start = self.frames.before_first.is_some_and(|before| self.purged() < before);
        if self.corrupted.is_empty() && lacks_start {
            self.corrupted.extend(first.checked_sub(1));
        }
        let reading = |source| OpenError::Io { what: "listing checkpoints".to_owned(), source };
        let checkpoints = checkpoint::list(&*self.disk).map_err(reading)?;
        let last = self.frames.head.last.index;
        let is_covered = checkpoints.iter().any(|&(index, it)| it == Origin::Own && index > last);
        if is_covered {
            self.add_hole(last_used, UNKNOWN_BYTES);
        } else if let Some(end) = end.filter(|end| end.position < known.durable) {
            self.add_hole(last_used, known.durable.since(end.position));
        }
        (last_used + 1..self.next_number).try_for_each(|number| {
            self.read_spare(number, numbers.contains(&number), headers.get(&number))
        })
    }

    /// Adds the frames of a segment. `previous` is the end of the previous segment, if that segment could be read.
    fn read_segment(
        &mut self,
        header: Header,
        previous: Option<FramesEnd>,
        is_closed: bool,
    ) -> Result<FramesEnd, OpenError> {
        let Header { segment, is_intact } = header;
        let number = segment.number;
        let file = self.open(number)?;
        let mut frames = Frames::new(segment, file.clone(), SCAN_STEP_BYTES);
        self.segments.insert(segment.first, segment);
        let end = self.read_frames(&mut frames, previous, is_closed);
        let position = end.map_err(failed("reading", number))?;
        let is_clean = frames.is_zero_from(position).map_err(failed("reading", number))?;
        // Only zeros in the place of the next header show that a truncated file has all its frames.
        let shows_end =
            is_clean && file.n_bytes() >= segment.at(position) + FRAME_HEADER_BYTES as u64;
        // Only the header knows the size, so without it a file that ends with a frame may be truncated too.
        let may_be_truncated = file.n_bytes() < segment.size || !is_intact && is_clean;
        let is_cut_off = may_be_truncated && !shows_end;
        if !is_intact || file.n_bytes() < segment.size || file.has_bad_sector() {
            self.corrupted.insert(number);
        }
        if !is_closed && is_cut_off {
            self.add_hole(number, UNKNOWN_BYTES);
        }
        // An unfinished write beyond the end of a truncated file leaves zeros too, in the place of the lost frames.
        self.is_torn = !is_closed && (!is_clean || file.n_bytes() < segment.size);
        Ok(FramesEnd { position, is_clean: is_clean && !is_cut_off })
    }

    /// Adds the frames and the holes of a segment, and returns the end of its last durable frame.
    fn read_frames(
        &mut self,
        frames: &mut Frames,
        previous: Option<FramesEnd>,
        is_closed: bool,
    ) -> io::Result<Position> {
        let segment = frames.segment;
        let number = segment.number;
        let head = frames.read(segment.first_frame())?.and_then(|frame| head_of(&frame).ok());
        let lost_bytes = previous.map_or(0, |previous| match &head {
            Some(head) => head.closed_at.get().abs_diff(previous.position.get()),
            None if previous.is_clean => 0,
            None => UNKNOWN_BYTES,
        });
        if lost_bytes > 0 {
            self.add_hole(number - 1, lost_bytes);
        }
        match head {
            Some(head) => {
                self.frames.add_head(&head);
                if self.corrupted.is_empty() {
                    self.clean_starts.push((segment, head));
                }
            }
            None => self.add_hole(number, 0),
        }
        let head_bytes = FrameHeader::frame_bytes(SegmentHead::default().encode().len());
        let mut at = segment.first_frame().plus(head_bytes as u64);
        loop {
            if let Some(frame) = frames.read(at)? {
                self.frames.add_frame(&frame);
                at = frame.end();
                continue;
            }
            let Some(next) = frames.find(at, |_| true)? else { return Ok(at) };
            // The pages of an unfinished write reach the disk in any order, so an intact frame proves nothing.
            let was_durable = is_closed
                || at < self.identity.known.durable
                || frames.find(at, |frame| frame.header.durable > at)?.is_some();
            if !was_durable {
                return Ok(at);
            }
            self.add_hole(number, next.position.since(at));
            at = next.position;
        }
    }

    /// Checks a segment after the last used segment. It has only zeros, or the start of an unfinished write.
    fn read_spare(
        &mut self,
        number: u64,
        exists: bool,
        header: Option<&Header>,
    ) -> Result<(), OpenError> {
        if !exists {
            self.corrupted.insert(number);
            return Ok(());
        }
        let file = self.open(number)?;
        let Identity { cluster, node, .. } = self.identity();
        let size = file.n_bytes();
        let first = Position::ZERO;
        let segment = Segment { number, first, size, salt: 0, created_ms: 0, cluster, node };
        let mut frames = Frames::new(segment, file.clone(), SCAN_STEP_BYTES);
        let is_zero = frames.is_zero_from(segment.first_frame());
        self.is_torn |= !is_zero.map_err(failed("reading", number))?;
        if header.is_none_or(|it| !it.is_intact || size < it.segment.size) || file.has_bad_sector()
        {
            self.corrupted.insert(number);
        }
        Ok(())
    }

    fn add_hole(&mut self, number: u64, n_bytes: u64) {
        self.corrupted.insert(number);
        self.frames.add_hole(n_bytes);
    }
}

/// The header of a segment, read or reconstructed.
#[derive(Clone, Copy)]
struct Header {
    segment: Segment,
    is_intact: bool,
}

/// The end of the intact frames of a segment.
#[derive(Clone, Copy)]
struct FramesEnd {
    position: Position,
    /// Whether only zeros follow.
    is_clean: bool,
}

/// Whether a segment has an intact Head, or a frame which shows that its Head was durable.
fn has_frames(frames: &mut Frames) -> io::Result<bool> {
    let first = frames.segment.first_frame();
    let is_proof =
        |frame: &Frame| frame.header.kind == FrameKind::Head || frame.header.durable > first;
    Ok(frames.find(first, is_proof)?.is_some())
}
