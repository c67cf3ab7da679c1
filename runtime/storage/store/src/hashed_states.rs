//! Hashed states: the rows that a write batch has in the state tables.
//!
//! Each event of a stateful group reads and writes one of these rows, and a sorted map would cost it several cache
//! misses each time. Here a short row lies in its bucket, and the lookups of a batch overlap.
//!
//! Publishers choose the keys, so the hasher has a random seed. No result depends on the order of the table.

use std::hash::BuildHasher;
use std::hint::black_box;
use std::ops::Range;

use bytes::{BufMut, Bytes, BytesMut};
use foldhash::fast::RandomState;
use hashbrown::HashTable;
use hashbrown::hash_table::Entry;

use crate::key::{MapKey, PREFIX_BYTES};

/// The size up to which a key and its value lie in their bucket.
const INLINE_BYTES_MAX: usize = 46;

/// A key in two parts, so that a write need not join them.
#[derive(Clone, Copy, Debug, Hash, PartialEq, Eq)]
pub(crate) struct SplitKey<'a> {
    pub(crate) prefix: [u8; PREFIX_BYTES],
    pub(crate) rest: &'a [u8],
}

impl<'a> SplitKey<'a> {
    /// `None` for the keys before and after all tables.
    pub(crate) fn of(full: &'a [u8]) -> Option<Self> {
        let (&prefix, rest) = full.split_first_chunk()?;
        Some(Self { prefix, rest })
    }
}

/// The last value or the tombstone of each key.
#[derive(Clone, Debug, Default)]
pub(crate) struct HashedStates {
    table: HashTable<HashedRow>,
    hasher: RandomState,
}

/// A row or a tombstone.
#[derive(Clone, Debug)]
pub(crate) struct HashedRow {
    hash: u64,
    key_bytes: u32,
    is_deleted: bool,
    /// The key, followed by the value.
    content: Content,
}

const _: () = assert!(size_of::<HashedRow>() <= 64, "a row must not exceed a cache line");

#[derive(Clone, Debug)]
enum Content {
    Inline { n_bytes: u8, bytes: [u8; INLINE_BYTES_MAX] },
    Shared(Bytes),
}

impl HashedStates {
    pub(crate) fn len(&self) -> usize {
        self.table.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.table.is_empty()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &HashedRow> {
        self.table.iter()
    }

    pub(crate) fn find(&self, key: SplitKey<'_>) -> Option<&HashedRow> {
        let hash = self.hasher.hash_one(key);
        self.table.find(hash, |row| row.has_key(hash, key))
    }

    /// Loads the buckets of these keys into the cache. The loop is short, so the processor overlaps its misses.
    pub(crate) fn prefetch<'a>(&self, keys: impl Iterator<Item = SplitKey<'a>>) {
        let hashes: Vec<u64> = keys.map(|key| self.hasher.hash_one(key)).collect();
        let found = hashes.iter().filter_map(|&hash| self.table.find(hash, |row| row.hash == hash));
        black_box(found.count());
    }

    /// Sets a value or a tombstone, and returns the row that it replaces.
    pub(crate) fn insert(&mut self, key: SplitKey<'_>, value: Option<&[u8]>) -> Option<HashedRow> {
        let hash = self.hasher.hash_one(key);
        let new = HashedRow::new(hash, key, value);
        match self.table.entry(hash, |row| row.has_key(hash, key), |row| row.hash) {
            Entry::Occupied(mut entry) => Some(std::mem::replace(entry.get_mut(), new)),
            Entry::Vacant(entry) => {
                entry.insert(new);
                None
            }
        }
    }

    pub(crate) fn remove(&mut self, key: SplitKey<'_>) -> Option<HashedRow> {
        let hash = self.hasher.hash_one(key);
        let entry = self.table.find_entry(hash, |row| row.has_key(hash, key)).ok()?;
        Some(entry.remove().0)
    }

    /// Takes out at most `n_max` of the selected rows. An empty table gives its memory back.
    pub(crate) fn take(
        &mut self,
        n_max: usize,
        is_selected: impl Fn(&HashedRow) -> bool,
    ) -> Vec<HashedRow> {
        let taken = self.table.extract_if(|row| is_selected(row)).take(n_max).collect();
        if self.table.is_empty() {
            self.table = HashTable::new();
        }
        taken
    }
}

impl HashedRow {
    fn new(hash: u64, key: SplitKey<'_>, value: Option<&[u8]>) -> Self {
        let parts = [&key.prefix[..], key.rest, value.unwrap_or_default()];
        let n_bytes: usize = parts.iter().map(|part| part.len()).sum();
        let content = if n_bytes <= INLINE_BYTES_MAX {
            let mut bytes = [0; INLINE_BYTES_MAX];
            let mut free = bytes.as_mut_slice();
            for part in parts {
                free.put_slice(part);
            }
            Content::Inline { n_bytes: n_bytes as u8, bytes }
        } else {
            Content::Shared(parts.concat().into())
        };
        let key_bytes = u32::try_from(PREFIX_BYTES + key.rest.len()).expect("a key fits its entry");
        Self { hash, key_bytes, is_deleted: value.is_none(), content }
    }

    /// The size of its key and its value.
    pub(crate) fn n_bytes(&self) -> usize {
        self.bytes().len()
    }

    pub(crate) const fn is_deleted(&self) -> bool {
        self.is_deleted
    }

    pub(crate) fn is_in(&self, keys: &Range<Bytes>) -> bool {
        keys.start <= self.key() && keys.end > self.key()
    }

    /// The key with the prefix of its table.
    pub(crate) fn key(&self) -> &[u8] {
        self.bytes().split_at(self.key_bytes as usize).0
    }

    /// The value; `None` for a tombstone.
    pub(crate) fn value(&self) -> Option<&[u8]> {
        if self.is_deleted { None } else { Some(self.bytes().split_at(self.key_bytes as usize).1) }
    }

    /// Like [`Self::value`]. A short value is copied into the chunk, and a long one is shared.
    pub(crate) fn shared_value(&self, chunk: &mut BytesMut) -> Option<Bytes> {
        Some(self.share(self.value()?, chunk))
    }

    /// The row in the form of a sorted map; see [`Self::shared_value`].
    pub(crate) fn to_pair(&self, chunk: &mut BytesMut) -> (MapKey, Option<Bytes>) {
        (MapKey::new(self.share(self.key(), chunk)), self.shared_value(chunk))
    }

    /// A chunk that takes the short ones among these rows.
    pub(crate) fn chunk_for<'a>(rows: impl Iterator<Item = &'a Self>) -> BytesMut {
        let short = rows.filter(|row| matches!(row.content, Content::Inline { .. }));
        BytesMut::with_capacity(short.map(Self::n_bytes).sum())
    }

    fn share(&self, part: &[u8], chunk: &mut BytesMut) -> Bytes {
        match &self.content {
            Content::Shared(bytes) => bytes.slice_ref(part),
            Content::Inline { .. } => {
                chunk.put_slice(part);
                chunk.split().freeze()
            }
        }
    }

    fn has_key(&self, hash: u64, key: SplitKey<'_>) -> bool {
        self.hash == hash && SplitKey::of(self.key()) == Some(key)
    }

    fn bytes(&self) -> &[u8] {
        match &self.content {
            Content::Inline { n_bytes, bytes } => bytes.split_at(usize::from(*n_bytes)).0,
            Content::Shared(bytes) => bytes,
        }
    }
}
