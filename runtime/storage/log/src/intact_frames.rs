//! Adds up the intact frames of a corrupted log, and keeps track of everything that the holes between them may hide.
//!
//! A hole can hide entries, a vote or a purge. It can also hide that a new leader has replaced the uncommitted entries
//! before it. These entries are doubtful until the checksum chain confirms them.

use std::collections::BTreeMap;

use tidings_types::layout::entry::ENTRY_HEADER_BYTES;
use tidings_types::layout::frame::{FrameHeader, FrameKind};
use tidings_types::offset::{EntryId, LogIndex, Position, Term};

use crate::entry::HardState;
use crate::frames::Frame;
use crate::segment_head::{SegmentHead, parse_vote};

/// The size of the smallest hole that can hide an entry with data.
const DATA_HOLE_BYTES_MIN: u64 = FrameHeader::frame_bytes(ENTRY_HEADER_BYTES) as u64;

/// An entry whose frame is intact.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FoundEntry {
    pub(crate) term: Term,
    pub(crate) position: Position,
    /// Whether a hole may hide its replacement.
    pub(crate) is_doubtful: bool,
}

/// What the end of a corrupted log may have lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TailLoss {
    Nothing,
    /// As much as any cut of the last batch: an unfinished write, a vote, or an empty entry.
    LastBatch,
    /// Entries with data that were durable.
    Entries,
}

/// The holes since the last intact entry.
#[derive(Clone, Copy, Debug)]
struct Holes {
    /// The commit index before the first of them. No hole hides the replacement of a committed entry.
    commit: LogIndex,
    largest_bytes: u64,
}

/// The log as far as its intact frames show it.
#[derive(Default)]
pub(crate) struct IntactFrames {
    pub(crate) entries: BTreeMap<LogIndex, FoundEntry>,
    /// The newest state in any frame. Its last entry is the last intact entry.
    pub(crate) head: SegmentHead,
    /// The last entry before the first intact frame.
    pub(crate) before_first: Option<LogIndex>,
    holes: Option<Holes>,
    may_hide_vote: bool,
    pub(crate) may_hide_purge: bool,
}

impl IntactFrames {
    /// Adds a hole in which frames of this total size were durable.
    pub(crate) fn add_hole(&mut self, n_bytes: u64) {
        let commit = self.head.hard_state.commit;
        let holes = self.holes.get_or_insert(Holes { commit, largest_bytes: 0 });
        holes.largest_bytes = holes.largest_bytes.max(n_bytes);
        self.may_hide_vote = true;
        self.may_hide_purge = true;
    }

    pub(crate) fn add_head(&mut self, head: &SegmentHead) {
        if self.head.last == EntryId::default() {
            self.head.last = head.last;
        }
        self.before_first.get_or_insert(head.last.index);
        let is_reset = head.reset_at != self.head.reset_at;
        if head.last == self.head.last {
            self.holes = None;
        }
        if is_reset {
            self.entries.retain(|_, entry| entry.position > head.reset_at);
        }
        self.head = SegmentHead { last: self.head.last, ..head.clone() };
        self.may_hide_vote = false;
        self.may_hide_purge = false;
    }

    /// Adds any frame except a Head.
    pub(crate) fn add_frame(&mut self, frame: &Frame) {
        let id = EntryId { index: frame.header.index, term: frame.header.term };
        match frame.header.kind {
            FrameKind::Entry => self.add_entry(id, frame.position),
            FrameKind::HardState => {
                if let Ok(vote) = parse_vote(frame.body.clone()) {
                    self.head.hard_state = HardState { term: id.term, vote, commit: id.index };
                    self.may_hide_vote = false;
                }
            }
            FrameKind::Purge => {
                self.head.purged = id;
                self.may_hide_purge = false;
            }
            FrameKind::Reset => {
                self.entries.clear();
                self.head.purged = id;
                self.head.last = id;
                self.head.reset_at = frame.position;
                self.holes = None;
                self.may_hide_purge = false;
            }
            FrameKind::Head | FrameKind::Mark => {}
        }
    }

    fn add_entry(&mut self, id: EntryId, position: Position) {
        self.before_first.get_or_insert(LogIndex::new(id.index.get().saturating_sub(1)));
        let last = self.head.last;
        if id.index <= last.index {
            self.entries.split_off(&id.index);
        }
        // A leader never replaces its own entries.
        let has_same_leader = id.term == last.term && id.index > last.index;
        if let Some(holes) = self.holes.take().filter(|_| !has_same_leader) {
            let uncommitted = self.entries.range_mut(holes.commit.next()..);
            uncommitted.for_each(|(_, entry)| entry.is_doubtful = true);
        }
        self.entries.insert(id.index, FoundEntry { term: id.term, position, is_doubtful: false });
        self.head.last = id;
    }

    /// The newest hard state. After the last intact entry, a hole may hide other entries with the same indexes, so a
    /// commit index behind such a hole does not count.
    pub(crate) fn hard_state(&self) -> HardState {
        let hard_state = self.head.hard_state;
        let commit = self.holes.map_or(hard_state.commit, |holes| holes.commit);
        HardState { commit, ..hard_state }
    }

    /// What the holes after the last intact entry may hide.
    pub(crate) fn tail_loss(&self) -> TailLoss {
        let last_found = self.entries.last_key_value().map(|(&index, _)| index);
        let last_found = last_found.unwrap_or_default().max(self.head.purged.index);
        let is_short = last_found < self.head.last.index.max(self.head.hard_state.commit);
        if is_short || self.holes.is_some_and(|it| it.largest_bytes >= DATA_HOLE_BYTES_MIN) {
            TailLoss::Entries
        } else if self.holes.is_some() || self.may_hide_vote {
            TailLoss::LastBatch
        } else {
            TailLoss::Nothing
        }
    }
}
