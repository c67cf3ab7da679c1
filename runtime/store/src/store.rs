//! The store: takes the writes of the applier, flushes them, and checks its file.
//!
//! The applier and the readers share one lock, which nobody holds during I/O.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tidings_log::Reader;
use tidings_log::page_file::STORE_PATH;
use tidings_types::offset::{LogIndex, Term};
use tidings_types::store::{StoreWrite, successor};

use crate::error::StoreError;
use crate::files::{Files, NEW_PATH};
use crate::key;
use crate::layers::{Buffer, Layers};
use crate::row_file::{Coverage, RowFile};

/// The tables of one replica. Clones share them.
#[derive(Clone)]
pub struct Store(Arc<Shared>);

struct Shared {
    layers: Mutex<Layers>,
    /// Held during I/O, and taken before `layers`.
    files: Mutex<Files>,
}

/// Opening, flushing and scrubbing block on the disk. The other calls do not.
impl Store {
    /// Opens the store in the directory of this log. The directory gets a file only when rows are flushed.
    ///
    /// # Errors
    /// If the file is damaged, or cannot be read or written.
    pub fn open(reader: Reader) -> Result<Self, StoreError> {
        let mut files = Files::new(reader);
        files.incoming = files.take_incoming()?;
        Ok(Self::new(files.open(STORE_PATH)?, files))
    }

    /// Opens the store of a stopped node without changing its directory. It must not be flushed.
    ///
    /// # Errors
    /// If the file is damaged or cannot be read.
    pub fn open_read_only(reader: Reader) -> Result<Self, StoreError> {
        let files = Files::new(reader);
        Ok(Self::new(files.open_read_only()?, files))
    }

    fn new(file: Option<RowFile>, files: Files) -> Self {
        let layers = Layers { file: file.map(Arc::new), ..Layers::default() };
        Self(Arc::new(Shared { layers: Mutex::new(layers), files: Mutex::new(files) }))
    }

    /// Takes the writes of the next applied entry, unless the file has them already.
    pub fn apply<'a>(
        &self,
        (index, term): (LogIndex, Term),
        writes: impl IntoIterator<Item = &'a StoreWrite>,
    ) {
        let mut layers = self.layers();
        layers.applied = index;
        if layers.coverage().complete < index {
            for write in writes {
                layers.buffer.batch.push(write);
                layers.buffer.last = Some((index, term));
            }
        }
    }

    /// Index and term of the entry from which the newest row comes. Reads fail until that entry is applied.
    pub fn newest(&self) -> (LogIndex, Term) {
        self.layers().newest()
    }

    /// The writes of all entries up to this entry are durable.
    pub fn flushed(&self) -> LogIndex {
        self.layers().coverage().complete
    }

    /// The memory of the writes that are not flushed yet.
    pub fn buffer_bytes(&self) -> usize {
        let layers = self.layers();
        layers.buffer.batch.n_bytes() + layers.frozen.as_ref().map_or(0, |it| it.batch.n_bytes())
    }

    /// Sets the writes so far aside for the next flush, unless an earlier flush has not succeeded yet.
    pub fn freeze(&self) {
        let mut layers = self.layers();
        if layers.frozen.is_none() {
            layers.frozen = Some(Arc::new(std::mem::take(&mut layers.buffer)));
            layers.generation += 1;
        }
    }

    /// Writes the frozen buffer to the file durably, in one transaction.
    ///
    /// # Errors
    /// The buffer stays frozen, and the call can be repeated, except after [`StoreError::SyncFailed`].
    pub fn flush(&self) -> Result<(), StoreError> {
        let mut files = self.files();
        let (frozen, file, coverage) = {
            let layers = self.layers();
            (layers.frozen.clone(), layers.file.clone(), layers.coverage())
        };
        let mut written = file.clone();
        if let Some(Buffer { batch, last: Some(last) }) = frozen.as_deref() {
            let coverage = Coverage { complete: last.0, newest: coverage.newest.max(*last) };
            written = Some(Arc::new(match &file {
                Some(file) => {
                    file.write(batch, coverage).inspect_err(|_| self.reopen(&files, file))?
                }
                None => {
                    let file = files.create(NEW_PATH, batch, coverage)?;
                    files.rename_into_place(NEW_PATH)?;
                    file
                }
            }));
            files.flushed(coverage.complete);
        }
        // The memory of the old layers is freed after the lock is released.
        let mut layers = self.layers();
        (layers.frozen, layers.file) = (None, written);
        Ok(())
    }

    /// Reads about `n_bytes` of the file's rows past all caches, only to find damage. A pass starts at the empty
    /// key. Returns the key at which it continues.
    ///
    /// # Errors
    /// If the file is damaged or cannot be read. The log remembers a damaged page like its own damage.
    pub fn scrub(&self, start: Bytes, n_bytes: usize) -> Result<Option<Bytes>, StoreError> {
        let files = self.files();
        if start.is_empty() {
            files.backend(STORE_PATH)?.inspect(|backend| backend.drop_cache());
        }
        let Some(file) = files.open_read_only()? else { return Ok(None) };
        let mut n_read = 0;
        for row in file.range(&(start..key::END)) {
            let (key, value) = row?;
            n_read += key.len() + value.len();
            if n_bytes <= n_read {
                return Ok(Some(successor(&key)));
            }
        }
        Ok(None)
    }

    /// Replaces a file that has failed, unless that was done before. If it cannot be opened, the next
    /// read or flush fails too, and tries again.
    pub(crate) fn reopen(&self, _locked: &Files, failed: &RowFile) {
        let current = self.layers().file.clone().filter(|it| it.has_failed_with(failed));
        if let Some(Ok(file)) = current.as_ref().map(|it| it.reopen()) {
            self.layers().file = Some(Arc::new(file));
        }
    }

    pub(crate) fn layers(&self) -> MutexGuard<'_, Layers> {
        lock(&self.0.layers)
    }

    pub(crate) fn files(&self) -> MutexGuard<'_, Files> {
        lock(&self.0.files)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // A panic in the core ends the process.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
