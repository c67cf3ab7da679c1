//! Backups of a cluster, and the two ways to a new cluster: from a backup, or from a surviving data directory.
//!
//! A backup is the replicated state after one entry, the rows of the store, and the events that this state retains. It has no log.
//!
//! ```text
//!   backup-000007.json   the manifest, which is written last, and names the files of this backup
//!   states/…             the state, named by its hash
//!   rows/…               write batches of the store, each named by its hash
//!   events/…             archive files; later backups share them
//!   exports/…            the erasures and revocations between backups
//! ```
//!
//! Files are never changed, so ordinary tools can copy the directory. A backup reads through a [`Source`], and
//! writes through a [`Storage`]. Any [`Disk`](tidings_log::Disk) is one; the feature `s3` adds object storage and
//! encryption.

// In reading order; each module uses only the modules above it.
mod error;

mod storage;

mod summary;

mod manifest;

mod exports;

mod directory;

mod samples;

#[cfg(feature = "s3")]
mod encrypted;

mod bucket_fault;

#[cfg(feature = "s3")]
mod bucket;

mod source;

mod rows;

mod create;

mod later;

mod retract;

mod restore;

mod recover;

#[cfg(test)]
mod backup_test;

#[cfg(feature = "s3")]
pub use bucket::Bucket;
pub use bucket_fault::BucketFault;
pub use create::{BackupOptions, Created, create};
pub use directory::{BackupDirectory, Listed};
#[cfg(feature = "s3")]
pub use encrypted::Encrypted;
pub use error::BackupError;
pub use exports::{EXPORTS, Export, add_export};
pub use manifest::{Manifest, RowsName};
pub use recover::Survivor;
pub use restore::{NewNode, Restored, restore};
pub use retract::Retracted;
pub use samples::{check_key_kind, check_unencrypted};
pub use source::{Exported, Source};
pub use storage::{SeekableFile, Storage, path_of};
pub use summary::{Progress, Summary};
