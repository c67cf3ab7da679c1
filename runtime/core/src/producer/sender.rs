//! Batch sender: sends the open batches of all topics in turn, so that none has to wait forever.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tidings_types::id::{Token, TopicId};
use tidings_types::limits::PUBLISH_TIMEOUT;
use tidings_types::seam::SplitMix;
use tidings_types::sync::{BatchCell, Permit, SealedBatch};

use crate::error::BatchResult;
use crate::interface::PublishedBatch;
use crate::producer::open_batches::OpenBatches;
use crate::producer::{Input, Output, Producer};

/// Takes batches out of [`OpenBatches`] and keeps them until they have a result.
#[derive(Debug)]
pub(crate) struct BatchSender {
    batches: Arc<OpenBatches>,
    /// Topics with an open batch, the next topic first.
    ready: VecDeque<TopicId>,
    is_ready: BTreeSet<TopicId>,
    in_flight: BTreeMap<Token, Sent>,
    n_sent: u64,
    overdue_at: Option<Duration>,
}

#[derive(Debug)]
struct Sent {
    cell: Arc<BatchCell<BatchResult>>,
    permit: Permit,
    topic: TopicId,
    opened: Duration,
}

impl BatchSender {
    pub(crate) const fn new(batches: Arc<OpenBatches>) -> Self {
        Self {
            batches,
            ready: VecDeque::new(),
            is_ready: BTreeSet::new(),
            in_flight: BTreeMap::new(),
            n_sent: 0,
            overdue_at: None,
        }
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
    pub(crate) fn send(
        &mut self,
        now: Duration,
        producer: &mut Producer<SplitMix>,
        out: &mut Vec<Output>,
    ) {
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
            let SealedBatch { builder, cell, permit, opened, .. } = sealed;
            self.n_sent += 1;
            let token = Token::new(self.n_sent);
            self.in_flight.insert(token, Sent { cell, permit, topic, opened });
            producer.step(now, Input::Send { token, topic, builder, opened }, out);
        }
    }

    /// The producer has the result of a batch.
    pub(crate) fn done(&mut self, token: Token, result: BatchResult) -> Option<PublishedBatch> {
        let Sent { cell, permit, topic, opened } = self.in_flight.remove(&token)?;
        Some(PublishedBatch { cell, result, topic, opened, permit })
    }
}
