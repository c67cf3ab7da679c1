//! The doorbell of a lease table: leaves news for the table without taking its lock, and wakes whoever drives it.

use std::mem;
use std::sync::Arc;

use parking_lot::Mutex;
use tidings_types::id::WorkerId;
use tidings_types::offset::TopicOffset;
use tokio::sync::Notify;

use crate::http_consumers::token::LeaseKey;

#[derive(Debug)]
pub(super) enum News {
    /// The worker may have a batch.
    Ready(WorkerId),
    Cancelled(WorkerId, Vec<TopicOffset>),
    /// The response with this lease was not sent.
    Unsent(LeaseKey),
    /// An operator has restarted the service.
    Restarted,
}

#[derive(Debug, Default)]
pub(super) struct Doorbell {
    inner: Mutex<Inner>,
    /// Wakes the service's task.
    pub(super) task: Notify,
}

#[derive(Debug, Default)]
struct Inner {
    news: Vec<News>,
    subscriber: Option<Arc<Notify>>,
}

impl Doorbell {
    pub(super) fn ring(&self, news: News) {
        let mut inner = self.inner.lock();
        inner.news.push(news);
        inner.subscriber.as_deref().unwrap_or(&self.task).notify_one();
    }

    /// Swaps the news with an empty buffer, so that neither side allocates.
    pub(super) fn take(&self, buffer: &mut Vec<News>) {
        mem::swap(&mut self.inner.lock().news, buffer);
    }

    /// Wakes a subscription instead of the task from now on, which saves a task switch per job.
    pub(super) fn redirect(&self, subscriber: Option<Arc<Notify>>) {
        self.inner.lock().subscriber = subscriber;
    }
}
