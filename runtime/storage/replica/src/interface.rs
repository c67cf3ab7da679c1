//! Inputs and outputs of a replica.
//!
//! Inputs and outputs contain no type of raft-rs, so that raft-rs can be replaced without a change
//! in other crates.

use std::ops::Range;

use bytes::Bytes;
use thiserror::Error;
use tidings_log::{
    ArchiveFile, Block, Checkpoint, Compactor, ErasureFilter, Horizons, LogEntry, Patch, Persisted,
    Repaired, Suspect, WriteJob,
};
use tidings_state_machine::CheckpointState;
use tidings_store::{ExportedPage, RepairStep, UsedTables};
use tidings_types::effect::{CommandReply, Effect, GroupSnapshot, Refused};
use tidings_types::id::{NodeId, Token, TopicId};
use tidings_types::layout::entry::SectionKind;
use tidings_types::limits::{ENTRY_BYTES_MAX, SHARD_UNCOMMITTED_BYTES_MAX};
use tidings_types::offset::{LogIndex, Offset, Term};
use tidings_types::retry::RetryClass;
use tidings_types::version::UnknownVersion;

use crate::membership::MembershipChange;
use crate::repair_wire::{RepairReply, RepairRequest};
use crate::wipe_task::WipeTask;

/// An input of the replica.
#[derive(Debug)]
pub enum Input {
    /// One tick has passed. Ticks in quick succession count as one.
    Tick,
    /// The time of `Replica::wake_at` has come.
    Wake,
    /// A message from another replica, as in its [`Output::Send`].
    Message {
        /// The sender, as authenticated by the link.
        from: NodeId,
        bytes: Bytes,
    },
    /// Sections for the log, in this order.
    Propose(Vec<Proposal>),
    /// Adds or removes nodes. One change at a time.
    ChangeMembership {
        /// The token that is returned in [`Output::CommandApplied`], [`Output::ProposalRefused`] or
        /// [`Output::ProposalUnknown`].
        token: Token,
        change: MembershipChange,
    },
    /// The log's writer has synced a job.
    Persisted(Persisted),
    /// The result of [`DiskTask::ReadEntries`]. Empty if the entries cannot be read.
    EntriesRead(Vec<LogEntry>),
    /// The checkpoint of [`DiskTask::WriteCheckpoint`] is durable.
    CheckpointWritten { index: LogIndex },
    /// The checkpoint of [`DiskTask::WriteCheckpoint`] could not be written. There will be another
    /// checkpoint.
    CheckpointFailed { index: LogIndex },
    /// [`DiskTask::FlushStore`] has ended.
    StoreFlushed { is_ok: bool },
    /// The result of [`DiskTask::ReadCheckpoint`].
    CheckpointRead {
        index: LogIndex,
        /// Start of the part in the file.
        at: u64,
        /// The bytes of the part; `None` if it cannot be read.
        bytes: Option<Bytes>,
        /// Size of the whole file.
        total: u64,
    },
    /// The snapshot of [`DiskTask::WriteSnapshot`] is durable.
    SnapshotWritten {
        index: LogIndex,
        /// The digest of the snapshot, as returned by [`tidings_log::checkpoint::write_installed`].
        digest: u64,
    },
    /// The snapshot of [`DiskTask::WriteSnapshot`] could not be written. The leader sends it again.
    SnapshotFailed { index: LogIndex },
    /// [`DiskTask::Compact`] has ended. `has_worked` is its result, or `None` after an error.
    Compacted { compactor: Box<Compactor>, has_worked: Option<bool> },
    /// [`DiskTask::UpdateArchive`] has ended.
    ArchiveUpdated { through: Option<LogIndex>, is_ok: bool },
    /// The result of [`DiskTask::ReadEvents`]. `None` if the events cannot be read.
    EventsRead(Option<ArchiveFile>),
    /// [`DiskTask::StoreEvents`] has ended.
    EventsStored { is_ok: bool },
    /// The result of [`DiskTask::ExportRows`]: an encoded page. `None` if the rows cannot be read.
    RowsExported(Option<Bytes>),
    /// [`DiskTask::ImportRows`] has succeeded.
    RowsImported {
        needed: LogIndex,
        /// The start of the next page, if the store needs one.
        next: Option<Bytes>,
    },
    /// [`DiskTask::ImportRows`] has failed. The leader sends the snapshot again.
    ImportFailed,
    /// The result of [`DiskTask::RepairStore`]; `None` if it has failed. It is repeated after a pause then.
    StoreRepairStepped(Option<RepairStep>),
    /// The driver has passed on the inputs that were waiting when
    /// [`Replica::is_gathering`](crate::Replica::is_gathering) became true.
    Gathered,
    /// Callers at this follower wait for committed entries, so a leader tells it of commits without a delay.
    FollowerWaits(NodeId),
    /// Whether the process is close to its memory budget. Meanwhile, the leader throttles publishers.
    LowOnMemory(bool),
    /// [`DiskTask::Wipe`] has succeeded.
    WipeTaskDone {
        /// The task that continues it, if work remains.
        rest: Option<WipeTask>,
    },
    /// [`DiskTask::Wipe`] has failed. It is repeated after a pause.
    WipeTaskFailed,
    /// [`DiskTask::SalvageEvents`] has succeeded. `None` if nothing needs a repair.
    EventsSalvaged(Option<Box<Patch>>),
    /// [`DiskTask::RepairArchive`] has succeeded.
    ArchiveRepaired(Repaired),
    /// [`DiskTask::SalvageEvents`] or [`DiskTask::RepairArchive`] has failed. The repair starts again after a pause.
    ArchiveRepairFailed,
    /// The result of [`DiskTask::RebuildIndex`]: the path of the file, if it was written.
    IndexRebuilt(Option<String>),
    /// The result of [`DiskTask::AnswerRepair`].
    RepairAnswered { to: NodeId, reply: RepairReply },
    /// Transfers leadership to another voter, before this node stops. Proposals are refused
    /// meanwhile. [`Output::RoleChanged`] reports the success. After one election timeout the
    /// transfer is given up.
    TransferLeadership {
        /// The new leader.
        to: NodeId,
    },
    /// A replica that has cut off the end of its log stops waiting for these nodes; see
    /// [`Replica::awaited`](crate::Replica::awaited). Entries that only they have may be lost.
    RecoverWithout(Vec<NodeId>),
}

/// A section for the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposal {
    /// The token that is returned in the reply.
    pub token: Token,
    pub kind: SectionKind,
    pub body: Bytes,
    /// Whether the section may wait to share an entry with other sections, at most `OUTCOMES_DELAY_MAX`.
    pub may_wait: bool,
}

/// An action that the replica requests. Actions must be carried out in order.
#[derive(Debug)]
pub enum Output {
    /// Give this job to the log's writer. Its result returns as [`Input::Persisted`].
    Write(WriteJob),
    /// Run this task on another thread.
    Run(DiskTask),
    /// Send a message to another replica. It may be lost.
    Send { to: NodeId, bytes: Bytes },
    /// Log entries were applied.
    Applied {
        /// Cluster time of the newest entry.
        ts_ms: u64,
        /// The effects of all entries, in log order.
        effects: Vec<Effect>,
    },
    /// A command of this node was applied. Dead letters are reported by [`Output::OutcomeApplied`].
    CommandApplied { token: Token, reply: Result<CommandReply, Refused> },
    /// A batch, acks, a transaction or a dead letter of this node was applied. Its effects have
    /// come before.
    OutcomeApplied { token: Token },
    /// The proposal is certainly not in the log.
    ProposalRefused { token: Token, reason: ProposeRefused },
    /// Leadership ended before the result was known. The proposal may or may not be in the log.
    ProposalUnknown { token: Token },
    /// The replica has started or stopped leading.
    RoleChanged {
        /// Whether it leads. If so, everything that was committed before is applied.
        is_leader: bool,
        /// The term that it leads, or has led.
        term: Term,
        /// All groups, if it leads.
        groups: Vec<GroupSnapshot>,
    },
    /// The state was replaced by the state of a snapshot. Readers of effects must start again from
    /// this state. The log entry of the snapshot is not durable yet.
    SnapshotInstalled,
    /// The replica has found corruption in its log and has halted.
    Corrupted(Corruption),
}

/// Disk work that a replica requests. It runs on another thread, and its result is an [`Input`]; see
/// [`DiskTask::run`].
#[derive(Debug)]
pub enum DiskTask {
    /// Read entries with `Reader::read_entries`, for a follower that is behind.
    /// They return as [`Input::EntriesRead`]. One read at a time.
    ReadEntries {
        first: LogIndex,
        /// Maximum size.
        max_bytes: usize,
    },
    /// Encode and write this checkpoint. Reply with [`Input::CheckpointWritten`]
    /// or [`Input::CheckpointFailed`]: without a reply there is never another checkpoint.
    WriteCheckpoint {
        /// The last entry in it.
        index: LogIndex,
        /// The term of that entry.
        term: Term,
        /// The membership and the history of the log as of that entry.
        consensus: Vec<u8>,
        /// The state after that entry.
        state: CheckpointState,
        /// The log's own part.
        local: Vec<u8>,
        /// Older checkpoints that must be kept for new replicas. Pass it to
        /// [`tidings_log::checkpoint::write_keeping`].
        keep: Vec<LogIndex>,
    },
    /// Call [`tidings_store::Store::flush`]. Reply with [`Input::StoreFlushed`]. One at a time.
    FlushStore,
    /// Read a part of a checkpoint file with [`tidings_log::Reader::read_snapshot`].
    /// It returns as [`Input::CheckpointRead`]. One read at a time.
    ReadCheckpoint {
        index: LogIndex,
        /// Start of the part.
        at: u64,
        /// Maximum size.
        max_bytes: usize,
    },
    /// Write this snapshot with [`tidings_log::checkpoint::write_installed`].
    /// Reply with [`Input::SnapshotWritten`] or [`Input::SnapshotFailed`]. One snapshot at a time.
    WriteSnapshot { checkpoint: Checkpoint },
    /// Call [`Compactor::step`]. Reply with [`Input::Compacted`]. One at a time.
    Compact { compactor: Box<Compactor>, horizons: Horizons },
    /// Call [`tidings_log::Archive::update`]. Reply with [`Input::ArchiveUpdated`]. One at a time.
    UpdateArchive { through: Option<LogIndex> },
    /// Read events of a snapshot with [`tidings_log::Reader::export`]. They return as [`Input::EventsRead`].
    /// One read at a time.
    ReadEvents { topic: TopicId, events: Range<Offset>, max_bytes: usize },
    /// Add events of a snapshot with [`tidings_log::Archive::store`]. Reply with [`Input::EventsStored`]. One
    /// at a time.
    StoreEvents { blocks: Vec<Block> },
    /// Read rows for a snapshot with [`tidings_store::Store::export`]. They return as [`Input::RowsExported`].
    /// One read at a time.
    ExportRows { start: Bytes, max_bytes: usize },
    /// Add rows of a snapshot with [`tidings_store::Store::import`]. Reply with [`Input::RowsImported`] or
    /// [`Input::ImportFailed`]. One at a time.
    ImportRows { needed: LogIndex, page: Option<ExportedPage> },
    /// Take a step of the repair of the store. Reply with [`Input::StoreRepairStepped`]. One at a time.
    RepairStore(RowSource),
    /// Take a step of a wipe. Reply with [`Input::WipeTaskDone`] or [`Input::WipeTaskFailed`]. One at a time.
    Wipe(WipeTask),
    /// Call [`tidings_log::Archive::salvage`]. Reply with [`Input::EventsSalvaged`] or [`Input::ArchiveRepairFailed`].
    SalvageEvents(Suspect),
    /// Call [`tidings_log::Archive::repair`]. Reply with [`Input::ArchiveRepaired`] or [`Input::ArchiveRepairFailed`].
    RepairArchive { patch: Box<Patch>, erasures: ErasureFilter },
    /// Call [`Reader::rebuild_index`](tidings_log::Reader::rebuild_index). It returns as [`Input::IndexRebuilt`]. One at a time.
    RebuildIndex { segment: u64 },
    /// Read the data that a peer needs for a repair. It returns as [`Input::RepairAnswered`].
    AnswerRepair { to: NodeId, request: RepairRequest },
}

/// Where a step of the repair of the store finds the next rows.
#[derive(Debug)]
pub enum RowSource {
    /// The corrupted file, as far as it can be read.
    OwnFile,
    /// The page of a peer.
    Peer(ExportedPage),
    /// No peer has the rows, so the step passes over those that are deleted by now.
    NoCopy(UsedTables),
}

/// Why a proposal was refused before it reached the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum ProposeRefused {
    /// Another replica leads, or there is no leader.
    #[error("this replica does not lead")]
    NotLeader,
    /// Too many bytes are uncommitted, or wait for a flush of the store.
    #[error(
        "more than {SHARD_UNCOMMITTED_BYTES_MAX} bytes are uncommitted, or the store is behind"
    )]
    Busy,
    /// There is no disk space for another segment.
    #[error("disk full")]
    StorageFull,
    /// The section does not fit into an entry.
    #[error("section of {n_bytes} bytes exceeds the limit of {ENTRY_BYTES_MAX}")]
    TooLarge { n_bytes: usize },
    /// Another membership change is in progress, or this change is not valid now.
    #[error("another membership change is in progress, or this one is not valid now")]
    ChangeNotPossible,
}

impl ProposeRefused {
    /// Whether and how the caller can retry.
    pub const fn retry(&self) -> RetryClass {
        match self {
            Self::NotLeader => RetryClass::AfterRefresh,
            Self::Busy | Self::StorageFull | Self::ChangeNotPossible => RetryClass::SameRequest,
            Self::TooLarge { .. } => RetryClass::Never,
        }
    }
}

/// Proof that the log of this replica contradicts its cluster. It must not vote any more: replace
/// the node with a node that has a new id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum Corruption {
    /// The leader has seen more of this replica's log than there is.
    #[error(
        "this node has acknowledged entry {known} to {leader}, but its log does not have that \
         entry: its data directory is an old copy, or has lost data"
    )]
    TailLost {
        leader: NodeId,
        /// The last entry that the leader has seen.
        known: LogIndex,
    },
    /// The log of the leader, or of another voter, has another history. Either of the two may be
    /// the original log.
    #[error(
        "the log of this node has another history than the log of {peer}, at entry \
         {index} or before: data directories were restored from old copies, or nodes have lost \
         data. Keep this data directory: it may hold acknowledged events that the other nodes lack"
    )]
    Forked {
        peer: NodeId,
        /// An entry at which the logs differ.
        index: LogIndex,
    },
    /// A peer counts this replica as a voter, but its directory is new.
    #[error(
        "{peer} counts this replica as a voter, but it has no vote and no entry: \
         its directory was wiped"
    )]
    Wiped { peer: NodeId },
    /// The store has the writes of a committed entry that the log has lost.
    #[error(
        "the store of this node has rows of an entry {index} that the log of the cluster does not \
         have: the log is an old copy, or has lost data"
    )]
    StoreAhead { index: LogIndex },
    /// The files may have erased events that no node can identify any more.
    #[error(
        "the data directory of this node is an old copy from before the erasure in entry {index}, \
         which the cluster has forgotten since. It may hold erased data: delete it"
    )]
    ErasureMissed { index: LogIndex },
    /// A committed entry is malformed.
    #[error("committed entry {index} is malformed")]
    BadEntry { index: LogIndex },
    /// The cluster has finished an upgrade that this node has not had. A newer program continues with its data.
    #[error(transparent)]
    Version(UnknownVersion),
}

impl Corruption {
    /// Whether acknowledged data is lost. Otherwise another version of the program may be able to
    /// read the log.
    pub const fn is_loss(&self) -> bool {
        !matches!(self, Self::BadEntry { .. } | Self::Version(_))
    }

    /// Whether and how the caller can retry.
    pub const fn retry(&self) -> RetryClass {
        RetryClass::Never
    }
}
