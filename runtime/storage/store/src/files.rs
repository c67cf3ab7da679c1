//! The files of the store in the data directory.
//!
//! A file gets the name of the store's file only after its first commit is durable. So a file with that name
//! that cannot be opened is corrupted, and never unfinished.

use std::io;

use bytes::Bytes;
use tidings_log::page_file::{PageFile, STORE_DIR, STORE_PATH};
use tidings_log::{Reader, small_file};
use tidings_types::offset::LogIndex;

use crate::backend::Backend;
use crate::direction::Direction;
use crate::error::StoreError;
use crate::row_file::{Coverage, RowFile};
use crate::write_batch::WriteBatch;

/// The file of the first flush, or a fresh copy of the store's file.
pub(crate) const NEW_PATH: &str = "store/new.redb";
/// The file that receives the rows of a snapshot.
pub(crate) const INCOMING_PATH: &str = "store/incoming.redb";

/// The right to open and to write the files.
pub(crate) struct Files {
    /// The log of the same node, for its disk and for its list of corruption.
    pub(crate) reader: Reader,
    /// The memory for the pages of each open file. The kernel caches the files too.
    cache_bytes: usize,
    /// The file at [`INCOMING_PATH`], if it is open.
    pub(crate) incoming: Option<RowFile>,
    /// The file at [`NEW_PATH`], while the store's file is being rewritten or repaired.
    pub(crate) copy: Option<FreshCopy>,
    /// Whether `copy` was begun only to shrink the file. It may have the bytes of rows that were deleted since.
    pub(crate) is_shrinking: bool,
}

/// A file with the same rows as the store's file, as far as their keys are below `end`.
pub(crate) struct FreshCopy {
    pub(crate) file: RowFile,
    pub(crate) end: Bytes,
}

impl FreshCopy {
    /// Repeats a commit of the store's file. `None` if that fails, and the copy must start again.
    pub(crate) fn follow(self, batch: &WriteBatch, coverage: Coverage) -> Option<Self> {
        let keys = Bytes::new()..self.end.clone();
        let (copied, _) = batch.excerpt(&keys, Direction::Forward, usize::MAX, usize::MAX);
        // The rows that a repair has got from a peer can be newer than all rows of the store's file.
        let coverage = coverage.including(self.file.coverage.newest);
        Some(Self { file: self.file.write(&copied, coverage).ok()?, end: self.end })
    }
}

impl Files {
    pub(crate) const fn new(reader: Reader, cache_bytes: usize) -> Self {
        Self { reader, cache_bytes, incoming: None, copy: None, is_shrinking: false }
    }

    fn backend_of(&self, pages: PageFile) -> Backend {
        Backend::new(pages, self.reader.clone(), self.cache_bytes)
    }

    /// Opens a file for redb; `None` if it does not exist.
    pub(crate) fn backend(&self, path: &str) -> Result<Option<Backend>, StoreError> {
        match self.reader.disk().open(path) {
            Ok(file) => Ok(Some(self.backend_of(PageFile::new(file)))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    pub(crate) fn open(&self, path: &str) -> Result<Option<RowFile>, StoreError> {
        let Some(backend) = self.backend(path)? else { return Ok(None) };
        // The last process may have ended between a rename and this sync.
        self.reader.disk().sync_dir(STORE_DIR)?;
        RowFile::open(&backend).map(Some)
    }

    /// Opens the store's file with a cache of its own, and without changing it.
    pub(crate) fn open_read_only(&self) -> Result<Option<RowFile>, StoreError> {
        let backend = self.backend(STORE_PATH)?.inspect(Backend::stop_writing);
        backend.as_ref().map(RowFile::open).transpose()
    }

    pub(crate) fn create(
        &self,
        path: &str,
        batch: &WriteBatch,
        coverage: Coverage,
    ) -> Result<RowFile, StoreError> {
        let disk = self.reader.disk();
        disk.make_dir(STORE_DIR)?;
        let pages = PageFile::new(disk.create(path)?);
        disk.sync_dir(STORE_DIR)?;
        RowFile::create(&self.backend_of(pages), batch, coverage)
    }

    /// Takes the copy, unless it has missed a flush: a commit can reach the store's file and still report a failure.
    pub(crate) fn take_copy(&mut self, of: Coverage) -> Option<FreshCopy> {
        self.copy.take().filter(|copy| copy.file.coverage.complete == of.complete)
    }

    pub(crate) fn rename_into_place(&self, path: &str) -> Result<(), StoreError> {
        let disk = self.reader.disk();
        disk.rename(path, STORE_PATH)?;
        disk.sync_dir(STORE_DIR).map_err(|error| StoreError::SyncFailed { why: error.to_string() })
    }

    /// The incoming file, unless it is missing, unfinished or corrupted.
    pub(crate) fn take_incoming(&mut self) -> Result<Option<RowFile>, StoreError> {
        if let Some(file) = self.incoming.take() {
            return Ok(Some(file));
        }
        match self.open(INCOMING_PATH).inspect_err(|error| self.import_failed(error)) {
            Err(error) if self.is_corruption(&error) => Ok(None),
            opened => opened,
        }
    }

    /// Removes the incoming file after corruption, so that the import starts again with its first page.
    pub(crate) fn import_failed(&self, error: &StoreError) {
        if self.is_corruption(error) {
            self.remove_incoming();
        }
    }

    /// Whether a file cannot be used any more. Only the log knows whether a failed call was the read of a bad sector.
    fn is_corruption(&self, error: &StoreError) -> bool {
        match error {
            StoreError::Corrupted { .. } | StoreError::Foreign { .. } => true,
            StoreError::Io { .. } => self.reader.is_store_corrupted(),
            _ => false,
        }
    }

    /// Removes the rest of an import that the store's own file has overtaken.
    pub(crate) fn flushed(&mut self, index: LogIndex) {
        if self.incoming.take_if(|file| file.coverage.complete <= index).is_some() {
            self.remove_incoming();
        }
    }

    pub(crate) fn remove_copy(&mut self) {
        self.copy = None;
        // If the file stays, the next copy removes it.
        let _ = small_file::remove(self.reader.disk(), NEW_PATH);
    }

    fn remove_incoming(&self) {
        // If the file stays, the next start finds it again.
        let _ = small_file::remove(self.reader.disk(), INCOMING_PATH);
    }
}
