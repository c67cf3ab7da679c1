//! Errors of opening, reading and writing the log.
//!
//! An [`OpenError`] is written for operators: it says what was found and what to do. A
//! [`WriteError`] ends the process, because after a failed write or fsync the kernel may treat
//! pages as clean that never reached the disk.

use std::io;

use rustix::io::Errno;
use thiserror::Error;
use tidings_types::id::{ClusterId, NodeId, TopicId};
use tidings_types::offset::{LogIndex, Offset, Position};
use tidings_types::retry::RetryClass;
use tidings_types::version::UnknownVersion;

use crate::archive_name::ArchiveName;

/// The advice for a directory that cannot be used. A node that goes back to an older copy forgets which entries it has
/// acknowledged and for which node it has voted.
const REPLACE: &str = "replace this node with one that has a new id. A lone node \
                       needs a backup: `tidings backup restore`";

/// The advice for corruption that a node repairs. It must suit a check of a stopped node, a failed start, and the log
/// line of the repair itself.
const REPAIR: &str = "the node repairs this at startup with copies from the other nodes. A lone \
    node needs a backup: `tidings backup restore`";

/// Why a data directory cannot be used. Nothing in it was changed.
#[derive(Debug, Error)]
pub enum OpenError {
    #[error(
        "the data directory is in use by process {pid}; stop that process or choose another \
         directory"
    )]
    InUse { pid: String },
    #[error(transparent)]
    Version(#[from] UnknownVersion),
    #[error(
        "{file} has format version {found}, but this program reads only version {ours}; use the \
         program version that wrote it, or start with a new data directory"
    )]
    OtherVersion { file: String, found: u32, ours: u32 },
    #[error(
        "the data directory belongs to cluster {found}, not to {expected}; choose another \
         directory, or, if the cluster has a new authority, make `tidings cluster {found}` the \
         first line of ca.crt"
    )]
    OtherCluster { found: ClusterId, expected: ClusterId },
    #[error(
        "the data directory belongs to node {found}, not to {expected}; set that node.id, or choose \
         another directory"
    )]
    OtherNode { found: NodeId, expected: NodeId },
    #[error(
        "segment {segment} does not belong to this log, it was written by {found}; move any \
         copied files out of the directory"
    )]
    Foreign { segment: u64, found: NodeId },
    #[error(
        "{file} belongs to another cluster or node; move any copied files out of the directory"
    )]
    ForeignFile { file: String },
    #[error("segment {segment} is corrupted at position {position}: {why}; {REPAIR}")]
    Corrupted { segment: u64, position: Position, why: &'static str },
    #[error("segment {segment} is missing or truncated; {REPAIR}")]
    MissingSegment { segment: u64 },
    #[error(
        "the log ends at position {end} in segment {segment}, but was durable up to position \
         {known} in segment {known_segment}; {REPAIR}"
    )]
    EndLost { segment: u64, end: Position, known_segment: u64, known: Position },
    #[error("the log ends at index {last}, but {what} refers to index {index}; {REPAIR}")]
    LogTooShort { last: LogIndex, what: &'static str, index: LogIndex },
    #[error(
        "entries up to index {purged} were purged, but no intact checkpoint covers them; {REPAIR}"
    )]
    MissingCheckpoint { purged: LogIndex },
    #[error("{file} is corrupted: {why}; {REPAIR}")]
    CorruptedFile { file: String, why: &'static str },
    #[error("{file} is corrupted: {why}; {REPLACE}")]
    IrreparableFile { file: String, why: &'static str },
    #[error("{file} is missing, but {beside} is not empty; {REPLACE}")]
    MissingFile { file: String, beside: &'static str },
    #[error(
        "this node has halted, or was removed from its cluster, and must not vote again: {why}. \
         Replace it by a node with a new id"
    )]
    MustBeReplaced { why: String },
    #[error("a restore or migration into this directory was interrupted; run that command again")]
    RestoreInterrupted,
    #[error("a repair of the log was interrupted; start the node, which completes it")]
    RepairInterrupted,
    #[error("the directory has no log; name the data directory of a node")]
    NoLog,
    #[error("not enough disk space to start: {free} bytes free, {needed} needed; free some space")]
    NotEnoughSpace { free: u64, needed: u64 },
    #[error("{what} failed: {source}")]
    Io { what: String, source: io::Error },
}

impl OpenError {
    /// Whether a hole in the log can cause this error. A [`Survey`](crate::survey::Survey) finds out.
    pub fn may_be_hole(&self) -> bool {
        match self {
            Self::Corrupted { .. }
            | Self::MissingSegment { .. }
            | Self::EndLost { .. }
            | Self::LogTooShort { .. }
            | Self::CorruptedFile { .. }
            | Self::IrreparableFile { .. } => true,
            Self::Io { source, .. } => {
                !is_shortage(source) && source.kind() != io::ErrorKind::StorageFull
            }
            _ => false,
        }
    }

    /// Whether the caller may retry.
    pub const fn retry(&self) -> RetryClass {
        match self {
            Self::InUse { .. } | Self::NotEnoughSpace { .. } | Self::Io { .. } => {
                RetryClass::SameRequest
            }
            Self::Version(_)
            | Self::OtherVersion { .. }
            | Self::OtherCluster { .. }
            | Self::OtherNode { .. }
            | Self::Foreign { .. }
            | Self::ForeignFile { .. }
            | Self::Corrupted { .. }
            | Self::MissingSegment { .. }
            | Self::EndLost { .. }
            | Self::LogTooShort { .. }
            | Self::MissingCheckpoint { .. }
            | Self::CorruptedFile { .. }
            | Self::IrreparableFile { .. }
            | Self::MissingFile { .. }
            | Self::RestoreInterrupted
            | Self::RepairInterrupted
            | Self::NoLog
            | Self::MustBeReplaced { .. } => RetryClass::Never,
        }
    }
}

/// Why stored entries or events could not be read.
#[derive(Debug, Error)]
pub enum ReadError {
    #[error("segment {segment} is corrupted at position {position}: {why}")]
    Corrupted { segment: u64, position: Position, why: &'static str },
    #[error("the index of segment {segment} is corrupted: {why}")]
    CorruptedIndex { segment: u64, why: &'static str },
    #[error("{what} of segment {segment} failed: {source}")]
    Unreadable { segment: u64, what: &'static str, source: io::Error },
    #[error("checkpoint {index} is corrupted: {why}")]
    CorruptedCheckpoint { index: LogIndex, why: &'static str },
    #[error("archive/*-{name} is corrupted: {why}")]
    CorruptedArchive { name: ArchiveName, why: String },
    #[error("store/rows.redb is corrupted: {why}")]
    CorruptedStore { why: String },
    #[error("{file} cannot be used: {why}")]
    WrongFile { file: String, why: &'static str },
    #[error("the archive lacks the events of {topic} from offset {first} to before {end}")]
    Missing { topic: TopicId, first: Offset, end: Offset },
    #[error("offset {offset} was purged; the topic starts at {start}")]
    Purged { offset: Offset, start: Offset },
    #[error("{what} failed: {source}")]
    Io { what: String, source: io::Error },
}

/// Describes a failed operation on a file or a directory.
pub(crate) fn path_failed(what: &str, path: &str) -> impl FnOnce(io::Error) -> ReadError {
    move |source| ReadError::Io { what: format!("{what} {path}"), source }
}

/// Describes a failed read of an archive file.
pub(crate) fn archive_failed(name: ArchiveName) -> impl FnOnce(io::Error) -> ReadError {
    move |source| match source.kind() {
        _ if is_shortage(&source) => ReadError::Io { what: format!("reading {name}"), source },
        io::ErrorKind::NotFound => {
            ReadError::CorruptedArchive { name, why: "it is missing".into() }
        }
        _ => ReadError::CorruptedArchive { name, why: source.to_string() },
    }
}

/// Whether a call has failed for lack of file descriptors or memory, which says nothing about the disk.
pub(crate) fn is_shortage(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM | Errno::INTR | Errno::AGAIN)
    )
}

/// Describes a failed operation on a part of a segment. Unless the process lacks resources, the segment is corrupted.
pub(crate) fn segment_failed(
    what: &'static str,
    number: u64,
) -> impl FnOnce(io::Error) -> ReadError {
    move |source| {
        if is_shortage(&source) {
            ReadError::Io { what: format!("{what} of segment {number}"), source }
        } else {
            ReadError::Unreadable { segment: number, what, source }
        }
    }
}

impl ReadError {
    /// Whether the caller may retry.
    pub const fn retry(&self) -> RetryClass {
        match self {
            Self::Corrupted { .. }
            | Self::CorruptedIndex { .. }
            | Self::CorruptedCheckpoint { .. }
            | Self::CorruptedArchive { .. }
            | Self::CorruptedStore { .. }
            | Self::WrongFile { .. }
            | Self::Missing { .. } => RetryClass::Never,
            Self::Purged { .. } => RetryClass::AfterRefresh,
            Self::Io { .. } | Self::Unreadable { .. } => RetryClass::SameRequest,
        }
    }
}

/// Why the log cannot continue. The caller of the writer must end the process.
#[derive(Debug, Error)]
pub enum WriteError {
    #[error("{what} failed: {source}")]
    Io { what: String, source: io::Error },
    #[error("disk full: all prepared segments are used; free some space and restart the node")]
    StorageFull,
    #[error("a log thread panicked")]
    Panicked,
}

impl WriteError {
    /// Always [`RetryClass::Unknown`]: only a restart can tell which bytes reached the disk.
    pub const fn retry(&self) -> RetryClass {
        RetryClass::Unknown
    }
}
