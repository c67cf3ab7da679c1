//! An event waits only for its own key, a free worker or a limit: tests on whole nodes in virtual time.
//!
//! Each event says how long its handler sleeps and how it ends. Each test has its own plan.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tidings::prelude::*;
use tidings::testkit::{TestNode, TestNodeBuilder};
use tidings_admin::NodeInternals;
use tokio::time::{Instant, sleep};

use super::LOCK;

mod catch_up;
mod deploys;
mod failures;
mod instances;
mod limits;
mod members;
mod patterns;
mod restarts;
mod scheduling;
mod topics;

const GROUP: &str = "jobs";

#[derive(Serialize, Deserialize, Clone, Debug, Default)]
struct Task {
    key: String,
    number: u32,
    sleep_ms: u64,
    ending: Ending,
}

#[derive(Serialize, Deserialize, Clone, Copy, Debug, Default)]
enum Ending {
    #[default]
    Done,
    Error,
    Fatal,
    /// Asks to wait for so many milliseconds.
    Wait(u64),
}

macro_rules! event {
    ($name:ident, $topic:literal, $kind:literal $(, $($option:tt)+)?) => {
        #[derive(Event, Serialize, Deserialize, Clone, Debug)]
        #[event(topic = $topic, type = $kind, key = key $(, $($option)+)?)]
        struct $name {
            key: String,
            task: Task,
        }

        impl From<Task> for $name {
            fn from(task: Task) -> Self {
                Self { key: task.key.clone(), task }
            }
        }

        impl From<$name> for Task {
            fn from(event: $name) -> Self {
                event.task
            }
        }
    };
}

event!(Job, "jobs", "job.due.v1");
event!(Asked, "jobs", "job.asked.v1", reply = u32);
event!(JobV2, "jobs", "job.due.v2");
event!(NewType, "jobs", "job.checked.v1");
event!(NewTopic, "audits", "audit.due.v1");
event!(Misplaced, "audits", "job.due.v1");
event!(Eu, "jobs.eu", "job.due.v1", reply = u32);
event!(Us, "jobs.us", "job.other.v1");
event!(Internal, "tidings.timers.jobs", "job.due.v1");

impl<P: Version> Jobs<P> {
    async fn one<E: Into<Task>>(&mut self, event: E, _: &mut Cx) -> Handled {
        self.0.run(vec![event.into()]).await
    }

    async fn react(&mut self, job: Job, last: &FinalError, _: &mut Cx) -> Handled {
        self.0.defect.strike(&job.key).await?;
        self.0.state().reactions.push(last.reason.as_str());
        Ok(())
    }

    async fn batch(&mut self, batch: Batch<Job>, _: &mut BatchCx) -> Handled {
        self.0.run(batch.into_iter().map(|item| item.event.task).collect()).await
    }
}

/// The service, with the plan of `P`.
struct Jobs<P>(Calls, std::marker::PhantomData<P>);

trait Version: Sized + Send + 'static {
    fn plan(plan: Plan<Jobs<Self>>) -> Plan<Jobs<Self>>;
}

impl<P: Version> Service for Jobs<P> {
    const NAME: &'static str = GROUP;

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        P::plan(plan)
    }
}

/// Defines a version of the service by its plan.
macro_rules! version {
    ($name:ident, |$plan:ident| $body:expr) => {
        struct $name;

        impl Version for $name {
            fn plan($plan: Plan<Jobs<Self>>) -> Plan<Jobs<Self>> {
                $body
            }
        }
    };
}
use version;

version!(Plain, |plan| plan.on(Jobs::one::<Job>));

/// One call of a handler.
#[derive(Clone, Debug)]
struct Call {
    tasks: Vec<Task>,
    started: Instant,
    /// `None` while it runs, and if it was cancelled.
    ended: Option<Instant>,
}

/// What the handlers of all nodes did, and the defect of one process.
#[derive(Clone, Default)]
struct Calls {
    state: Arc<Mutex<CallsState>>,
    defect: Arc<members::Defect>,
}

#[derive(Default)]
struct CallsState {
    calls: Vec<Call>,
    /// Key and number of each event that has succeeded, in that order.
    done: Vec<(String, u32)>,
    /// The reasons that `on_dead_letter` got.
    reactions: Vec<&'static str>,
    /// All calls fail.
    is_down: bool,
}

impl Calls {
    fn state(&self) -> std::sync::MutexGuard<'_, CallsState> {
        self.state.lock().expect(LOCK)
    }

    fn service<P: Version>(&self) -> TestNodeBuilder {
        let calls = self.clone();
        TestNode::builder().service(move || Jobs::<P>(calls.clone(), std::marker::PhantomData))
    }

    /// The first task decides for a batch.
    async fn run(&self, tasks: Vec<Task>) -> Handled {
        let &Task { ref key, sleep_ms, ending, .. } = tasks.first().expect("a call has a task");
        self.defect.strike(key).await?;
        let idx = {
            let calls = &mut self.state().calls;
            calls.push(Call { tasks: tasks.clone(), started: Instant::now(), ended: None });
            calls.len() - 1
        };
        if sleep_ms > 0 {
            sleep(sleep_ms.millis()).await;
        }
        let mut state = self.state();
        state.calls.get_mut(idx).expect("it was added").ended = Some(Instant::now());
        match ending {
            _ if state.is_down => Err(Failure::retryable("the database is down")),
            Ending::Error => Err(Failure::retryable("no answer")),
            Ending::Fatal => Err(Failure::fatal("invalid")),
            Ending::Wait(delay_ms) => Err(Failure::retryable_in(delay_ms.millis(), "not yet")),
            Ending::Done => {
                state.done.extend(tasks.into_iter().map(|task| (task.key, task.number)));
                Ok(())
            }
        }
    }

    /// The calls whose first key has this prefix.
    fn of(&self, prefix: &str) -> Vec<Call> {
        let calls = &self.state().calls;
        let matches =
            |call: &&Call| call.tasks.first().is_some_and(|it| it.key.starts_with(prefix));
        calls.iter().filter(matches).cloned().collect()
    }

    fn n_done(&self, prefix: &str) -> usize {
        let done = &self.state().done;
        done.iter().filter(|(key, _)| key.starts_with(prefix)).collect::<BTreeSet<_>>().len()
    }

    /// Waits until so many different events with this key prefix have succeeded. Returns how long that
    /// took.
    async fn until_done(&self, prefix: &str, n_events: usize) -> Duration {
        let began = Instant::now();
        while self.n_done(prefix) < n_events {
            let waited = began.elapsed();
            assert!(waited < 10.mins(), "{} of {n_events} are done", self.n_done(prefix));
            sleep((waited / 50).max(2.millis())).await;
        }
        began.elapsed()
    }

    /// The keys of which an event has first succeeded after a later one, or with an earlier one missing.
    fn keys_out_of_order(&self) -> BTreeSet<String> {
        let mut next_by_key = BTreeMap::new();
        let mut wrong = BTreeSet::new();
        for (key, number) in &self.state().done {
            let next = next_by_key.entry(key.clone()).or_insert(0);
            if *number > *next {
                wrong.insert(key.clone());
            }
            *next = (number + 1).max(*next);
        }
        wrong
    }
}

/// The first event of each of so many keys.
fn keys(prefix: &str, n_keys: u32, sleep_ms: u64, ending: Ending) -> impl Iterator<Item = Task> {
    (0..n_keys).map(move |idx| Task { key: format!("{prefix}{idx}"), number: 0, sleep_ms, ending })
}

/// Events of one key that succeed.
fn one_key(key: &str, n_events: u32, sleep_ms: u64) -> impl Iterator<Item = Task> {
    let key = key.to_owned();
    (0..n_events).map(move |number| Task { key: key.clone(), number, sleep_ms, ..Task::default() })
}

async fn publish<E: Event + From<Task>>(node: &TestNode, tasks: impl Iterator<Item = Task>) {
    for events in tasks.map(E::from).collect::<Vec<_>>().chunks(500) {
        node.publisher().publish_all(events).await.expect("the node is ready");
    }
}
