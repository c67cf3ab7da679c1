//! Runs the disk work of a replica.

use std::fmt::Display;

use bytes::Bytes;
use tidings_log::{Checkpoint, Compactor, Disk, Horizons, Reader, checkpoint};
use tidings_store::{RepairStep, Store, StoreError};

use crate::interface::{DiskTask, Input};
use crate::reapply::EarlierState;
use crate::wipe_task::{WipeError, WipeTask};

/// The outcome of a [`DiskTask`] that writes.
#[derive(Debug)]
pub enum Written {
    /// A checkpoint or a snapshot was written, or the text of the error.
    Checkpoint(Result<(), String>),
    /// The archive was changed, or the text of the error.
    Archive(Result<(), String>),
    /// The store was written. After [`StoreError::SyncFailed`], the driver must end the process.
    Store(Result<(), StoreError>),
    /// A wipe has taken a step. [`StoreError::SyncFailed`] is fatal here too.
    Wipe(Result<(), WipeError>),
}

impl DiskTask {
    /// Runs the task, blocking on the disk. Returns the input for the replica, and the outcome if the task
    /// writes. The reader logs and remembers every read that fails because of damage.
    pub fn run(self, disk: &dyn Disk, reader: &Reader, store: &Store) -> (Input, Option<Written>) {
        match self {
            Self::WriteCheckpoint { index, term, consensus, state, local, keep } => {
                let made = Checkpoint { index, term, consensus, state: state.encode(), local };
                reader.reserve_for_checkpoint((made.state.len() + made.local.len()) as u64);
                let written = checkpoint::write_keeping(disk, &made, &keep);
                // It may have replaced a damaged file of the same entry.
                reader.recheck_checkpoints();
                let input = match written {
                    Ok(()) => Input::CheckpointWritten { index },
                    Err(_) => Input::CheckpointFailed { index },
                };
                (input, Some(Written::Checkpoint(outcome(written))))
            }
            Self::FlushStore => {
                let flushed = store.flush();
                (Input::StoreFlushed { is_ok: flushed.is_ok() }, Some(Written::Store(flushed)))
            }
            Self::WriteSnapshot { checkpoint: snapshot } => {
                let index = snapshot.index;
                let written = checkpoint::write_installed(disk, &snapshot);
                let input = match written {
                    Ok(digest) => Input::SnapshotWritten { index, digest },
                    Err(_) => Input::SnapshotFailed { index },
                };
                (input, Some(Written::Checkpoint(outcome(written))))
            }
            Self::UpdateArchive { through } => {
                let updated = outcome(reader.archive().update(through));
                (
                    Input::ArchiveUpdated { through, is_ok: updated.is_ok() },
                    Some(Written::Archive(updated)),
                )
            }
            Self::Compact { compactor, horizons } => compact(compactor, &horizons, reader),
            Self::StoreEvents { blocks } => {
                let stored = outcome(reader.archive().store(&blocks));
                (Input::EventsStored { is_ok: stored.is_ok() }, Some(Written::Archive(stored)))
            }
            Self::ReadEntries { first, max_bytes } => (
                Input::EntriesRead(reader.read_entries(first, max_bytes).unwrap_or_default()),
                None,
            ),
            Self::ReadCheckpoint { index, at, max_bytes } => {
                let part = reader.read_snapshot(index, at, max_bytes);
                let (bytes, total) =
                    part.map_or((None, 0), |(bytes, total)| (Some(Bytes::from(bytes)), total));
                (Input::CheckpointRead { index, at, bytes, total }, None)
            }
            Self::ReadEvents { topic, events, max_bytes } => {
                let exported = reader.export(topic, events.clone(), max_bytes);
                // The scrub would first wait for a commit, which may need this snapshot.
                if exported.is_err() {
                    reader.check_retained(topic, events);
                }
                (Input::EventsRead(exported.ok()), None)
            }
            Self::ExportRows { start, max_bytes } => {
                let page = store.export(start, max_bytes).ok();
                (Input::RowsExported(page.map(|page| page.encode().into())), None)
            }
            Self::SalvageEvents(suspect) => match reader.archive().salvage(suspect) {
                Ok(patch) => (Input::EventsSalvaged(patch.map(Box::new)), None),
                Err(error) => {
                    tracing::warn!(%error, "cannot begin a repair; trying again");
                    (Input::ArchiveRepairFailed, None)
                }
            },
            Self::MendArchive { patch, erasures } => {
                let mended = reader.archive().mend(*patch, &erasures);
                let input = mended
                    .as_ref()
                    .map_or(Input::ArchiveRepairFailed, |it| Input::ArchiveMended(*it));
                (input, Some(Written::Archive(outcome(mended))))
            }
            Self::RebuildIndex { segment } => {
                (Input::IndexRebuilt(reader.rebuild_index::<EarlierState>(segment)), None)
            }
            Self::AnswerRepair { to, request } => {
                (Input::RepairAnswered { to, reply: request.answer(reader, store) }, None)
            }
            Self::RepairStore { used: Some(used), .. } => {
                store_repaired(store.repair_without_copy(&used))
            }
            Self::RepairStore { page, used: None } => store_repaired(store.repair(page)),
            Self::Wipe(task) => wipe(task, reader, store),
            Self::ImportRows { needed, page } => match store.import(needed, page.as_ref()) {
                Ok(next) => (Input::RowsImported { needed, next }, Some(Written::Store(Ok(())))),
                Err(error) => (Input::ImportFailed, Some(Written::Store(Err(error)))),
            },
        }
    }
}

fn compact(
    mut compactor: Box<Compactor>,
    horizons: &Horizons,
    reader: &Reader,
) -> (Input, Option<Written>) {
    let result = compactor.step(&reader.archive(), horizons);
    let has_worked = result.as_ref().ok().copied();
    // A step without work must not hide the error of another write.
    let written = (has_worked != Some(false)).then(|| Written::Archive(outcome(result)));
    (Input::Compacted { compactor, has_worked }, written)
}

fn store_repaired(stepped: Result<RepairStep, StoreError>) -> (Input, Option<Written>) {
    match stepped {
        // Only the last step says that the store can be written again.
        Ok(step) => {
            let written = (step == RepairStep::Replaced).then_some(Written::Store(Ok(())));
            (Input::StoreRepairStepped(Some(step)), written)
        }
        Err(error) => (Input::StoreRepairStepped(None), Some(Written::Store(Err(error)))),
    }
}

fn wipe(task: WipeTask, reader: &Reader, store: &Store) -> (Input, Option<Written>) {
    match task.run(reader, store) {
        Ok(rest) => (Input::WipeTaskDone { rest }, Some(Written::Wipe(Ok(())))),
        Err(error) => {
            tracing::warn!(%error, "cannot wipe erased data; trying again");
            (Input::WipeTaskFailed, Some(Written::Wipe(Err(error))))
        }
    }
}

fn outcome<T>(result: Result<T, impl Display>) -> Result<(), String> {
    result.map(drop).map_err(|error| error.to_string())
}
