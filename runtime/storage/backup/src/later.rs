//! Collects the erasures and revocations that have followed a state, from newer backups and from exports.

use tidings_state_machine::Retractions;
use tidings_types::offset::LogIndex;

use crate::directory::BackupDirectory;
use crate::error::BackupError;

/// The records of what a cluster has retracted after one of its states.
pub(crate) struct Later {
    /// The id of the cluster, as text.
    pub(crate) cluster: String,
    /// The last entry of the state.
    applied: LogIndex,
    /// Wall time of the state, in milliseconds since 1970.
    pub(crate) wall_ms: u64,
    pub(crate) found: Vec<Retractions>,
    /// The files that may have further retractions. They stop no restore: their corruption may be the reason for it.
    pub(crate) unusable: Vec<BackupError>,
}

impl Later {
    pub(crate) const fn new(cluster: String, applied: LogIndex, wall_ms: u64) -> Self {
        Self { cluster, applied, wall_ms, found: Vec::new(), unusable: Vec::new() }
    }

    /// Searches a directory.
    ///
    /// # Errors
    /// If it cannot be listed, or has nothing of the cluster. Then the operator has named the wrong directory.
    pub(crate) fn search(&mut self, directory: &BackupDirectory) -> Result<(), BackupError> {
        let has_backups = self.search_backups(directory)?;
        let has_exports = self.search_exports(directory)?;
        if has_backups || has_exports {
            Ok(())
        } else {
            Err(BackupError::NothingOfCluster { cluster: self.cluster.clone() })
        }
    }

    /// Collects the retractions of a directory's backups. Returns whether the directory has a backup of the cluster.
    fn search_backups(&mut self, directory: &BackupDirectory) -> Result<bool, BackupError> {
        let mut has_any = false;
        for name in directory.names()?.into_iter().rev().filter(|name| name.is_complete) {
            let manifest = match directory.manifest(name) {
                Ok(manifest) if manifest.cluster == self.cluster => manifest,
                Ok(_) => continue,
                Err(error) => {
                    self.unusable.push(error);
                    continue;
                }
            };
            has_any = true;
            if (manifest.applied, manifest.time_ms) <= (self.applied, self.wall_ms) {
                break;
            }
            match directory.read_state(name.number, &manifest) {
                Ok(state) => {
                    self.found.push(state.restore().retractions(manifest.cluster, manifest.time_ms))
                }
                Err(error) => self.unusable.push(error),
            }
        }
        Ok(has_any)
    }

    /// Collects the retractions of a directory's exports. Returns whether the directory has an export of the cluster.
    fn search_exports(&mut self, directory: &BackupDirectory) -> Result<bool, BackupError> {
        let n_before = self.found.len();
        for export in directory.exports()? {
            match export.content {
                Ok(retractions) if retractions.cluster == self.cluster => {
                    self.found.push(retractions);
                }
                Ok(retractions) => self.unusable.push(BackupError::ForeignExport {
                    file: export.file,
                    cluster: retractions.cluster,
                }),
                Err(error) => self.unusable.push(error),
            }
        }
        Ok(self.found.len() > n_before)
    }
}
