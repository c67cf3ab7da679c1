//! Copies of a whole store, page by page: for a snapshot, a backup or a recovery.
//!
//! ```text
//!   leader: export ─▶ follower: store/incoming.redb ── last page ──▶ store/rows.redb
//! ```
//!
//! The pages need no common moment, so the exporting store keeps nothing between them. The incoming file
//! records the oldest and the newest of their moments: the log repeats the writes after the oldest one, and
//! reads wait for the newest one. Each page is a commit, so an import continues after a crash, and with
//! another leader.

use std::sync::Arc;

use bytes::Bytes;
use tidings_types::offset::{EntryId, LogIndex, Term};
use tidings_types::store::successor;

use crate::error::StoreError;
use crate::exported_page::ExportedPage;
use crate::files::INCOMING_PATH;
use crate::key;
use crate::layers::Buffer;
use crate::row_file::{Coverage, RowFile};
use crate::store::Store;
use crate::view::PageLimits;
use crate::write_batch::WriteBatch;

/// Limits the size of a page of small rows, and the time for which its export holds the lock.
const PAGE_ROWS_MAX: usize = 8192;

/// All of these calls block on the disk.
impl Store {
    /// The page at `start`. It ends after the row with which it exceeds `bytes_max`, or before a row that cannot be
    /// read.
    ///
    /// # Errors
    /// As [`Store::get`].
    pub fn export(&self, start: Bytes, bytes_max: usize) -> Result<ExportedPage, StoreError> {
        let limits =
            PageLimits { n_rows_max: PAGE_ROWS_MAX, bytes_max, ends_before_corruption: true };
        let (base, page) = self.scan_keys(start.clone()..key::END, limits)?;
        let rows = page.rows.into_iter().collect();
        Ok(ExportedPage {
            last_write: base.newest,
            applied: base.applied,
            start,
            rows,
            has_more: page.has_more,
        })
    }

    /// Takes a step towards a file that has the writes of all entries up to `needed`. Adds `page` if it is the
    /// next page. Returns the start of the page that must follow, or `None` once the store has such a file.
    ///
    /// # Errors
    /// If the page cannot be written. The rows of the store are unchanged then.
    pub fn import(
        &self,
        needed: LogIndex,
        page: Option<&ExportedPage>,
    ) -> Result<Option<Bytes>, StoreError> {
        let mut files = self.files();
        if self.flushed() >= needed {
            return Ok(None);
        }
        let incoming = files.take_incoming()?.filter(|it| it.coverage.complete >= needed);
        let last_key = incoming.as_ref().map(RowFile::last_key).transpose();
        let start = last_key.inspect_err(|error| files.import_failed(error))?.flatten();
        let start = start.map(|last| successor(&last)).unwrap_or_default();
        let Some(page) = page.filter(|it| it.start == start && it.last_write.index >= needed)
        else {
            files.incoming = incoming;
            return Ok(Some(start));
        };
        let own = Coverage { complete: page.last_write.index, newest: page.last_write };
        let written = match incoming {
            Some(file) => file.write(&page.rows, file.coverage.with(own)),
            None => files.create(INCOMING_PATH, &page.rows, own),
        };
        let file = written.inspect_err(|error| files.import_failed(error))?;
        if page.has_more {
            files.incoming = Some(file);
            return Ok(page.next());
        }
        if files.copy.is_some() {
            files.remove_copy();
        }
        files.rename_into_place(INCOMING_PATH)?;
        let replaced = self.layers().install(Arc::new(file));
        // Their memory is freed after the lock is released.
        drop(replaced);
        self.end_corruption(&files);
        Ok(None)
    }

    /// Writes a batch durably into the store of a new cluster, whose log starts after the entry `index`.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn load(&self, batch: WriteBatch, index: LogIndex) -> Result<(), StoreError> {
        let last = Some(EntryId { index, term: Term::ZERO });
        self.layers().frozen = Some(Arc::new(Buffer { batch, last, has_dropped_table: false }));
        self.flush()
    }
}
