//! Replaces the store's file by a fresh copy.
//!
//! A wipe needs that, because free pages and branch keys keep the bytes of deleted rows. A file that is mostly empty gives
//! its disk space back in the same way.
//!
//! ```text
//!   store/rows.redb ── step by step, in the order of the keys ──▶ store/new.redb ── last step ──▶ store/rows.redb
//! ```
//!
//! Flushes run between the steps, and repeat their writes in the part that is copied already. So a flush waits for
//! one step at most, and reads never wait. A copy that fails or is interrupted starts again.

use std::mem;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::MutexGuard;
use tidings_log::page_file::STORE_DIR;
use tidings_log::small_file;
use tidings_types::offset::EntryId;
use tidings_types::store::successor;

use crate::direction::Direction;
use crate::error::StoreError;
use crate::files::{Files, FreshCopy, INCOMING_PATH, NEW_PATH};
use crate::key;
use crate::row_file::RowFile;
use crate::store::Store;
use crate::view::{Page, PageLimits, Scan, View};
use crate::write_batch::WriteBatch;

/// The rows and the bytes that one step copies.
pub(crate) const STEP_LIMITS: PageLimits = if cfg!(test) {
    PageLimits { n_rows_max: 16, bytes_max: 1 << 10, ends_before_corruption: true }
} else {
    PageLimits { n_rows_max: 16_384, bytes_max: 4 << 20, ends_before_corruption: true }
};

/// The deleted bytes from which a file shrinks.
const SHRINK_BYTES_MIN: u64 = if cfg!(test) { 2 << 20 } else { 16 << 20 };
/// How many times its live rows a file must have lost before it shrinks. So each deleted byte costs a fraction of a copy.
const SHRINK_FACTOR: u64 = 3;

/// The rows that one step adds to the copy.
pub(crate) struct Part {
    pub(crate) rows: WriteBatch,
    /// The key at which the next part starts.
    pub(crate) end: Bytes,
    /// The newest entry from which a row can come.
    pub(crate) newest: EntryId,
}

impl Store {
    /// Takes a step towards files without the rows whose deletion was flushed before the first step. Returns
    /// whether that is reached, durably. The call blocks on the disk.
    ///
    /// # Errors
    /// If the disk has no capacity for a copy, or the rows cannot be copied. They are unchanged then.
    pub fn rewrite(&self) -> Result<bool, StoreError> {
        let mut files = self.files();
        // The copy belongs to a repair then, and may be older than the deletions.
        self.layers().check_corruption()?;
        if mem::take(&mut files.is_shrinking) {
            files.remove_copy();
        }
        self.copy_part(files)
    }

    /// Whether a flush now would shrink the file, or might find that it is mostly empty.
    pub fn may_shrink(&self) -> bool {
        let layers = self.layers();
        let is_large = layers.file.as_ref().is_some_and(|it| it.bytes.live >= SHRINK_BYTES_MIN);
        let has_dropped_table = layers.buffer.has_dropped_table;
        drop(layers);
        is_large && has_dropped_table || self.should_shrink()
    }

    /// Whether the file is mostly empty, and the disk has space for a copy.
    fn should_shrink(&self) -> bool {
        let layers = self.layers();
        let intact = layers.file.as_ref().filter(|_| layers.corruption.is_none());
        let Some(bytes) = intact.map(|file| file.bytes) else { return false };
        drop(layers);
        bytes.unused >= SHRINK_BYTES_MIN.max(SHRINK_FACTOR * bytes.live)
            && bytes.copy_bytes_max() <= self.reader().spare_bytes()
    }

    /// Takes a step towards a smaller file if the file is mostly empty, unless a wipe is already copying it.
    ///
    /// # Errors
    /// Only if a sync has failed. After any other failure, the next flush begins a new copy.
    pub(crate) fn shrink(&self) -> Result<(), StoreError> {
        let mut files = self.files();
        if files.copy.is_some() && !files.is_shrinking {
            return Ok(());
        }
        if !self.should_shrink() {
            // New rows have taken the space, unless a repair has taken the copy over.
            if mem::take(&mut files.is_shrinking) && self.layers().corruption.is_none() {
                files.remove_copy();
            }
            return Ok(());
        }
        files.is_shrinking = true;
        match self.copy_part(files) {
            Err(error @ StoreError::SyncFailed { .. }) => Err(error),
            _ => Ok(()),
        }
    }

    /// Copies the next rows. Returns whether the copy has become the store's file.
    fn copy_part(&self, mut files: MutexGuard<'_, Files>) -> Result<bool, StoreError> {
        let start = self.resume_copy(&mut files)?;
        let Some(file) = self.layers().file.clone() else { return Ok(true) };
        let part = self.read_part(&files, &file, start).inspect_err(|_| files.remove_copy())?;
        let is_complete = self.extend_copy(&mut files, &part)?;
        // Closing the old file frees its blocks, for which no flush should wait.
        drop(files);
        Ok(is_complete)
    }

    /// The key at which the copy continues.
    pub(crate) fn resume_copy(&self, files: &mut Files) -> Result<Bytes, StoreError> {
        let coverage = self.layers().coverage();
        files.copy = files.take_copy(coverage);
        match &files.copy {
            Some(copy) => Ok(copy.end.clone()),
            None => self.remove_leftovers(files).map(|()| Bytes::new()),
        }
    }

    /// Removes an interrupted copy, and an interrupted import whose rows are older than the store's own rows.
    fn remove_leftovers(&self, files: &mut Files) -> Result<(), StoreError> {
        files.incoming = files.take_incoming()?.filter(|it| self.flushed() < it.coverage.complete);
        let disk = files.reader.disk();
        disk.make_dir(STORE_DIR)?;
        if files.incoming.is_none() {
            small_file::remove(disk, INCOMING_PATH)?;
        }
        small_file::remove(disk, NEW_PATH)?;
        Ok(disk.sync_dir(STORE_DIR)?)
    }

    /// The next rows of the file, as far as they can be read.
    pub(crate) fn read_part(
        &self,
        files: &Files,
        file: &RowFile,
        start: Bytes,
    ) -> Result<Part, StoreError> {
        let page = self.scan_file(files, file, start..key::END, Direction::Forward)?;
        let last = page.rows.last().filter(|_| page.has_more);
        let end = last.map_or(key::END, |(key, _)| successor(key));
        Ok(Part { rows: page.rows.into_iter().collect(), end, newest: file.coverage.newest })
    }

    /// The rows of one step, or the rows before the first corruption. It fails if corruption comes first.
    pub(crate) fn scan_file(
        &self,
        files: &Files,
        file: &RowFile,
        keys: Range<Bytes>,
        direction: Direction,
    ) -> Result<Page, StoreError> {
        let scanned = View { batches: &[], file: Some(file) }.scan(keys, direction, STEP_LIMITS);
        let Scan { page, error, .. } = scanned.inspect_err(|it| self.failed(files, file, it))?;
        error.inspect(|error| self.failed(files, file, error));
        Ok(page)
    }

    /// Adds a part to the copy. With the last part, the copy becomes the store's file. Returns whether it has.
    pub(crate) fn extend_copy(&self, files: &mut Files, part: &Part) -> Result<bool, StoreError> {
        // Other writes may be waiting for the disk space of a copy that has failed.
        let file = self.write_part(files, part).inspect_err(|_| files.remove_copy())?;
        if part.end != key::END {
            files.copy = Some(FreshCopy { file, end: part.end.clone() });
            return Ok(false);
        }
        files.rename_into_place(NEW_PATH)?;
        let mut layers = self.layers();
        layers.file = Some(Arc::new(file));
        layers.corruption = None;
        drop(layers);
        self.end_corruption(files);
        Ok(true)
    }

    fn write_part(&self, files: &mut Files, part: &Part) -> Result<RowFile, StoreError> {
        // Pages may be half empty.
        let part_bytes = 2 * part.rows.n_bytes() as u64;
        if let Some(FreshCopy { file, .. }) = files.copy.take() {
            check_capacity(files, part_bytes)?;
            return file.write(&part.rows, file.coverage.including(part.newest));
        }
        let original = self.layers().file.clone();
        check_capacity(files, original.map_or(Ok(part_bytes), |it| it.used_bytes())?)?;
        let coverage = self.layers().coverage();
        files.create(NEW_PATH, &part.rows, coverage.including(part.newest))
    }
}

/// Checks that the disk has capacity for a copy, which leaves its reserve alone.
pub(crate) fn check_capacity(files: &Files, needed: u64) -> Result<(), StoreError> {
    files.reader.measure_space();
    let spare = files.reader.spare_bytes().min(files.reader.disk().free_bytes()?);
    if spare < needed { Err(StoreError::NoCapacityForCopy { needed, spare }) } else { Ok(()) }
}
