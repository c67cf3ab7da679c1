//! The open batches of all topics: callers fill them on their own threads, the process sends them.

use std::sync::{Arc, PoisonError, RwLock};

use tidings_types::id::TopicId;
use tidings_types::sync::OpenBatch;

use crate::error::{BatchResult, PublishError};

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
        let topics = self.topics.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(batch) = topics.get(idx) {
            return Arc::clone(batch);
        }
        drop(topics);
        let mut topics = self.topics.write().unwrap_or_else(PoisonError::into_inner);
        if topics.len() <= idx {
            topics.resize_with(idx + 1, Arc::default);
        }
        topics.get(idx).map(Arc::clone).expect("the table was just extended")
    }

    /// Fails every batch that has not been sent: for callers that pushed while the node was
    /// stopping.
    pub fn refuse_all(&self) {
        let topics = self.topics.read().unwrap_or_else(PoisonError::into_inner).clone();
        topics.iter().for_each(|batch| refuse(batch));
    }
}

/// Fails the open batches of a topic. They were never sent, so they are certainly not stored.
pub fn refuse(batch: &OpenBatch<BatchResult>) {
    while let Some(sealed) = batch.take() {
        sealed.cell.complete(Err(PublishError::Stopping));
    }
}
