//! Workflows, on whole nodes in memory.
#![expect(clippy::unwrap_used, reason = "a test's helper may panic")]

/// Turns the body of a workflow into a [`Script`].
macro_rules! script {
    (|$world:pat_param, $start:pat_param, $wf:pat_param| $body:expr) => {
        |$world, $start, $wf| Box::pin(async move { $body })
    };
}

mod asks;
mod cancellation;
mod deploys;
mod failures;
mod plans;
mod property;
mod replay;
mod restarts;
mod select;
mod signals;
mod starts;

use std::pin::Pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tidings::api::{ProblemInfo, ProblemKind, RunDetail, RunSelector};
use tidings::prelude::*;
use tidings::testkit::{TestNode, TestNodeBuilder};
use tidings::workflow::RunHandle;
use tidings_actors::cluster::{EntryQuery, EntrySelection};
use tidings_admin::NodeInternals;
use tidings_types::name::GroupName;

const FLOWS: &str = "flows";

#[derive(Event, Serialize, Deserialize, Clone, Debug)]
#[event(topic = "flows", type = "flow.start.v1", key = key, reply = String)]
struct Start {
    key: String,
    text: String,
}

/// Starts the service's second workflow, which sleeps for an hour and skips further starts.
#[derive(Event, Serialize, Deserialize)]
#[event(topic = "flows", type = "flow.nap.v1", key = key, reply = ())]
struct Nap {
    key: String,
}

#[derive(Event, Serialize, Deserialize, Debug)]
#[event(topic = "flows", type = "flow.say.v1", key = key, reply = String)]
struct Say {
    key: String,
    text: String,
}

#[derive(Event, Serialize, Deserialize, Debug)]
#[event(topic = "flows", type = "flow.stop.v1", key = key)]
struct Stop {
    key: String,
}

/// Starts or signals the third workflow, which answers until a minute passes in silence, and ends a minute later.
#[derive(Event, Serialize, Deserialize)]
#[event(topic = "flows", type = "flow.chat.v1", key = key, reply = ())]
struct Chat {
    key: String,
    text: String,
}

/// An ordinary request that adds 100 to the state.
#[derive(Event, Serialize, Deserialize)]
#[event(topic = "flows", type = "flow.add.v1", key = key, reply = u64)]
struct Add {
    key: String,
}

/// An ordinary request whose handler takes no state.
#[derive(Event, Serialize, Deserialize)]
#[event(topic = "flows", type = "flow.ping.v1", key = key, reply = bool)]
struct Ping {
    key: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "results", type = "flow.told.v1", unordered)]
struct Told(String);

fn start(key: &str, text: &str) -> Start {
    Start { key: key.to_owned(), text: text.to_owned() }
}

fn say(text: &str) -> Say {
    Say { key: ann(), text: text.to_owned() }
}

/// The key of most runs.
fn ann() -> String {
    "ann".to_owned()
}

/// The world outside the service, which outlasts its crashes.
#[derive(Default)]
struct World {
    /// Stands for the deployed code.
    version: AtomicU32,
    calls: Mutex<Vec<String>>,
}

impl World {
    fn version(&self) -> u32 {
        self.version.load(Ordering::Relaxed)
    }

    fn note(&self, text: &str) {
        self.calls.lock().unwrap().push(text.to_owned());
    }

    /// A step that notes its name, and returns its idempotency key.
    async fn step(&self, wf: &Workflow, name: &str) -> Handled<String> {
        let call = |key| async {
            self.note(name);
            Handled::Ok(key)
        };
        wf.step(name, call).await
    }
}

type Script = for<'a> fn(
    &'a World,
    Start,
    &'a mut Workflow,
) -> Pin<Box<dyn Future<Output = Handled<String>> + Send + 'a>>;

struct Flows {
    world: Arc<World>,
    script: Script,
}

impl Service for Flows {
    const NAME: &'static str = FLOWS;

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let nap = Self::nap.receives::<Stop>().if_running(IfRunning::Skip).keep_for(3.days());
        plan.workflow(Self::run.receives::<Say>().receives::<Stop>())
            .workflow(Self::chat.receives::<Chat>())
            .workflow(nap.not_cancellable())
            .on(Self::add)
            .on(Self::ping)
    }
}

impl Stateful for Flows {
    type State = u64;
}

impl Flows {
    async fn run(&mut self, start: Start, wf: &mut Workflow) -> Handled<String> {
        (self.script)(&self.world, start, wf).await
    }

    async fn nap(&mut self, _: Nap, wf: &mut Workflow) -> Handled {
        wf.sleep("nap", 1.hours()).await
    }

    async fn chat(&mut self, mut message: Chat, wf: &mut Workflow) -> Handled {
        for n in 0.. {
            wf.emit(format!("answer {n}"), Told(format!("{}: {}", wf.run_id(), message.text)));
            let Some(next) = wf.receive::<Chat>(n.to_string()).timeout(1.mins()).await? else {
                break;
            };
            message = next.event;
        }
        wf.sleep("summary", 1.mins()).await
    }

    async fn add(&mut self, state: &mut u64, _: Add, _: &mut Cx) -> Handled<u64> {
        *state += 100;
        Ok(*state)
    }

    async fn ping(&mut self, _: Ping, _: &mut Cx) -> Handled<bool> {
        Ok(true)
    }
}

/// Adds 1 to the state, and returns the sum.
async fn increment(wf: &mut Workflow, name: &str) -> Handled<u64> {
    let adding = wf.once(name, |cx| {
        let state = cx.state::<Flows>()?;
        *state += 1;
        Ok(*state)
    });
    adding.await
}

/// Returns the next signal's text, or `timeout` after a day.
async fn listen(wf: &mut Workflow, name: &str) -> Handled<String> {
    let said = wf.receive::<Say>(name).timeout(1.days()).await?;
    Ok(said.map_or_else(|| "timeout".to_owned(), |said| said.event.text))
}

struct Fixture {
    node: TestNode,
    world: Arc<World>,
}

impl Fixture {
    async fn new(script: Script) -> Self {
        Self::with(TestNode::builder(), script).await
    }

    async fn crashing(script: Script) -> Self {
        Self::with(TestNode::builder().crash_after_each_step(), script).await
    }

    async fn with(builder: TestNodeBuilder, script: Script) -> Self {
        let world = Arc::<World>::default();
        let shared = Arc::clone(&world);
        let node =
            builder.service(move || Flows { world: Arc::clone(&shared), script }).start().await;
        node.wait_until_settled(FLOWS).await;
        Self { node, world }
    }

    /// Starts a run for Ann, and lets it go as far as it can.
    async fn start(&self, text: &str) -> RunHandle<String> {
        self.start_for("ann", text).await
    }

    async fn start_for(&self, key: &str, text: &str) -> RunHandle<String> {
        let run = self.node.start_workflow(FLOWS, start(key, text)).await;
        self.idle().await;
        run
    }

    async fn say(&self, text: &str) {
        self.node.publish(say(text)).await;
        self.idle().await;
    }

    async fn idle(&self) {
        self.node.advance(Duration::ZERO).await;
    }

    async fn try_ask<R: Request>(&self, request: R) -> Result<R::Reply, AskError> {
        self.node.publisher().ask(FLOWS, &request, 10.secs()).await
    }

    fn deploy(&self, version: u32) {
        self.world.version.store(version, Ordering::Relaxed);
    }

    fn calls(&self) -> Vec<String> {
        self.world.calls.lock().unwrap().clone()
    }

    async fn told(&self) -> Vec<String> {
        self.node.published::<Told>().await.into_iter().map(|told| told.0).collect()
    }

    async fn show(&self, run: &RunHandle<String>) -> RunDetail {
        self.node.admin().runs().show(&group(), selector(run)).await.unwrap()
    }

    async fn resume(&self, run: &RunHandle<String>) {
        assert!(
            self.node.admin().runs().resume(&group(), selector(run), None).await.unwrap().resumed
        );
    }

    /// Asserts that the run is paused by an error that names it and contains `text`.
    async fn assert_paused(&self, run: &RunHandle<String>, text: &str) {
        self.idle().await;
        let info = self.show(run).await.run;
        assert_eq!(info.status, RunStatus::Paused, "{text}: {info:?}");
        let error = info.error.unwrap();
        assert!(error.contains(text) && error.contains(run.id()), "{text}: {error}");
    }

    async fn problem(&self, kind: ProblemKind) -> Option<ProblemInfo> {
        let status = self.node.admin().health().status().await.unwrap();
        status.problems.into_iter().find(|problem| problem.kind == kind)
    }

    /// The error of the only dead letter.
    async fn dead_letter(&self) -> String {
        self.node.wait_until_settled(FLOWS).await;
        let mut dead_letters = self.node.dead_letters().await;
        assert_eq!(dead_letters.len(), 1, "{dead_letters:?}");
        dead_letters.remove(0).message
    }

    /// The size of one of Ann's maps.
    async fn n_entries(&self, map: &str) -> u64 {
        let query = EntryQuery {
            group: group(),
            key: ann().into(),
            map: map.to_owned(),
            selection: EntrySelection::Names(Vec::new()),
            expected: None,
            with_state: false,
        };
        self.node.handle().process().read_entries(query).await.unwrap().n_entries
    }
}

fn group() -> GroupName {
    GroupName::new(FLOWS).unwrap()
}

fn selector(run: &RunHandle<String>) -> RunSelector {
    RunSelector { key: run.key().to_owned(), id: Some(run.id().to_owned()) }
}

/// A run's result, `failed: ERROR` or `cancelled`.
async fn outcome(run: &RunHandle<String>) -> String {
    match run.result(1.mins()).await {
        Err(RunError::Failed { message, .. }) => format!("failed: {message}"),
        Err(RunError::Cancelled { .. }) => "cancelled".to_owned(),
        result => result.unwrap(),
    }
}

#[track_caller]
fn assert_failed<T: std::fmt::Debug>(asked: Result<T, AskError>, text: &str) {
    assert!(
        matches!(&asked, Err(AskError::Failed { message, .. }) if message.contains(text)),
        "{asked:?}"
    );
}
