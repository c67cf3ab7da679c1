//! How far the cluster has the rows of an outbox. It is stored in the same entry as the events.
//!
//! The rows of a full topic are *parked*: the relay passes over them, and fetches them when the topic has capacity.
//!
//! ```text
//!   tidings.outbox_log   orders  clicks  orders  clicks  orders  clicks  orders  clicks
//!                                      ▲                               ▲
//!                        clicks is parked after this row               published
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tidings_node::handle::sources::SourceBatch;
use tidings_state_machine::Source;
use tidings_types::codec::{self, DecodeError};
use tidings_types::id::TopicId;

/// The source offset of [`Progress::published`]. Each parked queue has a further source offset.
const PUBLISHED_SOURCE_OFFSET: u32 = 0;

/// Rows that keep their order and wait together. The scheduled events of a topic have limits of their own.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct RowQueue {
    pub(super) topic: String,
    pub(super) is_scheduled: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Parking {
    source_offset: u32,
    /// The position up to which the cluster has the rows of the queue.
    after: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Progress {
    /// The position of the source in the cluster. It must also grow with a batch that has only parked rows.
    source_position: u64,
    /// The position in `tidings.outbox_log` up to which the cluster has all rows that are not parked.
    published: u64,
    parked: BTreeMap<RowQueue, Parking>,
}

impl Progress {
    pub(super) fn decode(source: &Source) -> Result<Self, DecodeError> {
        let mut progress = Self { source_position: source.position, ..Self::default() };
        for (&source_offset, bytes) in &source.source_offsets {
            if source_offset == PUBLISHED_SOURCE_OFFSET {
                progress.published = codec::decode(bytes)?;
            } else {
                let (queue, after) = codec::decode(bytes)?;
                progress.parked.insert(queue, Parking { source_offset, after });
            }
        }
        Ok(progress)
    }

    pub(super) const fn published(&self) -> u64 {
        self.published
    }

    /// The position up to which the cluster has every row.
    pub(super) fn complete_through(&self) -> u64 {
        self.parked().map(|(_, after)| after).fold(self.published, u64::min)
    }

    /// Each parked queue, with the position after which its rows wait.
    pub(super) fn parked(&self) -> impl Iterator<Item = (&RowQueue, u64)> {
        self.parked.iter().map(|(queue, parking)| (queue, parking.after))
    }

    pub(super) fn is_parked(&self, queue: &RowQueue) -> bool {
        self.parked.contains_key(queue)
    }

    /// Parks the rows of a queue that are not published yet. `topic` is the id of its topic.
    pub(super) fn park(&mut self, queue: RowQueue, topic: TopicId) {
        // The id of a topic is never 0, and is never used again.
        let source_offset = 2 * topic.get() + u32::from(queue.is_scheduled);
        self.parked.entry(queue).or_insert(Parking { source_offset, after: self.published });
    }

    /// Notes that the rows which are not parked are published up to this position.
    pub(super) fn advance(&mut self, through: u64) {
        self.published = self.published.max(through);
    }

    /// Notes that the rows of a parked queue are published up to this position. A queue that has caught up is no longer
    /// parked.
    pub(super) fn advance_queue(&mut self, queue: &RowQueue, through: u64) {
        if through >= self.published {
            self.parked.remove(queue);
        } else if let Some(parking) = self.parked.get_mut(queue) {
            parking.after = parking.after.max(through);
        }
    }

    /// An empty batch, which the cluster takes only if it still has this progress.
    pub(super) fn next_batch(&self) -> SourceBatch {
        SourceBatch::after(self.source_position)
    }

    /// Lets a batch store how this progress differs from `earlier`.
    pub(super) fn store_with(&mut self, batch: &mut SourceBatch, earlier: &Self) {
        self.source_position = self.published.max(earlier.source_position + 1);
        let mut source_offsets = BTreeMap::new();
        for (queue, parking) in &earlier.parked {
            if !self.is_parked(queue) {
                source_offsets.insert(parking.source_offset, Bytes::new());
            }
        }
        for (queue, parking) in &self.parked {
            if earlier.parked.get(queue) != Some(parking) {
                source_offsets
                    .insert(parking.source_offset, codec::encode(&(queue, parking.after)).into());
            }
        }
        source_offsets.insert(PUBLISHED_SOURCE_OFFSET, codec::encode(&self.published).into());
        batch.end_at(self.source_position, source_offsets);
    }
}
