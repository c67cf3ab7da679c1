//! Read-only scan of a data directory: identifies the segments and finds the end of the log.
//!
//! ```text
//!   content of the last segments                          result
//!   frames, then zeros                                    the log ends there
//!   frames, a bad one, no intact frame after it           torn write: truncate there
//!   …, an intact one after it, mark not beyond the gap    stale frames: truncate there
//!   …, an intact one after it, mark beyond the gap        corrupted: refuse to start
//!   prepared, all zeros                                   spare: reuse
//!   prepared, bad Head, no later mark beyond it           torn Head: create the segment again
//!   prepared, bad Head, a later mark beyond it            corrupted Head: refuse to start
//!   other log, gap, truncated file or bad header          refuse to start
//! ```
//!
//! A log that is refused for corruption needs a [`Survey`](crate::survey::Survey), and then a repair.
//!
//! Data after the newest durable mark may only be in the page cache. Recovery must write it again
//! before it counts as durable. A corrupted last batch looks like a torn write, so every truncation is
//! recorded as a [`TailCut`](crate::identity::TailCut).

use std::io;
use std::sync::Arc;

use tidings_types::layout::frame::FrameKind;
use tidings_types::offset::{EntryId, Position};

use crate::archive_index;
use crate::checkpoint;
use crate::disk::{Disk, File};
use crate::error::OpenError;
use crate::frames::{Frame, Frames, SCAN_STEP_BYTES};
use crate::identity::{self, Identity, IdentityFile, KnownEnd};
use crate::inventory::find_foreign;
use crate::page_file::STORE_DIR;
use crate::segment::{self, HeaderRead, Segment};
use crate::segment_entries::{SegmentEntries, add_frame};
use crate::segment_head::SegmentHead;
use crate::segment_swap;

/// Size of the first read if only the Head of a segment is needed.
const HEAD_STEP_BYTES: usize = 16 << 10;

/// Everything that recovery needs to know about a data directory.
pub(crate) struct DirectoryScan {
    pub(crate) identity: Option<IdentityFile>,
    /// The segments with frames, without gaps.
    pub(crate) used: Vec<UsedSegment>,
    /// The end of the last frame; `None` if no segment has frames.
    pub(crate) log_end: Option<LogEnd>,
    /// Prepared segments directly after it.
    pub(crate) spare: Vec<Segment>,
    /// Files that the next start removes, in this order.
    pub(crate) stale: Vec<String>,
}

/// A segment with frames, and its Head.
pub(crate) struct UsedSegment {
    pub(crate) segment: Segment,
    pub(crate) head: SegmentHead,
}

/// The end of the log, and the state that all frames add up to.
pub(crate) struct LogEnd {
    pub(crate) head: SegmentHead,
    pub(crate) entries: SegmentEntries,
    pub(crate) n_frames: u64,
    /// Position after the last intact frame.
    pub(crate) cut: Position,
    /// The newest durable mark.
    pub(crate) mark: Position,
    /// Whether anything except zeros follows, in this segment or a later one.
    pub(crate) is_torn: bool,
}

impl LogEnd {
    /// Whether a later Reset replaced all entries of the segment, whatever their indexes.
    pub(crate) fn is_replaced(&self, segment: &Segment) -> bool {
        segment.end() <= self.head.reset_at
    }
}

/// Result of reading a segment's header.
enum SegmentFile {
    Intact(Segment),
    Truncated,
    BadHeader,
}

/// Result of reading the first frame of a segment.
enum SegmentSpace {
    Used(SegmentHead),
    Zeros,
    Torn,
}

pub(crate) fn failed(what: &str, number: u64) -> impl FnOnce(io::Error) -> OpenError {
    let what = format!("{what} segment {number}");
    move |source| OpenError::Io { what, source }
}

fn open_file(disk: &dyn Disk, number: u64) -> Result<Arc<dyn File>, OpenError> {
    disk.open(&segment::path(number)).map_err(failed("opening", number))
}

/// Reads the frames of a segment sequentially.
pub(crate) fn frames(disk: &dyn Disk, segment: Segment) -> Result<Frames, OpenError> {
    Ok(Frames::new(segment, open_file(disk, segment.number)?, SCAN_STEP_BYTES))
}

pub(crate) fn scan(disk: &dyn Disk) -> Result<DirectoryScan, OpenError> {
    let identity = IdentityFile::read(disk)?;
    segment_swap::check_complete(disk)?;
    let reading = |source| OpenError::Io { what: "listing the segments".to_owned(), source };
    let names = disk.list(segment::DIR).map_err(reading)?;
    let numbers: Vec<u64> = names.iter().filter_map(|name| segment::number_of(name)).collect();
    let Some(IdentityFile { identity: known, known: reached, .. }) = identity else {
        check_fresh(disk)?;
        let used = Vec::new();
        let spare = Vec::new();
        let stale = Vec::new();
        return Ok(DirectoryScan { identity, used, log_end: None, spare, stale });
    };
    if let Some((&before, _)) =
        numbers.iter().zip(numbers.iter().skip(1)).find(|&(&a, &b)| a + 1 != b)
    {
        return Err(OpenError::MissingSegment { segment: before + 1 });
    }

    let mut segment_file = Vec::new();
    for number in numbers {
        segment_file.push((number, read_segment_file(disk, number, &known)?));
    }
    let listing = |source| OpenError::Io { what: "listing the files".to_owned(), source };
    if let Some(file) = find_foreign(disk, known).map_err(listing)? {
        return Err(OpenError::ForeignFile { file });
    }
    let mut spare = Vec::new();
    let mut stale = Vec::new();
    let used = split_used(disk, segment_file, &mut spare, &mut stale)?;
    let log_end = match used.last() {
        Some(last) => Some(find_end(disk, last)?),
        None => None,
    };
    // So far, only segments with a torn Head are stale.
    let log_end = log_end.map(|end| LogEnd { is_torn: end.is_torn || !stale.is_empty(), ..end });
    if let (Some(last), Some(log_end)) = (used.last(), &log_end) {
        check_end(last.segment.number, log_end.cut, &reached)?;
    }
    drop_unfit_spares(used.last(), &mut spare, &mut stale);
    let last = used.last().map_or(0, |used| used.segment.number);
    let is_of_closed = |name: &str| {
        used.iter().any(|used| {
            used.segment.number < last && name == segment::index_name(used.segment.number)
        })
    };
    let others = names.iter().filter(|name| segment::number_of(name).is_none());
    let others = others.filter(|name| !is_of_closed(name));
    stale.extend(others.map(|name| format!("{}/{name}", segment::DIR)));
    Ok(DirectoryScan { identity, used, log_end, spare, stale })
}

/// Checks that a directory without IDENTITY is empty. IDENTITY is written first, so other files
/// mean that it was lost. A new node next to an old checkpoint would acknowledge entries and then
/// be refused at its next start.
fn check_fresh(disk: &dyn Disk) -> Result<(), OpenError> {
    for beside in [segment::DIR, checkpoint::DIR, archive_index::DIR, STORE_DIR] {
        let reading = |source| OpenError::Io { what: format!("reading {beside}"), source };
        if !disk.list(beside).map_err(reading)?.is_empty() {
            return Err(OpenError::MissingFile { file: identity::FILE.to_owned(), beside });
        }
    }
    Ok(())
}

fn read_segment_file(
    disk: &dyn Disk,
    number: u64,
    known: &Identity,
) -> Result<SegmentFile, OpenError> {
    let file = open_file(disk, number)?;
    let segment = match Segment::read(&*file).map_err(failed("reading", number))? {
        HeaderRead::Intact(segment) => segment,
        HeaderRead::Corrupted => return Ok(SegmentFile::BadHeader),
        HeaderRead::OtherVersion(found) => {
            let file = segment::path(number);
            return Err(OpenError::OtherVersion { file, found, ours: identity::FORMAT });
        }
    };
    let is_ours = segment.cluster == known.cluster && segment.node == known.node;
    if !is_ours || segment.number != number {
        return Err(OpenError::Foreign { segment: number, found: segment.node });
    }
    let n_bytes = file.len_bytes().map_err(failed("reading", number))?;
    Ok(if n_bytes < segment.size { SegmentFile::Truncated } else { SegmentFile::Intact(segment) })
}

/// Separates the segments with frames from the prepared segments after them.
fn split_used(
    disk: &dyn Disk,
    mut segment_file: Vec<(u64, SegmentFile)>,
    spare: &mut Vec<Segment>,
    stale: &mut Vec<String>,
) -> Result<Vec<UsedSegment>, OpenError> {
    let mut used: Vec<UsedSegment> = Vec::new();
    while let Some((number, segment_file)) = segment_file.pop() {
        let segment = match segment_file {
            SegmentFile::Intact(segment) => segment,
            SegmentFile::Truncated => return Err(OpenError::MissingSegment { segment: number }),
            SegmentFile::BadHeader => {
                let position = Position::ZERO;
                let why = "invalid header";
                return Err(OpenError::Corrupted { segment: number, position, why });
            }
        };
        match read_segment_space(disk, segment, used.is_empty())? {
            SegmentSpace::Used(head) => used.push(UsedSegment { segment, head }),
            SegmentSpace::Zeros => spare.push(segment),
            SegmentSpace::Torn => stale.push(segment::path(number)),
        }
    }
    used.reverse();
    spare.reverse();
    for (before, after) in used.iter().zip(used.iter().skip(1)) {
        if before.segment.end() != after.segment.first {
            let segment = after.segment.number;
            let position = after.segment.first;
            let why = "it does not follow the previous segment";
            return Err(OpenError::Corrupted { segment, position, why });
        }
    }
    Ok(used)
}

/// Reads the Head of a segment. `may_be_empty`: no later segment has frames.
fn read_segment_space(
    disk: &dyn Disk,
    segment: Segment,
    may_be_empty: bool,
) -> Result<SegmentSpace, OpenError> {
    let number = segment.number;
    let position = segment.first_frame();
    let corrupted = |why| OpenError::Corrupted { segment: number, position, why };
    let mut frames = Frames::new(segment, open_file(disk, number)?, HEAD_STEP_BYTES);
    let reading = || failed("reading", number);
    if let Some(frame) = frames.read(position).map_err(reading())? {
        return head_of(&frame).map(SegmentSpace::Used).map_err(corrupted);
    }
    if !may_be_empty {
        return Err(corrupted("invalid Head frame"));
    }
    if frames.is_zero_from(position).map_err(reading())? {
        return Ok(SegmentSpace::Zeros);
    }
    let was_durable = |frame: &Frame| frame.header.durable > position;
    match frames.find(position, was_durable).map_err(reading())? {
        Some(_) => Err(corrupted("invalid Head frame that was durable before")),
        None => Ok(SegmentSpace::Torn),
    }
}

pub(crate) fn head_of(frame: &Frame) -> Result<SegmentHead, &'static str> {
    if frame.header.kind != FrameKind::Head {
        return Err("its first frame is not a Head");
    }
    let last = EntryId { index: frame.header.index, term: frame.header.term };
    SegmentHead::parse(last, frame.body.clone()).map_err(|malformed| malformed.why)
}

/// Makes the prepared segments stale that cannot be reused. Only segments without a gap can be reused, because a gap
/// would shift all later positions.
fn drop_unfit_spares(
    last: Option<&UsedSegment>,
    spare: &mut Vec<Segment>,
    stale: &mut Vec<String>,
) {
    let mut before = last.map(|used| used.segment);
    let n_fit = spare.iter().take_while(|segment| {
        let fits = before.is_some_and(|before| {
            before.number + 1 == segment.number && before.end() == segment.first
        });
        before = Some(**segment);
        fits
    });
    let unfit = spare.split_off(n_fit.count());
    stale.extend(unfit.iter().map(|segment| segment::path(segment.number)));
    // Last one first, so that a crash in between leaves no gap.
    stale.sort_by(|a, b| b.cmp(a));
}

/// Finds the end of the log in the last segment; see the table above.
fn find_end(disk: &dyn Disk, last: &UsedSegment) -> Result<LogEnd, OpenError> {
    let UsedSegment { segment, head } = last;
    let mut frames = frames(disk, *segment)?;
    let reading = || failed("reading", segment.number);
    let corrupted = |position, why| OpenError::Corrupted { segment: segment.number, position, why };
    let mut head = head.clone();
    let mut entries = SegmentEntries::default();
    let mut cut = segment.first_frame();
    let mut mark = Position::ZERO;
    let mut n_frames = 0;
    while let Some(frame) = frames.read(cut).map_err(reading())? {
        if frame.header.durable > cut {
            return Err(corrupted(cut, "a frame's durable mark is ahead of the frame"));
        }
        if n_frames > 0 {
            let added = add_frame(&mut head, &mut entries, &frame);
            added.map_err(|why| corrupted(cut, why))?;
        }
        mark = mark.max(frame.header.durable);
        cut = frame.end();
        n_frames += 1;
    }
    let is_torn = !frames.is_zero_from(cut).map_err(reading())?;
    if is_torn {
        let was_durable = |frame: &Frame| frame.header.durable > cut;
        if frames.find(cut, was_durable).map_err(reading())?.is_some() {
            return Err(corrupted(cut, "invalid frame that was durable before"));
        }
    }
    Ok(LogEnd { head, entries, n_frames, cut, mark, is_torn })
}

/// Checks that the known durable end still exists. Durable marks only protect earlier frames;
/// nothing else reveals that the last segment was deleted or zeroed.
fn check_end(segment: u64, end: Position, reached: &KnownEnd) -> Result<(), OpenError> {
    let &KnownEnd { segment: known_segment, durable: known } = reached;
    if known <= end {
        return Ok(());
    }
    Err(OpenError::EndLost { segment, end, known_segment, known })
}

/// Reads all frames of a closed segment; none may be missing.
pub(crate) fn read_segment(
    disk: &dyn Disk,
    used: &UsedSegment,
    closed_at: Position,
) -> Result<(SegmentEntries, u64), OpenError> {
    let number = used.segment.number;
    let corrupted = |position, why| OpenError::Corrupted { segment: number, position, why };
    let mut frames = frames(disk, used.segment)?;
    let mut head = used.head.clone();
    let mut entries = SegmentEntries::default();
    let mut at = used.segment.first_frame();
    let mut n_frames = 0;
    while at < closed_at {
        let frame = frames.read(at).map_err(failed("reading", number))?;
        let frame = frame.ok_or(corrupted(at, "invalid frame"))?;
        if n_frames > 0 {
            let added = add_frame(&mut head, &mut entries, &frame);
            added.map_err(|why| corrupted(at, why))?;
        }
        at = frame.end();
        n_frames += 1;
    }
    if at != closed_at {
        return Err(corrupted(at, "its end differs from the one recorded in the next segment"));
    }
    Ok((entries, n_frames))
}
