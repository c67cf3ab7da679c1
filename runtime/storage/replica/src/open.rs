//! Opening a replica: rebuilds its state from the checkpoint and the log.
//!
//! ```text
//!   checkpoint                         ──▶ state, membership and history; without one, the first voters
//!   entries up to the stored commit    ──▶ applied, membership changes, too
//!   entries after it                   ──▶ kept in the log; the next leader decides about them
//! ```

use bytes::Bytes;
use raft::eraftpb::EntryType;
use thiserror::Error;
use tidings_log::{Checkpoint, HardState, Log, LogEntry, ReadError, Replay};
use tidings_state_machine::{DecodeError, StateMachine};
use tidings_store::{Store, StoreError};
use tidings_types::id::NodeId;
use tidings_types::layout::Malformed;
use tidings_types::layout::entry::EntryData;
use tidings_types::offset::{EntryId, LogIndex, Term};
use tidings_types::retry::RetryClass;
use tidings_types::version::UnknownVersion;

use crate::apply::Applier;
use crate::history::is_chained;
use crate::interface::Corruption;
use crate::membership::{self, MembershipChange};
use crate::storage::{self, ConsensusState, RaftStorage};
use crate::wire;

/// The result of [`tidings_log::open()`], without the writer.
pub struct RecoveredLog {
    pub log: Log,
    pub checkpoint: Option<Checkpoint>,
    pub hard_state: HardState,
    /// Index and term of the last purged entry.
    pub purged: EntryId,
    /// The entries after the checkpoint.
    pub replay: Replay,
}

/// Why a replica cannot start with the data on disk.
#[derive(Debug, Error)]
pub enum OpenError {
    /// The state in the checkpoint cannot be decoded.
    #[error("invalid state in the checkpoint: {0}; replace this node")]
    State(#[source] DecodeError),
    /// The node has stopped before it could record a new version in its IDENTITY file.
    #[error(transparent)]
    Version(UnknownVersion),
    /// The membership in the checkpoint, or an entry, is malformed.
    #[error("{0}; replace this node, or use the version that wrote it")]
    Malformed(#[from] Malformed),
    /// The entries cannot be read.
    #[error("cannot replay the log: {0}")]
    Read(#[from] ReadError),
    /// A file is missing that a start does not read.
    #[error(
        "{0}; starting the node repairs this with copies from other nodes. On a lone node, put \
         the file back, or use a \
         backup: `tidings backup restore`"
    )]
    Incomplete(ReadError),
    /// The store cannot be opened.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The file of the store is missing or cannot be used, and the node has no peer.
    #[error(
        "{0}. No other node has its rows; put the file back, or use a backup: `tidings backup restore`"
    )]
    StoreLost(#[source] StoreError),
    /// The store of a stopped node lacks writes that no replay would repeat.
    #[error(
        "the store has the rows up to entry {flushed}, but the checkpoint needs the rows up to entry \
         {needed}: store/rows.redb is missing or an old copy. Starting the node fetches the rows \
         from other nodes. A lone \
         node needs a backup: `tidings backup restore`"
    )]
    StoreBehind { flushed: LogIndex, needed: LogIndex },
    /// A committed entry is malformed, or contradicts the store.
    #[error("{0}; replace this node")]
    Corrupted(#[source] Corruption),
    /// The log has fewer entries than were committed.
    #[error("the log ends at entry {last}, but entry {commit} was committed; replace this node")]
    LogTooShort {
        last: LogIndex,
        /// The last entry that is known to be committed.
        commit: LogIndex,
    },
    /// An entry is intact, but was not appended after the previous entry.
    #[error(
        "entry {index} does not continue the checksum chain of the log: the data directory mixes \
         files from different copies; replace this node"
    )]
    BrokenChain { index: LogIndex },
    /// Entries are missing in the middle of the log.
    #[error("entry {found} follows entry {after} in the log; replace this node")]
    Gap {
        /// The last entry before the gap.
        after: LogIndex,
        /// The first entry after the gap.
        found: LogIndex,
    },
}

impl From<DecodeError> for OpenError {
    fn from(error: DecodeError) -> Self {
        if let DecodeError::Version(unknown) = error {
            Self::Version(unknown)
        } else {
            Self::State(error)
        }
    }
}

impl From<Corruption> for OpenError {
    fn from(corruption: Corruption) -> Self {
        if let Corruption::Version(unknown) = corruption {
            Self::Version(unknown)
        } else {
            Self::Corrupted(corruption)
        }
    }
}

impl OpenError {
    /// Whether and how the caller can retry.
    pub const fn retry(&self) -> RetryClass {
        match self {
            Self::Read(error) => error.retry(),
            Self::Store(error) => error.retry(),
            Self::State(_)
            | Self::Version(_)
            | Self::Incomplete(_)
            | Self::StoreLost(_)
            | Self::StoreBehind { .. }
            | Self::Corrupted(_)
            | Self::Malformed(_)
            | Self::LogTooShort { .. }
            | Self::BrokenChain { .. }
            | Self::Gap { .. } => RetryClass::Never,
        }
    }
}

const UNKNOWN_KIND: Malformed = Malformed { what: "entry", why: "unknown kind" };

/// Checks an entry, even if it is not committed yet. A replica that could not apply it later must
/// not start now.
fn check(entry: &LogEntry) -> Result<(), Malformed> {
    match wire::entry_type(entry.kind) {
        Some(EntryType::EntryNormal) if entry.data.is_empty() => Ok(()),
        Some(EntryType::EntryNormal) => EntryData::parse(entry.data.clone()).map(drop),
        Some(_) => MembershipChange::decode(entry.data.clone()).map(drop),
        None => Err(UNKNOWN_KIND),
    }
}

/// Opens the store for a replay after the checkpoint, also if its file is lost.
pub(crate) fn open_store(recovered: &RecoveredLog, cache_bytes: usize) -> Result<Store, OpenError> {
    let consensus = recovered.checkpoint.as_ref().map(ConsensusState::decode).transpose()?;
    let needed = consensus.map_or(LogIndex::ZERO, |it| it.last_write);
    Ok(Store::open_for_replica(recovered.log.reader(), cache_bytes, needed)?)
}

pub(crate) fn open(
    node: NodeId,
    recovered: RecoveredLog,
    store: &Store,
) -> Result<(RaftStorage, Applier), OpenError> {
    let RecoveredLog { mut log, checkpoint, hard_state, purged, replay } = recovered;
    let (mut applier, state) = start(log.first_voters(), checkpoint.as_ref(), store)?;
    let ConsensusState { mut conf, mut removed, mut history, last_write } = state;
    history.begin_with(node, log.first_voters());
    let started_at = applier.applied().index;
    // A purge refers to a checkpoint, so everything up to it was committed.
    let commit = hard_state.commit.max(purged.index).max(started_at);

    let mut last = started_at;
    let last_term = log.term(log.last_index()).unwrap_or_default();
    let mut rest = Vec::new();
    for entry in replay {
        let entry = entry?;
        if entry.index != last.next() {
            return Err(OpenError::Gap { after: last, found: entry.index });
        }
        last = entry.index;
        check(&entry)?;
        let of_raft = storage::of_log(entry.clone());
        if !history.checksum(history.last()).is_some_and(|it| is_chained(it, &of_raft)) {
            return Err(OpenError::BrokenChain { index: entry.index });
        }
        history.append(&of_raft);
        if entry.index > commit {
            rest.push(entry);
            continue;
        }
        let id = entry.id();
        match wire::entry_type(entry.kind) {
            Some(EntryType::EntryNormal) => applier.apply(id, &entry.data, &mut log)?,
            Some(_) => {
                let change = MembershipChange::decode(entry.data)?;
                if let Some(after) = membership::after(&conf, &change) {
                    conf = after;
                    removed.extend(change.removed());
                }
                applier.apply(id, &Bytes::new(), &mut log)?
            }
            None => return Err(UNKNOWN_KIND.into()),
        };
        // The effects of a replay are not used.
        drop(applier.take_effects());
        history.applied(last.get());
    }
    if last < commit {
        return Err(OpenError::LogTooShort { last, commit });
    }
    log.restore(rest);
    // raft-rs sends votes of term 0 and then panics about them, so the first term is 1. A Reset or an entry can
    // be durable without the hard state after it. In its term there was no vote yet, or a pending cut says so.
    let term = hard_state.term.max(purged.term).max(last_term).max(Term::new(1));
    let vote = hard_state.vote.filter(|_| term == hard_state.term.max(Term::new(1)));
    let hard_state = storage::hard_state(term, vote, commit);
    let state = ConsensusState { conf, removed, history, last_write };
    Ok((RaftStorage::new(log, state, hard_state), applier))
}

fn start(
    first_voters: &[NodeId],
    checkpoint: Option<&Checkpoint>,
    store: &Store,
) -> Result<(Applier, ConsensusState), OpenError> {
    let Some(checkpoint) = checkpoint else {
        let applier = Applier::new(StateMachine::new(), Term::ZERO, LogIndex::ZERO, store.clone());
        let conf = membership::of_voters(first_voters);
        return Ok((applier, ConsensusState { conf, ..ConsensusState::default() }));
    };
    let state = StateMachine::decode(&checkpoint.state)?;
    if state.applied() != checkpoint.index {
        return Err(
            Malformed { what: "checkpoint", why: "its state belongs to another entry" }.into()
        );
    }
    let mut consensus = ConsensusState::decode(checkpoint)?;
    if consensus.conf.voters.is_empty() {
        consensus.conf = membership::of_voters(first_voters);
    }
    let flushed = store.flushed();
    let needed = consensus.last_write;
    if flushed < needed {
        return Err(OpenError::StoreBehind { flushed, needed });
    }
    Ok((Applier::new(state, checkpoint.term, needed, store.clone()), consensus))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;

    use tidings_log::{Identity, LogOptions, MemoryDisk};
    use tidings_types::id::{ClusterId, Incarnation};

    use super::*;
    use crate::history::History;
    use crate::support_test::{history_of, next_entry};

    fn recovered(disk: &MemoryDisk) -> (RecoveredLog, tidings_log::Writer) {
        let cluster = ClusterId::new([7; 16]);
        let node = NodeId::new(1);
        let identity = Identity { cluster, node, incarnation: Incarnation::new(0) };
        let options = LogOptions::small(64 << 10);
        let opened = tidings_log::open(Arc::new(disk.clone()), options, identity).unwrap();
        let recovered = RecoveredLog {
            log: opened.log,
            checkpoint: opened.checkpoint,
            hard_state: opened.hard_state,
            purged: opened.purged,
            replay: opened.replay,
        };
        (recovered, opened.writer)
    }

    fn empty_store() -> Store {
        Store::open(recovered(&MemoryDisk::new()).0.log.reader()).unwrap()
    }

    /// An entry of another program version must be refused when the replica opens, even if it is
    /// not committed yet. Otherwise the replica would fail later. The test writes an unknown kind,
    /// a malformed entry and a malformed membership change, all uncommitted.
    #[test]
    fn entries_of_another_version_are_refused() {
        for (kind, data, is_known) in
            [(9, &b""[..], false), (0, b"\x09", false), (2, b"\x09", false), (0, b"", true)]
        {
            let disk = MemoryDisk::new();
            let (mut first, mut writer) = recovered(&disk);
            let index = LogIndex::new(1);
            let term = Term::new(1);
            let entry = LogEntry { index, term, kind, data: Bytes::from_static(data) };
            writer.write(vec![first.log.append(vec![entry], None)]).unwrap();
            let (second, _) = recovered(&disk);
            let opened = open(NodeId::new(1), second, &empty_store());
            assert_eq!(opened.is_ok(), is_known, "kind {kind}");
            assert!(is_known || matches!(opened, Err(OpenError::Malformed(_))));
        }
    }

    /// Both entries are intact, but the second entry was appended to another log.
    #[test]
    fn entry_of_another_log_is_refused() {
        for (first_term, is_chained) in [(2, true), (1, false)] {
            let first = next_entry(&History::default(), first_term, None);
            let second = next_entry(&history_of(&[(2, None)]), 2, Some(5));
            let entries = [first, second].map(|entry| {
                let index = LogIndex::new(entry.index);
                let term = Term::new(entry.term);
                LogEntry { index, term, kind: 0, data: entry.data }
            });
            let disk = MemoryDisk::new();
            let (mut written, mut writer) = recovered(&disk);
            writer.write(vec![written.log.append(entries.into(), None)]).unwrap();
            let opened = open(NodeId::new(1), recovered(&disk).0, &empty_store());
            assert_eq!(opened.is_ok(), is_chained);
            assert!(is_chained || matches!(opened, Err(OpenError::BrokenChain { .. })));
        }
    }

    /// A checkpoint with the state of another entry must be refused.
    #[test]
    fn checkpoint_of_another_entry_is_refused() {
        let index = LogIndex::new(7);
        let term = Term::new(1);
        let conf = membership::of_voters(&[NodeId::new(1)]);
        let history = History::default();
        let consensus = ConsensusState::encode(
            &conf,
            &BTreeSet::new(),
            &history,
            LogIndex::ZERO,
            LogIndex::ZERO,
        );
        let state = StateMachine::new().encode();
        let local = Vec::new();
        let checkpoint = Checkpoint { index, term, consensus, state, local };
        assert!(matches!(
            start(&[], Some(&checkpoint), &empty_store()),
            Err(OpenError::Malformed(_))
        ));
        let checkpoint = Checkpoint { index: LogIndex::ZERO, ..checkpoint };
        assert!(start(&[], Some(&checkpoint), &empty_store()).is_ok());
    }
}
