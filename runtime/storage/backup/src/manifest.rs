//! Manifests: each one names the files of one backup.
//!
//! The file has the manifest as JSON, and a checksum of exactly that text.

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tidings_log::ArchiveName;
use tidings_types::layout::entry::CommitMark;
use tidings_types::offset::LogIndex;
use tidings_types::version::{ClusterVersion, UnknownVersion};
use xxhash_rust::xxh3::xxh3_64;

use crate::error::BackupError;
use crate::summary::Summary;

/// The description of one backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The cluster version of the state. The envelope stores it.
    #[serde(skip)]
    pub(crate) version: ClusterVersion,
    pub cluster: String,
    /// Identifies the entries of the state.
    pub(crate) mark: CommitMark,
    /// The last entry of the state. The archive files have no events of the erasures up to it.
    pub applied: LogIndex,
    /// Wall time of the state, in milliseconds since 1970.
    pub time_ms: u64,
    pub(crate) summary: Summary,
    /// The name of the state's file.
    pub(crate) state: String,
    /// The names of the archive files.
    pub events: Vec<String>,
    /// The last entry of the state that has written to the store.
    pub(crate) last_write: LogIndex,
    /// The entry after which the rows were read. Their files may have rows that later entries have deleted.
    pub(crate) rows_read_at: LogIndex,
    /// The names of the files of rows, in the order in which they are written to a store.
    pub rows: Vec<String>,
}

/// The name of a file with an encoded write batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RowsName {
    hash: u64,
    pub n_bytes: u64,
}

impl RowsName {
    pub(crate) fn of(bytes: &[u8]) -> Self {
        Self { hash: xxh3_64(bytes), n_bytes: bytes.len() as u64 }
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (hash, n_bytes) = text.strip_suffix(".rows")?.split_once('-')?;
        Some(Self { hash: u64::from_str_radix(hash, 16).ok()?, n_bytes: n_bytes.parse().ok()? })
    }
}

impl fmt::Display for RowsName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{}.rows", self.hash, self.n_bytes)
    }
}

/// The outer object of a manifest file. Its fields are the same in all versions.
#[derive(Serialize, Deserialize)]
struct Envelope {
    cluster_version: u32,
    checksum: String,
    backup: Box<RawValue>,
}

/// Whether a manifest comes from a development build before tidings 0.1, which began it with another field.
fn is_unreleased(bytes: &[u8]) -> bool {
    bytes.starts_with(br#"{"format":"#)
}

/// The hash by which manifests and states are checked.
pub(crate) fn hash_text(bytes: &[u8]) -> String {
    format!("{:016x}", xxh3_64(bytes))
}

impl Manifest {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let text = serde_json::to_string_pretty(self).expect("a manifest has only JSON types");
        let checksum = hash_text(text.as_bytes());
        let backup = RawValue::from_string(text).expect("it was just written as JSON");
        serde_json::to_vec(&Envelope {
            cluster_version: self.version.get().into(),
            checksum,
            backup,
        })
        .expect("it has only JSON types")
    }

    /// Decodes the manifest `file` of the backup `number`.
    pub(crate) fn decode(bytes: &[u8], number: u32, file: &str) -> Result<Self, BackupError> {
        let corrupted = |why: String| BackupError::Corrupted { number, file: file.to_owned(), why };
        if is_unreleased(bytes) {
            return Err(BackupError::Version { number, unknown: UnknownVersion::Unreleased });
        }
        let Envelope { cluster_version, checksum, backup } =
            serde_json::from_slice(bytes).map_err(|it| corrupted(it.to_string()))?;
        let version = ClusterVersion::known(cluster_version)
            .map_err(|unknown| BackupError::Version { number, unknown })?;
        if checksum != hash_text(backup.get().as_bytes()) {
            return Err(corrupted("its checksum does not match".to_owned()));
        }
        let manifest =
            serde_json::from_str(backup.get()).map_err(|it| corrupted(it.to_string()))?;
        let manifest = Self { version, ..manifest };
        let is_state = manifest.state.bytes().all(|byte| byte.is_ascii_hexdigit());
        let n_names = (manifest.files().count(), manifest.rows().count());
        if !is_state || n_names != (manifest.events.len(), manifest.rows.len()) {
            return Err(corrupted("it names a file that no backup can have".to_owned()));
        }
        Ok(manifest)
    }

    pub fn rows(&self) -> impl Iterator<Item = RowsName> {
        self.rows.iter().filter_map(|name| RowsName::parse(name))
    }

    pub fn files(&self) -> impl Iterator<Item = ArchiveName> {
        self.events.iter().filter_map(|name| name.parse().ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_of_a_development_build_is_not_taken_for_a_newer_one() {
        let refusal = |field: &str| {
            let text = format!(r#"{{"{field}":999,"checksum":"","backup":{{}}}}"#);
            Manifest::decode(text.as_bytes(), 1, "manifest").unwrap_err().to_string()
        };
        assert!(refusal("format").contains("from a development build before tidings 0.1"));
        assert!(refusal("cluster_version").contains("use a newer tidings"));
    }
}
