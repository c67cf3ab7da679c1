//! The locations of sections that were last read from index files, by segment and topic.

use std::collections::{BTreeMap, VecDeque};

use tidings_types::id::TopicId;

use crate::section_index::SectionLocation;

/// The size of the cache. It always keeps the newest list.
const BYTES_MAX: usize = 8 << 20;
/// The memory that a list takes besides its locations.
const LIST_OVERHEAD_BYTES: usize = 96;

/// The number of a segment, and a topic.
type Key = (u64, TopicId);

#[derive(Default)]
pub(crate) struct SectionCache {
    lists: BTreeMap<Key, Vec<SectionLocation>>,
    oldest_first: VecDeque<Key>,
    n_bytes: usize,
}

impl SectionCache {
    pub(crate) fn get(&self, key: Key) -> Option<&[SectionLocation]> {
        self.lists.get(&key).map(Vec::as_slice)
    }

    pub(crate) fn insert(&mut self, key: Key, list: Vec<SectionLocation>) {
        if self.lists.contains_key(&key) {
            return;
        }
        self.n_bytes += memory_bytes(&list);
        while self.n_bytes > BYTES_MAX
            && let Some(oldest) = self.oldest_first.pop_front()
        {
            self.n_bytes -= self.lists.remove(&oldest).map_or(0, |list| memory_bytes(&list));
        }
        self.lists.insert(key, list);
        self.oldest_first.push_back(key);
    }
}

fn memory_bytes(list: &[SectionLocation]) -> usize {
    LIST_OVERHEAD_BYTES + size_of_val(list)
}
