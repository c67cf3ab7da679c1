//! Write batches: the combined result of many writes.
//!
//! ```text
//!   xxh3 u64 over the rest · changes in order, each:  kind u8 · length u32 · key · length u32 · value or end
//! ```

use std::collections::BTreeMap;
use std::iter;
use std::ops::Range;
use std::sync::OnceLock;

use bytes::{BufMut, Bytes, BytesMut};
use tidings_types::layout::{ByteReader, Malformed};
use tidings_types::store::{StoreWrite, Table, successor};
use xxhash_rust::xxh3::xxh3_64;

use crate::direction::Direction;
use crate::hashed_states::{HashedRow, HashedStates, SplitKey};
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
#[derive(Clone, Debug, Default)]
pub struct WriteBatch {
    deleted: RangeSet,
    /// The last value of each key that is not in `states`. `None` is a tombstone: the row was deleted.
    rows: BTreeMap<MapKey, Option<Bytes>>,
    /// The rows that were pushed into the state tables, until a listing moves them to `rows`.
    states: HashedStates,
    /// All rows of the state tables in order, while `states` has some. The first reader after a change sorts them.
    sorted_states: OnceLock<Vec<(MapKey, Option<Bytes>)>>,
    n_bytes: usize,
}

impl PartialEq for WriteBatch {
    fn eq(&self, other: &Self) -> bool {
        self.deleted == other.deleted && self.rows().eq(other.rows())
    }
}

impl Eq for WriteBatch {}

impl WriteBatch {
    /// Adds a write. Its bytes are copied, because they may keep a whole log entry in memory.
    pub fn push(&mut self, write: &StoreWrite) {
        match write {
            StoreWrite::Put { table: table @ Table::State(_), key, value } => {
                self.set_state(SplitKey { prefix: table.prefix(), rest: key }, Some(value));
            }
            StoreWrite::Delete { table: table @ Table::State(_), key } => {
                self.set_state(SplitKey { prefix: table.prefix(), rest: key }, None);
            }
            StoreWrite::Put { table, key, value } => {
                self.set(key::full(*table, key), Some(Bytes::copy_from_slice(value)));
            }
            StoreWrite::Delete { table, key } => self.set(key::full(*table, key), None),
            StoreWrite::DeleteRange { table, keys } => {
                self.delete_range(key::range(*table, keys), Removed::All);
            }
        }
    }

    /// Prepares the processor's cache for these writes.
    pub(crate) fn prefetch(&self, writes: &[&StoreWrite]) {
        let of_states = writes.iter().filter(|write| matches!(write.table(), Table::State(_)));
        self.states.prefetch(
            of_states
                .map(|write| SplitKey { prefix: write.table().prefix(), rest: write.first_key() }),
        );
    }

    /// Adds the writes of a later batch.
    pub(crate) fn append(&mut self, later: Self) {
        for keys in later.deleted.iter() {
            self.delete_range(keys.start.clone()..keys.end.clone(), Removed::All);
        }
        later.rows.into_iter().for_each(|(key, value)| self.set(key.bytes, value));
        for row in later.states.iter() {
            self.set_state(SplitKey::of(row.key()).expect("a state has a table"), row.value());
        }
    }

    /// The disk space that writing it can take at most: each row may copy a page and split it.
    pub(crate) fn disk_bytes_max(&self) -> u64 {
        2 * (self.n_bytes + (self.rows.len() + self.states.len()) * PAGE_BYTES) as u64
    }

    /// The same writes as batches that each take about this much disk space at most. Deletions come first, and
    /// share no batch with new rows.
    pub(crate) fn split(&self, disk_bytes_max: u64) -> Vec<Self> {
        let mut parts = Vec::new();
        let mut part = Self::default();
        for keys in self.deleted.iter() {
            part.delete_range(keys.start.clone()..keys.end.clone(), Removed::All);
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
    pub fn without_deletions(mut self) -> Self {
        self.sort_states(usize::MAX);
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
                DELETE_RANGE => batch.delete_range(key..value, Removed::All),
                _ => return Err(reader.malformed("unknown kind of change")),
            }
        }
        Ok(batch)
    }

    fn set(&mut self, key: Bytes, value: Option<Bytes>) {
        if !self.states.is_empty() && key < key::STATES_END {
            self.sorted_states.take();
            let earlier = SplitKey::of(&key).and_then(|key| self.states.remove(key));
            self.n_bytes -= earlier.as_ref().map_or(0, hashed_bytes);
        }
        let key_bytes = key.len();
        self.n_bytes += row_bytes(key_bytes, value.as_ref());
        if let Some(earlier) = self.rows.insert(MapKey::new(key), value) {
            self.n_bytes -= row_bytes(key_bytes, earlier.as_ref());
        }
    }

    fn set_state(&mut self, key: SplitKey<'_>, value: Option<&[u8]>) {
        self.sorted_states.take();
        let key_bytes = key.prefix.len() + key.rest.len();
        self.n_bytes += OVERHEAD_BYTES + key_bytes + value.map_or(0, <[u8]>::len);
        if let Some(earlier) = self.states.insert(key, value) {
            self.n_bytes -= hashed_bytes(&earlier);
        } else if self
            .rows
            .first_key_value()
            .is_some_and(|(first, _)| first.bytes < key::STATES_END)
            && let Some(earlier) =
                self.rows.remove(&MapKey::new([&key.prefix[..], key.rest].concat().into()))
        {
            self.n_bytes -= row_bytes(key_bytes, earlier.as_ref());
        }
    }

    /// Moves at most `n_max` hashed states into the sorted map. Returns whether none is left.
    pub(crate) fn sort_states(&mut self, n_max: usize) -> bool {
        self.sorted_states.take();
        let taken = self.states.take(n_max, |_| true);
        let mut chunk = HashedRow::chunk_for(taken.iter());
        self.rows.extend(taken.iter().map(|row| row.to_pair(&mut chunk)));
        self.states.is_empty()
    }

    /// Replaces the tombstones in a range by one deleted range. The range must have no rows, except in this batch.
    pub(crate) fn join_tombstones(&mut self, keys: Range<Bytes>) {
        self.delete_range(keys, Removed::Tombstones);
    }

    /// Adds a deleted range. It takes no longer than the writes have taken that it removes from the batch, apart from
    /// one pass over the hashed states. The applier waits meanwhile, so a large part of the rows, such as a whole map,
    /// is removed in one pass.
    fn delete_range(&mut self, keys: Range<Bytes>, removed: Removed) {
        if keys.is_empty() {
            return;
        }
        if keys.start < key::STATES_END {
            self.sorted_states.take();
            let is_selected =
                |row: &HashedRow| removed.includes(row.is_deleted()) && row.is_in(&keys);
            let taken = self.states.take(usize::MAX, is_selected);
            self.n_bytes -= taken.iter().map(hashed_bytes).sum::<usize>();
        }
        let in_range = MapKey::new(keys.start.clone())..MapKey::new(keys.end.clone());
        if self.rows.range(in_range.clone()).nth(self.rows.len() / SEARCH_COST_ROWS).is_some() {
            self.rows.retain(|key, value| {
                let is_kept = !(in_range.contains(key) && removed.includes(value.is_none()));
                self.n_bytes -=
                    if is_kept { 0 } else { row_bytes(key.bytes.len(), value.as_ref()) };
                is_kept
            });
        } else {
            let rows = self.rows.range(in_range);
            let selected = rows.filter(|(_, value)| removed.includes(value.is_none()));
            for key in selected.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
                self.n_bytes -=
                    row_bytes(key.bytes.len(), self.rows.remove(&key).flatten().as_ref());
            }
        }
        let joined = self.deleted.insert(keys, |part| self.n_bytes -= range_bytes(&part));
        self.n_bytes += range_bytes(&joined);
    }

    /// The value of a key after this batch; `None` if the batch leaves the key as it was.
    pub(crate) fn get(&self, key: &MapKey) -> Option<Option<Bytes>> {
        self.get_with(key, self.find_state(key), &mut BytesMut::new())
    }

    /// [`Self::get`] for each key. The short states among the values share one allocation.
    pub(crate) fn get_all(&self, keys: &[MapKey]) -> Vec<Option<Option<Bytes>>> {
        let states: Vec<_> = keys.iter().map(|key| self.find_state(key)).collect();
        let mut chunk = HashedRow::chunk_for(states.iter().flatten().copied());
        keys.iter().zip(states).map(|(key, state)| self.get_with(key, state, &mut chunk)).collect()
    }

    fn find_state(&self, key: &MapKey) -> Option<&HashedRow> {
        if self.states.is_empty() { None } else { self.states.find(SplitKey::of(&key.bytes)?) }
    }

    fn get_with(
        &self,
        key: &MapKey,
        state: Option<&HashedRow>,
        chunk: &mut BytesMut,
    ) -> Option<Option<Bytes>> {
        if let Some(state) = state {
            return Some(state.shared_value(chunk));
        }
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
        let states = self.sorted_states();
        let first_other = if states.is_empty() { Bytes::new() } else { key::STATES_END };
        let others = self.rows.range(MapKey::new(first_other)..);
        let rows = states.iter().map(|(key, value)| (key, value)).chain(others);
        rows.map(|(key, value)| (&key.bytes, value))
    }

    /// The same within a range. If the range has states, it may sort them all.
    pub(crate) fn rows_in(
        &self,
        keys: Range<Bytes>,
    ) -> impl DoubleEndedIterator<Item = (&Bytes, &Option<Bytes>)> {
        let mut states = if keys.start < key::STATES_END { self.sorted_states() } else { &[] };
        let first_other = if states.is_empty() {
            keys.start.clone()
        } else {
            key::STATES_END.min(keys.end.clone())
        };
        states = states.split_at(states.partition_point(|(key, _)| key.bytes < keys.end)).0;
        states = states.split_at(states.partition_point(|(key, _)| key.bytes < keys.start)).1;
        let others = self.rows.range(MapKey::new(first_other)..MapKey::new(keys.end));
        let rows = states.iter().map(|(key, value)| (key, value)).chain(others);
        rows.map(|(key, value)| (&key.bytes, value))
    }

    /// All rows of the state tables, or none if the sorted map has them all.
    fn sorted_states(&self) -> &[(MapKey, Option<Bytes>)] {
        if self.states.is_empty() {
            return &[];
        }
        self.sorted_states.get_or_init(|| {
            let mut chunk = HashedRow::chunk_for(self.states.iter());
            let hashed = self.states.iter().map(|row| row.to_pair(&mut chunk));
            let moved = self.rows.range(..MapKey::new(key::STATES_END));
            let mut rows: Vec<_> =
                hashed.chain(moved.map(|(key, value)| (key.clone(), value.clone()))).collect();
            rows.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
            rows
        })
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

/// What a deleted range takes out of its batch.
#[derive(Clone, Copy)]
enum Removed {
    All,
    Tombstones,
}

impl Removed {
    const fn includes(self, is_tombstone: bool) -> bool {
        matches!(self, Self::All) || is_tombstone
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

fn hashed_bytes(row: &HashedRow) -> usize {
    OVERHEAD_BYTES + row.n_bytes()
}

fn range_bytes(keys: &Range<Bytes>) -> usize {
    row_bytes(keys.start.len(), Some(&keys.end))
}

#[cfg(test)]
mod tests {
    use tidings_types::id::GroupId;
    use tidings_types::seam::{Rng, SplitMix};
    use tidings_types::store::KeyRange;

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
            deleted.delete_range(numbered(10)..numbered(end), Removed::All);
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

    /// Hashing must be invisible. One batch has all its states sorted after each write, and the other only a few, at times.
    #[test]
    fn hashed_states_behave_like_sorted_ones() {
        let tables = [1, 2].map(GroupId::new).map(Table::State);
        let tables = [tables[0], tables[1], Table::Timers(GroupId::new(1))];
        let mut rng = SplitMix::new(0);
        let mut hashed = WriteBatch::default();
        let mut sorted = WriteBatch::default();
        for _ in 0..3_000 {
            let table = tables[rng.below(3) as usize];
            let key = numbered(rng.below(30) as u8);
            let keys = KeyRange { start: key.clone(), end: Some(numbered(key[0] + 5)) };
            let value = vec![key[0]; rng.below(80) as usize].into();
            let write = match rng.below(20) {
                0 => StoreWrite::DeleteRange { table, keys: keys.clone() },
                1..=4 => StoreWrite::Delete { table, key },
                _ => StoreWrite::Put { table, key, value },
            };
            let mut later = WriteBatch::default();
            later.push(&write);
            match rng.below(10) {
                0 => hashed.append(later),
                _ => hashed.push(&write),
            }
            sorted.push(&write);
            sorted.sort_states(usize::MAX);
            let range = key::range(table, &keys);
            match rng.below(20) {
                0 => _ = hashed.sort_states(3),
                1 => [&mut hashed, &mut sorted]
                    .into_iter()
                    .for_each(|it| it.join_tombstones(range.clone())),
                _ => {}
            }
            assert_eq!((&hashed, hashed.n_bytes()), (&sorted, sorted.n_bytes()));
            assert!(hashed.rows_in(range.clone()).rev().eq(sorted.rows_in(range).rev()));
            let wanted = key::all_full(table, &(0..30).map(numbered).collect::<Vec<_>>());
            assert_eq!(hashed.get_all(&wanted), sorted.get_all(&wanted));
        }
        assert!(!hashed.states.is_empty() && sorted.states.is_empty());
    }
}
