//! Tracks a worker's calls on the blocking pool. They cannot be cancelled, so their event stays open until they return.

use std::panic::resume_unwind;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tracing::{Span, error, warn};

/// How long a call can hold up its key after a timeout or a cancellation.
const WAIT_MAX: Duration = Duration::from_secs(10 * 60);
/// The least time that a caller gets after a late call, which is enough to commit a step.
pub(crate) const EXTENSION_MIN: Duration = Duration::from_secs(1);

/// The blocking calls of one handler. Each running call holds a receiver of the channel.
#[derive(Clone, Debug, Default)]
pub struct BlockingCalls(watch::Sender<()>);

impl BlockingCalls {
    /// Runs `call` on the blocking pool.
    ///
    /// # Panics
    /// If `call` panics, or the runtime shuts down before it starts.
    pub async fn run<T: Send + 'static>(self, call: impl FnOnce() -> T + Send + 'static) -> T {
        let running = self.0.subscribe();
        let span = Span::current();
        let task = spawn_blocking(move || {
            let _running = running;
            span.in_scope(call)
        });
        task.await.unwrap_or_else(|error| resume_unwind(error.into_panic()))
    }

    /// Counts `work` as a running call. It suits a commit, which takes effect even if its future is dropped.
    pub async fn track<T>(&self, work: impl Future<Output = T>) -> T {
        let _running = self.0.subscribe();
        work.await
    }

    /// Waits until no call runs. The handler's timeout limits this wait.
    pub async fn finished(&self) {
        if !self.0.is_closed() {
            // Boxed, because every handler call contains this future.
            Box::pin(self.0.closed()).await;
        }
    }

    /// Postpones a timeout of `allowed` that has just expired, for up to ten minutes.
    ///
    /// Dropping the caller would not stop a running call, and would only discard its work. So the timeout starts over
    /// once the calls have returned. Without a running call, this returns at once.
    pub async fn extend_timeout(&self, service: &str, allowed: Duration) {
        if self.0.is_closed() {
            return;
        }
        warn!(service, timeout = ?allowed, "a blocking call or a commit exceeds its timeout; the event stays open until it returns");
        let extended = async {
            while !self.0.is_closed() {
                self.0.closed().await;
                sleep(allowed.max(EXTENSION_MIN)).await;
            }
        };
        if timeout(WAIT_MAX, extended).await.is_err() && !self.0.is_closed() {
            error!(service, waited = ?WAIT_MAX, "a blocking call is stuck; its attempt fails without it");
        }
    }

    /// Waits up to ten minutes for the calls of a handler that was dropped.
    pub(crate) async fn drain(&self, service: &str) {
        if self.0.is_closed() {
            return;
        }
        warn!(
            service,
            "a blocking call outlives its handler; the event stays open until it returns"
        );
        if timeout(WAIT_MAX, self.0.closed()).await.is_err() {
            error!(service, waited = ?WAIT_MAX, "a blocking call is stuck; its key continues without it");
        }
    }
}
