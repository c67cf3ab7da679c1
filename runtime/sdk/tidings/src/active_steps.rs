//! Coordinates the concurrent and nested steps of one attempt.
//!
//! A step that cannot return a recorded outcome *suspends* the attempt: it never returns, and the worker drops the
//! handler's future. Both that and a final failure wait until no sibling step is busy, so no call is cut short and no
//! compensation overlaps one.

use std::convert::Infallible;
use std::future::{pending, poll_fn};
use std::iter::successors;
use std::pin::pin;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::driver::{Driver, Turn};
use crate::failure::{Failure, FailureAction};

/// How often a waiting step checks that the handler still polls its siblings.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

tokio::task_local! {
    /// The step whose call is being polled.
    static CURRENT: Arc<CurrentStep>;
}

/// The steps that have started and not yet returned to the handler.
pub(crate) struct ActiveSteps {
    /// The lock is never held across an await.
    state: Mutex<State>,
    changed: Notify,
    pub(crate) driver: Arc<Driver>,
    /// The attempt's number at the driver.
    attempt: u64,
}

#[derive(Default)]
struct State {
    steps: Vec<Activity>,
    next_id: u64,
    n_probes: u64,
    /// Why the attempt is suspended. It overrides whatever the handler returns.
    suspension: Option<Failure>,
}

struct Activity {
    id: u64,
    parent: Option<u64>,
    depth: usize,
    /// Whether it only waits for its siblings.
    is_waiting: bool,
    /// A probe takes the waker, and the next poll puts it back.
    waker: Option<Waker>,
    /// Whether the handler has stopped polling it, as happens to a buffered stream during a loop's body.
    is_parked: bool,
    /// Whether it replays an abandoned call, and so never finishes.
    is_abandoned: bool,
}

/// Lists a step as active until it is dropped.
pub(crate) struct ActiveStep<'a> {
    steps: &'a ActiveSteps,
    id: u64,
    depth: usize,
}

struct CurrentStep {
    id: u64,
    depth: usize,
    forbidden_use: Mutex<Option<&'static str>>,
}

/// Fails the enclosing step, if there is one, because it uses something that commits with the ack.
pub(crate) fn forbid_in_step(what: &'static str) {
    if let Ok(step) = CURRENT.try_with(Arc::clone) {
        *step.forbidden_use.lock() = Some(what);
    }
}

impl ActiveSteps {
    pub(crate) fn new(driver: Arc<Driver>) -> Self {
        Self { state: Mutex::default(), changed: Notify::new(), attempt: driver.begin(), driver }
    }

    /// Starts a step, inside the step that is being polled if there is one.
    pub(crate) fn enter(&self) -> ActiveStep<'_> {
        let parent = CURRENT.try_with(Arc::clone).ok();
        let depth = parent.as_ref().map_or(0, |parent| parent.depth + 1);
        let parent = parent.map(|parent| parent.id);
        let mut state = self.state.lock();
        let id = state.next_id;
        state.next_id += 1;
        let activity = Activity {
            id,
            parent,
            depth,
            is_waiting: false,
            waker: None,
            is_parked: false,
            is_abandoned: false,
        };
        state.steps.push(activity);
        ActiveStep { steps: self, id, depth }
    }

    /// Whether exactly one step is active.
    pub(crate) fn is_alone(&self) -> bool {
        self.state.lock().steps.len() == 1
    }

    /// Suspends the attempt. Of several reasons, the most urgent one counts.
    pub(crate) fn suspend(&self, reason: Failure) {
        let mut state = self.state.lock();
        if state.suspension.as_ref().is_none_or(|earlier| urgency(&reason) < urgency(earlier)) {
            state.suspension = Some(reason);
        }
    }

    /// Why the attempt is suspended, if it is.
    pub(crate) fn suspension(&self) -> Option<Failure> {
        self.state.lock().suspension.as_ref().map(Failure::copy_for_event)
    }

    /// Lets the worker end the suspended attempt.
    pub(crate) async fn stop_handler(&self) -> Infallible {
        self.driver.stop(self.suspension().expect("only a suspended attempt is stopped"));
        pending().await
    }
}

impl Drop for ActiveSteps {
    fn drop(&mut self) {
        self.driver.end(self.attempt);
    }
}

impl State {
    fn step(&mut self, id: u64) -> &mut Activity {
        let found = self.steps.iter_mut().find(|step| step.id == id);
        found.expect("a step is listed until it is dropped")
    }

    /// Wakes all steps. One that was not polled since the previous probe would never finish.
    fn probe(&mut self, n_probes_before_wait: u64) {
        // Another waiting step may have probed just now.
        if self.n_probes > n_probes_before_wait {
            return;
        }
        self.n_probes += 1;
        for step in &mut self.steps {
            match step.waker.take() {
                Some(waker) => waker.wake(),
                None => step.is_parked = true,
            }
        }
    }

    /// Whether a waiting step may continue. Deeper ones go first, since their parents are not finished. Others go in
    /// the order in which they started, so that a replay sees the same failure first.
    fn is_quiet_for(&self, waiter: &ActiveStep<'_>) -> bool {
        for step in self.steps.iter().filter(|step| !step.is_parked && !step.is_abandoned) {
            let is_in_the_way = if step.is_waiting {
                step.depth > waiter.depth || (step.depth == waiter.depth && step.id < waiter.id)
            } else {
                !self.steps.iter().any(|child| child.parent == Some(step.id))
            };
            if is_in_the_way {
                return false;
            }
        }
        true
    }
}

impl ActiveStep<'_> {
    pub(crate) const fn is_outermost(&self) -> bool {
        self.depth == 0
    }

    /// Identifies the step within its attempt.
    pub(crate) const fn id(&self) -> u64 {
        self.id
    }

    /// The IDs of the steps around this one, innermost first.
    pub(crate) fn enclosing(&self) -> Vec<u64> {
        let state = self.steps.state.lock();
        let parent_of = |id: &u64| state.steps.iter().find(|step| step.id == *id)?.parent;
        successors(parent_of(&self.id), parent_of).collect()
    }

    /// Runs all of the step's work, and notes each poll.
    pub(crate) async fn track<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        poll_fn(|task| {
            let mut state = self.steps.state.lock();
            let step = state.step(self.id);
            step.waker = Some(task.waker().clone());
            step.is_parked = false;
            drop(state);
            work.as_mut().poll(task)
        })
        .await
    }

    /// Runs the step's call. The error names what it [must not have used](forbid_in_step).
    pub(crate) async fn scope<T>(&self, call: impl Future<Output = T>) -> Result<T, &'static str> {
        let current =
            CurrentStep { id: self.id, depth: self.depth, forbidden_use: Mutex::new(None) };
        let current = Arc::new(current);
        let output = CURRENT.scope(Arc::clone(&current), call).await;
        let forbidden_use = *current.forbidden_use.lock();
        forbidden_use.map_or(Ok(output), Err)
    }

    pub(crate) async fn turn(&self, turn: Turn) {
        self.steps.driver.turn(turn, self.id).await;
    }

    /// The IDs of the other outermost steps that may still get an outcome.
    pub(crate) fn siblings(&self) -> Vec<u64> {
        let state = self.steps.state.lock();
        let others = state.steps.iter().filter(|it| it.id != self.id && !it.is_abandoned);
        others.filter(|it| it.depth == 0).map(|it| it.id).collect()
    }

    /// Keeps other steps from waiting for this one.
    pub(crate) fn set_abandoned(&self) {
        self.steps.state.lock().step(self.id).is_abandoned = true;
        self.steps.changed.notify_waiters();
    }

    /// Waits until no other step is busy.
    pub(crate) async fn wait_for_siblings(&self) {
        let ActiveSteps { state, changed, .. } = self.steps;
        state.lock().step(self.id).is_waiting = true;
        changed.notify_waiters();
        loop {
            self.turn(Turn::Failure).await;
            let change = changed.notified();
            if state.lock().is_quiet_for(self) {
                return;
            }
            let n_probes = state.lock().n_probes;
            if timeout(PROBE_INTERVAL, change).await.is_err() {
                state.lock().probe(n_probes);
            }
        }
    }
}

impl Drop for ActiveStep<'_> {
    fn drop(&mut self) {
        self.steps.state.lock().steps.retain(|step| step.id != self.id);
        self.steps.changed.notify_waiters();
    }
}

/// The most urgent kind comes first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Urgency {
    BrokenRule,
    FollowsEvent,
    Delayed(Duration),
}

const fn urgency(reason: &Failure) -> Urgency {
    match reason.action() {
        FailureAction::Unstorable
        | FailureAction::Fatal
        | FailureAction::StepFailed
        | FailureAction::Diverged => Urgency::BrokenRule,
        FailureAction::RetryIn(delay) | FailureAction::RetryStep(delay) => Urgency::Delayed(delay),
        FailureAction::Retry
        | FailureAction::Unavailable
        | FailureAction::WaitForCapacity
        | FailureAction::Skip => Urgency::FollowsEvent,
    }
}
