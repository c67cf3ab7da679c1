//! Runs the disk work of a replica.

use std::fmt::Display;

use bytes::Bytes;
use tidings_log::{Checkpoint, Compactor, Disk, Horizons, Reader, checkpoint};
use tidings_store::{RepairStep, Store, StoreError};

use crate::interface::{DiskTask, Input, RowSource};
use crate::reapply::EarlierState;
use crate::wipe_task::{WipeError, WipeTask};

/// The result of a [`DiskTask`].
#[derive(Debug)]
pub struct DiskTaskResult {
    /// The input for the replica.
    pub input: Input,
    /// `None` if the task says nothing about the writes to the disk.
    pub written: Option<Written>,
}

impl DiskTaskResult {
    const fn with_write(input: Input, written: Written) -> Self {
        Self { input, written: Some(written) }
    }

    const fn without_write(input: Input) -> Self {
        Self { input, written: None }
    }
}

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
    /// Runs the task, blocking on the disk. The reader logs and remembers every read that fails because of corruption.
    pub fn run(self, disk: &dyn Disk, reader: &Reader, store: &Store) -> DiskTaskResult {
        match self {
            Self::WriteCheckpoint { index, term, consensus, state, local, keep } => {
                let made = Checkpoint { index, term, consensus, state: state.encode(), local };
                // Until now, each change of the replica's state has copied the part that it shares with this one.
                drop(state);
                reader.reserve_for_checkpoint(made.file_bytes());
                let written = checkpoint::write_keeping(disk, &made, &keep);
                if written.is_ok() {
                    checkpoint::write_local_copy(disk, &made);
                }
                // It may have replaced a corrupted file of the same entry.
                reader.recheck_checkpoints();
                let input = match written {
                    Ok(()) => Input::CheckpointWritten { index },
                    Err(_) => Input::CheckpointFailed { index },
                };
                DiskTaskResult::with_write(input, Written::Checkpoint(outcome(written)))
            }
            Self::FlushStore => {
                let flushed = store.flush();
                DiskTaskResult::with_write(
                    Input::StoreFlushed { is_ok: flushed.is_ok() },
                    Written::Store(flushed),
                )
            }
            Self::WriteSnapshot { checkpoint: snapshot } => {
                let index = snapshot.index;
                reader.reserve_for_checkpoint(snapshot.file_bytes());
                let written = checkpoint::write_installed(disk, &snapshot);
                let input = match written {
                    Ok(digest) => Input::SnapshotWritten { index, digest },
                    Err(_) => Input::SnapshotFailed { index },
                };
                DiskTaskResult::with_write(input, Written::Checkpoint(outcome(written)))
            }
            Self::UpdateArchive { through } => {
                let updated = outcome(reader.archive().update(through));
                DiskTaskResult::with_write(
                    Input::ArchiveUpdated { through, is_ok: updated.is_ok() },
                    Written::Archive(updated),
                )
            }
            Self::Compact { compactor, horizons } => compact(compactor, &horizons, reader),
            Self::StoreEvents { blocks } => {
                let stored = outcome(reader.archive().store(&blocks));
                DiskTaskResult::with_write(
                    Input::EventsStored { is_ok: stored.is_ok() },
                    Written::Archive(stored),
                )
            }
            Self::ReadEntries { first, max_bytes } => DiskTaskResult::without_write(
                Input::EntriesRead(reader.read_entries(first, max_bytes).unwrap_or_default()),
            ),
            Self::ReadCheckpoint { index, at, max_bytes } => {
                let part = reader.read_snapshot(index, at, max_bytes);
                let (bytes, total) =
                    part.map_or((None, 0), |(bytes, total)| (Some(Bytes::from(bytes)), total));
                DiskTaskResult::without_write(Input::CheckpointRead { index, at, bytes, total })
            }
            Self::ReadEvents { topic, events, max_bytes } => {
                let exported = reader.export(topic, events.clone(), max_bytes);
                // The scrub would first wait for a commit, which may need this snapshot.
                if exported.is_err() {
                    reader.check_retained(topic, events);
                }
                DiskTaskResult::without_write(Input::EventsRead(exported.ok()))
            }
            Self::ExportRows { start, max_bytes } => {
                let page = store.export(start, max_bytes).ok();
                DiskTaskResult::without_write(Input::RowsExported(
                    page.map(|page| page.encode().into()),
                ))
            }
            Self::SalvageEvents(suspect) => match reader.archive().salvage(suspect) {
                Ok(patch) => {
                    DiskTaskResult::without_write(Input::EventsSalvaged(patch.map(Box::new)))
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot begin a repair; trying again");
                    DiskTaskResult::without_write(Input::ArchiveRepairFailed)
                }
            },
            Self::RepairArchive { patch, erasures } => {
                let repaired = reader.archive().repair(*patch, &erasures);
                let input = repaired
                    .as_ref()
                    .map_or(Input::ArchiveRepairFailed, |it| Input::ArchiveRepaired(*it));
                DiskTaskResult::with_write(input, Written::Archive(outcome(repaired)))
            }
            Self::RebuildIndex { segment } => DiskTaskResult::without_write(Input::IndexRebuilt(
                reader.rebuild_index::<EarlierState>(segment),
            )),
            Self::AnswerRepair { to, request } => {
                DiskTaskResult::without_write(Input::RepairAnswered {
                    to,
                    reply: request.answer(reader, store),
                })
            }
            Self::RepairStore(source) => store_repaired(match source {
                RowSource::OwnFile => store.repair(None),
                RowSource::Peer(page) => store.repair(Some(page)),
                RowSource::NoCopy(used) => store.repair_without_copy(&used),
            }),
            Self::Wipe(task) => wipe(task, reader, store),
            Self::ImportRows { needed, page } => match store.import(needed, page.as_ref()) {
                Ok(next) => DiskTaskResult::with_write(
                    Input::RowsImported { needed, next },
                    Written::Store(Ok(())),
                ),
                Err(error) => {
                    DiskTaskResult::with_write(Input::ImportFailed, Written::Store(Err(error)))
                }
            },
        }
    }
}

fn compact(mut compactor: Box<Compactor>, horizons: &Horizons, reader: &Reader) -> DiskTaskResult {
    let result = compactor.step(&reader.archive(), horizons);
    let has_worked = result.as_ref().ok().copied();
    // A step without work must not hide the error of another write.
    let written = (has_worked != Some(false)).then(|| Written::Archive(outcome(result)));
    DiskTaskResult { input: Input::Compacted { compactor, has_worked }, written }
}

fn store_repaired(stepped: Result<RepairStep, StoreError>) -> DiskTaskResult {
    match stepped {
        // Only the last step says that the store can be written again.
        Ok(step) => {
            let written = (step == RepairStep::Replaced).then_some(Written::Store(Ok(())));
            DiskTaskResult { input: Input::StoreRepairStepped(Some(step)), written }
        }
        Err(error) => {
            DiskTaskResult::with_write(Input::StoreRepairStepped(None), Written::Store(Err(error)))
        }
    }
}

fn wipe(task: WipeTask, reader: &Reader, store: &Store) -> DiskTaskResult {
    match task.run(reader, store) {
        Ok(rest) => DiskTaskResult::with_write(Input::WipeTaskDone { rest }, Written::Wipe(Ok(()))),
        Err(error) => {
            tracing::warn!(%error, "cannot wipe erased data; trying again");
            DiskTaskResult::with_write(Input::WipeTaskFailed, Written::Wipe(Err(error)))
        }
    }
}

fn outcome<T>(result: Result<T, impl Display>) -> Result<(), String> {
    result.map(drop).map_err(|error| error.to_string())
}
