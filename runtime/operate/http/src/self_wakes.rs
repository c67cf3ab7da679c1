//! Keeps a task that wakes itself from waking another thread.
//!
//! hyper passes a request's body through a channel whose two ends are in the task of the connection, so that task wakes
//! itself for each request. tokio takes this for a yield, and wakes a second worker, which then finds nothing to do.

use std::future::poll_fn;
use std::mem;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};

use parking_lot::Mutex;

/// Awaits a future, and polls it again at once if it was woken during a poll. The runtime learns of a wake during that
/// second poll, so a busy future still lets other tasks run.
pub(crate) async fn absorb_self_wakes<F: Future>(mut future: Pin<&mut F>) -> F::Output {
    let wakes = Arc::new(Wakes(Mutex::new(Phase::FirstPoll { is_woken: false })));
    let waker = Waker::from(Arc::clone(&wakes));
    poll_fn(|task| {
        let mut ctx = Context::from_waker(&waker);
        wakes.enter(Phase::FirstPoll { is_woken: false });
        let polled = future.as_mut().poll(&mut ctx);
        let first_poll = wakes.enter(Phase::Waiting(task.waker().clone()));
        if polled.is_pending() && matches!(first_poll, Phase::FirstPoll { is_woken: true }) {
            return future.as_mut().poll(&mut ctx);
        }
        polled
    })
    .await
}

/// The waker of the inner future.
struct Wakes(Mutex<Phase>);

enum Phase {
    /// A wake is only noted.
    FirstPoll { is_woken: bool },
    /// A wake is passed on to this task.
    Waiting(Waker),
}

impl Wakes {
    /// Begins a phase, and returns the one that has ended.
    fn enter(&self, phase: Phase) -> Phase {
        mem::replace(&mut *self.0.lock(), phase)
    }
}

impl Wake for Wakes {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let task = match &mut *self.0.lock() {
            Phase::FirstPoll { is_woken } => {
                *is_woken = true;
                return;
            }
            Phase::Waiting(task) => task.clone(),
        };
        // Outside of the lock, because the task may start on another thread at once.
        task.wake();
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};
    use std::pin::pin;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::Poll;

    use super::*;

    #[derive(Default)]
    struct Task {
        n_wakes: AtomicUsize,
    }

    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            self.n_wakes.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Each wake must lead to another poll, either at once or through the task.
    #[test]
    fn only_the_first_wake_of_a_poll_is_absorbed() {
        for (n_self_wakes, n_polls_expected, n_passed_on) in [(0, 1, 0), (1, 2, 0), (9, 2, 1)] {
            let n_polls = Cell::new(0);
            let kept = RefCell::new(None);
            let inner = pin!(poll_fn(|ctx| {
                if n_polls.replace(n_polls.get() + 1) < n_self_wakes {
                    ctx.waker().wake_by_ref();
                }
                *kept.borrow_mut() = Some(ctx.waker().clone());
                Poll::<()>::Pending
            }));
            let mut outer = pin!(absorb_self_wakes(inner));
            let task = Arc::new(Task::default());
            let waker = Waker::from(Arc::clone(&task));

            assert!(outer.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
            assert_eq!(n_polls.get(), n_polls_expected);
            assert_eq!(task.n_wakes.load(Ordering::Relaxed), n_passed_on);

            kept.take().unwrap().wake();
            assert_eq!(task.n_wakes.load(Ordering::Relaxed), n_passed_on + 1);
        }
    }
}
