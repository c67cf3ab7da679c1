//! The newest events in memory, by topic and offset; they share the memory of their entries.

use std::collections::{BTreeMap, VecDeque};

use tidings_types::effect::OffsetRange;
use tidings_types::id::TopicId;
use tidings_types::offset::{LogIndex, Offset};

use crate::block::Block;
use crate::queue::pop_front_if;

/// The newest events of all topics.
#[derive(Default)]
pub(crate) struct EventTail {
    by_topic: BTreeMap<TopicId, VecDeque<Block>>,
    /// All blocks in log order: the index of their entry, and their offsets.
    order: VecDeque<(LogIndex, OffsetRange)>,
}

impl EventTail {
    pub(crate) fn push(&mut self, block: Block) {
        assert!(
            self.order.back().is_none_or(|&(last, _)| block.index >= last),
            "blocks are added in log order"
        );
        self.order.push_back((block.index, block.offset_range));
        self.by_topic.entry(block.offset_range.topic).or_default().push_back(block);
    }

    /// The offsets of the events in entries up to the given entry.
    pub(crate) fn offsets_through(&self, through: LogIndex) -> impl Iterator<Item = &OffsetRange> {
        self.order.iter().take_while(move |(index, _)| *index <= through).map(|(_, range)| range)
    }

    /// Removes the events of entries up to the given entry.
    pub(crate) fn evict(&mut self, through: LogIndex) {
        while let Some((_, OffsetRange { topic, .. })) =
            pop_front_if(&mut self.order, |(index, _)| *index <= through)
        {
            let blocks = self.by_topic.get_mut(&topic).expect("every topic in `order` has blocks");
            blocks.pop_front();
            if blocks.is_empty() {
                self.by_topic.remove(&topic);
            }
        }
    }

    /// The block that contains the offset, and later blocks; `None` if it is not in memory.
    pub(crate) fn read(
        &self,
        topic: TopicId,
        from: Offset,
        max_bytes: usize,
    ) -> Option<Vec<Block>> {
        let blocks = self.by_topic.get(&topic)?;
        if from < blocks.front()?.offset_range.first {
            return None;
        }
        let start = blocks.partition_point(|block| block.end() <= from);
        let mut n_bytes = 0;
        let within = blocks.range(start..).take_while(|block| {
            let is_first = n_bytes == 0;
            n_bytes += block.records.events_bytes();
            is_first || n_bytes <= max_bytes
        });
        let found: Vec<Block> = within.cloned().collect();
        (!found.is_empty()).then_some(found)
    }
}
