//! Accounts for batches of answers by their owners, to pick the batch that is dropped first.

use std::collections::BTreeMap;

use tidings_types::offset::Offset;

use crate::collections::chunked_map::ChunkedMap;

/// Bytes by holder, and within each holder by queue. No holder and no queue is empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Usage<H, Q> {
    holders: BTreeMap<H, Holding<Q>>,
    n_bytes: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Holding<Q> {
    n_bytes: usize,
    queues: BTreeMap<Q, Queue>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Queue {
    n_bytes: usize,
    batch_bytes: ChunkedMap<usize>,
}

impl<H, Q> Default for Usage<H, Q> {
    fn default() -> Self {
        Self { holders: BTreeMap::new(), n_bytes: 0 }
    }
}

impl<H: Clone + Ord, Q: Clone + Ord> Usage<H, Q> {
    pub(super) const fn sum(&self) -> usize {
        self.n_bytes
    }

    pub(super) fn of(&self, holder: &H) -> usize {
        self.holders.get(holder).map_or(0, |holding| holding.n_bytes)
    }

    pub(super) fn largest_holder(&self) -> Option<&H> {
        self.holders.iter().max_by_key(|(_, holding)| holding.n_bytes).map(|(holder, _)| holder)
    }

    /// The oldest batch in the holder's largest queue.
    pub(super) fn next_to_drop(&self, holder: &H) -> Option<Offset> {
        let queue = self.holders.get(holder)?.queues.values().max_by_key(|queue| queue.n_bytes)?;
        queue.batch_bytes.iter().next().map(|(batch, _)| batch)
    }

    /// Sets a batch's size. Zero removes the batch.
    pub(super) fn set(&mut self, holder: &H, queue_name: &Q, batch: Offset, n_bytes: usize) {
        let empty = Holding { n_bytes: 0, queues: BTreeMap::new() };
        let holding = self.holders.entry(holder.clone()).or_insert(empty);
        let queue = holding.queues.entry(queue_name.clone()).or_default();
        let old_bytes = queue.batch_bytes.get(batch).copied().unwrap_or(0);
        if n_bytes == 0 {
            queue.batch_bytes.remove(batch);
        } else {
            queue.batch_bytes.insert(batch, n_bytes);
        }
        for total in [&mut queue.n_bytes, &mut holding.n_bytes, &mut self.n_bytes] {
            *total = *total + n_bytes - old_bytes;
        }
        if queue.n_bytes == 0 {
            holding.queues.remove(queue_name);
        }
        if holding.n_bytes == 0 {
            self.holders.remove(holder);
        }
    }
}
