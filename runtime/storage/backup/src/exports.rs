//! Exports: small files with the erasures and revocations of a cluster, which are made between its backups.
//!
//! They are in a folder with a lock of its own, so that an export need not wait for a running backup.

use tidings_state_machine::{DecodeError, Retractions};
use tidings_types::offset::LogIndex;

use crate::error::{BackupError, failed, invalid};
use crate::storage::{Storage, path_of};

/// The folder of the exports in a directory of backups.
pub const EXPORTS: &str = "exports";
pub(crate) const SUFFIX: &str = ".export";

/// One file of a folder with exports.
#[derive(Debug)]
pub struct Export {
    /// Its path in the directory.
    pub file: String,
    pub content: Result<Retractions, BackupError>,
}

/// Adds the response of a node to a folder with exports, whose lock the caller must have. Then it removes the exports
/// that have become redundant, so about one file for each week stays.
///
/// `owner` is the cluster whose backups are next to the folder, if there are any.
///
/// # Errors
/// If the response is invalid, the location belongs to another cluster, or the folder cannot be written.
pub fn add_export(
    storage: &dyn Storage,
    bytes: &[u8],
    owner: Option<String>,
) -> Result<Retractions, BackupError> {
    let new = Retractions::decode(bytes).map_err(invalid)?;
    let exports = read_all(storage, "")?.into_iter().filter_map(|export| export.content.ok());
    for found in owner.into_iter().chain(exports.map(|export| export.cluster)) {
        if found != new.cluster {
            return Err(BackupError::OtherCluster { found, asked: new.cluster });
        }
    }
    let name = format!("{:020}{SUFFIX}", new.applied.get());
    storage.write("", &name, bytes).map_err(failed("writing", &name))?;
    remove_redundant(storage)?;
    Ok(new)
}

/// The exports in a folder of a directory.
pub(crate) fn read_all(storage: &dyn Storage, folder: &str) -> Result<Vec<Export>, BackupError> {
    let names = storage.list(folder).map_err(failed("listing", "the exports"))?;
    let mut exports = Vec::new();
    for name in names.into_iter().filter(|name| name.ends_with(SUFFIX)) {
        let file = path_of(folder, &name);
        let corrupted = |why: String| BackupError::CorruptedExport { file: file.clone(), why };
        let content = match storage.read(&file) {
            Ok(Some(bytes)) => Retractions::decode(&bytes).map_err(|error| match error {
                DecodeError::Version(unknown) => {
                    BackupError::ExportVersion { file: file.clone(), unknown }
                }
                error => corrupted(error.to_string()),
            }),
            // A newer export has just replaced it.
            Ok(None) => continue,
            Err(error) => Err(corrupted(error.to_string())),
        };
        exports.push(Export { file, content });
    }
    Ok(exports)
}

/// Removes the exports of a directory of backups that are older than this entry.
pub(crate) fn remove_before(storage: &dyn Storage, index: LogIndex) -> Result<(), BackupError> {
    for Export { file, content } in read_all(storage, EXPORTS)? {
        if content.is_ok_and(|retractions| retractions.applied < index) {
            storage.remove(&file).map_err(failed("removing", &file))?;
        }
    }
    Ok(())
}

/// Removes the redundant exports. An export is redundant if each of its erasures is also in the export before it or in
/// the export after it.
fn remove_redundant(storage: &dyn Storage) -> Result<(), BackupError> {
    let mut intact = Vec::new();
    for Export { file, content } in read_all(storage, "")? {
        intact.extend(content.ok().map(|retractions| (file, retractions)));
    }
    intact.sort_by_key(|(_, retractions)| (retractions.applied, retractions.wall_ms));
    let mut covered = LogIndex::ZERO;
    for ((file, export), (_, next)) in intact.iter().zip(intact.iter().skip(1)) {
        if next.last_forgotten <= covered.max(export.last_forgotten) {
            storage.remove(file).map_err(failed("removing", file))?;
        } else {
            covered = export.applied;
        }
    }
    Ok(())
}
