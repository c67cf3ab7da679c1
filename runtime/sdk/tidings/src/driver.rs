//! Polls a handler's future, stops it for its steps, and gives those steps their turns.
//!
//! Steps go on one at a time, and only while the handler is *idle*: it has run as far as it can without them. So the
//! handler sees their results in the same order in every attempt, however it combines their futures.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::FutureExt;
use parking_lot::Mutex;
use tidings_actors::cluster::BoxFuture;
use tokio::task::coop::has_budget_remaining;

use crate::failure::{Failure, Handled};

/// The polls after which a handler that keeps waking itself counts as idle, so that its steps do not starve.
const BUSY_POLLS_MAX: u32 = 1_024;

/// What a worker shares with the steps of its running handler.
#[derive(Default)]
pub(crate) struct Driver(Mutex<State>);

#[derive(Default)]
struct State {
    /// Counts the attempts that have used steps.
    attempt: u64,
    /// Tells the worker to drop its handler's future, and to end the attempt with this failure.
    stop: Option<Failure>,
    /// The steps that wait for a turn, with their IDs.
    queue: BTreeMap<(Turn, u64), Waker>,
    /// The steps whose turn it is, until they take it.
    granted: BTreeSet<u64>,
    /// The steps that did not take their turn, because the handler has stopped polling them.
    missed: BTreeSet<u64>,
    /// Whether the handler is running because a step has had its turn.
    is_in_turn: bool,
    /// Runs beside the handler, once the handler is idle and no step waits.
    idle_task: Option<BoxFuture<'static, ()>>,
}

/// What a step waits to do. Earlier turns come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Turn {
    /// Return the result with this index in a run's journal.
    Journal(usize),
    /// Return the result of one of the event's steps. Older libraries have recorded equal ends.
    Result { end_ms: u64, number: usize },
    /// Begin its call. Such steps go together.
    Call,
    /// Check whether it may fail. Such steps go together.
    Failure,
}

/// A waker that notes each wake, and passes it on.
struct Probe {
    task: Waker,
    is_woken: AtomicBool,
}

/// Takes a step out of the queue when its wait is dropped.
struct Queued<'a>(&'a Driver, (Turn, u64));

impl Driver {
    /// Runs a handler until it returns, or until it is stopped. A suspended step or wait never returns.
    #[inline]
    pub(crate) fn run<T>(
        &self,
        mut handler: impl Future<Output = Handled<T>> + Unpin,
    ) -> impl Future<Output = Handled<T>> {
        let mut probe: Option<Arc<Probe>> = None;
        let mut n_busy_polls = 0;
        let mut idle_task: Option<BoxFuture<'static, ()>> = None;
        poll_fn(move |task| {
            if let Some(running) = &mut idle_task
                && running.poll_unpin(task).is_ready()
            {
                idle_task = None;
            }
            loop {
                probe.take_if(|probe| !probe.task.will_wake(task.waker()));
                let polled = match &probe {
                    Some(probe) => probe.poll(&mut handler),
                    None => handler.poll_unpin(task),
                };
                if polled.is_ready() {
                    return polled;
                }
                let mut state = self.0.lock();
                if let Some(reason) = state.stop.take() {
                    return Poll::Ready(Err(reason));
                }
                if !state.needs_idle() {
                    return Poll::Pending;
                }
                // Only a poll with the probe shows whether the handler has more to do.
                let Some(probe) = &probe else {
                    probe = Some(Probe::new(task.waker()));
                    continue;
                };
                n_busy_polls += 1;
                let is_busy = probe.is_woken.load(Ordering::SeqCst) || !has_budget_remaining();
                if is_busy && n_busy_polls < BUSY_POLLS_MAX {
                    task.waker().wake_by_ref();
                } else {
                    n_busy_polls = 0;
                    state.next_turn();
                    if state.granted.is_empty() && state.idle_task.is_some() {
                        idle_task = state.idle_task.take();
                        task.waker().wake_by_ref();
                    }
                    // A parked step's waker may lead nowhere, and then nothing else would end its turn.
                    if state.needs_idle() {
                        task.waker().wake_by_ref();
                    }
                }
                return Poll::Pending;
            }
        })
    }

    pub(crate) fn stop(&self, reason: Failure) {
        self.0.lock().stop = Some(reason);
    }

    /// Begins an attempt with steps, and returns its number.
    pub(crate) fn begin(&self) -> u64 {
        let mut state = self.0.lock();
        *state = State { attempt: state.attempt + 1, ..State::default() };
        state.attempt
    }

    /// Forgets what an attempt has left, unless a handle has kept it alive into the next one.
    pub(crate) fn end(&self, attempt: u64) {
        let mut state = self.0.lock();
        if state.attempt == attempt {
            *state = State { attempt, ..State::default() };
        }
    }

    /// Waits for a turn of the step with this ID.
    pub(crate) async fn turn(&self, turn: Turn, id: u64) {
        let _queued = Queued(self, (turn, id));
        poll_fn(|task| {
            let mut state = self.0.lock();
            state.missed.remove(&id);
            if state.granted.remove(&id) {
                return Poll::Ready(());
            }
            state.queue.insert((turn, id), task.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Whether a step is dropped in a way that each replay repeats, and not by a timer of the handler's own.
    pub(crate) fn is_drop_repeatable(&self, id: u64) -> bool {
        let state = self.0.lock();
        (state.is_in_turn && !state.granted.contains(&id)) || state.missed.contains(&id)
    }

    pub(crate) fn run_when_idle(&self, task: BoxFuture<'static, ()>) {
        self.0.lock().idle_task = Some(task);
    }
}

/// Whether a stopped handler awaits anything that could wake it, such as a timer around its suspended wait.
pub(crate) fn awaits_anything(handler: &mut (impl Future + Unpin)) -> bool {
    let probe = Probe::new(Waker::noop());
    probe.poll(handler).is_ready() || Arc::strong_count(&probe) > 1
}

impl fmt::Debug for Driver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Driver").finish_non_exhaustive()
    }
}

impl State {
    fn needs_idle(&self) -> bool {
        self.is_in_turn
            || !self.granted.is_empty()
            || !self.queue.is_empty()
            || self.idle_task.is_some()
    }

    /// Ends the current turn, and begins the next. A step that has missed its turn queues again when it is polled.
    fn next_turn(&mut self) {
        self.missed.append(&mut self.granted);
        let next = self.queue.first_key_value().map(|(&(turn, _), _)| turn);
        self.is_in_turn = next.is_some_and(|turn| turn != Turn::Call);
        while let Some(entry) = self.queue.first_entry().filter(|it| Some(it.key().0) == next) {
            let ((_, id), waker) = entry.remove_entry();
            self.granted.insert(id);
            waker.wake();
        }
    }
}

impl Probe {
    fn new(task: &Waker) -> Arc<Self> {
        Arc::new(Self { task: task.clone(), is_woken: AtomicBool::new(false) })
    }

    fn poll<F: Future + Unpin>(self: &Arc<Self>, future: &mut F) -> Poll<F::Output> {
        self.is_woken.store(false, Ordering::SeqCst);
        future.poll_unpin(&mut Context::from_waker(&Waker::from(Arc::clone(self))))
    }
}

impl Wake for Probe {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::SeqCst);
        self.task.wake_by_ref();
    }
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        self.0.0.lock().queue.remove(&self.1);
    }
}
