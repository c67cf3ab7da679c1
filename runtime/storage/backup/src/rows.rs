//! Copies the rows of the store as of one state, although the node keeps nothing between requests.
//!
//! ```text
//!   first state ──── entries, applied here ────▶ the state of the backup
//!        page   page   page   page                 rows = the pages, and then the writes of these entries
//! ```
//!
//! Each page is from another moment. But writes replace whole rows, so the writes of all entries since the first
//! state bring every page to the same moment. The entries are fetched after each page, before a purge deletes them.

use std::mem;

use bytes::Bytes;
use tidings_replica::{EntriesExport, StateExport};
use tidings_state_machine::StateMachine;
use tidings_store::{ExportedPage, WriteBatch};
use tidings_types::effect::Effect;
use tidings_types::offset::LogIndex;

use crate::directory::BackupDirectory;
use crate::error::{BackupError, invalid};
use crate::manifest::{Manifest, RowsName};
use crate::source::Source;

/// The size up to which the writes of entries are collected for one file.
const CHANGES_BYTES: usize = if cfg!(test) { 2 << 10 } else { 16 << 20 };

/// The rows of a backup that is being made.
pub(crate) struct RowCopy<'a> {
    directory: &'a BackupDirectory,
    /// Whether files that exist are written again.
    is_full: bool,
    pages: Vec<RowsName>,
    /// The files that follow the pages.
    changes: Vec<RowsName>,
    unsaved: WriteBatch,
    /// The last entry that has written to the store, among the entries whose writes are copied.
    last_write: LogIndex,
    /// The state after these entries. `None` if the files are from an earlier backup, or of no use.
    state: Option<StateMachine>,
    /// The entry after which the pages were read.
    pub(crate) read_at: LogIndex,
    /// Bytes that were received from the cluster.
    pub(crate) copied_bytes: u64,
}

impl<'a> RowCopy<'a> {
    /// Starts with the rows of an earlier backup, if all its files exist.
    pub(crate) fn new(
        directory: &'a BackupDirectory,
        base: Option<&Manifest>,
        is_full: bool,
    ) -> Self {
        let base = base.filter(|it| !is_full && it.rows().all(|name| directory.has_rows(name)));
        Self {
            directory,
            is_full,
            pages: base.iter().flat_map(|it| it.rows()).collect(),
            changes: Vec::new(),
            unsaved: WriteBatch::default(),
            last_write: base.map(|it| it.last_write).unwrap_or_default(),
            state: None,
            read_at: base.map(|it| it.rows_read_at).unwrap_or_default(),
            copied_bytes: 0,
        }
    }

    /// The files, in the order in which a restore writes them to the store.
    pub(crate) fn files(&self) -> impl Iterator<Item = RowsName> {
        self.pages.iter().chain(&self.changes).copied()
    }

    /// Copies all rows again. `state` is the state of `export`, and [`RowCopy::update`] must follow with a later
    /// state. `on_page` is told how many bytes were received so far. Returns `false` if the node has purged
    /// entries that the copy needs.
    pub(crate) fn copy_pages<S: Source>(
        &mut self,
        source: &mut S,
        export: &StateExport,
        state: StateMachine,
        mut on_page: impl FnMut(u64),
    ) -> Result<bool, S::Error> {
        self.clear();
        self.read_at = state.applied();
        self.state = Some(state);
        self.last_write = export.last_write;
        let mut next = Some(Bytes::new());
        while let Some(start) = next {
            let bytes = source.rows(export.cluster, &start)?;
            self.copied_bytes += bytes.len() as u64;
            let page = ExportedPage::decode(bytes).map_err(invalid)?;
            if page.start != start || page.last_write.index < export.last_write {
                return Err(invalid("other rows than the requested ones").into());
            }
            self.pages.push(self.directory.write_rows(&page.rows, self.is_full)?);
            if !self.apply_entries(source, export, page.last_write.index)? {
                return Ok(false);
            }
            // The entries up to the next write will be needed too. If they are gone, there may be no such write.
            self.apply_entries(source, export, page.applied)?;
            on_page(self.copied_bytes);
            next = page.next();
        }
        Ok(true)
    }

    /// Brings the rows to the state of `export`. Returns `false` if that needs [`RowCopy::copy_pages`].
    pub(crate) fn update<S: Source>(
        &mut self,
        source: &mut S,
        export: &StateExport,
        state: &StateMachine,
    ) -> Result<bool, S::Error> {
        // Rows that were deleted while an earlier backup ran are still in its files, and may have been erased.
        let is_inherited = self.state.is_none();
        let may_have_erased_rows =
            self.read_at < self.last_write.min(state.erasures().last_erased_entry());
        if !export.continues || is_inherited && may_have_erased_rows {
            self.clear();
        }
        if self.last_write != export.last_write {
            let is_applied = self.apply_entries(source, export, state.applied())?;
            if !is_applied || self.state.as_ref().is_none_or(|it| it.digest() != state.digest()) {
                return Ok(false);
            }
        }
        self.state = Some(state.clone());
        self.save_changes()?;
        Ok(true)
    }

    /// Forgets all copied rows. An empty store needs no file.
    pub(crate) fn clear(&mut self) {
        self.pages = Vec::new();
        self.changes = Vec::new();
        self.unsaved = WriteBatch::default();
        self.last_write = LogIndex::ZERO;
        self.state = None;
    }

    /// Collects the writes of the entries up to `last`. Returns `false` if the node no longer has these entries.
    fn apply_entries<S: Source>(
        &mut self,
        source: &mut S,
        export: &StateExport,
        last: LogIndex,
    ) -> Result<bool, S::Error> {
        let mut effects = Vec::new();
        while let Some(state) = self.state.as_mut().filter(|it| it.applied() < last) {
            let bytes = source.entries(export.cluster, state.applied().next()..=last)?;
            self.copied_bytes += bytes.len() as u64;
            let EntriesExport(entries) = EntriesExport::decode(bytes).map_err(invalid)?;
            if entries.is_empty() {
                return Ok(false);
            }
            for data in entries {
                state.apply(state.applied().next(), &data, &mut effects).map_err(invalid)?;
                for effect in effects.drain(..) {
                    if let Effect::Write(write) = effect {
                        self.unsaved.push(&write);
                        self.last_write = state.applied();
                    }
                }
            }
            if self.unsaved.n_bytes() >= CHANGES_BYTES {
                self.save_changes()?;
            }
        }
        Ok(true)
    }

    fn save_changes(&mut self) -> Result<(), BackupError> {
        if self.unsaved.n_bytes() > 0 {
            let batch = mem::take(&mut self.unsaved);
            self.changes.push(self.directory.write_rows(&batch, self.is_full)?);
        }
        Ok(())
    }
}
