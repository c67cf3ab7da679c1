//! Snapshot receiver: collects the parts of a snapshot, validates it, and installs it.
//!
//! ```text
//!   parts in order ─▶ validated ─▶ events, rows fetched ─▶ WriteSnapshot ─▶ accepted by raft-rs ─▶ Reset
//! ```
//!
//! Before raft-rs has accepted the snapshot, the replica only adds to its archive, and gives its store
//! newer rows. Until then a crash, another leader or a corrupted part only costs time.

use bytes::Bytes;
use raft::eraftpb::ConfState;
use tidings_log::{Checkpoint, checkpoint};
use tidings_state_machine::StateMachine;
use tidings_types::offset::{EntryId, LogIndex};

use crate::event_fetch::EventFetch;
use crate::membership;
use crate::row_fetch::RowFetch;
use crate::storage::ConsensusState;
use crate::wire::Leadership;

const OTHER_ENTRY: &str = "it belongs to another entry";

/// A snapshot that is being received.
pub(crate) struct SnapshotReceiver {
    /// The sender and its term.
    pub(crate) leader: Leadership,
    /// Index and term of the snapshot.
    pub(crate) position: EntryId,
    total: u64,
    phase: Phase,
}

enum Phase {
    Collecting(Vec<u8>),
    Fetching(SnapshotContents, Box<(Checkpoint, Fetch)>),
    Installing(SnapshotContents),
    Installed(SnapshotContents, u64),
}

/// The data that must be durable before a snapshot is written.
pub(crate) struct Fetch {
    pub(crate) events: EventFetch,
    pub(crate) rows: RowFetch,
}

/// The decoded parts of a snapshot.
pub(crate) struct SnapshotContents {
    pub(crate) state: StateMachine,
    pub(crate) consensus: ConsensusState,
}

impl SnapshotReceiver {
    pub(crate) const fn new(leader: Leadership, position: EntryId, total: u64) -> Self {
        Self { leader, position, total, phase: Phase::Collecting(Vec::new()) }
    }

    /// Whether a part belongs to this snapshot.
    pub(crate) fn continues_with(&self, from: u64, position: EntryId, total: u64) -> bool {
        // The files of one state differ between nodes. Once the snapshot is complete, only its
        // position matters.
        let is_same_file = self.leader.node == from && self.total == total;
        self.position == position && (is_same_file || !matches!(self.phase, Phase::Collecting(_)))
    }

    /// Whether it is being written, and can neither be changed nor dropped.
    pub(crate) const fn is_being_written(&self) -> bool {
        matches!(self.phase, Phase::Installing(_))
    }

    /// Number of bytes received. `None` once the snapshot is complete.
    pub(crate) fn n_received(&self) -> Option<u64> {
        match &self.phase {
            Phase::Collecting(bytes) => Some(bytes.len() as u64),
            Phase::Fetching(..) | Phase::Installing(_) | Phase::Installed(..) => None,
        }
    }

    /// Adds a part, unless it leaves a gap.
    pub(crate) fn add_part(&mut self, at: u64, part: &Bytes) -> Result<(), String> {
        let Phase::Collecting(bytes) = &mut self.phase else { return Ok(()) };
        if at != bytes.len() as u64 {
            return Ok(());
        }
        bytes.extend_from_slice(part);
        if (bytes.len() as u64) < self.total {
            return Ok(());
        }
        let ValidSnapshot { contents, checkpoint } =
            validate(self.position.index, &std::mem::take(bytes))?;
        if checkpoint.term != self.position.term {
            return Err(OTHER_ENTRY.to_owned());
        }
        let rows = RowFetch::new(contents.consensus.last_write);
        let fetch = Fetch { events: EventFetch::new(&contents.state), rows };
        self.phase = Phase::Fetching(contents, Box::new((checkpoint, fetch)));
        Ok(())
    }

    /// Size of the checkpoint file.
    pub(crate) const fn total(&self) -> u64 {
        self.total
    }

    /// The running fetch; `None` unless the events or rows of the snapshot are being fetched.
    pub(crate) fn fetch(&mut self) -> Option<&mut Fetch> {
        match &mut self.phase {
            Phase::Fetching(_, pending) => Some(&mut pending.1),
            Phase::Collecting(_) | Phase::Installing(_) | Phase::Installed(..) => None,
        }
    }

    /// Ends the fetch, once the archive has all events, and the store all rows. Returns the checkpoint, which must be
    /// written now.
    pub(crate) fn fetched(&mut self) -> Option<Checkpoint> {
        let (phase, checkpoint) =
            match std::mem::replace(&mut self.phase, Phase::Collecting(Vec::new())) {
                Phase::Fetching(contents, pending) => {
                    (Phase::Installing(contents), Some(pending.0))
                }
                other => (other, None),
            };
        self.phase = phase;
        checkpoint
    }

    pub(crate) fn installed(self, digest: u64) -> Self {
        let phase = match self.phase {
            Phase::Installing(contents) => Phase::Installed(contents, digest),
            other => other,
        };
        Self { phase, ..self }
    }

    pub(crate) const fn digest(&self) -> Option<u64> {
        match self.phase {
            Phase::Installed(_, digest) => Some(digest),
            Phase::Collecting(_) | Phase::Fetching(..) | Phase::Installing(_) => None,
        }
    }

    pub(crate) const fn contents(&self) -> Option<&SnapshotContents> {
        match &self.phase {
            Phase::Fetching(contents, _)
            | Phase::Installing(contents)
            | Phase::Installed(contents, _) => Some(contents),
            Phase::Collecting(_) => None,
        }
    }

    pub(crate) fn into_contents(self) -> Option<SnapshotContents> {
        match self.phase {
            Phase::Installed(contents, _) => Some(contents),
            Phase::Collecting(_) | Phase::Fetching(..) | Phase::Installing(_) => None,
        }
    }
}

/// A snapshot that has passed [`validate`].
pub(crate) struct ValidSnapshot {
    contents: SnapshotContents,
    pub(crate) checkpoint: Checkpoint,
}

/// Refuses a snapshot that is corrupted or belongs to another entry.
pub(crate) fn validate(index: LogIndex, bytes: &[u8]) -> Result<ValidSnapshot, String> {
    let sent = checkpoint::parse(bytes).ok_or("it is corrupted")?;
    if sent.index != index {
        return Err(OTHER_ENTRY.to_owned());
    }
    let state = StateMachine::decode(&sent.state).map_err(|error| error.to_string())?;
    if state.applied() != sent.index {
        return Err("its state belongs to another entry".to_owned());
    }
    let consensus = ConsensusState::decode(&sent).map_err(|error| error.to_string())?;
    if sent.index < consensus.last_write {
        return Err("it needs rows of a later entry".to_owned());
    }
    if consensus.conf != ConfState::default() && !membership::is_valid(&consensus.conf) {
        return Err("its membership is invalid".to_owned());
    }
    // The local part describes files of the sender.
    let checkpoint = Checkpoint { local: Vec::new(), ..sent };
    Ok(ValidSnapshot { contents: SnapshotContents { state, consensus }, checkpoint })
}
