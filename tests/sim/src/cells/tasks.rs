//! The tasks of a run, which are polled in the order of their start.
//!
//! Otherwise a seed would not repeat, because tokio wakes the waiters of a `watch` channel in a random order.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};

use futures_util::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};

#[derive(Default)]
pub(super) struct Tasks(Mutex<Queue>);

#[derive(Default)]
struct Queue {
    waiting: BTreeMap<u64, Task>,
    woken: BTreeSet<u64>,
    last_number: u64,
    /// The waker of the future that polls the tasks.
    runner: Option<Waker>,
}

struct Task {
    future: BoxFuture<'static, ()>,
    waker: Waker,
}

struct TaskWaker {
    tasks: Arc<Tasks>,
    number: u64,
}

impl Tasks {
    pub(super) fn start(self: &Arc<Self>, future: BoxFuture<'static, ()>) {
        let mut queue = self.queue();
        queue.last_number += 1;
        let number = queue.last_number;
        let waker = Waker::from(Arc::new(TaskWaker { tasks: Arc::clone(self), number }));
        queue.waiting.insert(number, Task { future, waker });
        queue.wake(number);
    }

    /// Polls each task that was woken before the call.
    pub(super) fn poll(&self, runner: &Waker) {
        self.queue().runner = Some(runner.clone());
        let woken = mem::take(&mut self.queue().woken);
        for number in woken {
            let Some(mut task) = self.queue().waiting.remove(&number) else { continue };
            if task.future.as_mut().poll(&mut Context::from_waker(&task.waker)).is_pending() {
                self.queue().waiting.insert(number, task);
            }
        }
    }

    /// Drops all tasks. That can wake others, so it happens without the lock.
    pub(super) fn clear(&self) {
        let waiting = mem::take(&mut self.queue().waiting);
        drop(waiting);
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.0.lock()
    }
}

impl Queue {
    fn wake(&mut self, number: u64) {
        self.woken.insert(number);
        self.runner.take().into_iter().for_each(Waker::wake);
    }
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.tasks.queue().wake(self.number);
    }
}
