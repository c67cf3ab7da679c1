//! Raft storage: gives raft-rs access to the log in memory and to the membership.
//!
//! raft-rs asks for entries within a turn, so the storage never reads the disk. Entries that are
//! not applied are always in memory. Older entries are needed only for a follower that is behind
//! the log's tail. raft-rs then has to wait, and the driver reads the disk:
//!
//! ```text
//!   request ─▶ DiskTask::ReadEntries ─▶ disk ─▶ Input::EntriesRead ─▶ raft-rs repeats the request
//! ```
//!
//! A follower that needs purged entries gets the snapshot of the checkpoint up to which the log is
//! purged. So it has the same events as all other replicas. raft-rs learns only the position of
//! that snapshot, and sends it to one follower at a time.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{Error, GetEntriesContext, INVALID_ID, RaftState, Storage, StorageError};
use tidings_log::{Checkpoint, Log, WriteJob};
use tidings_types::id::NodeId;
use tidings_types::layout::{ByteReader, Malformed};
use tidings_types::offset::{EntryId, LogIndex, Term};

use crate::history::History;
use crate::{membership, wire};

/// Size of an entry without its data.
const ENTRY_OVERHEAD_BYTES: u64 = 32;

/// Requests that wait for one read of the disk.
const REQUESTS_MAX: usize = 32;

/// The part of a checkpoint that belongs to the consensus.
#[derive(Debug, Default)]
pub(crate) struct ConsensusState {
    /// Empty if the log has had no change yet, and the writer is not one of the first voters.
    pub(crate) conf: ConfState,
    pub(crate) removed: BTreeSet<u64>,
    pub(crate) history: History,
    /// The last entry that has written to the store. A store without that entry does not fit the checkpoint.
    pub(crate) last_write: LogIndex,
}

impl ConsensusState {
    /// Encodes the fields for a checkpoint at the entry `index`.
    pub(crate) fn encode(
        conf: &ConfState,
        removed: &BTreeSet<u64>,
        history: &History,
        index: LogIndex,
        last_write: LogIndex,
    ) -> Vec<u8> {
        let mut bytes = membership::encode(conf, removed);
        history.encode(index.get(), &mut bytes);
        bytes.extend(last_write.get().to_le_bytes());
        bytes
    }

    pub(crate) fn decode(checkpoint: &Checkpoint) -> Result<Self, Malformed> {
        let mut reader = ByteReader::new("checkpoint", checkpoint.consensus.clone().into());
        let (conf, removed) = membership::decode(&mut reader)?;
        let history = History::decode(checkpoint.index, &mut reader)?;
        let last_write = LogIndex::new(reader.u64()?);
        reader.end()?;
        Ok(Self { conf, removed, history, last_write })
    }
}

/// The storage of one replica.
pub(crate) struct RaftStorage {
    pub(crate) log: Log,
    pub(crate) conf: ConfState,
    /// Nodes that were members. Their ids are never used again.
    pub(crate) removed: BTreeSet<u64>,
    pub(crate) history: History,
    /// State that raft-rs needs after a restart. A new commit index alone is not worth a write: it
    /// is written with the next job.
    pub(crate) hard_state: HardState,
    /// Entries that raft-rs needs from the disk: the first entry, and the context of the request. A
    /// `RefCell`, because raft-rs asks through a shared reference.
    requests: RefCell<Vec<(LogIndex, GetEntriesContext)>>,
    /// Consecutive entries from the disk, kept until the next request.
    fetched: VecDeque<tidings_log::LogEntry>,
    /// The follower that is getting a snapshot.
    pub(crate) sending: Cell<Option<u64>>,
}

impl RaftStorage {
    pub(crate) fn new(log: Log, state: ConsensusState, hard_state: HardState) -> Self {
        let ConsensusState { conf, removed, history, .. } = state;
        let (requests, fetched, sending) = Default::default();
        Self { log, conf, removed, history, hard_state, requests, fetched, sending }
    }

    /// Replaces the log by an installed snapshot.
    pub(crate) fn reset(&mut self, last: EntryId, digest: u64) -> WriteJob {
        self.fetched.clear();
        self.requests.take();
        self.log.reset(last, digest)
    }

    /// Replaces the hard state, which is written with the next job.
    pub(crate) fn set_hard_state(&mut self, new: HardState) {
        let old = &self.hard_state;
        assert!(new.term >= old.term, "the term never moves back");
        assert!(new.commit >= old.commit, "the commit index never moves back");
        if new.term == old.term && old.vote != INVALID_ID {
            assert_eq!(new.vote, old.vote, "a replica votes once in a term");
        }
        self.hard_state = new;
    }

    /// The first entry of the oldest request.
    pub(crate) fn next_read(&self) -> Option<LogIndex> {
        self.requests.borrow().first().map(|&(first, _)| first)
    }

    /// Takes entries from the disk, as far as the log still has them. Returns the contexts of the
    /// requests.
    pub(crate) fn entries_read(
        &mut self,
        entries: Vec<tidings_log::LogEntry>,
    ) -> Vec<GetEntriesContext> {
        let is_current = |it: &tidings_log::LogEntry| self.log.term(it.index) == Some(it.term);
        self.fetched = entries.into_iter().take_while(is_current).collect();
        let requests = self.requests.take();
        // If the read has failed, raft-rs would ask again at once and forever. Without a reply it
        // asks again at the next heartbeat.
        if self.fetched.is_empty() {
            return Vec::new();
        }
        requests.into_iter().map(|(_, context)| context).collect()
    }

    /// Appends entries and hard state to the log. They can be read at once.
    pub(crate) fn append(&mut self, entries: Vec<Entry>) -> WriteJob {
        let to_log = |entry: Entry| tidings_log::LogEntry {
            index: LogIndex::new(entry.index),
            term: Term::new(entry.term),
            kind: wire::kind_number(entry.get_entry_type()),
            data: wire::body(&entry).clone(),
        };
        let entries = entries.into_iter().map(to_log).collect();
        let hard_state = tidings_log::HardState {
            term: Term::new(self.hard_state.term),
            vote: (self.hard_state.vote != 0).then(|| wire::node(self.hard_state.vote)),
            commit: LogIndex::new(self.hard_state.commit),
        };
        let job = self.log.append(entries, Some(hard_state));
        assert!(
            hard_state.commit <= self.log.last_index(),
            "the log has every entry that it records as committed"
        );
        job
    }

    fn entry(&self, index: u64) -> Option<Entry> {
        let index = LogIndex::new(index);
        self.log.entry(index).or_else(|| self.fetched_entry(index)).map(of_log)
    }

    fn fetched_entry(&self, index: LogIndex) -> Option<tidings_log::LogEntry> {
        let first = self.fetched.front()?.index;
        let idx = usize::try_from(index.get().checked_sub(first.get())?).ok()?;
        self.fetched.get(idx).cloned()
    }
}

/// Converts an entry for raft-rs.
pub(crate) fn of_log(entry: tidings_log::LogEntry) -> Entry {
    let kind = wire::entry_type(entry.kind).expect("only known kinds are appended");
    let mut of_raft = wire::entry(kind, entry.term.get(), entry.data);
    of_raft.index = entry.index.get();
    of_raft
}

/// Converts the hard state for raft-rs.
pub(crate) fn hard_state(term: Term, vote: Option<NodeId>, commit: LogIndex) -> HardState {
    HardState {
        term: term.get(),
        vote: vote.map_or(0, |node| u64::from(node.get())),
        commit: commit.get(),
        ..HardState::default()
    }
}

impl Storage for RaftStorage {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.hard_state.clone(), self.conf.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low < self.log.first_index().get() {
            return Err(Error::Store(StorageError::Compacted));
        }
        let n_bytes_max = max_size.into().unwrap_or(u64::MAX);
        let mut entries = Vec::new();
        let mut n_bytes = 0_u64;
        for index in low..high {
            let Some(entry) = self.entry(index) else {
                if entries.is_empty() {
                    assert!(context.can_async(), "entries are in memory until they are applied");
                    let mut requests = self.requests.borrow_mut();
                    // A request that is left out is repeated at the next heartbeat.
                    if requests.len() < REQUESTS_MAX {
                        requests.push((LogIndex::new(low), context));
                    }
                    return Err(Error::Store(StorageError::LogTemporarilyUnavailable));
                }
                break;
            };
            n_bytes += ENTRY_OVERHEAD_BYTES + wire::body(&entry).len() as u64;
            if !entries.is_empty() && n_bytes > n_bytes_max {
                break;
            }
            entries.push(entry);
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if let Some(term) = self.log.term(LogIndex::new(index)) {
            return Ok(term.get());
        }
        let EntryId { index: purged, term } = self.log.purged();
        if index == purged.get() {
            return Ok(term.get());
        }
        let is_purged = index < purged.get();
        let error = if is_purged { StorageError::Compacted } else { StorageError::Unavailable };
        Err(Error::Store(error))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.log.first_index().get())
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.log.last_index().get())
    }

    fn snapshot(&self, _request_index: u64, to: u64) -> raft::Result<Snapshot> {
        let EntryId { index, term } = self.log.purged();
        let is_busy = self.sending.get().is_some_and(|other| other != to);
        if is_busy || index == LogIndex::ZERO {
            return Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        }
        self.sending.set(Some(to));
        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        metadata.index = index.get();
        metadata.term = term.get();
        Ok(snapshot)
    }
}

/// Encodes a proposed change for raft-rs, which decodes it only at that time.
pub(crate) fn protobuf(change: &raft::eraftpb::ConfChangeV2) -> Bytes {
    let bytes = protobuf::Message::write_to_bytes(change);
    Bytes::from(bytes.expect("a change has no required field that is missing"))
}
