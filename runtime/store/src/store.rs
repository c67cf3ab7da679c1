//! The store: takes the writes of the applier, answers reads, and flushes.
//!
//! The applier and the readers share one lock, which nobody holds during I/O. A reader takes from
//! the write buffer only the rows that it needs; the frozen buffer and a commit of the file never change.

use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tidings_log::Reader;
use tidings_log::page_file::{PageFile, STORE_DIR, STORE_PATH};
use tidings_types::offset::{LogIndex, Term};
use tidings_types::store::{KeyRange, StoreWrite, Table};

use crate::backend::Backend;
use crate::error::StoreError;
use crate::key;
use crate::row_file::{Coverage, RowFile};
use crate::view::{Page, View};
use crate::write_batch::WriteBatch;

/// The file has this name until its first commit is durable.
const NEW_PATH: &str = "store/new.redb";

/// A scan first copies this many rows and tombstones of the write buffer besides the rows that it wants.
const EXCERPT_SPARE_ROWS: usize = 128;
/// A scan without a limit on its rows first expects this many.
const EXCERPT_ROWS_MAX: usize = 1024;

/// The tables of one replica. Clones share them.
#[derive(Clone)]
pub struct Store(Arc<Shared>);

/// The result of a read. It has every write of the entries up to `applied`, and no write of a later entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Read<T> {
    pub applied: LogIndex,
    pub value: T,
}

struct Shared {
    /// The log of the same node, for its disk and for its list of damage.
    reader: Reader,
    layers: Mutex<Layers>,
    /// Held while the file is written or opened.
    writing: Mutex<()>,
}

#[derive(Default)]
struct Layers {
    applied: LogIndex,
    buffer: Buffer,
    /// The buffer that is being flushed.
    frozen: Option<Arc<Buffer>>,
    /// `None` until the first flush.
    file: Option<Arc<RowFile>>,
    /// Changes whenever writes leave `buffer`.
    generation: u64,
}

#[derive(Default)]
struct Buffer {
    batch: WriteBatch,
    /// The last entry whose writes are in the batch.
    last: Option<(LogIndex, Term)>,
}

/// The layers below the write buffer at one moment.
struct Base {
    applied: LogIndex,
    frozen: Option<Arc<Buffer>>,
    file: Option<Arc<RowFile>>,
    generation: u64,
}

/// Reads. They may block on the disk.
impl Store {
    /// The value of each key, in the order of `keys`.
    ///
    /// # Errors
    /// If the node is catching up, or the file is damaged or cannot be read. Damage never looks like a missing row.
    pub fn get(
        &self,
        table: Table,
        keys: &[Bytes],
    ) -> Result<Read<Vec<Option<Bytes>>>, StoreError> {
        let keys: Vec<_> = keys.iter().map(|key| key::full(table, key)).collect();
        let (base, buffered) =
            self.base_with(|buffer| keys.iter().map(|key| buffer.get(key)).collect::<Vec<_>>())?;
        let values = self.read(&base, None, |view| {
            let rows = keys.iter().zip(buffered);
            rows.map(|(key, buffered)| buffered.map_or_else(|| view.get(key), Ok)).collect()
        });
        Ok(Read { applied: base.applied, value: values? })
    }

    /// The first rows of a range. It stops at `n_rows_max` rows, or after the row with which keys and values
    /// exceed `bytes_max`.
    ///
    /// # Errors
    /// As [`Store::get`].
    pub fn scan(
        &self,
        table: Table,
        keys: &KeyRange,
        n_rows_max: usize,
        bytes_max: usize,
    ) -> Result<Read<Page>, StoreError> {
        let (base, mut page) = self.scan_keys(key::range(table, keys), (n_rows_max, bytes_max))?;
        page.rows.iter_mut().for_each(|(key, _)| *key = key::without_prefix(key));
        Ok(Read { applied: base.applied, value: page })
    }

    /// Scans a copy of the first part of the write buffer, and starts again with a longer part if the page
    /// reaches its end.
    fn scan_keys(
        &self,
        keys: Range<Bytes>,
        limits: (usize, usize),
    ) -> Result<(Base, Page), StoreError> {
        if keys.is_empty() {
            return Ok((self.layers().base()?, Page::default()));
        }
        let mut n_copied = limits.0.min(EXCERPT_ROWS_MAX) + EXCERPT_SPARE_ROWS;
        loop {
            let (base, (excerpt, end)) =
                self.base_with(|buffer| buffer.excerpt(&keys, n_copied))?;
            let scan = |view: View<'_>| view.scan(keys.start.clone()..end.clone(), limits);
            let (page, tombstone_runs) = self.read(&base, Some(&excerpt), scan)?;
            // A queue is deleted at its front. Without this, each scan would pass all these tombstones again.
            for run in tombstone_runs {
                let mut layers = self.layers();
                if layers.generation == base.generation {
                    layers.buffer.batch.join_tombstones(run);
                }
            }
            if page.has_more || end == keys.end {
                return Ok((base, page));
            }
            n_copied *= 4;
        }
    }

    fn base_with<T>(&self, copy: impl FnOnce(&WriteBatch) -> T) -> Result<(Base, T), StoreError> {
        let layers = self.layers();
        Ok((layers.base()?, copy(&layers.buffer.batch)))
    }

    fn read<T>(
        &self,
        base: &Base,
        excerpt: Option<&WriteBatch>,
        read: impl FnOnce(View<'_>) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let frozen = base.frozen.as_ref().map(|it| &it.batch);
        let batches: Vec<_> = excerpt.into_iter().chain(frozen).collect();
        read(View { batches: &batches, file: base.file.as_deref() }).inspect_err(|_| {
            let _writing = lock(&self.0.writing);
            base.file.iter().for_each(|file| self.reopen(file));
        })
    }
}

/// The calls of the replica. Only [`Store::open`] and [`Store::flush`] block on the disk.
impl Store {
    /// Opens the store in the directory of this log. The directory gets a file only when rows are flushed.
    ///
    /// # Errors
    /// If the file is damaged, or cannot be read or written.
    pub fn open(reader: Reader) -> Result<Self, StoreError> {
        let file = match reader.disk().open(STORE_PATH) {
            Ok(file) => {
                // The last process may have ended between the rename and this sync.
                reader.disk().sync_dir(STORE_DIR)?;
                Some(Arc::new(RowFile::open(&Backend::new(PageFile::new(file), reader.clone()))?))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error.into()),
        };
        let layers = Mutex::new(Layers { file, ..Layers::default() });
        Ok(Self(Arc::new(Shared { reader, layers, writing: Mutex::default() })))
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
        let _writing = lock(&self.0.writing);
        let (frozen, file, coverage) = {
            let layers = self.layers();
            (layers.frozen.clone(), layers.file.clone(), layers.coverage())
        };
        let mut written = file.clone();
        if let Some(Buffer { batch, last: Some(last) }) = frozen.as_deref() {
            let coverage = Coverage { complete: last.0, newest: coverage.newest.max(*last) };
            written = Some(Arc::new(match &file {
                Some(file) => file.write(batch, coverage).inspect_err(|_| self.reopen(file))?,
                None => {
                    let file = RowFile::create(&self.create(NEW_PATH)?, batch, coverage)?;
                    self.rename_into_place(NEW_PATH)?;
                    file
                }
            }));
        }
        // The memory of the old layers is freed after the lock is released.
        let mut layers = self.layers();
        (layers.frozen, layers.file) = (None, written);
        Ok(())
    }

    fn create(&self, path: &str) -> Result<Backend, StoreError> {
        let reader = &self.0.reader;
        reader.disk().make_dir(STORE_DIR)?;
        Ok(Backend::new(PageFile::new(reader.disk().create(path)?), reader.clone()))
    }

    fn rename_into_place(&self, path: &str) -> Result<(), StoreError> {
        let disk = self.0.reader.disk();
        disk.rename(path, STORE_PATH)?;
        disk.sync_dir(STORE_DIR).map_err(|error| StoreError::SyncFailed { why: error.to_string() })
    }

    /// Replaces a file that has failed, unless that was done before. If it cannot be opened, the next
    /// read or flush fails too, and tries again. The caller holds `writing`.
    fn reopen(&self, failed: &RowFile) {
        let current = self.layers().file.clone().filter(|it| it.has_failed_with(failed));
        if let Some(Ok(file)) = current.as_ref().map(|it| it.reopen()) {
            self.layers().file = Some(Arc::new(file));
        }
    }

    fn layers(&self) -> MutexGuard<'_, Layers> {
        lock(&self.0.layers)
    }
}

impl Layers {
    fn coverage(&self) -> Coverage {
        self.file.as_ref().map(|file| file.coverage).unwrap_or_default()
    }

    fn newest(&self) -> (LogIndex, Term) {
        let buffered = self.buffer.last.or_else(|| self.frozen.as_ref()?.last);
        self.coverage().newest.max(buffered.unwrap_or_default())
    }

    fn base(&self) -> Result<Base, StoreError> {
        let (applied, (newest, _)) = (self.applied, self.newest());
        if applied < newest {
            return Err(StoreError::CatchingUp { applied, newest });
        }
        let (frozen, file) = (self.frozen.clone(), self.file.clone());
        Ok(Base { applied, frozen, file, generation: self.generation })
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // A panic in the core ends the process.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
