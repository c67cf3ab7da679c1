//! The entries of one segment after resolving replacements.
//!
//! An entry replaces all existing entries with the same or a higher index, also in earlier
//! segments. A Reset replaces all earlier entries. The result describes the log from `first` on.

use tidings_types::layout::frame::FrameKind;
use tidings_types::offset::{EntryId, LogIndex, Position, Term};

use crate::frames::Frame;
use crate::segment::Segment;
use crate::segment_head::{SegmentHead, parse_vote};

/// The largest valid index, which can be incremented without overflow.
const INDEX_MAX: LogIndex = LogIndex::new(1 << 62);

/// The valid entries of one segment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SegmentEntries {
    /// Index of the first of `entries`. From here on, entries of earlier segments are replaced.
    pub(crate) first: LogIndex,
    /// Term and position of each entry.
    pub(crate) entries: Vec<(Term, Position)>,
    /// Highest index ever written to the segment, including replaced entries.
    pub(crate) max_index: LogIndex,
    /// The newest Reset in the segment.
    pub(crate) reset: Option<EntryId>,
    /// Newest cluster time of an entry.
    pub(crate) newest_ms: u64,
}

/// An entry, and the position of its frame in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EntryLocation {
    pub(crate) id: EntryId,
    pub(crate) position: Position,
}

/// A partial scan of a segment without an index file.
pub(crate) struct SegmentScan {
    pub(crate) number: u64,
    pub(crate) entries: SegmentEntries,
    /// Position of the next frame.
    pub(crate) end: Position,
    /// The rest of the scan, if that frame is corrupted.
    pub(crate) past_corruption: Option<PastCorruption>,
}

/// The part of a scan after its first corrupted frame.
pub(crate) struct PastCorruption {
    /// All entries, also those before the corruption.
    pub(crate) entries: SegmentEntries,
    /// Position of the latest corrupted frame.
    pub(crate) corruption: Position,
    /// Position of the next frame.
    pub(crate) end: Position,
}

/// A segment that accepts no more frames.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClosedSegment {
    pub(crate) segment: Segment,
    pub(crate) entries: SegmentEntries,
}

/// Cluster time in an entry's data; 0 if it has none.
fn cluster_ms(data: &[u8]) -> u64 {
    let ts_ms = data.get(8..16).and_then(|bytes| bytes.try_into().ok());
    ts_ms.map_or(0, u64::from_le_bytes)
}

impl SegmentEntries {
    /// Adds an entry; `start` is any prefix of its data.
    pub(crate) fn add_entry(
        &mut self,
        EntryId { index, term }: EntryId,
        position: Position,
        is_normal: bool,
        start: &[u8],
    ) {
        let n_kept = index.get().checked_sub(self.first.get());
        match n_kept.and_then(|n| usize::try_from(n).ok()) {
            Some(n_kept) if n_kept <= self.entries.len() => self.entries.truncate(n_kept),
            _ => {
                self.entries.clear();
                self.first = index;
            }
        }
        self.entries.push((term, position));
        self.max_index = self.max_index.max(index);
        if is_normal {
            self.newest_ms = self.newest_ms.max(cluster_ms(start));
        }
    }

    pub(crate) fn add_reset(&mut self, last: EntryId) {
        self.entries.clear();
        self.first = last.index.next();
        self.max_index = self.max_index.max(last.index);
        self.reset = Some(last);
    }

    /// Index of the last entry, if any.
    pub(crate) fn last(&self) -> Option<LogIndex> {
        let n_after = (self.entries.len() as u64).checked_sub(1)?;
        Some(self.first.plus(n_after))
    }

    /// All entries with their index.
    pub(crate) fn iter(&self) -> impl Iterator<Item = EntryLocation> {
        let numbered = self.entries.iter().enumerate();
        numbered.map(|(idx, &(term, position))| EntryLocation {
            id: EntryId { index: self.first.plus(idx as u64), term },
            position,
        })
    }

    /// The first entry of each term.
    pub(crate) fn runs(&self) -> Vec<EntryId> {
        let mut runs: Vec<EntryId> = Vec::new();
        for EntryLocation { id, .. } in self.iter() {
            if runs.last().is_none_or(|run| run.term != id.term) {
                runs.push(id);
            }
        }
        runs
    }
}

/// Adds a frame to the entries of its segment and to the state of the log. Fails if the frame
/// violates the rules of the log despite a matching crc.
pub(crate) fn add_frame(
    head: &mut SegmentHead,
    entries: &mut SegmentEntries,
    frame: &Frame,
) -> Result<(), &'static str> {
    let index = frame.header.index;
    let term = frame.header.term;
    let id = EntryId { index, term };
    if index > INDEX_MAX {
        return Err("a frame with an invalid index");
    }
    match frame.header.kind {
        FrameKind::Head => return Err("a Head frame inside the segment"),
        FrameKind::Entry => {
            if index == LogIndex::ZERO {
                return Err("an entry with index 0");
            }
            if index > head.last.index.next() {
                return Err("an entry skips an index");
            }
            let is_normal = frame.header.flags == 0;
            entries.add_entry(id, frame.position, is_normal, &frame.body);
            head.last = id;
        }
        FrameKind::HardState => {
            let vote = parse_vote(frame.body.clone()).map_err(|malformed| malformed.why)?;
            head.hard_state.vote = vote;
            head.hard_state.term = term;
            head.hard_state.commit = index;
        }
        FrameKind::Purge => head.purged = id,
        FrameKind::Reset => {
            entries.add_reset(id);
            head.purged = id;
            head.last = id;
            head.reset_at = frame.position;
        }
        FrameKind::Mark => {}
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tidings_types::layout::frame::FrameHeader;

    use super::*;

    fn fold(steps: &[(u64, u64)]) -> Vec<(u64, u64)> {
        let mut entries = SegmentEntries::default();
        for &(index, term) in steps {
            let at = EntryId { index: LogIndex::new(index), term: Term::new(term) };
            entries.add_entry(at, Position::ZERO, true, b"");
        }
        entries.iter().map(|entry| (entry.id.index.get(), entry.id.term.get())).collect()
    }

    /// Each entry must replace all existing entries from its index on.
    #[test]
    fn entry_replaces_all_from_its_index_on() {
        assert_eq!(fold(&[(90, 1), (91, 1), (92, 1), (91, 2)]), [(90, 1), (91, 2)]);
        assert_eq!(fold(&[(90, 1), (91, 1), (85, 2), (86, 2)]), [(85, 2), (86, 2)]);
        assert_eq!(fold(&[(1, 1), (2, 1), (3, 1)]), [(1, 1), (2, 1), (3, 1)]);
    }

    /// Frames that the writer never produces must be rejected despite a matching crc. Otherwise
    /// recovery would compute with invalid indexes.
    #[test]
    fn frames_that_violate_the_rules_are_rejected() {
        let note = |kind, number, length| {
            let header = FrameHeader {
                kind,
                flags: 0,
                shard: Default::default(),
                term: Term::new(1),
                index: LogIndex::new(number),
                durable: Position::ZERO,
                body_bytes: length,
            };
            let body = vec![0; length as usize].into();
            let frame = Frame { position: Position::ZERO, header, body };
            add_frame(&mut SegmentHead::default(), &mut SegmentEntries::default(), &frame)
        };
        assert!(note(FrameKind::Entry, 0, 0).is_err());
        assert!(note(FrameKind::Entry, 2, 0).is_err());
        assert!(note(FrameKind::Reset, u64::MAX, 8).is_err());
        assert!(note(FrameKind::HardState, 1, 7).is_err());
        assert_eq!(note(FrameKind::Entry, 1, 0), Ok(()));
        assert_eq!(note(FrameKind::Reset, 7, 8), Ok(()));
    }

    #[test]
    fn reset_removes_all_earlier_entries() {
        let mut entries = SegmentEntries::default();
        let at = |index| EntryId { index: LogIndex::new(index), term: Term::new(1) };
        entries.add_entry(at(90), Position::ZERO, true, b"");
        entries.add_reset(EntryId { index: LogIndex::new(50), term: Term::new(2) });
        assert_eq!((entries.last(), entries.max_index), (None, LogIndex::new(90)));
        entries.add_entry(at(51), Position::ZERO, true, b"");
        assert_eq!(entries.runs(), [at(51)]);
    }
}
