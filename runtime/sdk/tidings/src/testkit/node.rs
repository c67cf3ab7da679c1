//! `TestNode` runs services in a test, on a whole node with a memory disk and a paused clock.
//!
//! Back-off, timeouts and batching run in virtual time, so a test of twenty attempts takes
//! milliseconds. Two things differ from a real node: the core has no threads of its own, and the
//! log is written inline.

mod cancel;

mod cluster;

mod instance;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tempfile::TempDir;
use tidings_admin::error::FindError;
use tidings_admin::{Admin, NodeInternals, Recorder};
use tidings_api::{DeadLetterInfo, ServiceInfo};
use tidings_node::error::ReadError;
use tidings_node::handle::NodeHandle;
use tidings_node::testkit::{TestCore, TestDisk, TestNetwork, TestOptions};
use tidings_types::backoff::Backoff;
use tidings_types::id::NodeId;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::Offset;
use tidings_types::seam::millis;
use tokio::time::{Instant, sleep};

use crate::context::SERVICES_DIR;
use crate::event::{Event, decode_as};
use crate::publish::{Published, Publisher, Request};
use crate::service::Service;
use crate::state::Stateful;
use crate::step_probe::{FailStep, StepProbe, TestStep};
use crate::testkit::builder::TestBuilder;
use crate::testkit::caller::{Caller, PAGE_EVENTS, SETTLE_TIMEOUT, assert_may_settle, is_settled};
use crate::workflow::RunHandle;

pub use cluster::TestCluster;
pub use instance::{TestCredential, TestInstance};

/// The time after which a service that does not exist is taken to have a wrong name.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_MIN: Duration = Duration::from_millis(1);
const POLL_MAX: Duration = Duration::from_secs(1);

/// An in-process node that runs services in a test.
///
/// ```
/// # use tidings::prelude::*;
/// # use tidings::testkit::TestNode;
/// # #[derive(Event, Serialize, Deserialize)]
/// # #[event(topic = "users", type = "user.signed_up.v1", key = user_id)]
/// # struct UserSignedUp { user_id: Uuid }
/// # struct Welcome { n_failures: u32 }
/// # impl Service for Welcome {
/// #     const NAME: &'static str = "welcome";
/// #     fn plan(plan: Plan<Self>) -> Plan<Self> {
/// #         plan.workers(1).on(Self::user_signed_up)
/// #     }
/// # }
/// # impl Welcome {
/// #     async fn user_signed_up(&mut self, _: UserSignedUp, cx: &mut Cx) -> Handled {
/// #         if cx.attempt() <= self.n_failures { Err(Failure::retryable("no answer")) } else { Ok(()) }
/// #     }
/// # }
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() {
/// let node = TestNode::start(|| Welcome { n_failures: 2 }).await;
/// node.publish(UserSignedUp { user_id: Uuid::nil() }).await;
/// node.wait_until_settled("welcome").await; // back-off runs in virtual time
/// assert_eq!(node.attempts(), 3);
/// assert_eq!(node.dead_letters().await.len(), 0);
/// # }
/// ```
#[derive(Debug)]
pub struct TestNode {
    core: TestCore,
    admin: Arc<Admin>,
    caller: Caller,
    n_attempts: Arc<AtomicU64>,
    steps: Arc<StepProbe>,
    /// The data directory, which is deleted at the end of the test.
    data: TempDir,
}

/// A stopped node's disk and service directory, which you can start another node on.
pub struct StoppedNode {
    disk: Arc<TestDisk>,
    data: TempDir,
    /// When it stopped, and its wall time then. The next node continues from there.
    stopped: Option<(Instant, u64)>,
}

impl StoppedNode {
    fn new() -> Self {
        let data = TempDir::new().expect("a temporary directory can be created");
        Self { disk: Arc::default(), data, stopped: None }
    }
}

impl fmt::Debug for StoppedNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoppedNode").field("data", &self.data).finish_non_exhaustive()
    }
}

/// Builder for a [`TestNode`].
pub type TestNodeBuilder = TestBuilder<TestNode>;

impl TestBuilder<TestNode> {
    /// Starts the node.
    ///
    /// # Panics
    /// If the runtime is not `current_thread`, or the services have invalid or conflicting options.
    pub async fn start(self) -> TestNode {
        self.start_on(StoppedNode::new()).await
    }

    /// Starts a cluster of nodes that all run these services.
    ///
    /// # Panics
    /// As `start` of [`TestNodeBuilder`].
    pub async fn start_cluster(self, n_nodes: u16) -> TestCluster {
        TestCluster::start(self, n_nodes).await
    }

    /// Starts the node on the disk of a stopped one.
    ///
    /// # Panics
    /// As `start` of [`TestNodeBuilder`], or if the disk cannot be used.
    pub async fn start_on(self, stopped: StoppedNode) -> TestNode {
        self.start_as(NodeId::new(1), None, stopped).await
    }

    async fn start_as(
        self,
        node: NodeId,
        network: Option<TestNetwork>,
        stopped: StoppedNode,
    ) -> TestNode {
        if let Some(error) = &self.restart_error {
            panic!("{error}");
        }
        let StoppedNode { disk, data, stopped } = stopped;
        pause();
        let path = data.path().to_owned();
        let wall_ms = stopped.map(|(at, wall_ms)| wall_ms + millis(at.elapsed()));
        let recorder = Arc::<Recorder>::default();
        let options = TestOptions {
            node,
            network,
            disk,
            data: path,
            services: self.services,
            services_runtime: None,
            observer: Arc::<Recorder>::clone(&recorder),
            wall_ms,
            ..TestOptions::default()
        };
        let core = TestCore::start(options).await;
        let core = core.unwrap_or_else(|error| panic!("node did not start: {error}"));
        let publisher = Publisher::new(core.handle.process().clone(), "test");
        let admin = Admin::start(&core.handle, recorder);
        let caller = Caller { publisher, timeout: SETTLE_TIMEOUT };
        TestNode { core, admin, caller, n_attempts: self.n_attempts, steps: self.steps, data }
    }
}

/// Pauses the clock, unless `start_paused` did so already: pausing twice panics.
fn pause() {
    let start = sleep(Duration::ZERO).deadline();
    let is_paused = (0..1_000).all(|_| start.elapsed().is_zero());
    if !is_paused {
        tokio::time::pause();
    }
}

impl TestNode {
    /// Starts a node with one service.
    ///
    /// # Panics
    /// As `start` of [`TestNodeBuilder`].
    pub async fn start<S: Service>(new_service: impl Fn() -> S + Send + Sync + 'static) -> Self {
        Self::builder().service(new_service).start().await
    }

    /// Returns a builder, for several services or for [`TestBuilder::service_with`].
    pub fn builder() -> TestNodeBuilder {
        TestNodeBuilder::default()
    }

    /// Publishes an event and waits until it is stored.
    ///
    /// # Panics
    /// If publishing fails.
    pub async fn publish<E: Event>(&self, event: E) -> Published {
        self.caller.publish(event).await
    }

    /// Starts a [workflow](crate::workflow), and returns a handle to its run.
    ///
    /// # Panics
    /// If the event has no key, or publishing fails.
    pub async fn start_workflow<E: Event>(&self, service: &str, event: E) -> RunHandle<E::Reply> {
        self.caller.start_workflow(service, event).await
    }

    /// Advances virtual time, pausing at each timer, retry and scheduled event until the node is idle again. Unlike
    /// `tokio::time::sleep`, it jumps over idle time, so skipping months costs no more than skipping minutes.
    ///
    /// Tokio's own clock does not jump.
    ///
    /// # Panics
    /// If the node is part of a [`TestCluster`], whose nodes need their heartbeats. Sleep there instead.
    pub async fn advance(&self, by: Duration) {
        self.core.advance(by).await;
    }

    /// Waits, in virtual time, until the service has settled all events: each is handled or dead-lettered.
    ///
    /// It does not wait for timers, scheduled events, or answers to asks and tickets. Use [`advance`](Self::advance) to
    /// reach those.
    ///
    /// # Panics
    /// If the service does not exist or has a paused key after a minute, or events are unsettled after an hour, as an
    /// event that keeps failing is. The message shows the error and the service's status.
    pub async fn wait_until_settled(&self, service: &str) {
        let mut waited = Duration::ZERO;
        let mut backoff = Backoff::new(POLL_MIN, POLL_MAX);
        loop {
            let found = self.group(service).await;
            if found.as_ref().is_some_and(is_settled) {
                return;
            }
            if found.is_none() && waited >= JOIN_TIMEOUT {
                self.assert_group_exists(service).await;
            }
            assert_may_settle(service, found.as_ref(), waited);
            let poll = backoff.next_delay();
            sleep(poll).await;
            waited += poll;
        }
    }

    /// The state of a key in a stateful service; `None` if the key has none. It does not wait for pending events.
    ///
    /// # Panics
    /// If the state cannot be read or decoded.
    pub async fn state<S: Service + Stateful>(&self, key: impl fmt::Display) -> Option<S::State> {
        self.caller.state::<S>(key).await
    }

    /// Publishes a request, and waits in virtual time for the reply of `service`.
    ///
    /// # Panics
    /// If [`Publisher::ask`] fails, with a timeout of an hour. The message includes the problems that `tidings status`
    /// would show. To test an error, call that method.
    pub async fn ask<R: Request>(&self, service: &str, request: R) -> R::Reply {
        let error = match self.publisher().ask(service, &request, self.caller.timeout).await {
            Ok(reply) => return reply,
            Err(error) => error,
        };
        // The cause often lies in a later step of a process, of which the error knows nothing.
        let problems =
            self.admin.health().status().await.map(|status| status.problems).unwrap_or_default();
        let mut lines = vec![error.to_string()];
        for problem in problems {
            lines.push(format!("{}: {}", problem.title, problem.detail));
            lines.extend(problem.error);
        }
        panic!("{}", lines.join("\n"))
    }

    /// Panics if there is no group with this name. A node that cannot catch up does not know the groups, and passes.
    async fn assert_group_exists(&self, service: &str) {
        let names = self.core.handle.read_state(|state| {
            state.groups().names().map(ToString::to_string).collect::<Vec<_>>()
        });
        if let (Ok(()), Ok(names)) = (self.core.handle.catch_up().await, names.await) {
            assert!(
                names.iter().any(|name| name == service),
                "there is no service {service}; the services are {names:?}"
            );
        }
    }

    async fn group(&self, service: &str) -> Option<ServiceInfo> {
        self.core.handle.catch_up().await.ok()?;
        let name = GroupName::new(service).expect("services have valid service names");
        match self.admin.groups().get(&name).await {
            Ok(found) => Some(found),
            Err(FindError::NotFound { .. }) => None,
            Err(error) => panic!("service {service}: {error}"),
        }
    }

    /// Waits until this node has everything that its cluster has stored.
    async fn catch_up(&self) {
        let caught_up = self.core.handle.catch_up().await;
        caught_up.unwrap_or_else(|error| panic!("the node cannot catch up: {error}"));
    }

    /// All stored events of a type, in order. Includes events that services emitted.
    ///
    /// # Panics
    /// If an event cannot be decoded.
    pub async fn published<E: Event>(&self) -> Vec<E> {
        let topic = TopicName::new(E::TOPIC).expect("event types have valid topic names");
        let mut events = Vec::new();
        let mut from = Offset::ZERO;
        self.catch_up().await;
        loop {
            let page = match self.admin.events().read(&topic, from, PAGE_EVENTS).await {
                Ok(page) => page,
                Err(ReadError::NoSuchTopic { .. }) => return events,
                Err(error) => panic!("reading {topic}: {error}"),
            };
            let Some((last, _)) = page.last() else { return events };
            from = last.next();
            let of_type = page.iter().filter(|(_, event)| E::TYPES.contains(&event.kind()));
            let decoded = of_type.map(|(_, event)| decode_as::<E>(event.kind(), event.payload()));
            events.extend(decoded.map(|event| event.expect("stored events can be decoded")));
        }
    }

    /// Number of handler attempts, across all services and events.
    pub fn attempts(&self) -> u64 {
        self.n_attempts.load(Ordering::Relaxed)
    }

    /// The [steps](crate::step) that have run, across all services and events, in the order they were first called.
    pub fn steps(&self) -> Vec<TestStep> {
        self.steps.steps()
    }

    /// Makes a [step](crate::step) fail, as in `node.fail_step("ship").during(10.mins())`. This replaces any earlier
    /// fault injected into that step.
    pub fn fail_step(&self, name: &str) -> FailStep<'_> {
        self.steps.fail_step(name)
    }

    /// How many times steps with this name were called, across all services and events.
    pub fn step_calls(&self, name: &str) -> u32 {
        self.steps.n_calls(name)
    }

    /// The dead letters of all services, each with the stack trace of its last attempt.
    ///
    /// # Panics
    /// If the node does not reply.
    pub async fn dead_letters(&self) -> Vec<DeadLetterInfo> {
        self.catch_up().await;
        let dead_letters = self.admin.dead_letters().list(None).await;
        dead_letters.unwrap_or_else(|error| panic!("dead letters: {error}"))
    }

    /// Stops the node after its handlers have finished, and drops its service values.
    pub async fn stop(self) -> StoppedNode {
        let stopped = self.stopped();
        StoppedNode { disk: self.core.drain().await, data: self.data, stopped }
    }

    /// Stops the node like a power failure: running handlers are cancelled, and unsynced data is
    /// lost.
    pub async fn crash(self) -> StoppedNode {
        let stopped = self.stopped();
        StoppedNode { disk: self.core.crash().await, data: self.data, stopped }
    }

    fn stopped(&self) -> Option<(Instant, u64)> {
        Some((sleep(Duration::ZERO).deadline(), self.core.system_wall_ms()))
    }

    /// Moves the node's wall clock by `by_ms` milliseconds, as an operator or NTP would. As in production, a standalone
    /// node follows the jump only after five minutes or a restart. To let time pass, sleep instead.
    pub fn set_wall_clock(&self, by_ms: i64) {
        self.core.set_wall_clock(by_ms);
    }

    /// Returns a publisher, for the code under test.
    pub const fn publisher(&self) -> &Publisher {
        &self.caller.publisher
    }

    /// The internal test node, for commands without an API call.
    #[doc(hidden)]
    pub const fn core(&self) -> &TestCore {
        &self.core
    }

    /// Data directory of the node.
    pub fn data_dir(&self) -> &Path {
        self.core.data()
    }

    /// Directory for data that services derive from events.
    pub fn services_dir(&self) -> PathBuf {
        self.core.data().join(SERVICES_DIR)
    }
}

impl NodeInternals for TestNode {
    fn admin(&self) -> &Arc<Admin> {
        &self.admin
    }

    fn handle(&self) -> &NodeHandle {
        &self.core.handle
    }
}
