//! The calls to a disk that can be made to fail, and how one fails.

use std::io;

/// A kind of call to a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskCall {
    /// A file is made or emptied.
    Create,
    /// Bytes are written.
    Write,
    /// Bytes are read.
    Read,
    /// A file's bytes are made durable.
    Sync,
    /// A file gets another name.
    Rename,
    /// A file is removed.
    Remove,
    /// A folder's names are made durable.
    SyncDir,
    /// A folder is made that was not there.
    MakeDir,
}

/// How a call fails.
pub(super) struct InjectedFailure {
    pub(super) error: io::Error,
    /// Bytes that were written all the same.
    pub(super) kept: u64,
    /// The power fails before the call has any effect.
    pub(super) is_end: bool,
}

impl From<io::ErrorKind> for InjectedFailure {
    fn from(kind: io::ErrorKind) -> Self {
        Self { error: kind.into(), kept: 0, is_end: false }
    }
}
