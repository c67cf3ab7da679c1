//! Records when a handler is being polled, to detect handlers that block their thread.
//!
//! Such a handler occupies a thread of the user's runtime. No timeout can stop it, because the
//! timeout is polled on the same thread. It is found by
//! [`blocked_handlers`](super::blocked_handlers).

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tidings_types::seam::Clock;

use crate::worker_inbox::WorkerInbox;

/// Wraps a handler's future and records each poll in the worker's inbox.
pub(crate) struct PollTracker<'a, F> {
    inner: F,
    inbox: &'a WorkerInbox,
    clock: &'a Arc<dyn Clock>,
}

impl<'a, F: Future + Unpin> PollTracker<'a, F> {
    pub(crate) const fn new(inner: F, inbox: &'a WorkerInbox, clock: &'a Arc<dyn Clock>) -> Self {
        Self { inner, inbox, clock }
    }
}

impl<F: Future + Unpin> Future for PollTracker<'_, F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        self.inbox.poll_started(self.clock.now());
        let _polling = Polling(self.inbox);
        Pin::new(&mut self.inner).poll(cx)
    }
}

/// Records the end of the poll when it is dropped, also after a panic.
struct Polling<'a>(&'a WorkerInbox);

impl Drop for Polling<'_> {
    fn drop(&mut self) {
        self.0.poll_ended();
    }
}
