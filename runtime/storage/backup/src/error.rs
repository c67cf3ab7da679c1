//! Errors of backups, restores and recoveries.

use std::io;
use std::time::Duration;

use thiserror::Error;
use tidings_log::OpenError;
use tidings_types::offset::Offset;
use tidings_types::version::UnknownVersion;

/// Why a backup, a check, a restore or a recovery has failed. No earlier backup and no survivor was changed.
#[derive(Debug, Error)]
pub enum BackupError {
    #[error("the directory has no complete backup")]
    NoBackup,
    #[error("the directory has no backup {number}")]
    NoSuchBackup { number: u32 },
    #[error("backup {number} was interrupted, or is still running")]
    Interrupted { number: u32 },
    #[error("backup {number} is corrupted: {file}: {why}")]
    Corrupted { number: u32, file: String, why: String },
    #[error("backup {number} cannot be read: {unknown}")]
    Version { number: u32, unknown: UnknownVersion },
    #[error(
        "the directory has backups or exports of cluster {found}, but the node belongs to cluster {asked}"
    )]
    OtherCluster { found: String, asked: String },
    #[error("the export {file} cannot be read: {why}")]
    CorruptedExport { file: String, why: String },
    #[error("the export {file} cannot be read: {unknown}")]
    ExportVersion { file: String, unknown: UnknownVersion },
    #[error("the export {file} belongs to another cluster, {cluster}")]
    ForeignExport { file: String, cluster: String },
    #[error("an additional export directory contains no export or backup of cluster {cluster}")]
    NothingOfCluster { cluster: String },
    #[error("a later erasure cannot be applied, because stored data is invalid: {why}")]
    NotErasable { why: String },
    #[error("the restored cluster needs a new ID, but {cluster} is the backup's cluster ID")]
    SameCluster { cluster: String },
    #[error("the location is not valid: {why}")]
    InvalidLocation { why: String },
    #[error("the endpoint has no TLS")]
    PlainHttp,
    #[error(
        "another backup is running, or was killed; its lock {lock} expires in {} s unless it is renewed",
        stale_in.as_secs()
    )]
    Locked { lock: String, stale_in: Duration },
    #[error("this backup paused for so long that another process removed its lock")]
    LockLost,
    #[error("the server does not list an object that was just written, so it cannot be locked")]
    ListingIsStale,
    #[error("the key file must have exactly one line that begins with AGE-SECRET-KEY")]
    InvalidKey,
    #[error("the key file is protected by a passphrase")]
    ProtectedKey,
    #[error("the key file has only a public key")]
    PublicKey,
    #[error("the key file has an SSH key, which tidings does not support")]
    SshKey,
    #[error("backup {number} was written, but cannot be read back: {source}")]
    Unreadable { number: u32, source: Box<Self> },
    #[error("the backups are encrypted")]
    KeyNeeded,
    #[error("the backups are encrypted with a different key")]
    WrongKey,
    #[error("the backups are not encrypted")]
    NotEncrypted,
    #[error("the directory is the data directory of a node")]
    IsDataDirectory,
    #[error(
        "retention has deleted events of topic {topic} before they were copied, {n_passes} times in a row"
    )]
    TooSlow { topic: String, n_passes: u32 },
    #[error(
        "the cluster has purged or replaced the log entries that changed its rows while they were copied"
    )]
    RowsTooSlow,
    #[error("the node lacks retained events of topic {topic}, from offset {first} on")]
    MissingEvents { topic: String, first: Offset },
    #[error("the node sent invalid data: {why}")]
    InvalidExport { why: String },
    #[error("the log has no entries, so there is nothing to recover")]
    EmptyLog,
    /// A data directory cannot be read or written.
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Replay(#[from] tidings_replica::OpenError),
    #[error(transparent)]
    Read(#[from] tidings_log::ReadError),
    #[error(transparent)]
    Store(#[from] tidings_store::StoreError),
    #[error("{what} failed: {source}")]
    Io { what: String, source: io::Error },
}

pub(crate) fn invalid(why: impl ToString) -> BackupError {
    BackupError::InvalidExport { why: why.to_string() }
}

pub(crate) fn failed(what: &str, path: &str) -> impl FnOnce(io::Error) -> BackupError + use<> {
    let what = format!("{what} {path}");
    move |source| BackupError::Io { what, source }
}
