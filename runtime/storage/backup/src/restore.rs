//! Makes the data directory of a new cluster's only node from a state, its rows and its events.

use std::sync::Arc;

use tidings_log::{ArchiveFile, Disk, Identity, LogOptions, OpenError, Restore};
use tidings_replica::first_checkpoint;
use tidings_state_machine::StateMachine;
use tidings_store::{Store, WriteBatch};
use tidings_types::id::{ClusterId, Incarnation, NodeId};

use crate::directory::BackupDirectory;
use crate::error::{BackupError, failed};
use crate::later::Later;
use crate::retract::{Retracted, Retractor};
use crate::summary::{Progress, Summary};

/// The only node of a new cluster.
pub struct NewNode {
    /// An empty directory.
    pub disk: Arc<dyn Disk>,
    /// The id of the new cluster. No cluster may have had this id. Old nodes and instances are refused by it.
    pub cluster: ClusterId,
    pub node: NodeId,
    pub options: LogOptions,
    /// The current time in milliseconds since 1970, from which fencing tokens continue.
    pub wall_ms: u64,
}

/// A backup that was restored.
#[derive(Debug)]
pub struct Restored {
    /// Wall time of its state, in milliseconds since 1970.
    pub time_ms: u64,
    /// Its content before the retractions.
    pub summary: Summary,
    pub retracted: Retracted,
    /// Its number, if the cluster is a cell.
    pub cell: Option<u16>,
}

impl NewNode {
    /// Fills the directory. `rows` must give the rows of the state when they are written in order, and `files`
    /// must have all events that it retains. Together they have about `n_bytes`.
    pub(crate) fn fill(
        self,
        state: StateMachine,
        later: Later,
        rows: impl Iterator<Item = Result<WriteBatch, BackupError>>,
        files: impl Iterator<Item = Result<ArchiveFile, BackupError>>,
        n_bytes: u64,
        progress: Progress<'_>,
    ) -> Result<Retracted, BackupError> {
        let Self { disk, cluster, node, options, wall_ms } = self;
        let free = disk.free_bytes().map_err(failed("reading", "the free disk space"))?;
        let needed = n_bytes + options.free_bytes_min;
        if free < needed {
            return Err(OpenError::NotEnoughSpace { free, needed }.into());
        }
        let restore = Restore::begin(
            disk,
            options,
            Identity { cluster, node, incarnation: Incarnation::default() },
            state.version(),
        )?;
        let store = Store::open(restore.reader())?;
        let mut n_done = 0;
        for batch in rows {
            let batch = batch?;
            n_done += batch.n_bytes() as u64;
            store.load(batch, state.applied())?;
            progress(n_done, n_bytes.max(n_done));
        }
        let mut retractor = Retractor::begin(state, &store, later, wall_ms)?;
        for file in files {
            let file = file?;
            n_done += file.name().n_bytes;
            restore.add(&retractor.erase_events(file)?)?;
            progress(n_done, n_bytes.max(n_done));
        }
        restore.finish(&first_checkpoint(retractor.state(), &store, cluster, node))?;
        Ok(retractor.finish())
    }
}

/// Restores a backup, and checks every byte on the way. It applies the erasures and revocations of the newer backups
/// and the exports in its own directory and in `others`.
///
/// # Errors
/// If the backup is missing, interrupted or corrupted, or the new directory cannot be written. No node starts from
/// that directory then.
pub fn restore(
    directory: &BackupDirectory,
    number: u32,
    others: &[BackupDirectory],
    new: NewNode,
    progress: Progress<'_>,
) -> Result<Restored, BackupError> {
    let manifest = directory.complete(number)?;
    if new.cluster.to_string() == manifest.cluster {
        return Err(BackupError::SameCluster { cluster: manifest.cluster });
    }
    let state = directory.read_state(number, &manifest)?;
    let mut later = Later::new(manifest.cluster.clone(), manifest.applied, manifest.time_ms);
    later.search(directory)?;
    others.iter().try_for_each(|other| later.search(other))?;
    // A missing file need not cost the time of a whole restore.
    let mut missing = manifest.files().filter(|name| !directory.has_events(name));
    missing.try_for_each(|name| directory.read_events(number, name).map(drop))?;
    let mut missing = manifest.rows().filter(|&name| !directory.has_rows(name));
    missing.try_for_each(|name| directory.read_rows(number, name).map(drop))?;
    let rows = manifest.rows().map(|name| directory.read_rows(number, name));
    let sizes = manifest.files().map(|it| it.n_bytes).chain(manifest.rows().map(|it| it.n_bytes));
    let files = manifest.files().map(|name| directory.read_events(number, name));
    let cell = state.cell().map(|it| it.number);
    let retracted = new.fill(state, later, rows, files, sizes.sum(), progress)?;
    Ok(Restored { time_ms: manifest.time_ms, summary: manifest.summary.clone(), retracted, cell })
}
