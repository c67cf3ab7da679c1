//! The share of the PubSub thread that work for instances may take.
//!
//! A small message costs less than waking another thread for it. So the links of instances, and their reads from
//! memory, run on the PubSub thread. But no client may delay a heartbeat, and a busy PubSub thread limits the whole
//! cluster. So once this work has used up its share, it moves to the core runtime for a while.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout};

/// The period in which the share is measured.
const PERIOD: Duration = Duration::from_millis(50);
/// How long a link stays on the core runtime before it tries the PubSub thread again.
const AWAY: Duration = Duration::from_millis(250);

/// Measures the work for instances on the PubSub thread, and moves the excess away.
#[derive(Debug)]
pub(crate) struct ThreadShare {
    core: Handle,
    /// The time that this work may take in each [`PERIOD`].
    allowed: Duration,
    usage: Mutex<Usage>,
}

#[derive(Debug)]
struct Usage {
    period_began: Instant,
    used: Duration,
}

impl ThreadShare {
    /// A share of `percent` of the thread's time. The excess moves to `core`.
    pub(crate) fn new(percent: u32, core: Handle) -> Self {
        let usage = Usage { period_began: Instant::now(), used: Duration::ZERO };
        Self { core, allowed: PERIOD * percent / 100, usage: Mutex::new(usage) }
    }

    /// Does a short piece of work at once. `None` if the share is used up.
    pub(crate) fn try_run<T>(&self, work: impl FnOnce() -> T) -> Option<T> {
        let began = Instant::now();
        let mut usage = self.usage.lock();
        if began >= usage.period_began + PERIOD {
            *usage = Usage { period_began: began, used: Duration::ZERO };
        }
        if usage.used >= self.allowed {
            return None;
        }
        drop(usage);
        let result = work();
        self.usage.lock().used += began.elapsed();
        Some(result)
    }

    /// Runs a link to its end. It must be called on the PubSub thread, and each poll of the link must be short.
    pub(crate) async fn run(&self, link: impl Future<Output = ()> + Send + 'static) {
        let mut link = Box::pin(link);
        loop {
            let has_ended = poll_fn(|cx| match self.try_run(|| link.as_mut().poll(cx)) {
                Some(polled) => polled.map(|()| true),
                None => Poll::Ready(false),
            });
            if has_ended.await {
                return;
            }
            let away = self.core.spawn(async move {
                let has_ended = timeout(AWAY, &mut link).await.is_ok();
                if has_ended { None } else { Some(link) }
            });
            // The task fails only if the link has panicked, or the node is stopping.
            let Ok(Some(returned)) = away.await else { return };
            link = returned;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::thread::{self, ThreadId};

    use tidings_actors::lifecycle::threads::SingleThread;
    use tokio::sync::{mpsc, oneshot};
    use tokio::time::advance;

    use super::*;

    /// Asks a link on which thread it runs.
    async fn thread_of(link: &mpsc::Sender<oneshot::Sender<ThreadId>>) -> ThreadId {
        let (reply, thread) = oneshot::channel();
        link.send(reply).await.unwrap();
        thread.await.unwrap()
    }

    /// The clock of the test's thread stands still, so only the test uses the share.
    #[tokio::test(start_paused = true)]
    async fn a_link_leaves_the_thread_when_the_share_is_used_up_and_returns_later() {
        let core = SingleThread::start("core").unwrap();
        let share = Arc::new(ThreadShare::new(10, core.runtime().clone()));
        let (link, mut requests) = mpsc::channel::<oneshot::Sender<ThreadId>>(1);
        let running = Arc::clone(&share);
        let running = Handle::current().spawn(async move {
            let link = async move {
                while let Some(reply) = requests.recv().await {
                    reply.send(thread::current().id()).unwrap();
                }
            };
            running.run(link).await;
        });
        let own = thread::current().id();
        assert_eq!(thread_of(&link).await, own);

        share.usage.lock().used = share.allowed;
        assert_eq!(share.try_run(|| ()), None);
        assert_ne!(thread_of(&link).await, own);

        advance(PERIOD).await;
        assert_eq!(share.try_run(|| ()), Some(()));
        while thread_of(&link).await != own {}
        drop(link);
        running.await.unwrap();
    }
}
