//! Keeps the compressed sections that were just read from disk, so that a backlog can travel in selections too.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use tidings_log::Block;
use tidings_types::offset::{Offset, TopicOffset};

/// The size beyond which the oldest sections are dropped. Their events then travel one by one.
const BYTES_MAX: usize = 4 << 20;
/// The time without a read after which all sections are dropped.
const KEPT_FOR: Duration = Duration::from_secs(1);

/// A section of the log as a member gets it.
#[derive(Clone, Debug)]
pub(super) struct StoredSection {
    pub(super) first: TopicOffset,
    pub(super) end: Offset,
    pub(super) uncompressed_bytes: usize,
    pub(super) records: Bytes,
}

impl StoredSection {
    pub(super) fn of(block: &Block) -> Self {
        Self {
            first: first_of(block),
            end: block.end(),
            uncompressed_bytes: block.records.n_bytes(),
            records: block.records.without_producer(),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct BacklogSections {
    /// By their first event.
    sections: BTreeMap<TopicOffset, StoredSection>,
    /// The keys of `sections`, oldest first.
    order: VecDeque<TopicOffset>,
    n_bytes: usize,
    read_at: Duration,
}

impl BacklogSections {
    /// Keeps a block that has no erased events.
    pub(super) fn keep(&mut self, now: Duration, block: &Block) {
        self.read_at = now;
        let first = first_of(block);
        if self.sections.contains_key(&first) {
            return;
        }
        let section = StoredSection::of(block);
        self.n_bytes += size_of::<StoredSection>() + section.records.len();
        self.sections.insert(first, section);
        self.order.push_back(first);
        while self.n_bytes > BYTES_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            let dropped = self.sections.remove(&oldest).expect("the order lists the sections");
            self.n_bytes -= size_of::<StoredSection>() + dropped.records.len();
        }
    }

    pub(super) fn find(&self, event: TopicOffset) -> Option<&StoredSection> {
        let (first, section) = self.sections.range(..=event).next_back()?;
        (first.topic == event.topic && event.offset < section.end).then_some(section)
    }

    pub(super) fn drop_if_unused(&mut self, now: Duration) {
        if !self.sections.is_empty() && now >= self.read_at + KEPT_FOR {
            *self = Self::default();
        }
    }
}

const fn first_of(block: &Block) -> TopicOffset {
    TopicOffset::new(block.offset_range.topic, block.offset_range.first)
}
