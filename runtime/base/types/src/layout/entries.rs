//! The entries of a key: sorted maps beside its [row](super::row), of which a handler reads only what it needs.
//!
//! Each entry is a row of [`Table::Entries`](crate::store::Table::Entries):
//!
//! ```text
//!   store key   key len u16 · key · map len u8 · map · name
//!   value       version u32 · JSON up to the end
//! ```
//!
//! The row of the key has a [`Revision`] that stands for all of its entries. So the leader validates a handler that
//! has read entries as it validates any other: by the hash of the row.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes};
use serde::{Deserialize, Serialize};
use thiserror::Error;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::byte_reader::{ByteReader, Malformed};
use crate::limits::{ENTRY_NAME_BYTES_MAX, KEY_MAPS_MAX, MAP_NAME_BYTES_MAX, STATE_BYTES_MAX};
use crate::offset::{GroupEpoch, TopicOffset};
use crate::store::KeyRange;
use crate::workflow::is_reserved;

/// The bytes that a write takes in the log besides its name and its JSON, at most.
const WRITE_FIXED_BYTES: usize = 16;

/// The value of an entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MapEntry {
    /// The version of the value's type.
    pub version: u32,
    pub json: Bytes,
}

/// The changes of the entries of one key, by one call or by consecutive calls. Allocates nothing while it is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryWrites {
    /// Whether all maps except the [reserved](is_reserved) ones are emptied first.
    pub clears_all: bool,
    pub maps: BTreeMap<String, MapWrites>,
}

/// The changes of one map.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MapWrites {
    /// Whether the map is emptied first.
    pub clears: bool,
    /// The new value of each name. `None` removes the entry.
    pub entries: BTreeMap<String, Option<MapEntry>>,
}

/// Identifies the entries of a key at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revision {
    /// Counts the calls that have changed entries, from the [origin](Revision::origin).
    pub number: u64,
    /// A hash of all changes so far.
    pub digest: u64,
}

/// The revisions in the store on which a handler can work: the delivered one, and those that the earlier events of its
/// batch have led to. Their writes may be committed or not, because the worker lays them over whatever it reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpectedRevision {
    pub delivered: Revision,
    /// The calls that have changed entries since the delivery.
    pub n_changes: u32,
}

/// Why [`EntryWrites`] cannot be stored.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum BadEntry {
    #[error("the name of a map has {n_bytes} bytes; it must have 1 to {MAP_NAME_BYTES_MAX}")]
    MapName { n_bytes: usize },
    #[error("{n_maps} maps exceed the limit of {KEY_MAPS_MAX} per key")]
    TooManyMaps { n_maps: usize },
    #[error(
        "the name of an entry in the map {map} has {n_bytes} bytes; the limit is {ENTRY_NAME_BYTES_MAX}"
    )]
    Name { map: String, n_bytes: usize },
    #[error(
        "the entry {name:?} of the map {map} has {n_bytes} bytes; the limit is {STATE_BYTES_MAX}"
    )]
    TooLarge { map: String, name: String, n_bytes: usize },
}

impl MapEntry {
    /// Its value in the store.
    pub fn encode(&self) -> Bytes {
        [&self.version.to_le_bytes()[..], &self.json].concat().into()
    }

    /// The size of its value in the store.
    pub fn encoded_bytes(&self) -> usize {
        size_of::<u32>() + self.json.len()
    }

    /// The reverse of [`MapEntry::encode`].
    pub fn parse(value: Bytes) -> Result<Self, Malformed> {
        let mut reader = ByteReader::new("entry", value);
        Ok(Self { version: reader.u32()?, json: reader.rest() })
    }
}

impl EntryWrites {
    pub fn is_empty(&self) -> bool {
        !self.clears_all && self.maps.is_empty()
    }

    /// Sets an entry, or removes it with `None`.
    pub fn set(&mut self, map: &str, name: String, entry: Option<MapEntry>) {
        self.maps.entry(map.to_owned()).or_default().entries.insert(name, entry);
    }

    /// Empties one map.
    pub fn clear(&mut self, map: &str) {
        self.maps.insert(map.to_owned(), MapWrites { clears: true, entries: BTreeMap::new() });
    }

    /// Empties all maps except the reserved ones.
    pub fn clear_all(&mut self) {
        self.clears_all = true;
        self.maps.retain(|map, _| is_reserved(map));
    }

    /// Whether the stored entries of this map no longer count.
    pub fn hides(&self, map: &str) -> bool {
        (self.clears_all && !is_reserved(map))
            || self.maps.get(map).is_some_and(|writes| writes.clears)
    }

    /// Adds the changes of a later call.
    pub fn append(&mut self, later: Self) {
        if later.clears_all {
            self.clear_all();
        }
        for (map, writes) in later.maps {
            if writes.clears {
                self.maps.insert(map, writes);
            } else {
                self.maps.entry(map).or_default().entries.extend(writes.entries);
            }
        }
    }

    /// The size with which it counts towards the limit of a transaction. It takes no more in the log. The key counts
    /// for each write, because the store repeats it.
    pub fn n_bytes(&self, key: &[u8]) -> usize {
        let of_map = |(map, writes): (&String, &MapWrites)| {
            let entries = writes.entries.iter().map(|(name, entry)| {
                let json_bytes = entry.as_ref().map_or(0, |it| it.json.len());
                WRITE_FIXED_BYTES + key.len() + name.len() + json_bytes
            });
            WRITE_FIXED_BYTES + map.len() + entries.sum::<usize>()
        };
        self.maps.iter().map(of_map).sum()
    }

    /// Checks the limits of names and entries, and the number of the maps that it changes.
    pub fn check(&self) -> Result<(), BadEntry> {
        if self.maps.len() > KEY_MAPS_MAX {
            return Err(BadEntry::TooManyMaps { n_maps: self.maps.len() });
        }
        for (map, writes) in &self.maps {
            if !(1..=MAP_NAME_BYTES_MAX).contains(&map.len()) {
                return Err(BadEntry::MapName { n_bytes: map.len() });
            }
            for (name, entry) in &writes.entries {
                if name.len() > ENTRY_NAME_BYTES_MAX {
                    return Err(BadEntry::Name { map: map.clone(), n_bytes: name.len() });
                }
                let n_bytes = entry.as_ref().map_or(0, |it| it.json.len());
                if n_bytes > STATE_BYTES_MAX {
                    return Err(BadEntry::TooLarge {
                        map: map.clone(),
                        name: name.clone(),
                        n_bytes,
                    });
                }
            }
        }
        Ok(())
    }

    fn digest(&self, seed: u64) -> u64 {
        let mut hasher = Xxh3::with_seed(seed);
        let mut add = |tag: u64, bytes: &[u8]| {
            hasher.update([tag, bytes.len() as u64].map(u64::to_le_bytes).as_flattened());
            hasher.update(bytes);
        };
        add(self.clears_all.into(), &[]);
        for (map, writes) in &self.maps {
            add(writes.clears.into(), map.as_bytes());
            add(writes.entries.len() as u64, &[]);
            for (name, entry) in &writes.entries {
                add(entry.is_some().into(), name.as_bytes());
                entry.iter().for_each(|entry| add(entry.version.into(), &entry.json));
            }
        }
        hasher.digest()
    }
}

impl Revision {
    /// The revision from which a key counts if this event gives it its first entries. An event succeeds once in an
    /// epoch, so a key that was deleted or reset never counts through the same numbers again. Otherwise a handler would
    /// [accept](ExpectedRevision::allows) the deleted entries from a store that is behind.
    pub fn origin(epoch: GroupEpoch, TopicOffset { topic, offset }: TopicOffset) -> Self {
        let parts = [u64::from(epoch.get()), u64::from(topic.get()), offset.get()];
        let hash = xxh3_64(parts.map(u64::to_le_bytes).as_flattened());
        Self { number: hash, digest: hash }
    }

    /// The revision after the changes of one call.
    #[must_use]
    pub fn after(self, writes: &EntryWrites) -> Self {
        Self { number: self.number.wrapping_add(1), digest: writes.digest(self.digest) }
    }
}

impl ExpectedRevision {
    /// Whether a handler can work on the entries of a row with this revision.
    pub fn allows(&self, stored: Option<Revision>) -> bool {
        stored.is_some_and(|stored| {
            let n_ahead = stored.number.wrapping_sub(self.delivered.number);
            stored == self.delivered || (1..=self.n_changes.into()).contains(&n_ahead)
        })
    }
}

/// The key of an entry in the store.
///
/// # Panics
/// If the key or the name of the map exceeds its limit.
pub fn store_key(key: &[u8], map: &str, name: &[u8]) -> Bytes {
    let mut bytes = key_prefix(key);
    bytes.put_u8(u8::try_from(map.len()).expect("a checked name is short"));
    bytes.put_slice(map.as_bytes());
    bytes.put_slice(name);
    bytes.into()
}

/// The store keys of all entries of a key.
pub fn keys_of_key(key: &[u8]) -> KeyRange {
    KeyRange::with_prefix(key_prefix(key).into())
}

/// The store keys of all entries of one map.
pub fn keys_of_map(key: &[u8], map: &str) -> KeyRange {
    KeyRange::with_prefix(store_key(key, map, &[]))
}

/// The size of [`store_key`].
pub const fn store_key_bytes(key: &[u8], map: &str, name: &str) -> usize {
    size_of::<u16>() + key.len() + size_of::<u8>() + map.len() + name.len()
}

fn key_prefix(key: &[u8]) -> Vec<u8> {
    let length = u16::try_from(key.len()).expect("a checked key is short");
    [&length.to_be_bytes()[..], key].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::TopicId;
    use crate::offset::Offset;

    fn origin(epoch: u32, topic: u32, offset: u64) -> Revision {
        let event = TopicOffset::new(TopicId::new(topic), Offset::new(offset));
        Revision::origin(GroupEpoch::new(epoch), event)
    }

    fn writes(name: &str, json: &'static str) -> EntryWrites {
        let mut writes = EntryWrites::default();
        writes.set("m", name.to_owned(), Some(MapEntry { version: 1, json: json.into() }));
        writes
    }

    #[test]
    fn no_key_or_map_has_the_entries_of_a_longer_one() {
        let entry = store_key(b"ab", "cd", b"e");
        assert_eq!(entry, &b"\0\x02ab\x02cde"[..]);
        assert!(keys_of_key(b"ab").contains(&entry) && keys_of_map(b"ab", "cd").contains(&entry));
        assert!(!keys_of_key(b"a").contains(&entry) && !keys_of_map(b"ab", "c").contains(&entry));
    }

    #[test]
    fn the_key_counts_for_each_write() {
        let mut writes = writes("a", "1");
        writes.set("other", "b".to_owned(), None);
        assert_eq!(writes.n_bytes(&[0; 1_000]), writes.n_bytes(&[]) + 2_000);
    }

    #[test]
    fn a_handler_works_only_on_the_revisions_of_its_own_batch() {
        let delivered = origin(1, 1, 1).after(&writes("a", "1"));
        let next = delivered.after(&writes("b", "2"));
        let third = next.after(&writes("c", "3"));
        let rebuilt = origin(1, 1, 1).after(&writes("a", "2"));
        let expected = ExpectedRevision { delivered, n_changes: 1 };
        let stored = [Some(delivered), Some(next), Some(third), Some(rebuilt), None];
        assert_eq!(stored.map(|it| expected.allows(it)), [true, true, false, false, false]);
    }

    /// The key begins again with the same write, while a store that is behind still has its deleted entries.
    #[test]
    fn a_handler_refuses_the_entries_from_before_a_deletion_or_a_reset() {
        let deleted = origin(1, 1, 1).after(&writes("a", "1")).after(&writes("b", "2"));
        for again in [origin(1, 1, 3), origin(1, 2, 1), origin(2, 1, 1)] {
            let delivered = again.after(&writes("a", "1"));
            assert!(!ExpectedRevision { delivered, n_changes: 9 }.allows(Some(deleted)));
        }
    }
}
