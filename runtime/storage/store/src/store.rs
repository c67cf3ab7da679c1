//! The store: takes the writes of the applier, flushes them, and checks its file.
//!
//! The applier and the readers share one lock, which nobody holds during I/O.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};
use tidings_log::Reader;
use tidings_log::page_file::STORE_PATH;
use tidings_types::limits::STORE_CACHE_BYTES;
use tidings_types::offset::{EntryId, LogIndex};
use tidings_types::store::{KeyRange, StoreWrite, successor};

use crate::error::StoreError;
use crate::files::{Files, NEW_PATH};
use crate::key;
use crate::layers::{Buffer, Layers};
use crate::row_file::{Coverage, RowFile};
use crate::write_batch::WriteBatch;

/// The memory for pages, unless the caller chooses it.
const CACHE_BYTES: usize = if cfg!(test) { 512 << 10 } else { STORE_CACHE_BYTES };
/// The unused bytes below which a file is never compacted.
const COMPACTION_BYTES_MIN: u64 = if cfg!(test) { 64 << 10 } else { 1 << 20 };
/// The disk space that one transaction may take, however little is free.
const STEP_BYTES_MIN: u64 = 1 << 20;
/// The bytes of the disk that new rows leave to deletions and to the next start.
const LAST_FREE_BYTES: u64 = if cfg!(test) { 32 << 10 } else { 3 << 20 };

const MISSING: &str = "it is missing";
const OLD_COPY: &str = "it is an old copy";

/// The tables of one replica. Clones share them.
#[derive(Clone)]
pub struct Store {
    shared: Arc<Shared>,
    /// See [`Store::memory_only`].
    pub(crate) is_memory_only: bool,
}

struct Shared {
    layers: Mutex<Layers>,
    /// The files. Their lock is held during I/O, and taken before `layers`.
    files: Mutex<Files>,
    /// The lock that keeps the pages in their places. Reads share it, and a compaction holds it alone. Taken before
    /// `files`.
    pages: RwLock<()>,
    reader: Reader,
}

/// Opening, flushing and scrubbing block on the disk. The other calls do not.
impl Store {
    /// Opens the store in the directory of this log. The directory gets a file only when rows are flushed.
    ///
    /// # Errors
    /// If the file is corrupted, or cannot be read or written.
    pub fn open(reader: Reader) -> Result<Self, StoreError> {
        let store = Self::open_for_replica(reader, CACHE_BYTES, LogIndex::ZERO)?;
        store.layers().check_corruption()?;
        Ok(store)
    }

    /// Opens a store whose file must have the writes up to the entry `needed`, because the replay starts after it. If
    /// the file is missing, older or cannot be opened, the store [needs a repair](Store::needs_repair). Until then it
    /// takes writes, and refuses reads and flushes.
    ///
    /// The memory for the pages of the file is taken only as pages are used.
    ///
    /// # Errors
    /// If the file belongs to another cluster, or a call of the disk fails without a sign of corruption.
    pub fn open_for_replica(
        reader: Reader,
        cache_bytes: usize,
        needed: LogIndex,
    ) -> Result<Self, StoreError> {
        let mut files = Files::new(reader, cache_bytes);
        files.incoming = files.take_incoming()?;
        let why = match files.open(STORE_PATH) {
            Ok(None) if needed > LogIndex::ZERO => MISSING.to_owned(),
            Ok(Some(file)) if file.coverage.complete < needed => OLD_COPY.to_owned(),
            Ok(file) => return Ok(Self::new(file, files)),
            Err(StoreError::Corrupted { why }) => why,
            Err(StoreError::Io { why }) if files.reader.recheck_store().is_some() => why,
            Err(error) => return Err(error),
        };
        let store = Self::new(None, files);
        store.layers().lost_through = needed;
        store.note_corruption(why);
        Ok(store)
    }

    /// Opens the store of a stopped node without changing its directory. It must not be flushed.
    ///
    /// # Errors
    /// If the file is corrupted or cannot be read.
    pub fn open_read_only(reader: Reader) -> Result<Self, StoreError> {
        let files = Files::new(reader, CACHE_BYTES);
        Ok(Self::new(files.open_read_only()?, files))
    }

    fn new(file: Option<RowFile>, files: Files) -> Self {
        let layers = Layers { file: file.map(Arc::new), ..Layers::default() };
        let reader = files.reader.clone();
        let pages = RwLock::default();
        let shared = Shared { layers: Mutex::new(layers), files: Mutex::new(files), pages, reader };
        Self { shared: Arc::new(shared), is_memory_only: false }
    }

    /// Takes the writes of the next applied entry, unless the file has them already.
    pub fn apply<'a>(&self, entry: EntryId, writes: impl IntoIterator<Item = &'a StoreWrite>) {
        let mut layers = self.layers();
        layers.applied = entry.index;
        if entry.index > layers.coverage().complete {
            let writes: Vec<_> = writes.into_iter().collect();
            layers.buffer.batch.prefetch(&writes);
            for write in writes {
                layers.buffer.batch.push(write);
                layers.buffer.last = Some(entry);
                layers.buffer.has_dropped_table |=
                    matches!(write, StoreWrite::DeleteRange { keys, .. } if *keys == KeyRange::ALL);
            }
        }
    }

    /// Index and term of the entry from which the newest row comes. Reads fail until that entry is applied.
    pub fn newest(&self) -> EntryId {
        self.layers().newest()
    }

    /// The entry up to which all writes are durable.
    pub fn flushed(&self) -> LogIndex {
        self.layers().coverage().complete
    }

    /// The memory of the writes that are not flushed yet.
    pub fn buffer_bytes(&self) -> usize {
        let layers = self.layers();
        layers.buffer.batch.n_bytes() + layers.frozen.as_ref().map_or(0, |it| it.batch.n_bytes())
    }

    /// The bytes of the file that the flush of the frozen buffer can write at most.
    pub fn flush_bytes_max(&self) -> u64 {
        self.layers().frozen.as_ref().map_or(0, |it| it.batch.disk_bytes_max())
    }

    /// Whether the next flush compacts the file. That stops all reads for a while, so it is done only if it adds at
    /// least half to the spare space of the disk. Otherwise new rows reuse the space of deleted rows.
    pub fn needs_compaction(&self) -> bool {
        let layers = self.layers();
        let intact = layers.file.as_ref().filter(|_| layers.corruption.is_none());
        let unused_bytes = intact.map_or(0, |file| file.bytes.unused);
        drop(layers);
        unused_bytes >= COMPACTION_BYTES_MIN.max(self.shared.reader.spare_bytes() / 2)
    }

    /// Sets the writes so far aside for the next flush. They join the writes of a flush that has failed, because
    /// they may delete the rows that did not fit. No flush may be running.
    pub fn freeze(&self) {
        let mut layers = self.layers();
        let buffer = std::mem::take(&mut layers.buffer);
        layers.generation += 1;
        match layers.frozen.as_mut().map(Arc::make_mut) {
            Some(frozen) => {
                frozen.batch.append(buffer.batch);
                frozen.last = buffer.last.or(frozen.last);
            }
            None => layers.frozen = Some(Arc::new(buffer)),
        }
    }

    /// Writes the frozen buffer to the file durably, and compacts the file if the disk needs its space. If the file is
    /// mostly empty, it also takes one step towards a smaller file.
    ///
    /// # Errors
    /// No write is lost, and the call can be repeated, except after [`StoreError::SyncFailed`].
    pub fn flush(&self) -> Result<(), StoreError> {
        let written = self.write_frozen();
        // The reserve for these rows ends with their buffer.
        self.shared.reader.measure_space();
        if written.is_ok() {
            self.layers().frozen = None;
        }
        // Their memory is freed after the lock is released.
        let written = written.map(drop);
        // If only the deletions were written, this makes room for the other rows.
        if matches!(written, Ok(()) | Err(StoreError::Io { .. })) && self.needs_compaction() {
            self.compact()?;
        }
        if written.is_ok() {
            self.shrink()?;
        }
        written
    }

    /// Writes the frozen buffer to the file, and returns that buffer. A transaction copies each page that it changes.
    /// So if space is short, there are several transactions, of which the later ones reuse the pages that the earlier
    /// ones have freed.
    fn write_frozen(&self) -> Result<Option<Arc<Buffer>>, StoreError> {
        let mut files = self.files();
        let (frozen, before) = {
            let layers = self.layers();
            (layers.frozen.clone(), layers.coverage())
        };
        let Some(Buffer { batch, last: Some(last), .. }) = frozen.as_deref() else {
            return Ok(frozen);
        };
        let after = Coverage { complete: last.index, newest: before.newest.max(*last) };
        let free_bytes = self.shared.reader.disk().free_bytes()?;
        let step_bytes = STEP_BYTES_MIN.max(free_bytes / 4);
        if batch.disk_bytes_max() <= step_bytes && free_bytes >= LAST_FREE_BYTES {
            self.commit(&mut files, batch, after)?;
        } else {
            for part in batch.split(step_bytes).into_iter().filter(|it| it.n_bytes() > 0) {
                let has_new_rows = part.rows().any(|(_, value)| value.is_some());
                if has_new_rows && self.shared.reader.disk().free_bytes()? < LAST_FREE_BYTES {
                    return Err(StoreError::Io { why: "the disk is full".to_owned() });
                }
                self.commit(&mut files, &part, Coverage { complete: before.complete, ..after })?;
            }
            self.commit(&mut files, &WriteBatch::default(), after)?;
        }
        files.flushed(after.complete);
        Ok(frozen)
    }

    fn commit(
        &self,
        files: &mut Files,
        batch: &WriteBatch,
        coverage: Coverage,
    ) -> Result<(), StoreError> {
        let before = self.layers().file.clone();
        let written = match &before {
            Some(file) => {
                file.write(batch, coverage).inspect_err(|error| self.failed(files, file, error))?
            }
            None => {
                self.layers().check_corruption()?;
                let file = files.create(NEW_PATH, batch, coverage)?;
                files.rename_into_place(NEW_PATH)?;
                file
            }
        };
        self.layers().file = Some(Arc::new(written));
        let copy = before.and_then(|before| files.take_copy(before.coverage));
        files.copy = copy.and_then(|copy| copy.follow(batch, coverage));
        Ok(())
    }

    fn compact(&self) -> Result<(), StoreError> {
        let _no_reads = self.shared.pages.write();
        let files = self.files();
        let Some(file) = self.layers().file.clone() else { return Ok(()) };
        let compacted = file.compact().inspect_err(|error| self.failed(&files, &file, error))?;
        self.layers().file = Some(Arc::new(compacted));
        Ok(())
    }

    /// Checks that the file in the directory is the file that this store has open.
    ///
    /// # Errors
    /// If it was deleted or replaced. The log remembers that like its own corruption, until a later check succeeds.
    pub fn check_file(&self) -> Result<(), StoreError> {
        self.open_again(&self.files()).map(drop)
    }

    fn open_again(&self, files: &Files) -> Result<Option<RowFile>, StoreError> {
        self.layers().check_corruption()?;
        let own = self.layers().file.as_ref().map(|file| file.coverage.complete);
        let corrupted = |why: &str| Err(StoreError::Corrupted { why: why.to_owned() });
        let opened = files.open_read_only().and_then(|found| match &found {
            None if own.is_some() => corrupted(MISSING),
            Some(found) if Some(found.coverage.complete) < own => corrupted(OLD_COPY),
            _ => Ok(found),
        });
        match &opened {
            Ok(_) => self.shared.reader.report_store_file(None),
            Err(StoreError::Corrupted { why }) => {
                self.shared.reader.report_store_file(Some(why.clone()))
            }
            Err(StoreError::Foreign { found, .. }) => {
                self.shared
                    .reader
                    .report_store_file(Some(format!("it belongs to cluster {found}")));
            }
            Err(_) => {}
        }
        opened
    }

    /// Reads about `n_bytes` of the file's rows past all caches, only to find corruption. A pass starts at the empty
    /// key. Returns the key at which it continues.
    ///
    /// # Errors
    /// If the file is corrupted or cannot be read. The log remembers a corrupted page like its own corruption.
    pub fn scrub(&self, start: Bytes, n_bytes: usize) -> Result<Option<Bytes>, StoreError> {
        let files = self.files();
        if start.is_empty() {
            files.backend(STORE_PATH)?.inspect(|backend| backend.drop_cache());
        }
        let Some(file) = self.open_again(&files)? else { return Ok(None) };
        let mut n_read = 0;
        for row in file.range(&(start..key::END)) {
            let (key, value) = row.inspect_err(|error| self.note_if_corruption(error))?;
            n_read += key.len() + value.len();
            if n_read >= n_bytes {
                return Ok(Some(successor(&key)));
            }
        }
        Ok(None)
    }

    /// Opens a file again that has failed, unless that was done before. If it cannot be opened, the next
    /// read or flush fails too, and tries again.
    pub(crate) fn failed(&self, _locked: &Files, failed: &RowFile, error: &StoreError) {
        let current = self.layers().file.clone().filter(|it| it.has_failed_with(failed));
        let Some(current) = current else { return };
        self.note_if_corruption(error);
        match current.reopen() {
            // The byte of the header that names the last commit has no checksum.
            Ok(file) if file.coverage.complete < current.coverage.complete => {
                self.note_corruption(OLD_COPY.to_owned());
            }
            Ok(file) => self.layers().file = Some(Arc::new(file)),
            Err(error) => self.note_if_corruption(&error),
        }
    }

    fn note_if_corruption(&self, error: &StoreError) {
        if let StoreError::Corrupted { why } = error {
            self.note_corruption(why.clone());
        }
    }

    /// Records that the file must be replaced. The log shows the first reason as corruption until then.
    pub(crate) fn note_corruption(&self, why: String) {
        let first = self.layers().corruption.get_or_insert(why).clone();
        self.shared.reader.report_store_file(Some(first));
    }

    /// Tells the log that the file was replaced.
    pub(crate) fn end_corruption(&self, _locked: &Files) {
        self.shared.reader.report_store_file(None);
        self.shared.reader.recheck_store();
    }

    pub(crate) fn reader(&self) -> &Reader {
        &self.shared.reader
    }

    /// Keeps the pages of the file in their places.
    pub(crate) fn pin_pages(&self) -> RwLockReadGuard<'_, ()> {
        self.shared.pages.read()
    }

    pub(crate) fn layers(&self) -> MutexGuard<'_, Layers> {
        self.shared.layers.lock()
    }

    pub(crate) fn files(&self) -> MutexGuard<'_, Files> {
        self.shared.files.lock()
    }
}
