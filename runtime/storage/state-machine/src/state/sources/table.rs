//! The positions of the cluster in sources outside of it, such as outboxes and the streams of brokers.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tidings_types::effect::Refused;
use tidings_types::limits::{ALL_SOURCE_OFFSETS_BYTES_MAX, SOURCES_MAX};

/// The number and the length before a source offset in a checkpoint.
const SOURCE_OFFSET_FIXED_BYTES: usize = 12;

/// How far the events of a source are stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Source {
    /// The position up to which the events are stored. It grows with each batch, from 0.
    pub position: u64,
    /// The notes of its reader on each of its parts. The state machine does not interpret them.
    pub source_offsets: BTreeMap<u32, Bytes>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sources {
    by_name: Arc<BTreeMap<String, Source>>,
    source_offsets_bytes: usize,
}

impl Sources {
    /// The position up to which a source's events are stored; 0 for an unknown source.
    pub fn position(&self, name: &str) -> u64 {
        self.get(name).map_or(0, |it| it.position)
    }

    /// A source's position with its source offsets.
    pub fn get_or_default(&self, name: &str) -> Source {
        self.get(name).cloned().unwrap_or_default()
    }

    pub(crate) fn get(&self, name: &str) -> Option<&Source> {
        self.by_name.get(name)
    }

    /// Takes the new position of a source, and its changed source offsets. An empty source offset is removed.
    ///
    /// # Errors
    /// If there is no capacity for them. Nothing is changed.
    pub(crate) fn advance(&mut self, name: String, change: Source) -> Result<(), Refused> {
        let is_new = self.get(&name).is_none();
        if self.bytes_after(&name, &change) > ALL_SOURCE_OFFSETS_BYTES_MAX
            || (is_new && self.by_name.len() >= SOURCES_MAX)
        {
            return Err(Refused::TooManySources);
        }
        self.force(name, change);
        Ok(())
    }

    fn bytes_after(&self, name: &str, change: &Source) -> usize {
        let known = self.get(name);
        let size = |source_offset: &Bytes| SOURCE_OFFSET_FIXED_BYTES + source_offset.len();
        let replaced =
            change.source_offsets.keys().filter_map(|part| known?.source_offsets.get(part));
        let n_kept = self.source_offsets_bytes.saturating_sub(replaced.map(size).sum());
        n_kept.saturating_add(
            change.source_offsets.values().filter(|it| !it.is_empty()).map(size).sum(),
        )
    }

    /// As [`Self::advance`], whatever the capacity. A move must not fail for the source offsets of its few partitions.
    pub(crate) fn force(&mut self, name: String, change: Source) {
        self.source_offsets_bytes = self.bytes_after(&name, &change);
        let source = Arc::make_mut(&mut self.by_name).entry(name).or_default();
        source.position = change.position;
        for (part, source_offset) in change.source_offsets {
            if source_offset.is_empty() {
                source.source_offsets.remove(&part);
            } else {
                source.source_offsets.insert(part, source_offset);
            }
        }
    }
}
