//! Keys inside the store, where all tables share one map: the prefix of a table, and then its key.

use std::ops::Range;

use bytes::{BufMut, Bytes, BytesMut};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::store::{KeyRange, MoveTable, Table};

pub(crate) const PREFIX_BYTES: usize = Table::State(GroupId::new(0)).prefix().len();

/// The key that follows the keys of all tables.
pub(crate) const END: Bytes = Bytes::from_static(&[u8::MAX]);

/// The key that follows the keys of all state tables, which come first.
pub(crate) const STATES_END: Bytes = Bytes::from_static(&[2]);
const _: () = assert!(Table::State(GroupId::new(0)).prefix()[0] == 1);

/// A key in a map in memory, which sorts like its bytes. Most comparisons end in the inline copy of its first bytes,
/// and so spare a cache miss.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MapKey {
    /// The first bytes of the key, big-endian and padded with zeros.
    head: (u64, u64, u64),
    pub(crate) bytes: Bytes,
}

impl MapKey {
    pub(crate) fn new(bytes: Bytes) -> Self {
        let mut words = [[0; size_of::<u64>()]; 3];
        words.as_flattened_mut().iter_mut().zip(&bytes).for_each(|(to, from)| *to = *from);
        Self { head: words.map(u64::from_be_bytes).into(), bytes }
    }
}

/// A key, and the table that it belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableKey {
    pub table: Table,
    pub key: Bytes,
}

impl TableKey {
    /// Splits a key that has the prefix of its table. `None` for the keys before and after all tables.
    pub fn parse(full: &Bytes) -> Option<Self> {
        let prefix = *full.first_chunk::<PREFIX_BYTES>()?;
        let [_, owner @ ..] = prefix;
        let group = GroupId::new(u32::from_be_bytes(owner));
        let topic = TopicId::new(u32::from_be_bytes(owner));
        let tables = [
            Table::State(group),
            Table::Timers(group),
            Table::Steps(group),
            Table::DeadLetters(group),
            Table::Replies(group),
            Table::Scheduled(topic),
            Table::ScheduledIds(topic),
            Table::Entries(group),
            Table::Asks(group),
            Table::Move(MoveTable::Journal),
            Table::Move(MoveTable::Taken),
            Table::Move(MoveTable::Staged),
        ];
        let table = tables.into_iter().find(|table| table.prefix() == prefix)?;
        Some(Self { table, key: without_prefix(full) })
    }
}

/// The key with its prefix, in memory of its own.
pub(crate) fn full(table: Table, key: &[u8]) -> Bytes {
    [&table.prefix()[..], key].concat().into()
}

/// The keys with their prefix. They share one allocation.
pub(crate) fn all_full(table: Table, keys: &[Bytes]) -> Vec<MapKey> {
    let mut chunk = BytesMut::with_capacity(keys.iter().map(|key| PREFIX_BYTES + key.len()).sum());
    let mut full_keys = Vec::with_capacity(keys.len());
    for key in keys {
        chunk.put_slice(&table.prefix());
        chunk.put_slice(key);
        full_keys.push(MapKey::new(chunk.split().freeze()));
    }
    full_keys
}

/// The key within its table.
pub(crate) fn without_prefix(key: &Bytes) -> Bytes {
    key.slice(PREFIX_BYTES..)
}

pub(crate) fn range(table: Table, keys: &KeyRange) -> Range<Bytes> {
    let end = keys.end.as_ref().map_or_else(|| next_prefix(table), |end| full(table, end));
    full(table, &keys.start)..end
}

fn next_prefix(table: Table) -> Bytes {
    let number = table.prefix().iter().fold(0, |number, &byte| number << 8 | u64::from(byte));
    Bytes::copy_from_slice((number + 1).to_be_bytes().split_at(8 - PREFIX_BYTES).1)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Padding must not be confused with zeros in a key, at any border of the inline words.
    #[test]
    fn map_keys_sort_like_their_bytes() {
        let ends: [&[u8]; 5] = [&[], &[0], &[0, 255], &[1], &[255, 0]];
        let with_ends = |n_bytes| ends.map(|end| Bytes::from([&vec![1; n_bytes], end].concat()));
        let keys: Vec<_> = (0..26).flat_map(with_ends).map(MapKey::new).collect();
        for a in &keys {
            keys.iter().for_each(|b| assert_eq!(a.cmp(b), a.bytes.cmp(&b.bytes), "{a:?}, {b:?}"));
        }
    }
}
