//! Makes the data directory of a new cluster's only node from a state and its events.

use std::sync::Arc;

use tidings_log::{ArchiveFile, Disk, Identity, LogOptions, OpenError, Restore};
use tidings_replica::first_checkpoint;
use tidings_state::StateMachine;
use tidings_types::id::{ClusterId, Incarnation, NodeId};

use crate::directory::BackupDirectory;
use crate::error::{BackupError, failed};
use crate::summary::{Progress, Summary};

/// The only node of a new cluster.
pub struct NewNode {
    /// An empty directory.
    pub disk: Arc<dyn Disk>,
    /// No cluster may have had this id. Old nodes and instances are refused by it.
    pub cluster: ClusterId,
    pub node: NodeId,
    pub options: LogOptions,
}

impl NewNode {
    /// Fills the directory. `files` must have all events that the state retains, and about `n_bytes`.
    pub(crate) fn fill(
        self,
        state: StateMachine,
        (files, n_bytes): (impl Iterator<Item = Result<ArchiveFile, BackupError>>, u64),
        progress: Progress<'_>,
    ) -> Result<(), BackupError> {
        let Self { disk, cluster, node, options } = self;
        let (free, needed) = (
            disk.free_bytes().map_err(failed("reading", "the free disk space"))?,
            n_bytes + options.free_bytes_min,
        );
        if free < needed {
            return Err(OpenError::NotEnoughSpace { free, needed }.into());
        }
        let restore = Restore::begin(
            disk,
            options,
            Identity { cluster, node, incarnation: Incarnation::default() },
        )?;
        let mut n_done = 0;
        for file in files {
            let file = file?;
            restore.add(&file)?;
            n_done += file.name().n_bytes;
            progress(n_done, n_bytes.max(n_done));
        }
        Ok(restore.finish(&first_checkpoint(state, cluster, node))?)
    }
}

/// Restores a backup, and checks every byte on the way. Returns the wall time of its state in milliseconds since
/// 1970, and its content.
///
/// # Errors
/// If the backup is missing, interrupted or damaged, or the new directory cannot be written. No node starts from
/// that directory then.
pub fn restore(
    directory: &BackupDirectory,
    number: u32,
    new: NewNode,
    progress: Progress<'_>,
) -> Result<(u64, Summary), BackupError> {
    let manifest = directory.complete(number)?;
    let state = directory.read_state(number, &manifest)?;
    // A missing file need not cost the time of a whole restore.
    let mut missing = manifest.files().filter(|name| !directory.has_events(name));
    missing.try_for_each(|name| directory.read_events(number, name).map(drop))?;
    let files = manifest.files().map(|name| directory.read_events(number, name));
    new.fill(state, (files, manifest.files().map(|name| name.n_bytes).sum()), progress)?;
    Ok((manifest.time_ms, manifest.summary.clone()))
}
