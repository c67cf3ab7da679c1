//! Replaces a corrupted or lost file by a fresh copy, which takes each row from any store that can read it.
//!
//! ```text
//!   store/rows.redb ── the rows that can be read ──┬──▶ store/new.redb ── last step ──▶ store/rows.redb
//!   a peer's export ── the other rows ─────────────┘
//! ```
//!
//! It is the copy of a [rewrite](crate::rewrite), so flushes go on unless they meet the corruption. The corrupted file stays
//! until its copy is durable, and peers can have its other rows meanwhile. After a crash the repair starts again.
//!
//! A page of a peer must have all writes that this store has flushed. The buffers have all later writes, and repeat
//! them over the page. So a page can neither lack a write nor bring a deleted row back. It may be ahead of this replica
//! by any distance: reads then wait for its last write, as after a snapshot.
//!
//! Rows that were deleted since the last flush need no copy. So if no peer has them, deleting them ends the repair.

use bytes::Bytes;
use tidings_types::offset::{EntryId, LogIndex};
use tidings_types::store::{KeyRange, Table};

use crate::direction::Direction;
use crate::error::StoreError;
use crate::exported_page::ExportedPage;
use crate::files::Files;
use crate::key::{self, TableKey};
use crate::rewrite::{Part, check_capacity};
use crate::store::Store;
use crate::write_batch::WriteBatch;

/// The result of one step of a repair.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RepairStep {
    /// The file needs no repair: the reads that had failed succeed again, or a snapshot has replaced it.
    Intact,
    /// The copy has grown, and the next step can follow.
    Copied,
    /// The next rows must come from a peer.
    Needs(MissingRows),
    /// The copy has replaced the file, durably.
    Replaced,
}

/// Rows that a store cannot read in its own file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MissingRows {
    /// The start of the page that a peer must [export](Store::export).
    pub start: Bytes,
    /// A later row that can be read, if there is one.
    pub before: Option<TableKey>,
}

/// The tables that have rows after an applied entry. All other tables are empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UsedTables {
    pub applied: LogIndex,
    pub tables: Vec<Table>,
}

impl MissingRows {
    /// The last row before the missing rows, or the key at which deleted rows end; `None` if the missing rows start with
    /// the first table.
    pub fn after(&self) -> Option<TableKey> {
        // A page starts at the successor of the last key, which has one more byte.
        let is_successor = self.start.len() > key::PREFIX_BYTES && self.start.ends_with(&[0]);
        TableKey::parse(&self.start.slice(..self.start.len() - usize::from(is_successor)))
    }
}

impl Store {
    /// Whether the file is corrupted or lost, as far as is known. Does not block.
    pub fn needs_repair(&self) -> bool {
        let is_known = self.layers().corruption.is_some();
        is_known || self.reader().is_store_corrupted()
    }

    /// Why no flushed row can be read, if the start has found no usable file. Does not block.
    pub fn lost_file(&self) -> Option<StoreError> {
        let layers = self.layers();
        layers.check_corruption().err().filter(|_| layers.is_file_lost())
    }

    /// Takes a step towards an intact file. It uses `page` if that is the next page and new enough, and otherwise its
    /// own file. The call blocks on the disk.
    ///
    /// # Errors
    /// If the disk has no capacity for a copy, or the copy cannot be written. The next step starts again then.
    pub fn repair(&self, page: Option<ExportedPage>) -> Result<RepairStep, StoreError> {
        self.repair_step(page, None)
    }

    /// As [`Store::repair`], for rows that no peer has. It passes over unreadable rows if they are deleted by now.
    ///
    /// # Errors
    /// As [`Store::repair`].
    pub fn repair_without_copy(&self, used: &UsedTables) -> Result<RepairStep, StoreError> {
        self.repair_step(None, Some(used))
    }

    fn repair_step(
        &self,
        page: Option<ExportedPage>,
        used: Option<&UsedTables>,
    ) -> Result<RepairStep, StoreError> {
        let mut files = self.files();
        // Only the log knows of a bad sector, and of corruption that an earlier process has found.
        let known = self.layers().corruption.clone();
        let Some(why) = known.or_else(|| self.reader().recheck_store()) else {
            return Ok(RepairStep::Intact);
        };
        self.note_corruption(why);
        let start = self.resume_copy(&mut files)?;
        let flushed = self.flushed();
        let original = self.layers().file.clone();
        let page = page.filter(|page| page.start == start && page.applied >= flushed);
        let part = match (page, &original) {
            (Some(page), _) => {
                let end = page.next().unwrap_or(key::END);
                Some(Part { rows: page.rows, end, newest: page.last_write })
            }
            (None, Some(file)) => self.read_part(&files, file, start.clone()).ok(),
            // The buffers have all writes that there ever were.
            (None, None) if flushed == LogIndex::ZERO => Some(Part {
                rows: WriteBatch::default(),
                end: key::END,
                newest: EntryId::default(),
            }),
            (None, None) => None,
        };
        let Some(part) = part.or_else(|| self.deleted_part(&files, &start, used?)) else {
            // The wait can be long, and other writes may need the disk space of the copy.
            check_capacity(&files, 1).inspect_err(|_| files.remove_copy())?;
            let before = self.row_after_corruption(&files, &start);
            return Ok(RepairStep::Needs(MissingRows { start, before }));
        };
        let is_complete = self.extend_copy(&mut files, &part)?;
        // Closing the old file frees its blocks, for which no flush should wait.
        drop(files);
        Ok(if is_complete { RepairStep::Replaced } else { RepairStep::Copied })
    }

    /// The keys from `start` on that have no flushed row any more, as a part without rows. Like the page of a peer, it
    /// is ahead of the file. It ends at a readable row at the latest.
    fn deleted_part(&self, files: &Files, start: &Bytes, used: &UsedTables) -> Option<Part> {
        let readable = self.row_after_corruption(files, start);
        let readable = readable.map_or(key::END, |row| key::full(row.table, &row.key));
        let layers = self.layers();
        // The file may have rows of a table that is newer than the list.
        if layers.coverage().complete > used.applied {
            return None;
        }
        let nothing = WriteBatch::default();
        let frozen = layers.frozen.as_ref().map_or(&nothing, |it| &it.batch);
        let first_kept = |&table: &Table| {
            let all = key::range(table, &KeyRange::ALL);
            let keys = Some(all.start.max(start.clone())..all.end).filter(|it| !it.is_empty())?;
            let kept = frozen.deleted().gaps(keys, Direction::Forward);
            let mut kept =
                kept.flat_map(|it| layers.buffer.batch.deleted().gaps(it, Direction::Forward));
            kept.next().map(|keys| keys.start)
        };
        let end = used.tables.iter().filter_map(first_kept).fold(readable, Ord::min);
        (end > *start).then(|| Part { rows: WriteBatch::default(), end, newest: layers.newest() })
    }

    /// A readable row after the corruption at `start`. It scans backward from keys that are further and further away, so the
    /// row is the first one unless many rows lie in between.
    fn row_after_corruption(&self, files: &Files, start: &Bytes) -> Option<TableKey> {
        let prefix_lengths =
            std::iter::successors(Some(start.len()), |&n| (n > 0).then_some(n / 2));
        let ends = prefix_lengths.map(|n| KeyRange::with_prefix(start.slice(..n)).end);
        ends.map(|end| end.unwrap_or(key::END)).find_map(|end| {
            // Each failure opens the file again.
            let file = self.layers().file.clone()?;
            let page =
                self.scan_file(files, &file, start.clone()..end, Direction::Backward).ok()?;
            TableKey::parse(&page.rows.last()?.0)
        })
    }
}
