//! Write batches: the combined result of many writes.
//!
//! ```text
//!   xxh3 u64 over the rest · changes in order, each:  kind u8 · length u32 · key · length u32 · value or end
//! ```

use std::collections::BTreeMap;
use std::iter;
use std::ops::Range;

use bytes::{BufMut, Bytes};
use tidings_types::layout::{ByteReader, Malformed};
use tidings_types::store::{StoreWrite, successor};
use xxhash_rust::xxh3::xxh3_64;

use crate::direction::Direction;
use crate::key::{self, MapKey};
use crate::range_set::RangeSet;

/// The memory that a row or a range takes besides its bytes.
const OVERHEAD_BYTES: usize = 144;
/// The smallest page of the file.
const PAGE_BYTES: usize = 4096;
/// The number of rows that a pass over a batch visits in the time of one search, approximately.
const SEARCH_COST_ROWS: usize = 8;

const PUT: u8 = 1;
const DELETE: u8 = 2;
const DELETE_RANGE: u8 = 3;

/// Deleted ranges, and the rows that were written or deleted after them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteBatch {
    deleted: RangeSet,
    /// The last value of each key. `None` is a tombstone: the row was deleted.
    rows: BTreeMap<MapKey, Option<Bytes>>,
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

    /// Adds the writes of a later batch.
    pub(crate) fn append(&mut self, later: Self) {
        for keys in later.deleted.iter() {
            self.delete_range(keys.start.clone()..keys.end.clone(), |_| true);
        }
        later.rows.into_iter().for_each(|(key, value)| self.set(key.bytes, value));
    }

    /// The disk space that writing it can take at most: each row may copy a page and split it.
    pub(crate) fn disk_bytes_max(&self) -> u64 {
        2 * (self.n_bytes + self.rows.len() * PAGE_BYTES) as u64
    }

    /// The same writes as batches that each take about this much disk space at most. Deletions come first, and
    /// share no batch with new rows.
    pub(crate) fn split(&self, disk_bytes_max: u64) -> Vec<Self> {
        let mut parts = Vec::new();
        let mut part = Self::default();
        for keys in self.deleted.iter() {
            part.delete_range(keys.start.clone()..keys.end.clone(), |_| true);
        }
        for are_tombstones in [true, false] {
            for (key, value) in self.rows().filter(|it| it.1.is_none() == are_tombstones) {
                if part.disk_bytes_max() >= disk_bytes_max {
                    parts.push(std::mem::take(&mut part));
                }
                part.set(key.clone(), value.clone());
            }
            parts.push(std::mem::take(&mut part));
        }
        parts
    }

    /// The size in memory.
    pub const fn n_bytes(&self) -> usize {
        self.n_bytes
    }

    /// The rows that this batch leaves in an empty store.
    #[must_use]
    pub fn without_deletions(self) -> Self {
        self.rows.into_iter().filter_map(|(key, value)| Some((key.bytes, value?))).collect()
    }

    /// Encodes the batch. Equal batches have equal bytes.
    pub fn encode(&self) -> Vec<u8> {
        let ranges = self.deleted.iter().map(|keys| (DELETE_RANGE, keys.start, &keys.end[..]));
        let rows = self.rows().map(|(key, value)| match value {
            Some(value) => (PUT, key, &value[..]),
            None => (DELETE, key, &[][..]),
        });
        let mut changes = Vec::with_capacity(self.n_bytes);
        for (kind, key, value) in ranges.chain(rows) {
            changes.put_u8(kind);
            put_bytes(&mut changes, key);
            put_bytes(&mut changes, value);
        }
        [&xxh3_64(&changes).to_le_bytes()[..], &changes].concat()
    }

    /// Reads the result of [`WriteBatch::encode`]. The batch shares the memory of `bytes`.
    pub fn decode(bytes: Bytes) -> Result<Self, Malformed> {
        let mut reader = ByteReader::new("rows", bytes.clone());
        if reader.u64()? != xxh3_64(bytes.split_at(size_of::<u64>()).1) {
            return Err(reader.malformed("the checksum does not match"));
        }
        let mut batch = Self::default();
        while reader.n_left() > 0 {
            let kind = reader.u8()?;
            let key = reader.length_prefixed()?;
            let value = reader.length_prefixed()?;
            match kind {
                _ if key.len() < key::PREFIX_BYTES => {
                    return Err(reader.malformed("a key has no table"));
                }
                PUT => batch.set(key, Some(value)),
                DELETE => batch.set(key, None),
                DELETE_RANGE => batch.delete_range(key..value, |_| true),
                _ => return Err(reader.malformed("unknown kind of change")),
            }
        }
        Ok(batch)
    }

    fn set(&mut self, key: Bytes, value: Option<Bytes>) {
        let key_bytes = key.len();
        self.n_bytes += row_bytes(key_bytes, value.as_ref());
        if let Some(earlier) = self.rows.insert(MapKey::new(key), value) {
            self.n_bytes -= row_bytes(key_bytes, earlier.as_ref());
        }
    }

    /// Replaces the tombstones in a range by one deleted range. The range must have no rows, except in this batch.
    pub(crate) fn join_tombstones(&mut self, keys: Range<Bytes>) {
        self.delete_range(keys, Option::is_none);
    }

    /// Adds a deleted range. It takes no longer than the writes have taken that it removes from the batch.
    /// The applier waits meanwhile, so a large part of the rows, such as a whole map, is removed in one pass.
    fn delete_range(&mut self, keys: Range<Bytes>, is_removed: fn(&Option<Bytes>) -> bool) {
        if keys.is_empty() {
            return;
        }
        if self.rows_in(keys.clone()).nth(self.rows.len() / SEARCH_COST_ROWS).is_some() {
            let in_range = MapKey::new(keys.start.clone())..MapKey::new(keys.end.clone());
            self.rows.retain(|key, value| {
                let is_kept = !(in_range.contains(key) && is_removed(value));
                self.n_bytes -=
                    if is_kept { 0 } else { row_bytes(key.bytes.len(), value.as_ref()) };
                is_kept
            });
        } else {
            let removed = self.rows_in(keys.clone()).filter(|(_, value)| is_removed(value));
            for key in removed.map(|(key, _)| MapKey::new(key.clone())).collect::<Vec<_>>() {
                self.n_bytes -=
                    row_bytes(key.bytes.len(), self.rows.remove(&key).flatten().as_ref());
            }
        }
        let joined = self.deleted.insert(keys, |part| self.n_bytes -= range_bytes(&part));
        self.n_bytes += range_bytes(&joined);
    }

    /// The value of a key after this batch; `None` if the batch leaves the key as it was.
    pub(crate) fn get(&self, key: &MapKey) -> Option<Option<Bytes>> {
        self.rows.get(key).cloned().or_else(|| self.deleted.contains(&key.bytes).then_some(None))
    }

    /// The ranges of keys that it deletes before it writes its [rows](Self::rows).
    pub fn deleted_ranges(&self) -> impl Iterator<Item = Range<&Bytes>> {
        self.deleted.iter()
    }

    pub(crate) const fn deleted(&self) -> &RangeSet {
        &self.deleted
    }

    /// Rows and tombstones, in the order of their keys.
    pub fn rows(&self) -> impl DoubleEndedIterator<Item = (&Bytes, &Option<Bytes>)> {
        self.rows.iter().map(|(key, value)| (&key.bytes, value))
    }

    pub(crate) fn rows_in(
        &self,
        keys: Range<Bytes>,
    ) -> impl DoubleEndedIterator<Item = (&Bytes, &Option<Bytes>)> {
        let rows = self.rows.range(MapKey::new(keys.start)..MapKey::new(keys.end));
        rows.map(|(key, value)| (&key.bytes, value))
    }

    /// Copies the rows and deleted ranges at which a scan of a range begins: at most `n_max` of each, and at most
    /// `n_values_max` rows that are no tombstones. The range must not be empty, and the limits must not be 0.
    /// Returns the copy, and the part of the range in which it is complete.
    pub(crate) fn excerpt(
        &self,
        keys: &Range<Bytes>,
        direction: Direction,
        n_max: usize,
        n_values_max: usize,
    ) -> (Self, Range<Bytes>) {
        let mut rows = direction.order(self.rows_in(keys.clone())).peekable();
        let mut n_values = 0;
        let copied = iter::from_fn(|| {
            let (key, value) = rows.next_if(|_| n_values < n_values_max)?;
            n_values += usize::from(value.is_some());
            Some((MapKey::new(key.clone()), value.clone()))
        });
        let mut copy = Self { rows: copied.take(n_max).collect(), ..Self::default() };
        let stop_at = |left_out: Range<Bytes>| match direction {
            Direction::Forward => keys.start.clone()..left_out.start,
            Direction::Backward => left_out.end..keys.end.clone(),
        };
        let complete = rows
            .next()
            .map_or_else(|| keys.clone(), |(key, _)| stop_at(key.clone()..successor(key)));
        let mut ranges = direction.order(self.deleted.overlapping(&complete));
        for range in ranges.by_ref().take(n_max) {
            copy.deleted.insert(range, drop);
        }
        (copy, ranges.next().map_or(complete, stop_at))
    }
}

/// From keys that have the prefixes of their tables, and their values.
impl FromIterator<(Bytes, Bytes)> for WriteBatch {
    fn from_iter<I: IntoIterator<Item = (Bytes, Bytes)>>(rows: I) -> Self {
        let mut batch = Self::default();
        rows.into_iter().for_each(|(key, value)| batch.set(key, Some(value)));
        batch
    }
}

pub(crate) fn put_bytes(target: &mut Vec<u8>, bytes: &[u8]) {
    target.put_u32_le(u32::try_from(bytes.len()).expect("a row is no larger than its entry"));
    target.put_slice(bytes);
}

fn row_bytes(key_bytes: usize, value: Option<&Bytes>) -> usize {
    OVERHEAD_BYTES + key_bytes + value.map_or(0, Bytes::len)
}

fn range_bytes(keys: &Range<Bytes>) -> usize {
    row_bytes(keys.start.len(), Some(&keys.end))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn numbered(number: u8) -> Bytes {
        vec![number].into()
    }

    /// The narrow range is removed row by row, and the wide range in one pass.
    #[test]
    fn deleted_range_takes_only_its_own_rows_and_their_bytes() {
        let batch_of = |is_left_out: &dyn Fn(u8) -> bool| {
            let mut batch = WriteBatch::default();
            for number in (0..100).filter(|&number| !is_left_out(number)) {
                batch.set(numbered(number), (number < 12).then(|| numbered(number)));
            }
            batch
        };
        for end in [14, 90] {
            let mut deleted = batch_of(&|_| false);
            deleted.delete_range(numbered(10)..numbered(end), |_| true);
            let mut joined = batch_of(&|_| false);
            joined.join_tombstones(numbered(10)..numbered(end));
            for (batch, start) in [(deleted, 10), (joined, 12)] {
                let rest = batch_of(&|number| (start..end).contains(&number));
                assert_eq!(batch.rows, rest.rows);
                assert_eq!(
                    batch.n_bytes,
                    rest.n_bytes + range_bytes(&(numbered(10)..numbered(end)))
                );
            }
        }
    }
}
