//! The files of a node: its log and its store, the threads that write and read them, and the checks for corruption.

pub(crate) mod disk_work;
mod history;
pub(crate) mod keyed_state;
pub(crate) mod log_writer;
pub mod reader;
pub(crate) mod running_backups;
pub(crate) mod scrub;

use std::any::Any;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tidings_log::{Disk, DiskSpace, Reader, Repairs};
use tidings_replica::{Replica, Written};
use tidings_store::Store;
use tokio::runtime::Handle;
use tokio::task::JoinError;

use crate::storage::running_backups::RunningBackups;

/// The log and the store of a node.
pub(crate) struct Storage {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) reader: Reader,
    pub(crate) store: Store,
    /// The runtime whose blocking pool waits for the disk.
    pub(crate) core: Handle,
    /// Whether events are read on the caller's thread. Tests need it, because a paused clock
    /// advances while another thread reads.
    pub(crate) reads_inline: bool,
    pub(crate) backups: RunningBackups,
    pub(crate) backup_file_bytes: usize,
    errors: Mutex<WriteErrors>,
}

/// Why the last write of each kind has failed.
#[derive(Clone, Default)]
struct WriteErrors {
    checkpoint: Option<String>,
    archive: Option<String>,
    store: Option<String>,
    wipe: Option<String>,
}

/// The state of a node's log on disk.
#[derive(Clone, Debug)]
pub struct LogReport {
    /// Size of the log and the archive.
    pub n_bytes: u64,
    pub space: DiskSpace,
    /// Whether writing waits for a file descriptor, and not for disk space.
    pub lacks_descriptor: bool,
    /// The errors of the reads that have found corruption and still fail.
    pub corruption: Vec<String>,
    /// The corrupted files that the start has built again.
    pub repaired_files: Vec<String>,
    pub repairs: Repairs,
    /// Why the last checkpoint or snapshot could not be written.
    pub checkpoint_error: Option<String>,
    /// Why the last change of the archive has failed.
    pub archive_error: Option<String>,
    /// Why the last write to the store, or the last check of its file, has failed.
    pub store_error: Option<String>,
    /// Why the last step of a wipe has failed.
    pub wipe_error: Option<String>,
    /// The memory of the writes that the store has not flushed yet.
    pub store_buffer_bytes: u64,
}

impl Storage {
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        replica: &Replica,
        core: Handle,
        reads_inline: bool,
        backup_file_bytes: usize,
    ) -> Self {
        Self {
            disk,
            reader: replica.reader(),
            store: replica.store().clone(),
            core,
            reads_inline,
            backups: RunningBackups::default(),
            backup_file_bytes,
            errors: Mutex::default(),
        }
    }

    /// Runs a read that can wait for the disk on the blocking pool, or inline in tests.
    pub(crate) async fn run_blocking<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        if self.reads_inline {
            return Ok(read());
        }
        // Tokio compiles a task for each closure type, so all reads use the same type.
        let read: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send> = Box::new(|| Box::new(read()));
        let value = self.core.spawn_blocking(read).await?;
        Ok(*value.downcast().expect("the read returns a `T`"))
    }

    /// Keeps the error of the last write of each kind for the node's status.
    pub(crate) fn note_written(&self, written: &Written) {
        let mut errors = self.lock_errors();
        match written {
            Written::Checkpoint(outcome) => errors.checkpoint = outcome.clone().err(),
            Written::Archive(outcome) => errors.archive = outcome.clone().err(),
            Written::Wipe(outcome) => errors.wipe = outcome.as_ref().err().map(ToString::to_string),
            Written::Store(outcome) => {
                errors.store = outcome.as_ref().err().map(ToString::to_string)
            }
        }
    }

    /// Keeps the error of a check of the store's file.
    pub(crate) fn note_store_error(&self, error: String) {
        self.lock_errors().store = Some(error);
    }

    pub(crate) fn report(&self) -> LogReport {
        let Self { reader, store, .. } = self;
        let WriteErrors { checkpoint, archive, store: store_error, wipe } =
            self.lock_errors().clone();
        LogReport {
            n_bytes: reader.log_bytes(),
            space: reader.space(),
            lacks_descriptor: reader.lacks_descriptor(),
            corruption: reader.corruption(),
            repaired_files: reader.repaired_files().to_vec(),
            repairs: reader.repairs().get(),
            checkpoint_error: checkpoint,
            archive_error: archive,
            store_error,
            wipe_error: wipe,
            store_buffer_bytes: store.buffer_bytes() as u64,
        }
    }

    fn lock_errors(&self) -> MutexGuard<'_, WriteErrors> {
        self.errors.lock()
    }
}
