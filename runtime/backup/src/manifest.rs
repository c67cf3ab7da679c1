//! Manifests: each one names the files of one backup.
//!
//! The file has the manifest as JSON, and a checksum of exactly that text.

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tidings_log::ArchiveName;
use tidings_replica::CommitMark;
use xxhash_rust::xxh3::xxh3_64;

use crate::summary::Summary;

/// Changes with the encoding of manifests, states and archive files. Other versions are refused.
const FORMAT: u32 = tidings_log::identity::FORMAT;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub(crate) cluster: String,
    /// Identifies the entries of the state.
    pub(crate) mark: CommitMark,
    /// Wall time of the state, in milliseconds since 1970.
    pub(crate) time_ms: u64,
    pub(crate) summary: Summary,
    /// The name of the state's file.
    pub(crate) state: String,
    /// The names of the archive files.
    pub(crate) events: Vec<String>,
}

#[derive(Serialize, Deserialize)]
struct Envelope {
    format: u32,
    checksum: String,
    backup: Box<RawValue>,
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
        serde_json::to_vec(&Envelope { format: FORMAT, checksum, backup })
            .expect("it has only JSON types")
    }

    /// The error is the reason.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, String> {
        let Envelope { format, checksum, backup } =
            serde_json::from_slice(bytes).map_err(|it| it.to_string())?;
        if format != FORMAT {
            return Err(format!(
                "it has format version {format}, but this program reads only version {FORMAT}"
            ));
        }
        if checksum != hash_text(backup.get().as_bytes()) {
            return Err("its checksum does not match".to_owned());
        }
        let manifest: Self = serde_json::from_str(backup.get()).map_err(|it| it.to_string())?;
        let is_state = manifest.state.bytes().all(|byte| byte.is_ascii_hexdigit());
        if !is_state || manifest.files().count() != manifest.events.len() {
            return Err("it names a file that no backup can have".to_owned());
        }
        Ok(manifest)
    }

    pub(crate) fn files(&self) -> impl Iterator<Item = ArchiveName> {
        self.events.iter().filter_map(|name| name.parse().ok())
    }
}
