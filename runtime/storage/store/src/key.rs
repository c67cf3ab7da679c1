//! Keys inside the store, where all tables share one map: the prefix of a table, and then its key.

use std::ops::Range;

use bytes::Bytes;
use tidings_types::id::GroupId;
use tidings_types::store::{KeyRange, Table};

pub(crate) const PREFIX_BYTES: usize = Table::State(GroupId::new(0)).prefix().len();

/// Follows the keys of all tables.
pub(crate) const END: Bytes = Bytes::from_static(&[u8::MAX]);

/// The key with its prefix, in memory of its own.
pub(crate) fn full(table: Table, key: &[u8]) -> Bytes {
    [&table.prefix()[..], key].concat().into()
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
