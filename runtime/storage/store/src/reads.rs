//! Reads of rows: by key, and by range.
//!
//! Under the lock, a read copies from the write buffer only the part that it needs.

use std::iter;
use std::ops::Range;

use bytes::Bytes;
use parking_lot::MutexGuard;
use tidings_types::id::GroupId;
use tidings_types::offset::LogIndex;
use tidings_types::store::{KeyRange, Table};

use crate::direction::Direction;
use crate::error::StoreError;
use crate::key::{self, MapKey};
use crate::layers::{Base, Layers};
use crate::store::Store;
use crate::view::{Page, PageLimits, Scan, View};
use crate::write_batch::WriteBatch;

/// The number of rows and tombstones of the write buffer that a scan first copies besides the rows that it wants.
const EXCERPT_SPARE_ROWS: usize = 128;
/// The number of rows that a scan without a limit on its rows first expects.
const EXCERPT_ROWS_MAX: usize = 1024;
/// The hashed states that a listing sorts at a time. That takes about a millisecond, and outruns any applier, which
/// gets the lock for one entry in between.
const SORT_PIECE_ROWS: usize = if cfg!(test) { 8 } else { 2_048 };

/// The result of a read. It has every write of the entries up to `applied`, and no write of a later entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Read<T> {
    pub applied: LogIndex,
    pub value: T,
}

/// Entries of a key, and the row that the key had at the same moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WithRow<T> {
    /// The encoded row; no bytes if the key has none.
    pub row: Bytes,
    pub entries: T,
}

/// These calls may block on the disk.
impl Store {
    /// The value of each key, in the order of `keys`.
    ///
    /// # Errors
    /// If the node is catching up, or the file is corrupted or cannot be read. Corruption never looks like a missing row.
    pub fn get(
        &self,
        table: Table,
        keys: &[Bytes],
    ) -> Result<Read<Vec<Option<Bytes>>>, StoreError> {
        self.get_keys(&key::all_full(table, keys))
    }

    /// The row of a key, and the value of each of these [store keys](tidings_types::layout::entries::store_key).
    ///
    /// # Errors
    /// As [`Store::get`].
    pub fn get_with_row(
        &self,
        group: GroupId,
        key: &Bytes,
        store_keys: &[Bytes],
    ) -> Result<Read<WithRow<Vec<Option<Bytes>>>>, StoreError> {
        let of_entries = store_keys.iter().map(|key| key::full(Table::Entries(group), key));
        let of_row = iter::once(key::full(Table::State(group), key));
        let keys: Vec<_> = of_entries.chain(of_row).map(MapKey::new).collect();
        let Read { applied, value: mut entries } = self.get_keys(&keys)?;
        let row = entries.pop().flatten().unwrap_or_default();
        Ok(Read { applied, value: WithRow { row, entries } })
    }

    fn get_keys(&self, keys: &[MapKey]) -> Result<Read<Vec<Option<Bytes>>>, StoreError> {
        if self.is_memory_only {
            return self.get_buffered(keys);
        }
        let _pinned = self.pin_pages();
        let (base, buffered) = {
            let layers = self.layers();
            (layers.base()?, layers.buffer.batch.get_all(keys))
        };
        let values = self.read(&base, None, |view| {
            let rows = keys.iter().zip(buffered);
            rows.map(|(key, buffered)| buffered.map_or_else(|| view.get(key), Ok)).collect()
        });
        Ok(Read { applied: base.applied, value: values? })
    }

    /// Looks keys up without the file.
    pub(crate) fn get_buffered(
        &self,
        keys: &[MapKey],
    ) -> Result<Read<Vec<Option<Bytes>>>, StoreError> {
        let layers = self.layers();
        let Base { applied, frozen, file, .. } = layers.base()?;
        let mut values = Vec::with_capacity(keys.len());
        for (key, buffered) in keys.iter().zip(layers.buffer.batch.get_all(keys)) {
            match buffered.or_else(|| frozen.as_ref()?.batch.get(key)) {
                Some(value) => values.push(value),
                None if file.is_none() => values.push(None),
                None => return Err(StoreError::WouldBlock),
            }
        }
        Ok(Read { applied, value: values })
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
        let limits = PageLimits { n_rows_max, bytes_max, ends_before_corruption: false };
        let (base, mut page) = self.scan_keys(key::range(table, keys), limits)?;
        page.rows.iter_mut().for_each(|(key, _)| *key = key::without_prefix(key));
        Ok(Read { applied: base.applied, value: page })
    }

    /// The row of a key, and the entries at which a scan of a range of their store keys begins. The page has store keys,
    /// and ends like that of [`Store::scan`].
    ///
    /// # Errors
    /// As [`Store::get`].
    pub fn scan_with_row(
        &self,
        group: GroupId,
        key: &Bytes,
        range: &KeyRange,
        direction: Direction,
        n_rows_max: usize,
        bytes_max: usize,
    ) -> Result<Read<WithRow<Page>>, StoreError> {
        let row_key = MapKey::new(key::full(Table::State(group), key));
        let keys = key::range(Table::Entries(group), range);
        if keys.is_empty() {
            let Read { applied, value } = self.get_with_row(group, key, &[])?;
            return Ok(Read {
                applied,
                value: WithRow { row: value.row, entries: Page::default() },
            });
        }
        let limits = PageLimits { n_rows_max, bytes_max, ends_before_corruption: false };
        let (base, mut value) = self.scan_layers(&keys, direction, limits, Some(&row_key))?;
        value.entries.rows.iter_mut().for_each(|(key, _)| *key = key::without_prefix(key));
        Ok(Read { applied: base.applied, value })
    }

    /// The first rows of a range of keys that have the prefixes of their tables.
    pub(crate) fn scan_keys(
        &self,
        keys: Range<Bytes>,
        limits: PageLimits,
    ) -> Result<(Base, Page), StoreError> {
        if keys.is_empty() {
            return Ok((self.layers().base()?, Page::default()));
        }
        let (base, found) = self.scan_layers(&keys, Direction::Forward, limits, None)?;
        Ok((base, found.entries))
    }

    /// Scans a range that is not empty, and reads the value of `row_key` at the same moment. It scans a copy of the
    /// first part of the write buffer, and starts again with a longer part if the page reaches its end.
    fn scan_layers(
        &self,
        keys: &Range<Bytes>,
        direction: Direction,
        limits: PageLimits,
        row_key: Option<&MapKey>,
    ) -> Result<(Base, WithRow<Page>), StoreError> {
        let _pinned = if self.is_memory_only { None } else { Some(self.pin_pages()) };
        let mut n_copied = limits.n_rows_max.min(EXCERPT_ROWS_MAX) + EXCERPT_SPARE_ROWS;
        // One further row shows that the range has more.
        let n_values_max = limits.n_rows_max.saturating_add(1);
        loop {
            let layers = self.sorted_layers(keys)?;
            let base = layers.base()?;
            let buffer = &layers.buffer.batch;
            let (excerpt, complete) = buffer.excerpt(keys, direction, n_copied, n_values_max);
            let buffered_row = row_key.and_then(|key| buffer.get(key));
            drop(layers);
            if self.is_memory_only && (base.file.is_some() || base.frozen.is_some()) {
                return Err(StoreError::WouldBlock);
            }
            let scan = |view: View<'_>| view.scan(complete.clone(), direction, limits);
            let Scan { page, tombstone_runs, error } = self.read(&base, Some(&excerpt), scan)?;
            error.inspect(|error| self.read_failed(&base, error));
            // A queue is deleted at its front. Without this, each scan would pass all these tombstones again.
            for run in tombstone_runs {
                let mut layers = self.layers();
                if layers.generation == base.generation {
                    layers.buffer.batch.join_tombstones(run);
                }
            }
            if page.has_more || complete == *keys {
                let row = match row_key {
                    Some(key) if buffered_row.is_none() => {
                        self.read(&base, None, |view| view.get(key))?
                    }
                    _ => buffered_row.flatten(),
                };
                return Ok((base, WithRow { row: row.unwrap_or_default(), entries: page }));
            }
            // The buffer may have a million tombstones in this range.
            if self.is_memory_only {
                return Err(StoreError::WouldBlock);
            }
            n_copied *= 4;
        }
    }

    /// Locks the layers at a moment when the write buffer has this range in order. States are sorted in small pieces,
    /// between which the applier gets the lock.
    fn sorted_layers(&self, keys: &Range<Bytes>) -> Result<MutexGuard<'_, Layers>, StoreError> {
        let mut layers = self.layers();
        while keys.start < key::STATES_END && !layers.buffer.batch.sort_states(SORT_PIECE_ROWS) {
            if self.is_memory_only {
                return Err(StoreError::WouldBlock);
            }
            MutexGuard::bump(&mut layers);
        }
        Ok(layers)
    }

    fn read<T>(
        &self,
        base: &Base,
        excerpt: Option<&WriteBatch>,
        read: impl FnOnce(View<'_>) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let frozen = base.frozen.as_ref().map(|it| &it.batch);
        let batches: Vec<_> = excerpt.into_iter().chain(frozen).collect();
        read(View { batches: &batches, file: base.file.as_deref() })
            .inspect_err(|error| self.read_failed(base, error))
    }

    fn read_failed(&self, base: &Base, error: &StoreError) {
        if let Some(file) = &base.file {
            self.failed(&self.files(), file, error);
        }
    }
}
