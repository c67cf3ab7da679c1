//! The open batches of all topics: callers fill them on their own threads, the process sends them.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use tidings_types::id::TopicId;
use tidings_types::seam::SplitMix;
use tidings_types::sync::OpenBatch;

use crate::error::{BatchResult, PublishError};
use crate::producer::Producer;

/// Open batches, indexed by topic id. Topic ids count up, so a vector is enough.
#[derive(Debug, Default)]
pub struct OpenBatches {
    topics: RwLock<Vec<Arc<OpenBatch<BatchResult>>>>,
}

impl OpenBatches {
    /// The open batch of a topic.
    pub fn of(&self, topic: TopicId) -> Arc<OpenBatch<BatchResult>> {
        let idx = topic.get() as usize;
        // Each change is complete, so the table is valid even after a panic.
        let topics = self.topics.read();
        if let Some(batch) = topics.get(idx) {
            return Arc::clone(batch);
        }
        drop(topics);
        let mut topics = self.topics.write();
        if topics.len() <= idx {
            topics.resize_with(idx + 1, Arc::default);
        }
        topics.get(idx).map(Arc::clone).expect("the table was just extended")
    }

    /// Fails every batch that has not been sent: for callers that pushed while the node was
    /// stopping.
    pub fn refuse_all(&self) {
        let topics = self.topics.read().clone();
        topics.iter().for_each(|batch| refuse(batch));
    }
}

/// Fails the open batches of a topic. They were never sent, so they are certainly not stored.
pub fn refuse(batch: &OpenBatch<BatchResult>) {
    while let Some(sealed) = batch.take() {
        sealed.cell.complete(Err(PublishError::Stopping));
    }
}

/// Gives the open batches of all topics to the producer in turn, so that no topic waits forever.
#[derive(Debug)]
pub(crate) struct BatchSender {
    batches: Arc<OpenBatches>,
    /// Topics with an open batch, the next topic first.
    ready: VecDeque<TopicId>,
    is_ready: BTreeSet<TopicId>,
    send_at: Option<Duration>,
}

impl BatchSender {
    pub(crate) const fn new(batches: Arc<OpenBatches>) -> Self {
        Self { batches, ready: VecDeque::new(), is_ready: BTreeSet::new(), send_at: None }
    }

    /// When [`BatchSender::send`] must be called even if nothing else happens. A batch has then
    /// grown for long enough, or has waited too long for a leader and is sent to fail.
    pub(crate) const fn send_at(&self) -> Option<Duration> {
        self.send_at
    }

    pub(crate) fn batch_ready(&mut self, topic: TopicId) {
        if self.is_ready.insert(topic) {
            self.ready.push_back(topic);
        }
    }

    /// Sends batches for as long as the producer accepts them.
    pub(crate) fn send(&mut self, now: Duration, producer: &mut Producer<SplitMix>) {
        let mut n_held_back = 0;
        self.send_at = None;
        while n_held_back < self.ready.len() {
            let Some(topic) = self.ready.pop_front() else { break };
            let open = self.batches.of(topic);
            let Some(next) = open.next() else {
                self.is_ready.remove(&topic);
                continue;
            };
            self.ready.push_back(topic);
            let at = producer.send_at(&next, now);
            if now < at {
                self.send_at = Some(self.send_at.map_or(at, |earliest| earliest.min(at)));
                n_held_back += 1;
                continue;
            }
            n_held_back = 0;
            let Some(sealed) = open.take() else { continue };
            producer.send(now, topic, sealed);
        }
    }
}
