//! The replica's interface to the log: keeps the newest entries in memory and does no I/O.
//!
//! ```text
//!   index    1 … purged │ … only on disk … │ tail: … applied … persisted … last
//! ```
//!
//! Invariants: the tail is the end of the log without gaps. An entry stays in it until it is
//! persisted and applied. Applied entries are never replaced. The term of every entry is known.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tidings_types::effect::{Accepted, OffsetRange};
use tidings_types::erasure::Erasure;
use tidings_types::id::NodeId;
use tidings_types::layout::frame::FrameHeader;
use tidings_types::offset::{EntryId, LogIndex, Position, Term};
use tidings_types::version::ClusterVersion;

use crate::block::Block;
use crate::entry::{HardState, LogEntry};
use crate::erasure_filter::ErasureFilter;
use crate::identity::TailCut;
use crate::queue::pop_front_if;
use crate::reader::Reader;
use crate::section_index::SectionLocation;
use crate::segment_entries::{ClosedSegment, EntryLocation};
use crate::shared::Shared;
use crate::terms::Terms;
use crate::write_job::{Persisted, Reset, WriteJob};

/// Precision of [`Log::bytes_since_checkpoint`].
const MARK_EVERY_BYTES: u64 = 1 << 20;

/// The memory of an entry in the tail beside its frame: its place in a queue that can be half empty, and the rest
/// of its allocation. For single small events, the overheads are larger than the frames.
const ENTRY_OVERHEAD_BYTES: usize = 2 * size_of::<TailEntry>() + 64;
/// The memory of each block of an entry's events, beside their bytes.
const BLOCK_OVERHEAD_BYTES: usize = 2 * size_of::<Block>() + 64;

/// The part of the tail's limit that stays in memory after everyone has passed it, for new readers and new leaders.
const KEPT_TAIL_FRACTION: usize = 8;
/// The most entries that one call releases, so that it does not delay a heartbeat.
const RELEASED_ENTRIES_MAX: usize = 4_096;

/// Positions of consecutive entries.
struct Replayed {
    first: LogIndex,
    positions: Arc<Vec<(Term, Position)>>,
}

struct TailEntry {
    entry: LogEntry,
    /// The position of its frame; `None` until the entry is persisted.
    position: Option<Position>,
    /// The memory of the entry and of its blocks.
    n_bytes: usize,
}

/// Initial state of a [`Log`].
pub(crate) struct LogStart {
    pub(crate) shared: Arc<Shared>,
    pub(crate) terms: Terms,
    /// The last entry that is part of the initial state.
    pub(crate) applied: LogIndex,
    /// Positions of the entries after it.
    pub(crate) replayed: Arc<Vec<(Term, Position)>>,
    pub(crate) replayed_bytes: u64,
    pub(crate) closed: VecDeque<ClosedSegment>,
    /// Indexes of the checkpoints on disk.
    pub(crate) checkpoints: Vec<LogIndex>,
    pub(crate) tail_bytes_max: usize,
    pub(crate) version: ClusterVersion,
    pub(crate) first_voters: Vec<NodeId>,
    pub(crate) tail_cut: Option<TailCut>,
}

/// The log as the replica sees it.
pub struct Log {
    shared: Arc<Shared>,
    next_job: u64,
    terms: Terms,
    tail: VecDeque<TailEntry>,
    tail_bytes: usize,
    tail_bytes_max: usize,
    applied: LogIndex,
    /// Positions of the entries that are applied after a start.
    replayed: Option<Replayed>,
    /// Closed segments with unapplied entries, which therefore have no index file.
    closed: VecDeque<ClosedSegment>,
    /// Total bytes appended, and the same counter at some entries.
    appended_bytes: u64,
    checkpoint_bytes: u64,
    marks: VecDeque<(LogIndex, u64)>,
    /// Indexes of the checkpoints on disk at the last start.
    checkpoints: Vec<LogIndex>,
    version: ClusterVersion,
    first_voters: Vec<NodeId>,
    tail_cut: Option<TailCut>,
}

fn entry_bytes(entry: &LogEntry) -> usize {
    FrameHeader::frame_bytes(entry.data.len())
}

impl Log {
    pub(crate) fn new(start: LogStart) -> Self {
        let mut log = Self {
            shared: start.shared,
            next_job: 0,
            terms: start.terms,
            tail: VecDeque::new(),
            tail_bytes: 0,
            tail_bytes_max: start.tail_bytes_max,
            applied: start.applied,
            replayed: Some(Replayed { first: start.applied.next(), positions: start.replayed }),
            closed: start.closed,
            appended_bytes: start.replayed_bytes,
            checkpoint_bytes: 0,
            marks: VecDeque::new(),
            checkpoints: start.checkpoints,
            version: start.version,
            first_voters: start.first_voters,
            tail_cut: start.tail_cut,
        };
        log.shared.set_purged(log.purged().index);
        log.shared.set_terms(&log.terms);
        log.queue_index_files();
        log
    }

    /// Appends entries and the hard state after them. The entries are readable at once. An entry
    /// replaces an existing entry with the same index and all entries after it.
    ///
    /// # Panics
    /// If the entries leave a gap or replace an applied entry.
    pub fn append(&mut self, entries: Vec<LogEntry>, hard_state: Option<HardState>) -> WriteJob {
        if let Some(first) = entries.first() {
            assert!(self.applied < first.index, "entry {} was already applied", first.index);
            self.truncate(first.index);
        }
        for entry in &entries {
            self.terms.put(entry.id());
            self.push(entry.clone(), None);
            self.appended_bytes += entry_bytes(entry) as u64;
            let marked = self.marks.back().map_or(self.checkpoint_bytes, |&(_, n_bytes)| n_bytes);
            if self.appended_bytes - marked >= MARK_EVERY_BYTES {
                self.marks.push_back((entry.index, self.appended_bytes));
            }
        }
        self.shared.put_terms(entries.iter().map(LogEntry::id));
        let mut job = self.next_job();
        job.entries = entries;
        job.hard_state = hard_state;
        job
    }

    fn next_job(&mut self) -> WriteJob {
        let id = self.next_job;
        self.next_job += 1;
        WriteJob {
            id,
            reset: None,
            entries: Vec::new(),
            hard_state: None,
            purge: None,
            is_roll: false,
            is_tail_recovered: false,
            version: self.version,
        }
    }

    /// Removes the entries from this index on.
    fn truncate(&mut self, index: LogIndex) {
        assert!(index <= self.last_index().next(), "entry {index} leaves a gap");
        let n_kept = index.get().checked_sub(self.tail_first().get());
        let n_kept = n_kept.expect("all unapplied entries are in the tail");
        for tail_entry in self.tail.drain(n_kept as usize..) {
            self.tail_bytes -= tail_entry.n_bytes;
        }
    }

    fn push(&mut self, entry: LogEntry, position: Option<Position>) {
        let follows = |last: &TailEntry| entry.index == last.entry.index.next();
        assert!(self.tail.back().is_none_or(follows), "the tail has no gaps");
        let n_bytes = entry_bytes(&entry) + ENTRY_OVERHEAD_BYTES;
        self.tail_bytes += n_bytes;
        self.tail.push_back(TailEntry { entry, position, n_bytes });
    }

    /// Counts the memory of a block for its entry, if that is in the tail. The block has `extra_bytes` of events
    /// outside the entry's data.
    fn count_block(&mut self, index: LogIndex, extra_bytes: usize) {
        let idx = index.get().checked_sub(self.tail_first().get());
        if let Some(tail_entry) = idx.and_then(|idx| self.tail.get_mut(idx as usize)) {
            tail_entry.n_bytes += BLOCK_OVERHEAD_BYTES + extra_bytes;
            self.tail_bytes += BLOCK_OVERHEAD_BYTES + extra_bytes;
        }
    }

    /// Index of the first entry in the tail, or of the next entry if the tail is empty.
    fn tail_first(&self) -> LogIndex {
        self.tail.front().map_or(self.last_index().next(), |tail_entry| tail_entry.entry.index)
    }

    fn tail_entry(&self, index: LogIndex) -> Option<&TailEntry> {
        let idx = index.get().checked_sub(self.tail_first().get())?;
        self.tail.get(usize::try_from(idx).ok()?)
    }

    /// Replaces the whole log by an installed snapshot, also entries with a higher index. Call
    /// [`write_installed`](crate::checkpoint::write_installed) before; it returns the digest.
    pub fn reset(&mut self, last: EntryId, digest: u64) -> WriteJob {
        self.tail.clear();
        self.tail_bytes = 0;
        self.replayed = None;
        self.closed.clear();
        self.shared.events().tail.evict(LogIndex::new(u64::MAX));
        self.terms = Terms::new(last);
        self.shared.set_purged(last.index);
        self.shared.set_terms(&self.terms);
        self.applied = last.index;
        let mut job = self.next_job();
        job.reset = Some(Reset { last, digest });
        job
    }

    /// Restores the replayed entries that are not applied yet into the tail, after a start.
    ///
    /// # Panics
    /// If they do not end with the last entry of the log.
    pub fn restore(&mut self, entries: Vec<LogEntry>) {
        let Some(last) = entries.last() else { return };
        assert!(self.tail.is_empty(), "restore() comes before append()");
        assert_eq!(last.index, self.last_index(), "restored entries must end with the last one");
        for entry in entries {
            let position = self.position(entry.index);
            assert_eq!(self.terms.term(entry.index), Some(entry.term));
            self.push(entry, position);
        }
        self.check_invariants();
    }

    /// Deletes the entries up to the given entry. A durable checkpoint must cover them, and the
    /// [`Archive`](crate::Archive) must have their retained events. Segments
    /// without other entries are removed once the job is persisted.
    ///
    /// # Panics
    /// If the entry is not applied.
    pub fn purge(&mut self, index: LogIndex) -> WriteJob {
        assert!(index <= self.applied, "entry {index} is purged before it is applied");
        let mut job = self.next_job();
        if let Some(term) = self.term(index).filter(|_| self.purged().index < index) {
            while let Some(tail_entry) =
                pop_front_if(&mut self.tail, |tail_entry| tail_entry.entry.index <= index)
            {
                self.tail_bytes -= tail_entry.n_bytes;
            }
            self.shared.events().tail.evict(index);
            let purged = EntryId { index, term };
            self.terms.purge(purged);
            self.shared.set_purged(index);
            self.shared.set_terms(&self.terms);
            job.purge = Some(purged);
        }
        self.check_invariants();
        job
    }

    /// Closes the open segment, so that a purge can remove it; see [`Persisted::rolled`].
    pub fn roll(&mut self) -> WriteJob {
        WriteJob { is_roll: true, ..self.next_job() }
    }

    /// Lets all further reads return gaps in place of the events of this erasure.
    pub fn erase(&self, erasure: &Arc<Erasure>) {
        self.shared.erasures_mut().add(erasure);
    }

    /// Replaces the erasures that reads respect. The files must have no events of other erasures.
    pub fn set_erasures(&self, filter: ErasureFilter) {
        let mut current = self.shared.erasures_mut();
        self.shared.filter_generation.fetch_add(1, Ordering::SeqCst);
        *current = filter;
    }

    /// Processes the result of a write job. Must be called in order.
    pub fn persisted(&mut self, done: &Persisted) {
        assert!(done.job < self.next_job, "only jobs of this log are persisted");
        let tail_first = self.tail_first();
        for &EntryLocation { id, position } in &done.entries {
            let idx = id.index.get().checked_sub(tail_first.get());
            let tail_entry = idx.and_then(|idx| self.tail.get_mut(usize::try_from(idx).ok()?));
            // With another term, the entry was replaced in the meantime.
            if let Some(tail_entry) =
                tail_entry.filter(|tail_entry| tail_entry.entry.term == id.term)
            {
                tail_entry.position = Some(position);
            }
        }
        self.closed.extend(done.closed.iter().cloned());
        self.closed.retain(|closed| closed.segment.number >= done.first_kept);
        self.evict();
        self.queue_index_files();
    }

    /// Records that the entries up to the given entry are applied, and their events were passed to [`Log::accepted`].
    pub fn applied(&mut self, index: LogIndex) {
        assert!(index <= self.last_index(), "entry {index} is not in the log");
        self.applied = self.applied.max(index);
        let is_done = |replayed: &Replayed| {
            replayed.first.plus(replayed.positions.len() as u64) <= self.applied.next()
        };
        if self.replayed.as_ref().is_some_and(is_done) {
            self.replayed = None;
        }
        self.evict();
        self.queue_index_files();
    }

    fn evict(&mut self) {
        let mut evicted = None;
        while self.tail_bytes > self.tail_bytes_max {
            let is_free = |tail_entry: &TailEntry| {
                tail_entry.position.is_some() && tail_entry.entry.index <= self.applied
            };
            let Some(tail_entry) = pop_front_if(&mut self.tail, is_free) else { break };
            self.tail_bytes -= tail_entry.n_bytes;
            evicted = Some(tail_entry.entry.index);
        }
        assert_eq!(
            self.tail.is_empty(),
            self.tail_bytes == 0,
            "only the entries in the tail count towards its size"
        );
        if let Some(through) = evicted {
            self.shared.events().tail.evict(through);
        }
    }

    /// Shrinks the tail towards an eighth of its limit. It drops applied entries up to `through`, and stops at the
    /// first entry with events that are still needed.
    pub fn release_tail(&mut self, through: LogIndex, is_needed: impl Fn(&OffsetRange) -> bool) {
        let through = through.min(self.applied);
        let kept_bytes = self.tail_bytes_max / KEPT_TAIL_FRACTION;
        for _ in 0..RELEASED_ENTRIES_MAX {
            let Some(oldest) = self.tail.front() else { return };
            let index = oldest.entry.index;
            if self.tail_bytes <= kept_bytes || index > through || oldest.position.is_none() {
                return;
            }
            let mut events = self.shared.events();
            if events.tail.offsets_through(index).any(&is_needed) {
                return;
            }
            events.tail.evict(index);
            self.tail_bytes -= oldest.n_bytes;
            self.tail.pop_front();
        }
    }

    fn queue_index_files(&mut self) {
        let is_applied =
            |closed: &ClosedSegment| closed.entries.last().is_none_or(|last| last <= self.applied);
        while let Some(closed) = pop_front_if(&mut self.closed, is_applied) {
            self.shared.queue_index_file(closed);
        }
    }

    fn position(&self, index: LogIndex) -> Option<Position> {
        if let Some(tail_entry) = self.tail_entry(index) {
            return tail_entry.position;
        }
        let replayed = self.replayed.as_ref()?;
        let idx = usize::try_from(index.get().checked_sub(replayed.first.get())?).ok()?;
        replayed.positions.get(idx).map(|&(_, position)| position)
    }

    /// Makes events readable by topic and offset. `stored_ms` is the stored time of their entry.
    /// Must be called in log order.
    ///
    /// # Panics
    /// If the entry is not persisted.
    pub fn accepted(&mut self, accepted: &Accepted, stored_ms: u64) {
        assert!(
            accepted.index > self.applied,
            "events are accepted before their entry counts as applied"
        );
        // A run between duplicates is a copy, and a compressed section keeps its events once they are read.
        let records = &accepted.records;
        let is_run = accepted.records.stored() != accepted.stored;
        let extra_bytes = if is_run { records.n_bytes() } else { records.decompressed_bytes() };
        self.count_block(accepted.index, extra_bytes);
        let position = self.position(accepted.index).expect("only persisted entries are applied");
        let section = SectionLocation::of(accepted, position, stored_ms);
        let is_in_tail = self.tail_entry(accepted.index).is_some();
        let mut events = self.shared.events();
        events.index.accept(&accepted.offset_range, section);
        if is_in_tail {
            let records = records.clone();
            let &Accepted { offset_range, index, at, .. } = accepted;
            events.tail.push(Block { offset_range, index, at, stored_ms, records });
        }
    }

    /// An entry, if it is in the tail.
    pub fn entry(&self, index: LogIndex) -> Option<LogEntry> {
        self.tail_entry(index).map(|tail_entry| tail_entry.entry.clone())
    }

    /// The term of an entry in the log, or of the last purged entry.
    pub fn term(&self, index: LogIndex) -> Option<Term> {
        self.terms.term(index)
    }

    /// Index of the first entry that is not purged.
    pub fn first_index(&self) -> LogIndex {
        self.purged().index.next()
    }

    /// Index of the last entry, or of the last purged entry if the log is empty.
    pub fn last_index(&self) -> LogIndex {
        self.terms.last()
    }

    /// Index and term of the last purged entry.
    pub fn purged(&self) -> EntryId {
        self.terms.base()
    }

    /// Indexes of the checkpoints on disk at the last start.
    pub fn checkpoints(&self) -> &[LogIndex] {
        &self.checkpoints
    }

    /// The voters while the log is empty, as stored when the directory was created.
    pub fn first_voters(&self) -> &[NodeId] {
        &self.first_voters
    }

    /// The last cut of an invalid tail, as of the start of this process.
    pub fn tail_cut(&self) -> Option<TailCut> {
        self.tail_cut
    }

    /// Records that the jobs so far make up for the [tail cut](Log::tail_cut). Until this job is
    /// written, each start reports the cut as pending.
    pub fn tail_recovered(&mut self) -> WriteJob {
        WriteJob { is_tail_recovered: true, ..self.next_job() }
    }

    /// Records the cluster version, so that older programs refuse the directory. `None` if it has not risen.
    pub fn raise_version(&mut self, version: ClusterVersion) -> Option<WriteJob> {
        (self.version < version).then(|| {
            tracing::info!(
                "the data now has cluster version {version}, which older releases refuse"
            );
            self.version = version;
            self.next_job()
        })
    }

    /// The event index of all segments without an index file, for a checkpoint at the applied
    /// entry.
    pub fn local_part(&self) -> Vec<u8> {
        self.shared.events().index.local_part()
    }

    /// Bytes of entries since the newest checkpoint, accurate to about 1 MiB.
    pub fn bytes_since_checkpoint(&self) -> u64 {
        self.appended_bytes - self.checkpoint_bytes
    }

    /// Records that a checkpoint of the state after this entry is durable.
    pub fn checkpointed(&mut self, index: LogIndex) {
        while let Some((_, n_bytes)) = pop_front_if(&mut self.marks, |(marked, _)| *marked <= index)
        {
            self.checkpoint_bytes = n_bytes;
        }
        if self.last_index() <= index {
            self.checkpoint_bytes = self.appended_bytes;
        }
    }

    /// A reader for the events and entries of this log.
    pub fn reader(&self) -> Reader {
        Reader::new(self.shared.clone())
    }

    /// Checks the whole tail in a debug build.
    fn check_invariants(&self) {
        debug_assert_eq!(
            self.tail_bytes,
            self.tail.iter().map(|it| it.n_bytes).sum::<usize>(),
            "the size of the tail is the sum of its entries"
        );
        debug_assert!(
            self.tail.back().is_none_or(|it| it.entry.index == self.last_index()),
            "the tail is the end of the log"
        );
        debug_assert!(
            self.tail.iter().all(|it| self.term(it.entry.index) == Some(it.entry.term)),
            "the term of every entry is known"
        );
    }
}
