//! A map by offset whose clones share their memory.
//!
//! A checkpoint is a clone of the state, and the next entry changes the original. A plain map would
//! then be copied completely, which stops the replica if it has a million entries. This map copies
//! only the chunks that change.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use serde::ser::SerializeMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use tidings_types::offset::Offset;

/// Consecutive offsets that belong to one chunk.
const CHUNK_OFFSETS: u64 = 1 << 11;

/// An ordered map. No chunk is empty, so maps with equal entries are equal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ChunkedMap<V> {
    chunks: BTreeMap<u64, Arc<BTreeMap<Offset, V>>>,
    len: usize,
}

const fn chunk_of(offset: Offset) -> u64 {
    offset.get() / CHUNK_OFFSETS
}

impl<V: Clone> ChunkedMap<V> {
    pub(crate) const fn new() -> Self {
        Self { chunks: BTreeMap::new(), len: 0 }
    }

    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn get(&self, offset: Offset) -> Option<&V> {
        self.chunks.get(&chunk_of(offset))?.get(&offset)
    }

    pub(crate) fn get_mut(&mut self, offset: Offset) -> Option<&mut V> {
        Arc::make_mut(self.chunks.get_mut(&chunk_of(offset))?).get_mut(&offset)
    }

    /// Adds an entry, or replaces it.
    pub(crate) fn insert(&mut self, offset: Offset, value: V) {
        let chunk = Arc::make_mut(self.chunks.entry(chunk_of(offset)).or_default());
        self.len += usize::from(chunk.insert(offset, value).is_none());
    }

    pub(crate) fn remove(&mut self, offset: Offset) -> Option<V> {
        let chunk = self.chunks.get_mut(&chunk_of(offset))?;
        let value = Arc::make_mut(chunk).remove(&offset)?;
        if chunk.is_empty() {
            self.chunks.remove(&chunk_of(offset));
        }
        self.len -= 1;
        Some(value)
    }

    /// Removes the first entry in this range, which may be empty.
    pub(crate) fn pop_first_in(&mut self, offsets: Range<Offset>) -> Option<(Offset, V)> {
        let (first, _) = self.range(offsets).next()?;
        Some((first, self.remove(first)?))
    }

    /// The last entry at or below this offset.
    pub(crate) fn last_up_to(&self, offset: Offset) -> Option<(Offset, &V)> {
        let mut chunks = self.chunks.range(..=chunk_of(offset)).rev();
        let (&last, value) = chunks.find_map(|(_, chunk)| chunk.range(..=offset).next_back())?;
        Some((last, value))
    }

    /// The entries in this range, in ascending order.
    pub(crate) fn range(&self, offsets: Range<Offset>) -> impl Iterator<Item = (Offset, &V)> {
        let Range { start, end } = offsets;
        let chunks = self.chunks.range(chunk_of(start)..);
        let entries = chunks.flat_map(move |(_, chunk)| chunk.range(start..));
        entries.map(|(&offset, value)| (offset, value)).take_while(move |&(offset, _)| offset < end)
    }

    /// All entries in ascending order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (Offset, &V)> {
        self.chunks.values().flat_map(|chunk| chunk.iter()).map(|(&offset, value)| (offset, value))
    }
}

impl<V: Clone> Default for ChunkedMap<V> {
    fn default() -> Self {
        Self::new()
    }
}

/// Encoded like a plain map.
impl<V: Clone + Serialize> Serialize for ChunkedMap<V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.len))?;
        self.iter().try_for_each(|(offset, value)| map.serialize_entry(&offset, value))?;
        map.end()
    }
}

impl<'de, V: Clone + Deserialize<'de>> Deserialize<'de> for ChunkedMap<V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut map = Self::new();
        for (offset, value) in BTreeMap::deserialize(deserializer)? {
            map.insert(offset, value);
        }
        Ok(map)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tidings_types::codec;

    use super::*;

    /// A change after a clone must copy one chunk and leave the clone as it was.
    #[test]
    fn change_after_a_clone_copies_one_chunk() {
        let mut map = ChunkedMap::new();
        (0..100).for_each(|number| map.insert(Offset::new(number * CHUNK_OFFSETS / 2), number));
        let clone = map.clone();
        assert_eq!(map.remove(Offset::ZERO), Some(0));
        let is_copied = |chunk: &&Arc<_>| Arc::strong_count(chunk) == 1;
        assert_eq!((map.chunks.values().filter(is_copied).count(), map.chunks.len()), (1, 50));
        assert_eq!(clone.get(Offset::ZERO), Some(&0));
    }

    /// Offsets on both sides of the borders between chunks.
    fn offset() -> impl Strategy<Value = Offset> {
        (1_u64..5, 0_u64..4).prop_map(|(chunk, step)| Offset::new(chunk * CHUNK_OFFSETS + step - 2))
    }

    proptest! {
            #[test]
            fn map_behaves_like_a_plain_one(
                steps in prop::collection::vec((0_u8..4, offset(), offset()), 0..60),
            ) {
                let mut map = ChunkedMap::new();
    let mut plain = BTreeMap::new();
                for (kind, offset, other) in steps {
                    match kind {
                        0 => prop_assert_eq!(map.remove(offset), plain.remove(&offset)),
                        1 => {
                            let first = plain.keys().copied().find(|it| (offset..other).contains(it));
                            let first = first.and_then(|first| plain.remove_entry(&first));
                            prop_assert_eq!(map.pop_first_in(offset..other), first);
                        }
                        _ => {
                            map.insert(offset, other);
                            plain.insert(offset, other);
                        }
                    }
                    prop_assert_eq!(map.get(other), plain.get(&other));
                    let last = plain.range(..=other).next_back().map(|(&last, value)| (last, value));
                    prop_assert_eq!(map.last_up_to(other), last);
                    prop_assert_eq!(codec::encode(&map), codec::encode(&plain));
                    prop_assert_eq!(codec::decode(&codec::encode(&plain)), Ok(map.clone()));
                }
            }
        }
}
