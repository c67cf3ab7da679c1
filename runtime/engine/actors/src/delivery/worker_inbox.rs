//! A worker's inbox, which holds its batches outside of the actor, so that they survive its crash.
//!
//! Invariant: a batch that was posted is either returned when the worker's end is handled, or it
//! was dropped because the worker had already ended. In the second case the member returns it
//! when it learns of that end. Reports are sent under the lock, so that they keep their order.
//! [`sync::Inbox`] has the lock and its loom model.

use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use ractor::ActorRef;
use tidings_core::worker_batches::{
    BatchId, BatchReport, Delivery, DeliveryResult, Recall, WorkerBatches,
};
use tidings_types::erasure::quoted_key;
use tidings_types::layout::acks::FailureClass;
use tidings_types::offset::TopicOffset;
use tidings_types::sync;
use tokio::sync::Notify;

use crate::delivery::activity::{RunningCall, WorkerActivity};
use crate::delivery::handler_panic::HandlerPanic;

/// Tells a worker that its inbox has work.
#[derive(Debug)]
pub(crate) struct InboxReady;

impl ractor::Message for InboxReady {}

/// The worker that takes the batches of an inbox.
pub trait InboxOwner: Debug + Send + Sync + 'static {
    /// Says that the inbox has work.
    fn notify(&self);

    /// Says that these events are cancelled. Only an owner that takes its batch out of the inbox needs to know.
    fn cancel(&self, _events: &[TopicOffset]) {}
}

impl InboxOwner for ActorRef<InboxReady> {
    fn notify(&self) {
        // This fails if the worker has just ended. Then its batch is returned.
        let _ = self.cast(InboxReady);
    }
}

/// The batches of one incarnation of a worker.
#[derive(Debug)]
pub struct WorkerInbox {
    shared: sync::Inbox<Arc<dyn InboxOwner>, WorkerBatches>,
    /// Wakes the worker when events of its batch are cancelled.
    cancellations: Notify,
    /// Start of the current poll of the handler, in microseconds plus 1; 0 between polls.
    polled_since_us: AtomicU64,
    /// The panic that ends the worker, until its supervisor takes it.
    panic: Mutex<Option<HandlerPanic>>,
    activity: WorkerActivity,
}

impl Default for WorkerInbox {
    fn default() -> Self {
        Self::new()
    }
}

impl WorkerInbox {
    pub fn new() -> Self {
        let shared = sync::Inbox::new(WorkerBatches::default());
        Self {
            shared,
            cancellations: Notify::new(),
            polled_since_us: AtomicU64::new(0),
            panic: Mutex::new(None),
            activity: WorkerActivity::default(),
        }
    }

    /// The notes on the calls that run in this worker.
    pub const fn activity(&self) -> &WorkerActivity {
        &self.activity
    }

    /// The calls that run in this worker, or in its client.
    pub fn running_calls(&self) -> Vec<RunningCall> {
        self.activity.calls(self.with_batches(|batches| {
            batches.all_running().map(|it| RunningCall::new(&it.delivery, it.since)).collect()
        }))
    }

    /// Adds a batch and notifies the worker.
    pub(crate) fn post(&self, batch: BatchId, deliveries: Vec<Delivery>) {
        let owner = self.shared.post(|batches| batches.deliver(batch, deliveries));
        owner.iter().for_each(|owner| owner.notify());
    }

    /// Notifies the worker of the batches that it has.
    pub(crate) fn notify(&self) {
        let owner = self.shared.post(|_| ());
        owner.iter().for_each(|owner| owner.notify());
    }

    /// Takes the unstarted events of a batch away, also while a handler blocks the worker's thread.
    pub(crate) fn recall(
        &self,
        batch: BatchId,
        when: Recall,
        now: Duration,
        send: impl FnOnce(BatchReport),
    ) {
        self.with_batches(|batches| batches.recall(batch, when, now).map(send));
    }

    /// Cancels events of a batch, and takes its unstarted events away.
    pub(crate) fn cancel(
        &self,
        batch: BatchId,
        events: &[TopicOffset],
        now: Duration,
        send: impl FnOnce(BatchReport),
    ) {
        let owner = self.shared.post(|batches| {
            if let Some(report) = batches.cancel(batch, events, now) {
                send(report);
            }
        });
        self.cancellations.notify_one();
        owner.iter().for_each(|owner| owner.cancel(events));
    }

    /// Interrupts the handler of a running event as a cancellation does. The event is delivered again.
    pub(crate) fn give_back(
        &self,
        event: TopicOffset,
        now: Duration,
        send: impl FnOnce(BatchReport),
    ) {
        self.with_batches(|batches| batches.give_back(event, now).map(send));
        self.cancellations.notify_one();
    }

    /// Returns once the handler runs only for cancelled events.
    pub(crate) async fn interruption(&self) {
        loop {
            self.cancellations.notified().await;
            if self.with_batches(|batches| batches.must_interrupt()) {
                return;
            }
        }
    }

    /// Makes the worker start no further event.
    pub fn close(&self) {
        let owner = self.shared.post(WorkerBatches::close);
        owner.iter().for_each(|owner| owner.notify());
    }

    /// Reads or changes the worker's batches under the lock.
    pub fn with_batches<R>(&self, change: impl FnOnce(&mut WorkerBatches) -> R) -> R {
        self.shared.record(change)
    }

    /// Marks the running event as timed out, right before the worker stops because of it.
    pub(crate) fn time_out(&self) {
        self.shared.time_out();
    }

    /// Records that the handler is being polled. Relaxed ordering is enough, because the time is
    /// only used for monitoring.
    pub(crate) fn poll_started(&self, now: Duration) {
        let now_us = u64::try_from(now.as_micros()).unwrap_or(u64::MAX);
        self.polled_since_us.store(now_us.saturating_add(1), Ordering::Relaxed);
    }

    /// Records that the poll returned.
    pub(crate) fn poll_ended(&self) {
        self.polled_since_us.store(0, Ordering::Relaxed);
    }

    /// How long the current poll of the handler has taken so far; `None` between polls.
    pub(crate) fn blocked_for(&self, now: Duration) -> Option<Duration> {
        let since_us = self.polled_since_us.load(Ordering::Relaxed).checked_sub(1)?;
        Some(now.saturating_sub(Duration::from_micros(since_us)))
    }

    /// Leaves the panic of the handler for the supervisor.
    pub(crate) fn set_panic(&self, panic: HandlerPanic) {
        *self.panic.lock() = Some(panic);
    }

    pub(crate) fn take_panic(&self) -> Option<HandlerPanic> {
        self.panic.lock().take()
    }

    /// Makes the inbox accept batches for this worker.
    pub fn worker_started(&self, owner: impl InboxOwner) {
        self.shared.occupy(Arc::new(owner));
    }

    /// Takes back all events of a worker that has ended. Only the running event has failed, with
    /// the result of `fail`.
    pub fn worker_ended(
        &self,
        now: Duration,
        fail: impl Fn(&Delivery, FailureClass) -> DeliveryResult,
    ) -> ReturnedWork {
        let mut culprit = None;
        let mut key_hashes = Vec::new();
        let report = self.shared.vacate(|batches, has_timed_out| {
            let class = if has_timed_out { FailureClass::Timeout } else { FailureClass::Panic };
            let fail = |delivery: &Delivery| {
                culprit.get_or_insert_with(|| delivery.clone());
                key_hashes.push(quoted_key(&delivery.event));
                fail(delivery, class)
            };
            batches.crash(fail, now)
        });
        ReturnedWork { culprit, key_hashes, report }
    }
}

/// The batch of a worker that has ended.
pub struct ReturnedWork {
    /// The event whose handler crashed the worker.
    pub(crate) culprit: Option<Delivery>,
    /// The keys of all events that were running.
    pub(crate) key_hashes: Vec<u64>,
    pub report: Option<BatchReport>,
}

#[cfg(test)]
mod tests {
    use tidings_types::id::{ProducerId, Sequence, TopicId};
    use tidings_types::layout::records::{Records, RecordsBuilder};
    use tidings_types::offset::{GroupEpoch, Offset};

    use super::*;

    fn delivery() -> Delivery {
        let mut builder = RecordsBuilder::with_capacity(0);
        builder.push(&tidings_types::event::NewEvent {
            id: "e",
            kind: "t.v1",
            key: b"",
            time_ms: 0,
            headers: b"",
            payload: b"",
        });
        let records = builder.finish(TopicId::new(1), ProducerId::NONE, Sequence::new(0));
        let event = Records::parse(records).unwrap().events().next().unwrap().unwrap();
        let topic = TopicId::new(1);
        let offset = Offset::new(0);
        Delivery::first_attempt(TopicOffset::new(topic, offset), GroupEpoch::new(1), event)
    }

    /// Batches for a stopped worker must be dropped: the dispatcher delivers them to its successor,
    /// so they would be handled twice.
    #[test]
    fn inbox_of_a_stopped_worker_accepts_no_batches() {
        let inbox = WorkerInbox::new();
        let fail = |_: &Delivery, _| DeliveryResult::NotStarted;
        assert!(inbox.worker_ended(Duration::ZERO, fail).report.is_none());
        inbox.post(BatchId::new(1), vec![delivery()]);
        assert!(inbox.with_batches(|batches| batches.is_idle()));
    }
}
