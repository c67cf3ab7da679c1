//! The filter that turns erased events into gaps.

use std::collections::BTreeMap;
use std::io::{Read, Seek, SeekFrom};
use std::sync::Arc;

use tidings_types::erasure::{Erasure, erased_by};
use tidings_types::id::TopicId;
use tidings_types::offset::LogIndex;

use crate::block::Block;
use crate::key_list::KeyList;

/// A set of erasures. An event costs one lookup, however many there are, and a block that no erasure can
/// concern is not read.
#[derive(Debug, Default)]
pub struct ErasureFilter {
    by_key_hash: BTreeMap<u64, Vec<Arc<Erasure>>>,
    /// The last entry with erased events, for each topic that an erasure names.
    through: BTreeMap<TopicId, LogIndex>,
    /// The last entry with erased events, for the erasures of all topics.
    all_through: LogIndex,
    /// The entry of the newest erasure.
    pub(crate) last: LogIndex,
}

impl ErasureFilter {
    pub(crate) fn add(&mut self, erasure: &Arc<Erasure>) {
        self.last = self.last.max(erasure.index);
        for key in &erasure.scope.keys {
            self.by_key_hash.entry(key.hash).or_default().push(Arc::clone(erasure));
        }
        match &erasure.scope.topics {
            None => self.all_through = self.all_through.max(erasure.through),
            Some(topics) => {
                for &topic in topics {
                    let through = self.through.entry(topic).or_default();
                    *through = erasure.through.max(*through);
                }
            }
        }
    }

    /// Whether the topic can have erased events.
    pub fn has_topic(&self, topic: TopicId) -> bool {
        self.through(topic) > LogIndex::ZERO
    }

    /// Whether an archive file can have an erased key. It reads only the file's list of keys.
    pub fn concerns_file(&self, mut file: impl Read + Seek) -> bool {
        let keys = KeyList::from_end(|n_bytes| {
            file.seek(SeekFrom::End(-i64::try_from(n_bytes).ok()?)).ok()?;
            let mut bytes = vec![0; n_bytes as usize];
            file.read_exact(&mut bytes).ok()?;
            Some(bytes)
        });
        keys.is_none_or(|keys| self.concerns_keys(&keys))
    }

    pub(crate) fn concerns_keys(&self, keys: &KeyList) -> bool {
        self.by_key_hash.keys().any(|&hash| keys.may_contain(hash))
    }

    /// Whether the block can have erased events.
    pub(crate) fn concerns(&self, block: &Block) -> bool {
        block.index <= self.through(block.offset_range.topic)
    }

    fn through(&self, topic: TopicId) -> LogIndex {
        self.through.get(&topic).copied().unwrap_or_default().max(self.all_through)
    }

    /// The same offsets, with gaps in place of the erased events.
    pub fn apply(&self, block: Block) -> Vec<Block> {
        if !self.concerns(&block) {
            return vec![block];
        }
        let topic = block.offset_range.topic;
        let index = block.index;
        block.retain(|_, event| {
            let mut erasures =
                erased_by(event).filter_map(|hash| self.by_key_hash.get(&hash)).flatten();
            !erasures.any(|erasure| erasure.hides(topic, index, event))
        })
    }
}

impl<'a> FromIterator<&'a Arc<Erasure>> for ErasureFilter {
    fn from_iter<I: IntoIterator<Item = &'a Arc<Erasure>>>(erasures: I) -> Self {
        let mut filter = Self::default();
        erasures.into_iter().for_each(|erasure| filter.add(erasure));
        filter
    }
}
