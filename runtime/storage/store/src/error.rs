//! Errors of the store.

use std::io;

use thiserror::Error;
use tidings_log::page_file::STORE_PATH;
use tidings_types::id::ClusterId;
use tidings_types::offset::LogIndex;
use tidings_types::retry::RetryClass;

/// Why the store cannot be opened, read or written.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum StoreError {
    /// After a start or a snapshot, the file can be ahead of the replica. That never lasts on a leader, or on a
    /// node that has caught up with a leader.
    #[error(
        "this node is catching up: its store has rows of entry {newest}, but it has applied only \
         entry {applied}"
    )]
    CatchingUp { applied: LogIndex, newest: LogIndex },
    #[error("{STORE_PATH} is corrupted: {why}")]
    Corrupted { why: String },
    /// The file is intact, so no repair overwrites it.
    #[error(
        "{STORE_PATH} cannot be used: it belongs to cluster {found}, not to {expected}; move it out of the data \
         directory"
    )]
    Foreign { found: ClusterId, expected: ClusterId },
    /// No row was lost, and the call can be repeated.
    #[error("cannot use {STORE_PATH}: {why}")]
    Io { why: String },
    /// Both sizes are in bytes.
    #[error(
        "a fresh copy of {STORE_PATH} needs another {} MiB, but the disk has only {} MiB to spare",
        .needed.div_ceil(1 << 20),
        .spare >> 20
    )]
    NoCapacityForCopy { needed: u64, spare: u64 },
    /// The process must end: the kernel may have dropped the written pages, so that a second sync
    /// would succeed without them.
    #[error("syncing {STORE_PATH} failed: {why}")]
    SyncFailed { why: String },
    /// A read of a [`Store::memory_only`](crate::Store::memory_only) needs the file, or would take long.
    #[error("the rows are not in memory")]
    WouldBlock,
}

impl StoreError {
    /// Whether and how the caller can retry.
    pub const fn retry(&self) -> RetryClass {
        match self {
            Self::CatchingUp { .. }
            | Self::Io { .. }
            | Self::NoCapacityForCopy { .. }
            | Self::WouldBlock => RetryClass::SameRequest,
            Self::Corrupted { .. } | Self::Foreign { .. } | Self::SyncFailed { .. } => {
                RetryClass::Never
            }
        }
    }
}

impl From<io::Error> for StoreError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::InvalidData => Self::Corrupted { why: error.to_string() },
            _ => Self::Io { why: error.to_string() },
        }
    }
}

/// Converts any error of redb.
pub(crate) fn failed(error: impl Into<redb::Error>) -> StoreError {
    match error.into() {
        redb::Error::Io(error) => error.into(),
        error @ redb::Error::PreviousIo => StoreError::Io { why: error.to_string() },
        error => StoreError::Corrupted { why: error.to_string() },
    }
}
