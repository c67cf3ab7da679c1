//! Writes frames to the open segment and makes them durable.
//!
//! Invariants: a position only counts as durable after the fdatasync that follows its write, and no
//! frame's durable mark is ahead of that.

use std::io::{self, IoSlice};
use std::sync::Arc;

use bytes::Bytes;
use tidings_types::id::ShardId;
use tidings_types::layout::frame::{FRAME_ALIGN, FRAME_HEADER_BYTES, FrameHeader, FrameKind};
use tidings_types::limits::{FRAME_BYTES_MAX, WRITE_BYTES_MAX};
use tidings_types::offset::{LogIndex, Position, Term};

use crate::disk::File;
use crate::error::WriteError;
use crate::segment::Segment;

const PADDING: [u8; FRAME_ALIGN] = [0; FRAME_ALIGN];

pub(crate) struct NewFrame {
    pub(crate) kind: FrameKind,
    pub(crate) flags: u8,
    pub(crate) term: Term,
    pub(crate) index: LogIndex,
    pub(crate) body: Bytes,
}

impl NewFrame {
    /// A frame without flags.
    pub(crate) fn new(kind: FrameKind, index: LogIndex, term: Term, body: Bytes) -> Self {
        Self { kind, flags: 0, term, index, body }
    }

    fn n_bytes(&self) -> u64 {
        FrameHeader::frame_bytes(self.body.len()) as u64
    }
}

/// A frame whose position is assigned.
struct PositionedFrame {
    header: [u8; FRAME_HEADER_BYTES],
    body: Bytes,
}

/// Writes and syncs the frames of the open segment.
pub(crate) struct SegmentWriter {
    segment: Segment,
    file: Arc<dyn File>,
    pending: Vec<PositionedFrame>,
    /// Position of the first pending frame.
    written: Position,
    /// Position of the next frame.
    end: Position,
    durable: Position,
    /// Whether a mark covers everything durable, or the segment has no space for another mark.
    is_marked: bool,
}

fn failed(what: &'static str, number: u64) -> impl FnOnce(io::Error) -> WriteError {
    move |source| WriteError::Io { what: format!("{what} segment {number}"), source }
}

impl SegmentWriter {
    /// Continues a segment at `end`; everything before is durable.
    pub(crate) fn new(segment: Segment, file: Arc<dyn File>, end: Position) -> Self {
        let pending = Vec::new();
        Self { segment, file, pending, written: end, end, durable: end, is_marked: false }
    }

    pub(crate) fn segment(&self) -> &Segment {
        &self.segment
    }

    pub(crate) fn end(&self) -> Position {
        self.end
    }

    pub(crate) fn durable(&self) -> Position {
        self.durable
    }

    pub(crate) fn is_marked(&self) -> bool {
        self.is_marked
    }

    /// Free bytes in the segment.
    pub(crate) fn space_left(&self) -> u64 {
        self.segment.end().since(self.end)
    }

    /// Whether the segment has `n_bytes` left.
    pub(crate) fn has_space_for(&self, n_bytes: u64) -> bool {
        self.end.plus(n_bytes) <= self.segment.end()
    }

    pub(crate) fn fits(&self, frame: &NewFrame) -> bool {
        self.has_space_for(frame.n_bytes())
    }

    /// Assigns a position and a header to a frame. Large batches are flushed in between, so that an
    /// unfinished write is never longer than the range that recovery zeroes.
    pub(crate) fn put(&mut self, frame: NewFrame) -> Result<Position, WriteError> {
        assert!(frame.body.len() <= FRAME_BYTES_MAX, "callers limit the size of a frame");
        assert!(self.fits(&frame), "the caller checks that the frame fits");
        let n_bytes = frame.n_bytes();
        if self.end.since(self.written) + n_bytes > WRITE_BYTES_MAX as u64 {
            self.flush()?;
        }
        let NewFrame { kind, flags, term, index, body } = frame;
        let body_bytes = u32::try_from(body.len()).expect("callers limit the size of a frame");
        let shard = ShardId::new(0);
        let durable = self.durable;
        let header = FrameHeader { kind, flags, shard, term, index, durable, body_bytes };
        let header = header.encode(self.segment.salt, &body);
        self.pending.push(PositionedFrame { header, body });
        let at = self.end;
        self.end = at.plus(n_bytes);
        Ok(at)
    }

    /// Writes and syncs all pending frames. Nothing else makes data durable.
    pub(crate) fn flush(&mut self) -> Result<(), WriteError> {
        self.write()?;
        if self.durable < self.end {
            assert_eq!(self.written, self.end, "frames are written before they are synced");
            self.file.sync().map_err(failed("fdatasync of", self.segment.number))?;
            self.durable = self.end;
            self.is_marked = false;
        }
        Ok(())
    }

    fn write(&mut self) -> Result<(), WriteError> {
        if self.pending.is_empty() {
            return Ok(());
        }
        let mut parts = Vec::with_capacity(3 * self.pending.len());
        for PositionedFrame { header, body } in &self.pending {
            let n_bytes = FRAME_HEADER_BYTES + body.len();
            let n_padding = FrameHeader::frame_bytes(body.len()) - n_bytes;
            parts.push(IoSlice::new(header));
            parts.push(IoSlice::new(body));
            parts.push(IoSlice::new(PADDING.split_at(n_padding).0));
        }
        parts.retain(|part| !part.is_empty());
        let written = self.file.write_at(&mut parts, self.segment.at(self.written));
        written.map_err(failed("writing to", self.segment.number))?;
        self.pending.clear();
        self.written = self.end;
        Ok(())
    }

    /// Adds a Mark frame without a sync if no mark covers the durable end yet and the segment has
    /// space.
    pub(crate) fn mark(&mut self) -> Result<(), WriteError> {
        let mark = NewFrame::new(FrameKind::Mark, LogIndex::ZERO, Term::ZERO, Bytes::new());
        if !self.is_marked && self.fits(&mark) {
            self.put(mark)?;
            self.write()?;
        }
        self.is_marked = true;
        Ok(())
    }

    /// Continues in the next segment; everything in the current segment must be durable.
    pub(crate) fn continue_in(&mut self, segment: Segment, file: Arc<dyn File>) {
        assert_eq!(self.durable, self.end, "the previous segment must be durable first");
        assert_eq!(segment.first, self.segment.end(), "segments must have no gap between them");
        self.segment = segment;
        self.file = file;
        self.written = segment.first_frame();
        self.end = self.written;
    }
}
