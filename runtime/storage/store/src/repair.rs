//! Replaces a damaged or lost file by a fresh copy, which takes each row from any store that can read it.
//!
//! ```text
//!   store/rows.redb ── the rows that can be read ──┬──▶ store/new.redb ── last step ──▶ store/rows.redb
//!   a peer's export ── the other rows ─────────────┘
//! ```
//!
//! It is the copy of a [rewrite](crate::rewrite), so flushes go on unless they meet the damage. The damaged file stays
//! until its copy is durable, and peers can have its other rows meanwhile. After a crash the repair starts again.
//!
//! A page of a peer must have all writes that this store has flushed. The buffers have all later writes, and repeat
//! them over the page. So a page can neither lack a write nor bring a deleted row back. It may be ahead of this replica
//! by any distance: reads then wait for its last write, as after a snapshot.

use bytes::Bytes;
use tidings_types::offset::{EntryId, LogIndex};
use tidings_types::store::KeyRange;

use crate::direction::Direction;
use crate::error::StoreError;
use crate::exported_page::ExportedPage;
use crate::files::Files;
use crate::key::{self, TableKey};
use crate::rewrite::{Part, check_room};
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

impl MissingRows {
    /// The last row before the missing rows; `None` if they start with the first table.
    pub fn after(&self) -> Option<TableKey> {
        // A page starts at the successor of the last key, which has one more byte.
        TableKey::parse(&self.start.slice(..self.start.len().saturating_sub(1)))
    }
}

impl Store {
    /// Whether the file is damaged or lost, as far as is known. Does not block.
    pub fn needs_repair(&self) -> bool {
        let is_known = self.layers().damage.is_some();
        is_known || self.reader().is_store_damaged()
    }

    /// Why no flushed row can be read, if the start has found no usable file. Does not block.
    pub fn lost_file(&self) -> Option<StoreError> {
        let layers = self.layers();
        layers.check_damage().err().filter(|_| layers.is_file_lost())
    }

    /// Takes a step towards an intact file. It uses `page` if that is the next page and new enough, and otherwise its
    /// own file. The call blocks on the disk.
    ///
    /// # Errors
    /// If the disk has no room for a copy, or the copy cannot be written. The next step starts again then.
    pub fn repair(&self, page: Option<ExportedPage>) -> Result<RepairStep, StoreError> {
        let mut files = self.files();
        // Only the log knows of a bad sector, and of damage that an earlier process has found.
        let known = self.layers().damage.clone();
        let Some(why) = known.or_else(|| self.reader().recheck_store()) else {
            return Ok(RepairStep::Intact);
        };
        self.note_damage(why);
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
        let Some(part) = part else {
            // The wait can be long, and other writes may need the disk space of the copy.
            check_room(&files, 1).inspect_err(|_| files.remove_copy())?;
            let before = self.row_after_damage(&files, &start);
            return Ok(RepairStep::Needs(MissingRows { start, before }));
        };
        let is_complete = self.extend_copy(&mut files, &part)?;
        // Closing the old file frees its blocks, for which no flush should wait.
        drop(files);
        Ok(if is_complete { RepairStep::Replaced } else { RepairStep::Copied })
    }

    /// A readable row after the damage at `start`. It scans backward from keys that are further and further away, so the
    /// row is the first one unless many rows lie in between.
    fn row_after_damage(&self, files: &Files, start: &Bytes) -> Option<TableKey> {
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
