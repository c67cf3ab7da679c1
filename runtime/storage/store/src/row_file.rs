//! The redb file with the flushed rows, and with the entries to which they belong.
//!
//! The file is never closed. Each commit saves the data for a quick repair, so every start takes the
//! same short way, and a store that is dropped late cannot write into the file of its successor.
//! Only after a crash during a compaction does a start read the whole file.

use std::iter;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::Bytes;
use redb::{ReadOnlyTable, ReadableDatabase, ReadableTable, TableDefinition};
use tidings_log::page_file::PAGE_BYTES;
use tidings_types::id::ClusterId;
use tidings_types::offset::{EntryId, LogIndex, Term};

use crate::backend::{Backend, TRANSACTION_BYTES_MAX};
use crate::error::{StoreError, failed};
use crate::write_batch::WriteBatch;

const ROWS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("rows");
/// The cluster, the numbers of [`Coverage`], and those of [`RowBytes`].
const HEAD: TableDefinition<'_, (), Head> = TableDefinition::new("head");
type Head = ([u8; 16], u64, u64, u64, u64, u64);

/// The entries whose writes a file has. The two indexes differ only after a snapshot or a repair, whose pages
/// were read at different times.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Coverage {
    /// The entry up to which no write is missing.
    pub(crate) complete: LogIndex,
    /// The newest entry from which a row can come.
    pub(crate) newest: EntryId,
}

impl Coverage {
    /// The coverage of a file that has pages with both coverages.
    pub(crate) fn with(self, other: Self) -> Self {
        Self { complete: self.complete.min(other.complete), newest: self.newest.max(other.newest) }
    }

    /// The coverage of a file that also has rows of this entry.
    pub(crate) fn including(self, entry: EntryId) -> Self {
        Self { newest: self.newest.max(entry), ..self }
    }
}

/// The sizes of keys and values, without the overhead of their pages.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RowBytes {
    /// The rows that the file has.
    pub(crate) live: u64,
    /// The deleted rows whose space no new rows have taken. A compaction frees at least about as much.
    pub(crate) unused: u64,
}

impl RowBytes {
    /// The disk space that a fresh copy takes at most. Pages may be half empty, and small rows have much overhead.
    pub(crate) const fn copy_bytes_max(self) -> u64 {
        4 * self.live + (1 << 20)
    }
}

/// The rows of a file as of one commit.
pub(crate) struct RowFile {
    rows: ReadOnlyTable<&'static [u8], &'static [u8]>,
    pub(crate) coverage: Coverage,
    pub(crate) bytes: RowBytes,
    database: Arc<Database>,
}

struct Database {
    redb: redb::Database,
    backend: Backend,
}

impl RowFile {
    /// Writes the first rows into an empty file.
    pub(crate) fn create(
        backend: &Backend,
        batch: &WriteBatch,
        coverage: Coverage,
    ) -> Result<Self, StoreError> {
        guarded(backend, || {
            Database::open(backend)?.commit(
                batch,
                Coverage::default(),
                coverage,
                RowBytes::default(),
            )
        })
    }

    pub(crate) fn open(backend: &Backend) -> Result<Self, StoreError> {
        guarded(backend, || {
            // redb would take the file for a new one.
            if redb::StorageBackend::len(backend)? == 0 {
                return Err(StoreError::Corrupted { why: "it is empty".to_owned() });
            }
            Database::open(backend)?.newest()
        })
    }

    /// Opens the file again: after a failed read or write, redb refuses all further calls.
    pub(crate) fn reopen(&self) -> Result<Self, StoreError> {
        let backend = &self.database.backend;
        backend.stop_writing();
        Self::open(&backend.reopen())
    }

    /// Moves the rows to the start of the file, and cuts off the rest. From then on, reads of this commit and of
    /// earlier commits fail unless the cache has their pages.
    pub(crate) fn compact(&self) -> Result<Self, StoreError> {
        self.database.backend.stop_using();
        let backend = self.database.backend.reopen();
        guarded(&backend, || {
            let mut database = Database::open(&backend)?;
            let unshared = Arc::get_mut(&mut database).expect("it was just opened");
            backend.defer_header(true);
            unshared.redb.compact().map_err(failed)?;
            backend.defer_header(false);
            let bytes = RowBytes { unused: 0, ..self.bytes };
            database.commit(&WriteBatch::default(), self.coverage, self.coverage, bytes)
        })
    }

    /// About the disk space that a fresh copy takes.
    pub(crate) fn used_bytes(&self) -> Result<u64, StoreError> {
        let file_bytes = redb::StorageBackend::len(&self.database.backend)?;
        Ok(file_bytes.saturating_sub(self.bytes.unused).min(self.bytes.copy_bytes_max()))
    }

    /// Whether a failure of the other commit has affected this commit too.
    pub(crate) fn has_failed_with(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.database, &other.database)
    }

    /// Commits a batch durably, and returns the rows after it. After a failure the file may have a part of the
    /// batch, and its coverage says so.
    pub(crate) fn write(&self, batch: &WriteBatch, coverage: Coverage) -> Result<Self, StoreError> {
        guarded(&self.database.backend, || {
            Arc::clone(&self.database).commit(batch, self.coverage, coverage, self.bytes)
        })
    }

    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Ok(self.rows.get(key).map_err(failed)?.map(|value| Bytes::copy_from_slice(value.value())))
    }

    pub(crate) fn last_key(&self) -> Result<Option<Bytes>, StoreError> {
        Ok(self.rows.last().map_err(failed)?.map(|(key, _)| Bytes::copy_from_slice(key.value())))
    }

    pub(crate) fn range(
        &self,
        keys: &Range<Bytes>,
    ) -> impl DoubleEndedIterator<Item = Result<(Bytes, Bytes), StoreError>> + use<> {
        let (rows, error) = match self.rows.range(&keys.start[..]..&keys.end[..]) {
            Ok(rows) => (Some(rows), None),
            Err(error) => (None, Some(Err(error))),
        };
        rows.into_iter().flatten().chain(error).map(|row| {
            let (key, value) = row.map_err(failed)?;
            Ok((Bytes::copy_from_slice(key.value()), Bytes::copy_from_slice(value.value())))
        })
    }
}

impl Database {
    fn open(backend: &Backend) -> Result<Arc<Self>, StoreError> {
        let opened = redb::Builder::new()
            .set_cache_size(backend.cache_bytes())
            .create_with_backend(backend.clone());
        Ok(Arc::new(Self { redb: opened.map_err(failed)?, backend: backend.clone() }))
    }

    /// Commits a batch, in one transaction or several. A transaction ends as soon as its pages exceed half of the
    /// cache. redb would read all further pages back at the commit, to compute their checksums, and would write their
    /// branches twice. With a large cache, it ends when its pages may have reached [`TRANSACTION_BYTES_MAX`].
    fn commit(
        self: Arc<Self>,
        batch: &WriteBatch,
        before: Coverage,
        after: Coverage,
        mut bytes: RowBytes,
    ) -> Result<RowFile, StoreError> {
        let mut deleted = batch.deleted().iter().fuse();
        let mut rows = batch.rows().peekable();
        loop {
            let mut transaction = self.redb.begin_write().map_err(failed)?;
            transaction.set_quick_repair(true);
            let mut n_bytes = 0;
            let fitting = iter::from_fn(|| {
                let has_capacity =
                    n_bytes < TRANSACTION_BYTES_MAX && !self.backend.has_unwritten_pages();
                let (key, value) = rows.next_if(|_| has_capacity)?;
                // Each row may be the only changed row of its page.
                n_bytes += PAGE_BYTES as usize + value.as_ref().map_or(0, Bytes::len);
                Some((key, value))
            });
            bytes = write_rows(&transaction, &mut deleted, fitting, bytes).map_err(failed)?;
            let is_last = rows.peek().is_none();
            let coverage = if is_last { after } else { before.with(after) };
            write_head(&transaction, self.backend.cluster(), coverage, bytes).map_err(failed)?;
            transaction.commit().map_err(failed)?;
            if is_last {
                return self.newest();
            }
        }
    }

    fn newest(self: Arc<Self>) -> Result<RowFile, StoreError> {
        let transaction = self.redb.begin_read().map_err(failed)?;
        let head = transaction.open_table(HEAD).map_err(failed)?.get(()).map_err(failed)?;
        let (cluster, complete, newest, term, live, unused) =
            head.map(|it| it.value()).unwrap_or_default();
        let found = ClusterId::new(cluster);
        let expected = self.backend.cluster();
        if found != expected {
            return Err(StoreError::Foreign { found, expected });
        }
        let newest = EntryId { index: LogIndex::new(newest), term: Term::new(term) };
        let coverage = Coverage { complete: LogIndex::new(complete), newest };
        Ok(RowFile {
            rows: transaction.open_table(ROWS).map_err(failed)?,
            coverage,
            bytes: RowBytes { live, unused },
            database: self,
        })
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        self.backend.stop_writing();
    }
}

/// Writes deletions and rows in a transaction, and returns the new sizes.
fn write_rows<'a>(
    transaction: &redb::WriteTransaction,
    deleted: impl Iterator<Item = Range<&'a Bytes>>,
    changed: impl Iterator<Item = (&'a Bytes, &'a Option<Bytes>)>,
    before: RowBytes,
) -> Result<RowBytes, redb::Error> {
    let mut rows = transaction.open_table(ROWS)?;
    let mut added_bytes = 0;
    let mut removed_bytes = 0;
    for keys in deleted {
        rows.retain_in(&keys.start[..]..&keys.end[..], |key, value| {
            removed_bytes += key.len() + value.len();
            false
        })?;
    }
    for (key, value) in changed {
        let old = match value {
            Some(value) => rows.insert(&key[..], &value[..])?,
            None => rows.remove(&key[..])?,
        };
        added_bytes += value.as_ref().map_or(0, |value| key.len() + value.len());
        removed_bytes += old.map_or(0, |old| key.len() + old.value().len());
    }
    Ok(RowBytes {
        live: (before.live + added_bytes as u64).saturating_sub(removed_bytes as u64),
        unused: (before.unused + removed_bytes as u64).saturating_sub(added_bytes as u64),
    })
}

fn write_head(
    transaction: &redb::WriteTransaction,
    cluster: ClusterId,
    Coverage { complete, newest }: Coverage,
    RowBytes { live, unused }: RowBytes,
) -> Result<(), redb::Error> {
    let head = (cluster.get(), complete.get(), newest.index.get(), newest.term.get(), live, unused);
    transaction.open_table(HEAD)?.insert((), head)?;
    Ok(())
}

/// Runs calls of redb that may write. A failed sync takes precedence over their result. Parts of redb's header
/// have no checksum, and redb panics if they are corrupted.
fn guarded<T>(
    backend: &Backend,
    run: impl FnOnce() -> Result<T, StoreError>,
) -> Result<T, StoreError> {
    let result = catch_unwind(AssertUnwindSafe(run));
    if let Some(why) = backend.sync_error() {
        return Err(StoreError::SyncFailed { why: why.clone() });
    }
    result.unwrap_or_else(|_| Err(StoreError::Corrupted { why: "redb has panicked".to_owned() }))
}
