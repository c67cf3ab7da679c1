//! Write batches: the combined result of many writes.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use tidings_types::store::StoreWrite;

use crate::key;
use crate::range_set::RangeSet;

/// The memory that a row or a range takes besides its bytes.
const OVERHEAD_BYTES: usize = 144;

/// Deleted ranges, and the rows that were written or deleted after them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteBatch {
    deleted: RangeSet,
    /// The last value of each key. `None` is a tombstone: the row was deleted.
    rows: BTreeMap<Bytes, Option<Bytes>>,
    n_bytes: usize,
}

impl WriteBatch {
    /// Adds a write. Its bytes are copied, because they may keep a whole log entry in memory.
    pub fn push(&mut self, write: &StoreWrite) {
        match write {
            StoreWrite::Put { table, key, value } => {
                self.set(key::full(*table, key), Some(Bytes::copy_from_slice(value)));
            }
            StoreWrite::Delete { table, key } => self.set(key::full(*table, key), None),
            StoreWrite::DeleteRange { table, keys } => {
                self.delete_range(key::range(*table, keys), |_| true);
            }
        }
    }

    /// The size in memory.
    pub const fn n_bytes(&self) -> usize {
        self.n_bytes
    }

    pub(crate) fn set(&mut self, key: Bytes, value: Option<Bytes>) {
        let key_bytes = key.len();
        self.n_bytes += row_bytes(key_bytes, value.as_ref());
        if let Some(earlier) = self.rows.insert(key, value) {
            self.n_bytes -= row_bytes(key_bytes, earlier.as_ref());
        }
    }

    /// Replaces the tombstones in a range by one deleted range. The range must have no rows, except in this batch.
    pub(crate) fn join_tombstones(&mut self, keys: Range<Bytes>) {
        self.delete_range(keys, Option::is_none);
    }

    /// Takes no longer than the writes have taken that it removes from the batch.
    fn delete_range(&mut self, keys: Range<Bytes>, is_removed: fn(&Option<Bytes>) -> bool) {
        if keys.is_empty() {
            return;
        }
        let removed = self.rows.range(keys.clone()).filter(|(_, value)| is_removed(value));
        for key in removed.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.n_bytes -= row_bytes(key.len(), self.rows.remove(&key).flatten().as_ref());
        }
        let joined = self.deleted.insert(keys, |part| self.n_bytes -= range_bytes(&part));
        self.n_bytes += range_bytes(&joined);
    }

    /// The value of a key after this batch; `None` if the batch leaves the key as it was.
    pub(crate) fn get(&self, key: &Bytes) -> Option<Option<Bytes>> {
        self.rows.get(key).cloned().or_else(|| self.deleted.contains(key).then_some(None))
    }

    pub(crate) const fn deleted(&self) -> &RangeSet {
        &self.deleted
    }

    pub(crate) const fn rows(&self) -> &BTreeMap<Bytes, Option<Bytes>> {
        &self.rows
    }

    /// Copies the first rows and deleted ranges within a range that is not empty, at most `n_max` of each.
    /// Returns the copy, and the key before which it is complete.
    pub(crate) fn excerpt(&self, keys: &Range<Bytes>, n_max: usize) -> (Self, Bytes) {
        let mut rows = self.rows.range(keys.clone()).map(|(key, row)| (key.clone(), row.clone()));
        let mut copy = Self { rows: rows.by_ref().take(n_max).collect(), ..Self::default() };
        let end = rows.next().map_or_else(|| keys.end.clone(), |(key, _)| key);
        let mut ranges = self.deleted.overlapping(&(keys.start.clone()..end.clone()));
        for range in ranges.by_ref().take(n_max) {
            copy.deleted.insert(range, drop);
        }
        (copy, ranges.next().map_or(end, |range| range.start))
    }
}

fn row_bytes(key_bytes: usize, value: Option<&Bytes>) -> usize {
    OVERHEAD_BYTES + key_bytes + value.map_or(0, Bytes::len)
}

fn range_bytes(keys: &Range<Bytes>) -> usize {
    row_bytes(keys.start.len(), Some(&keys.end))
}
