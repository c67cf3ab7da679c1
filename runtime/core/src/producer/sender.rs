//! Batch sender: sends the open batches of all topics in turn, so that none has to wait forever.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tidings_types::id::TopicId;
use tidings_types::limits::PUBLISH_TIMEOUT;
use tidings_types::seam::SplitMix;

use crate::producer::Producer;
use crate::producer::open_batches::OpenBatches;

/// Takes batches out of [`OpenBatches`] and gives them to the producer.
#[derive(Debug)]
pub(crate) struct BatchSender {
    batches: Arc<OpenBatches>,
    /// Topics with an open batch, the next topic first.
    ready: VecDeque<TopicId>,
    is_ready: BTreeSet<TopicId>,
    overdue_at: Option<Duration>,
}

impl BatchSender {
    pub(crate) const fn new(batches: Arc<OpenBatches>) -> Self {
        Self { batches, ready: VecDeque::new(), is_ready: BTreeSet::new(), overdue_at: None }
    }

    /// When [`BatchSender::send`] must be called even if nothing else happens. A batch that has
    /// waited too long for a leader is then sent, so that it fails.
    pub(crate) const fn overdue_at(&self) -> Option<Duration> {
        self.overdue_at
    }

    pub(crate) fn batch_ready(&mut self, topic: TopicId) {
        if self.is_ready.insert(topic) {
            self.ready.push_back(topic);
        }
    }

    /// Sends batches for as long as the producer accepts them.
    pub(crate) fn send(&mut self, now: Duration, producer: &mut Producer<SplitMix>) {
        let mut n_held_back = 0;
        self.overdue_at = None;
        while n_held_back < self.ready.len() {
            let Some(topic) = self.ready.pop_front() else { break };
            let open = self.batches.of(topic);
            let Some(next) = open.next() else {
                self.is_ready.remove(&topic);
                continue;
            };
            self.ready.push_back(topic);
            if !producer.can_send(&next, now) {
                let at = next.opened + PUBLISH_TIMEOUT;
                self.overdue_at = Some(self.overdue_at.map_or(at, |earliest| earliest.min(at)));
                n_held_back += 1;
                continue;
            }
            n_held_back = 0;
            let Some(sealed) = open.take() else { continue };
            producer.send(now, topic, sealed);
        }
    }
}
