//! Writes a corrupted log again, from its intact entries and the entries that peers have sent.
//!
//! The segments before the first corruption stay. All others are replaced, because the positions in a hole are unknown,
//! and because new files avoid bad sectors. The next start applies their entries again, and so builds their indexes.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use tidings_types::id::Incarnation;
use tidings_types::layout::frame::FrameKind;
use tidings_types::limits::WRITE_BYTES_MAX;
use tidings_types::offset::{EntryId, LogIndex, Position};

use crate::disk::Disk;
use crate::entry::{HardState, LogEntry};
use crate::entry_spool::FetchedEntry;
use crate::error::{OpenError, WriteError};
use crate::fill_throttle::FillThrottle;
use crate::identity::{Identity, IdentityFile, KnownEnd, TailCut};
use crate::intact_frames::TailLoss;
use crate::options::LogOptions;
use crate::segment::{self, Segment};
use crate::segment_head::{SegmentHead, encode_vote};
use crate::segment_swap::{self, SegmentSwap};
use crate::segment_writer::{NewFrame, SegmentWriter};
use crate::survey::Survey;

/// The content of a repaired log.
#[derive(Clone, Default)]
pub struct Rewrite {
    /// The last entry before the log. It must have an intact checkpoint, unless it is zero.
    pub base: EntryId,
    /// The last entry. If intact entries follow it, the log is cut, and the replica must make up for that.
    pub last: LogIndex,
    /// The entries of all gaps up to `last`.
    pub fetched: BTreeMap<LogIndex, FetchedEntry>,
}

/// Where the new segments begin.
struct NewStart {
    number: u64,
    position: Position,
    head: SegmentHead,
    first_replaced: u64,
    /// The first entry that is written.
    first_moved: LogIndex,
    /// The size of the segments that stay.
    kept_bytes: u64,
}

fn failed(source: io::Error) -> OpenError {
    OpenError::Io { what: "writing the repaired log".to_owned(), source }
}

fn write_failed(error: WriteError) -> OpenError {
    failed(if let WriteError::Io { source, .. } = error { source } else { io::Error::other(error) })
}

impl Survey {
    /// Replaces the corrupted log. After a crash, the next start finds the corrupted log or the repaired log.
    ///
    /// # Errors
    /// If the disk has no capacity for the new segments beside the old segments, or fails.
    ///
    /// # Panics
    /// If an entry is neither intact nor fetched.
    pub fn rewrite(&self, options: &LogOptions, rewrite: &Rewrite) -> Result<(), OpenError> {
        let disk = &*self.disk;
        disk.make_dir(segment::DIR)
            .and_then(|()| segment_swap::remove_waiting(disk))
            .map_err(failed)?;
        let start =
            self.start_after_intact_segments(rewrite).unwrap_or_else(|| self.fresh_start(rewrite));
        let end = self.write_segments(options, rewrite, &start).inspect_err(|_| {
            // Other programs may be waiting for this disk space.
            let _ = segment_swap::remove_waiting(disk);
        })?;
        self.record_cut(rewrite)?;
        let NewStart { number: first_new, first_replaced, first_moved, .. } = start;
        SegmentSwap { first_replaced, first_new, end, first_moved }.run(disk)
    }

    /// The start that keeps the most segments, if any segment can stay.
    fn start_after_intact_segments(&self, rewrite: &Rewrite) -> Option<NewStart> {
        let newest = &self.frames.head;
        let (oldest, _) = self.clean_starts.first().filter(|_| rewrite.base == newest.purged)?;
        self.clean_starts.iter().skip(1).rev().find_map(|(segment, head)| {
            let entries = self.frames.entries.iter().rev();
            let in_segment = entries.take_while(|(_, entry)| entry.position > segment.first);
            let moved = in_segment.map(|(index, _)| index).chain(rewrite.fetched.keys().next());
            let first_moved = moved.copied().fold(head.last.index.next(), LogIndex::min);
            let fits = head.reset_at == newest.reset_at
                && head.last.index <= rewrite.last
                && first_moved > rewrite.base.index.next();
            fits.then(|| NewStart {
                number: segment.number,
                position: segment.first,
                head: head.clone(),
                first_replaced: segment.number,
                first_moved,
                kept_bytes: segment.first.since(oldest.first),
            })
        })
    }

    /// A start that keeps no segment. Its numbers are new, because the checkpoint of the base names the old segments.
    fn fresh_start(&self, rewrite: &Rewrite) -> NewStart {
        NewStart {
            number: self.next_number,
            position: self.end_of_segments(),
            head: SegmentHead { last: rewrite.base, ..SegmentHead::default() },
            first_replaced: 0,
            first_moved: rewrite.base.index.next(),
            kept_bytes: 0,
        }
    }

    fn write_segments(
        &self,
        options: &LogOptions,
        rewrite: &Rewrite,
        start: &NewStart,
    ) -> Result<KnownEnd, OpenError> {
        let hard_state = self.frames.hard_state();
        let commit = hard_state.commit.clamp(rewrite.base.index, rewrite.last);
        let head = SegmentHead {
            hard_state: HardState {
                commit: commit.min(start.head.hard_state.commit),
                ..hard_state
            },
            purged: rewrite.base,
            incarnation: self.identity().incarnation,
            ..start.head.clone()
        };
        let mut segments = NewSegments::begin(&*self.disk, options, self.identity(), start, head)?;
        let mut next = start.first_moved;
        while next <= rewrite.last {
            let entries = match rewrite.fetched.range(next..=rewrite.last).next() {
                Some((&index, entry)) if index == next => vec![entry.read()?],
                fetched => {
                    let end = fetched.map_or(rewrite.last.next(), |(&index, _)| index);
                    self.read_entries(next..end, WRITE_BYTES_MAX)?
                }
            };
            assert!(!entries.is_empty(), "entry {next} is intact or fetched");
            for entry in entries {
                assert_eq!(entry.index, next, "every entry is intact or fetched");
                next = next.next();
                segments.put_entry(entry)?;
            }
        }
        let vote = encode_vote(hard_state.vote);
        segments.put(NewFrame::new(FrameKind::HardState, commit, hard_state.term, vote))?;
        segments.finish()
    }

    /// Records in IDENTITY that the log may have lost entries or a vote. The new segments show no trace of that.
    fn record_cut(&self, rewrite: &Rewrite) -> Result<(), OpenError> {
        let is_cut = rewrite.last < self.last(rewrite.base).index;
        let loss = if is_cut { TailLoss::Entries } else { self.tail_loss() };
        if loss == TailLoss::Nothing {
            return Ok(());
        }
        let cut = TailCut {
            incarnation: Incarnation::new(self.identity().incarnation.get() + 1),
            last: rewrite.last,
            is_pending: true,
            needs_peer: loss == TailLoss::Entries || self.identity.needs_peer(),
        };
        IdentityFile { tail_cut: Some(cut), ..self.identity.clone() }
            .write(&*self.disk)
            .map_err(failed)
    }
}

/// Writes frames to segments that wait for their swap.
struct NewSegments<'a> {
    disk: &'a dyn Disk,
    options: &'a LogOptions,
    writer: SegmentWriter,
    head: SegmentHead,
    log_bytes: u64,
}

impl<'a> NewSegments<'a> {
    fn begin(
        disk: &'a dyn Disk,
        options: &'a LogOptions,
        owner: Identity,
        start: &NewStart,
        head: SegmentHead,
    ) -> Result<Self, OpenError> {
        let stamp = disk.stamp();
        let segment = Segment {
            number: start.number,
            first: start.position,
            size: options.next_segment_bytes(start.kept_bytes),
            salt: stamp.salt,
            created_ms: stamp.created_ms,
            cluster: owner.cluster,
            node: owner.node,
        };
        let writer = Self::create(disk, segment)?;
        let mut segments = Self { disk, options, writer, head, log_bytes: start.kept_bytes };
        segments.put_head()?;
        Ok(segments)
    }

    fn create(disk: &dyn Disk, segment: Segment) -> Result<SegmentWriter, OpenError> {
        let free = disk.free_bytes().map_err(failed)?;
        if free < segment.size {
            return Err(OpenError::NotEnoughSpace { free, needed: segment.size });
        }
        let path = segment_swap::waiting_path(segment.number);
        let file = segment.fill(disk, &path, &FillThrottle::Off).map_err(failed)?;
        Ok(SegmentWriter::new(segment, file, segment.first_frame()))
    }

    fn put_head(&mut self) -> Result<(), OpenError> {
        let EntryId { index, term } = self.head.last;
        let frame = NewFrame::new(FrameKind::Head, index, term, self.head.encode());
        self.writer.put(frame).map(drop).map_err(write_failed)
    }

    fn put_entry(&mut self, entry: LogEntry) -> Result<(), OpenError> {
        let LogEntry { index, term, kind: flags, data: body } = entry;
        self.put(NewFrame { kind: FrameKind::Entry, flags, term, index, body })?;
        self.head.last = EntryId { index, term };
        Ok(())
    }

    fn put(&mut self, frame: NewFrame) -> Result<(), OpenError> {
        if !self.writer.fits(&frame) {
            self.writer.flush().map_err(write_failed)?;
            let full = *self.writer.segment();
            self.log_bytes += full.size;
            self.head.closed_at = self.writer.end();
            let next = Segment {
                number: full.number + 1,
                first: full.end(),
                size: self.options.next_segment_bytes(self.log_bytes),
                salt: self.disk.stamp().salt,
                ..full
            };
            self.writer = Self::create(self.disk, next)?;
            self.put_head()?;
        }
        self.writer.put(frame).map(drop).map_err(write_failed)
    }

    /// Makes all frames durable, with a mark that says so.
    fn finish(mut self) -> Result<KnownEnd, OpenError> {
        self.writer.flush().map_err(write_failed)?;
        self.put(NewFrame::new(FrameKind::Mark, LogIndex::ZERO, Default::default(), Bytes::new()))?;
        self.writer.flush().map_err(write_failed)?;
        Ok(KnownEnd { segment: self.writer.segment().number, durable: self.writer.durable() })
    }
}
