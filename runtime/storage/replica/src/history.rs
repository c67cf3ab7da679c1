//! History: a summary of the log with which two replicas find out whether they have the same entries.
//!
//! Raft assumes that entries with the same index and term are equal, and that a committed entry is
//! never lost. Disks that were restored from old copies break both assumptions: a term can then be
//! led twice. So each entry has a checksum, which also covers all entries before it.
//!
//! The checksums of old entries are not kept in memory, but logs can only diverge where a leadership
//! begins. So the log is divided into timelines, each named by the checksum of its first entry. Two
//! logs are equal up to an index if they are on the same timeline there. A term has two timelines,
//! because its first entry is empty and would be the same if the term were led twice. Its first
//! entry with data is unique, because it names the leader and the time.
//!
//! ```text
//!   in a checkpoint   checksum u64 · n u32 · { first index u64 · term u64 · id u64 } (n times)
//! ```

use std::collections::VecDeque;

use bytes::BufMut;
use raft::eraftpb::{Entry, EntryType, Message};
use tidings_types::id::{ClusterId, NodeId};
use tidings_types::layout::entry::Checksum;
use tidings_types::layout::{ByteReader, Malformed};
use tidings_types::offset::{EntryId, LogIndex, Term};

use crate::wire::{self, Lineage};

/// Timelines of applied entries that are kept. A replica that was away for more than half as many
/// terms is compared only by the entries that it receives.
const TIMELINES_MAX: usize = 1_024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Timeline {
    /// Index of its first entry.
    first: u64,
    term: u64,
    /// Checksum of its first entry.
    id: Checksum,
}

/// The timelines of a log, and the checksums of its newest entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct History {
    /// The timeline before the first entry, which stands for the first voters. A node that has joined
    /// a cluster does not know it.
    origin: Option<Checksum>,
    timelines: VecDeque<Timeline>,
    /// Index of the last applied entry.
    applied: u64,
    applied_checksum: Checksum,
    /// Checksums of the entries after the last applied entry.
    unapplied: VecDeque<Checksum>,
}

/// Whether the leader has written the checksum into the entry. raft-rs creates empty entries and
/// some membership changes itself.
pub(crate) fn has_checksum(entry: &Entry) -> bool {
    entry.get_entry_type() == EntryType::EntryNormal && !entry.data.is_empty()
}

pub(crate) fn entry_id(entry: &Entry) -> EntryId {
    EntryId { index: LogIndex::new(entry.index), term: Term::new(entry.term) }
}

/// The checksum of an entry that is known to follow `previous`.
pub(crate) fn checksum_after(previous: Checksum, entry: &Entry) -> Checksum {
    if has_checksum(entry) {
        Checksum::stored_in(&entry.data)
    } else {
        previous.next(entry_id(entry), wire::body(entry))
    }
}

/// Whether an entry has the content with which its leader appended it after `previous`.
pub(crate) fn is_chained(previous: Checksum, entry: &Entry) -> bool {
    !has_checksum(entry) || previous.is_followed_by(entry_id(entry), &entry.data)
}

impl History {
    /// Sets the origin, if this node is one of the first voters.
    pub(crate) fn begin_with(&mut self, node: NodeId, first_voters: &[NodeId]) {
        let mut voters: Vec<_> = first_voters.iter().map(|it| it.get().to_le_bytes()).collect();
        voters.sort_unstable();
        let origin = Checksum::default().next(Default::default(), voters.as_flattened());
        self.origin = first_voters.contains(&node).then_some(origin);
    }

    /// The history of a new cluster whose log starts after this entry.
    pub(crate) fn starting_at(start: EntryId, cluster: ClusterId) -> Self {
        let first = start.index.get();
        let term = start.term.get();
        let id = Checksum::default().next(start, &cluster.get());
        Self {
            timelines: [Timeline { first, term, id }].into(),
            applied: first,
            applied_checksum: id,
            ..Self::default()
        }
    }

    /// Continues with the history of a snapshot.
    pub(crate) fn restore(&mut self, snapshot: &Self) {
        *self = Self { origin: self.origin, ..snapshot.clone() };
    }

    /// Index of the last entry.
    pub(crate) fn last(&self) -> u64 {
        self.applied + self.unapplied.len() as u64
    }

    /// Adds an entry. It replaces the entry with its index, and all later entries.
    ///
    /// # Panics
    /// If it leaves a gap or replaces an applied entry.
    pub(crate) fn append(&mut self, entry: &Entry) {
        let previous = self.checksum(entry.index - 1).expect("the previous entry is the newest");
        let checksum = checksum_after(previous, entry);
        self.unapplied.truncate((entry.index - 1 - self.applied) as usize);
        self.unapplied.push_back(checksum);
        self.timelines.truncate(self.n_timelines_upto(entry.index - 1));
        let is_of_term = |timeline: &&Timeline| timeline.term == entry.term;
        let n_of_term = self.timelines.iter().rev().take_while(is_of_term).count();
        if n_of_term == 0 || n_of_term == 1 && has_checksum(entry) {
            let first = entry.index;
            let term = entry.term;
            self.timelines.push_back(Timeline { first, term, id: checksum });
        }
    }

    /// Records that the entries up to the given entry are applied.
    pub(crate) fn applied(&mut self, index: u64) {
        let Some(checksum) = self.checksum(index) else { return };
        self.unapplied.drain(..(index - self.applied) as usize);
        self.applied = index;
        self.applied_checksum = checksum;
        self.timelines.drain(..self.n_timelines_upto(index).saturating_sub(TIMELINES_MAX));
    }

    /// The checksum of the last applied entry, or of a later entry.
    pub(crate) fn checksum(&self, index: u64) -> Option<Checksum> {
        match index.checked_sub(self.applied)? {
            0 => Some(self.applied_checksum),
            distance => self.unapplied.get(usize::try_from(distance - 1).ok()?).copied(),
        }
    }

    /// The id of the timeline of an entry. `None` if the log ends before it, or it is too old.
    pub(crate) fn timeline(&self, index: u64) -> Option<Checksum> {
        if index == 0 { self.origin } else { self.timeline_of(index).map(|timeline| timeline.id) }
    }

    /// The term of an entry. `None` if the log ends before it, or it is too old.
    pub(crate) fn term(&self, index: u64) -> Option<u64> {
        self.timeline_of(index).map(|timeline| timeline.term)
    }

    /// Whether another log, which is on this timeline at this index, is known to differ there.
    pub(crate) fn differs(&self, index: u64, timeline: Option<Checksum>) -> bool {
        self.timeline(index).zip(timeline).is_some_and(|(own, other)| own != other)
    }

    /// Whether this log lacks the entry that another log has at this index, on this timeline.
    pub(crate) fn lacks(&self, index: u64, timeline: Option<Checksum>) -> bool {
        self.last() < index || self.differs(index, timeline)
    }

    /// The description, for a message, of this log, which is committed up to `committed`.
    pub(crate) fn lineage(&self, committed: u64, message: &Message) -> Lineage {
        Lineage {
            committed,
            committed_timeline: self.timeline(committed),
            index_timeline: self.timeline(message.index),
            ..Lineage::default()
        }
    }

    fn timeline_of(&self, index: u64) -> Option<&Timeline> {
        let idx = self.n_timelines_upto(index).checked_sub(1)?;
        self.timelines.get(idx).filter(|_| index <= self.last())
    }

    fn n_timelines_upto(&self, index: u64) -> usize {
        self.timelines.partition_point(|timeline| timeline.first <= index)
    }

    /// Encodes the history up to an entry that is being applied, for a checkpoint.
    pub(crate) fn encode(&self, index: u64, bytes: &mut Vec<u8>) {
        let end = self.n_timelines_upto(index);
        let kept = self.timelines.range(end.saturating_sub(TIMELINES_MAX)..end);
        bytes.put_u64_le(self.checksum(index).expect("the entry is being applied").get());
        bytes.put_u32_le(kept.len() as u32);
        for Timeline { first, term, id } in kept {
            [*first, *term, id.get()].into_iter().for_each(|number| bytes.put_u64_le(number));
        }
    }

    /// Decodes the history of the checkpoint at this index.
    pub(crate) fn decode(index: LogIndex, reader: &mut ByteReader) -> Result<Self, Malformed> {
        let applied_checksum = Checksum::new(reader.u64()?);
        let mut timelines = VecDeque::<Timeline>::new();
        for _ in 0..reader.u32()? {
            let first = reader.u64()?;
            let term = reader.u64()?;
            let id = Checksum::new(reader.u64()?);
            if index.get() < first || timelines.back().is_some_and(|last| first <= last.first) {
                return Err(reader.malformed("timelines out of order"));
            }
            timelines.push_back(Timeline { first, term, id });
        }
        Ok(Self { timelines, applied: index.get(), applied_checksum, ..Self::default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::support_test::{history_of, next_entry};

    /// Term 3 is led twice from the same log. The logs must differ from their first data on, also
    /// long after the entries were applied, and after a checkpoint.
    #[test]
    fn term_that_was_led_twice_has_two_timelines() {
        let common = [(2, None), (2, Some(5)), (3, None)];
        let with = |rest: &[_]| history_of(&[&common, rest].concat());
        let mut one = with(&[(3, Some(7)), (3, Some(9)), (4, None)]);
        let other = with(&[(3, Some(8)), (3, Some(9)), (4, None)]);
        one.applied(6);
        let mut bytes = Vec::new();
        one.encode(6, &mut bytes);
        let decoded = History::decode(LogIndex::new(6), &mut ByteReader::new("test", bytes.into()));
        assert_eq!(decoded.as_ref(), Ok(&one));
        let differs: Vec<_> = (1..=7).map(|at| one.differs(at, other.timeline(at))).collect();
        assert_eq!(differs, [false, false, false, true, true, true, false]);
    }

    #[test]
    fn replaced_entries_leave_no_trace() {
        let mut history = history_of(&[(2, None), (2, Some(5)), (3, None), (3, Some(6))]);
        let kept = history_of(&[(2, None)]);
        history.append(&next_entry(&kept, 4, None));
        assert_eq!(history, history_of(&[(2, None), (4, None)]));
    }

    #[test]
    fn entry_is_chained_only_to_its_place_and_content() {
        let history = history_of(&[(2, None)]);
        let previous = history.checksum(1).unwrap();
        let entry = next_entry(&history, 2, Some(5));
        assert!(is_chained(previous, &entry));
        assert!(!is_chained(Checksum::default(), &entry));
        assert!(!is_chained(previous, &Entry { index: 3, ..entry.clone() }));
        assert!(!is_chained(previous, &Entry { term: 3, ..entry.clone() }));
        for at in 0..entry.data.len() {
            let mut data = entry.data.to_vec();
            data[at] ^= 1;
            assert!(!is_chained(previous, &Entry { data: data.into(), ..entry.clone() }), "{at}");
        }
    }

    #[test]
    fn oldest_timelines_are_forgotten() {
        let entries: Vec<_> = (1..=2_000).map(|term| (term, None)).collect();
        let mut history = history_of(&entries);
        history.applied(2_000);
        assert_eq!(history.timelines.len(), TIMELINES_MAX);
        assert_eq!((history.term(976), history.term(977)), (None, Some(977)));
    }
}
