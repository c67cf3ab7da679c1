//! Replaces the store's file by a fresh copy, because free pages and branch keys keep the bytes of deleted rows.
//!
//! ```text
//!   store/rows.redb ── step by step, in the order of the keys ──▶ store/new.redb ── last step ──▶ store/rows.redb
//! ```
//!
//! Flushes run between the steps, and repeat their writes in the part that is copied already. So a flush waits for
//! one step at most, and reads never wait. A copy that fails or is interrupted starts again.

use std::sync::Arc;

use bytes::Bytes;
use tidings_log::page_file::{STORE_DIR, STORE_PATH};
use tidings_log::small_file;
use tidings_types::store::successor;

use crate::direction::Direction;
use crate::error::StoreError;
use crate::files::{Files, FreshCopy, INCOMING_PATH, NEW_PATH};
use crate::key;
use crate::row_file::RowFile;
use crate::store::Store;
use crate::view::{PageLimits, View};
use crate::write_batch::WriteBatch;

/// The rows and the bytes that one step copies.
const STEP_LIMITS: PageLimits = if cfg!(test) {
    PageLimits { n_rows_max: 16, bytes_max: 1 << 10 }
} else {
    PageLimits { n_rows_max: 16_384, bytes_max: 4 << 20 }
};

impl Store {
    /// Takes a step towards files without the rows whose deletion was flushed before the first step. Returns
    /// whether that is reached, durably. The call blocks on the disk.
    ///
    /// # Errors
    /// If the disk has no room for a copy, or the rows cannot be copied. They are unchanged then.
    pub fn rewrite(&self) -> Result<bool, StoreError> {
        let mut files = self.files();
        let copy = files.copy.take();
        if copy.is_none() {
            self.remove_leftovers(&mut files)?;
        }
        let Some(file) = self.layers().file.clone() else { return Ok(true) };
        let copy = self.extend(&files, &file, copy).inspect_err(|_| {
            // Other writes may be waiting for this disk space. If the file stays, the next attempt removes it.
            let _ = small_file::remove(files.reader.disk(), NEW_PATH);
        })?;
        if copy.end != key::END {
            files.copy = Some(copy);
            return Ok(false);
        }
        files.rename_into_place(NEW_PATH)?;
        self.layers().file = Some(Arc::new(copy.file));
        // Closing the old file frees its blocks, for which no flush should wait.
        drop(files);
        Ok(true)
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

    /// Adds the next rows of the file to its copy.
    fn extend(
        &self,
        files: &Files,
        file: &RowFile,
        copy: Option<FreshCopy>,
    ) -> Result<FreshCopy, StoreError> {
        let start = copy.as_ref().map_or_else(Bytes::new, |copy| copy.end.clone());
        let read = View { batches: &[], file: Some(file) }.scan(
            start..key::END,
            Direction::Forward,
            STEP_LIMITS,
        );
        let (page, _) = read.inspect_err(|_| self.reopen(files, file))?;
        let last = page.rows.last().filter(|_| page.has_more);
        let end = last.map_or(key::END, |(key, _)| successor(key));
        let rows: WriteBatch = page.rows.into_iter().collect();
        let written = match copy {
            Some(copy) => {
                // Pages may be half empty.
                check_room(files, 2 * rows.n_bytes() as u64)?;
                copy.file.write(&rows, file.coverage)?
            }
            None => {
                let file_bytes = files.reader.disk().open(STORE_PATH)?.len_bytes()?;
                check_room(files, file_bytes.saturating_sub(file.unused_bytes))?;
                files.create(NEW_PATH, &rows, file.coverage)?
            }
        };
        Ok(FreshCopy { file: written, end })
    }
}

/// Checks that the disk has room for a copy, which leaves its reserve alone.
fn check_room(files: &Files, needed: u64) -> Result<(), StoreError> {
    files.reader.measure_space();
    let spare = files.reader.spare_bytes().min(files.reader.disk().free_bytes()?);
    if spare < needed { Err(StoreError::NoRoomForCopy { needed, spare }) } else { Ok(()) }
}
