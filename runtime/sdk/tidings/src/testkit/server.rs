//! `TestServer` runs services in a test, as an instance of a real node in a child process.
//!
//! The instance reads the clock of that node, so both see each jump at the same moment.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tidings_actors::instance::uplink::SecretSource;
use tidings_actors::instance::{self, InstanceOptions, RunningInstance};
use tidings_actors::service::ServiceSpec;
use tidings_actors::time::skipping_clock::SkippingClock;
use tidings_api::routes::{
    AdvanceTime, CreateCredential, ListDeadLetters, ReadEvents, SetPermissions, ShowService,
};
use tidings_api::{
    AdvanceRequest, DeadLetterInfo, DeadLetterQuery, NewCredential, NewPermissions, PageQuery,
};
use tidings_config::test_node::binary;
use tidings_link::instances::Secret;
use tidings_types::credential::{Role, TopicPattern};
use tidings_types::name::CredentialName;
use tidings_types::seam::millis;
use tokio::time::sleep;

use crate::event::{Event, decode_as};
use crate::publish::{Published, Publisher, Request};
use crate::service::Service;
use crate::state::Stateful;
use crate::step_probe::{FailStep, StepProbe, TestStep};
use crate::testkit::builder::TestBuilder;
use crate::testkit::caller::{Caller, PAGE_EVENTS, assert_may_settle, is_settled};
use crate::testkit::child_node::ChildNode;
use crate::workflow::RunHandle;

/// How long a test waits for handlers, or for the start of its services, in real time.
const WAIT_TIMEOUT: Duration = Duration::from_secs(25);
/// How often a test checks whether its services are ready.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The time that is skipped between two checks of a service that has not settled.
const SETTLE_STEP: Duration = Duration::from_secs(1);

/// A real node in a child process, plus an instance that runs the test's services.
///
/// Use it to test a program built without the `server` feature. The node is `tidings serve --test`, from the binary in
/// `TIDINGS_BIN` or on the `PATH`, and exits when this value is dropped. Tokio's clock must not be paused: call
/// [`advance`](Self::advance) to let time pass.
///
/// ```no_run
/// # use tidings::prelude::*;
/// # use tidings::testkit::TestServer;
/// # #[derive(Event, Serialize, Deserialize)]
/// # #[event(topic = "users", type = "user.signed_up.v1", key = user_id)]
/// # struct UserSignedUp { user_id: Uuid }
/// # struct Welcome;
/// # impl Service for Welcome {
/// #     const NAME: &'static str = "welcome";
/// #     fn plan(plan: Plan<Self>) -> Plan<Self> { plan }
/// # }
/// # async fn example() {
/// let node = TestServer::start(|| Welcome).await;
/// node.publish(UserSignedUp { user_id: Uuid::nil() }).await;
/// node.wait_until_settled("welcome").await; // skips the time of back-offs
/// assert_eq!(node.dead_letters().await.len(), 0);
/// # }
/// ```
#[derive(Debug)]
pub struct TestServer {
    caller: Caller,
    n_attempts: Arc<AtomicU64>,
    steps: Arc<StepProbe>,
    instance: RunningInstance,
    secret: Secret,
    /// It is dropped last, so that it need not wait for the instance.
    node: ChildNode,
}

/// Builder for a [`TestServer`].
pub type TestServerBuilder = TestBuilder<TestServer>;

impl TestBuilder<TestServer> {
    /// Starts the node and the services, and waits until they are ready.
    ///
    /// # Panics
    /// If the binary is missing, or the services have invalid options or are not ready after 25 s.
    pub async fn start(self) -> TestServer {
        self.start_with_binary(binary()).await
    }

    /// Like [`start`](Self::start), with this `tidings` binary.
    ///
    /// # Panics
    /// As [`start`](Self::start).
    pub async fn start_with_binary(self, binary: impl AsRef<Path>) -> TestServer {
        let node = ChildNode::start(binary.as_ref()).await;
        let secret = create_credential(&node).await;
        self.start_instance(node, secret).await
    }

    /// Stops the earlier services once their handlers have finished, and starts these services on the same node. Use it
    /// to test deploying a new version.
    ///
    /// # Panics
    /// As [`start`](Self::start).
    pub async fn start_on(self, earlier: TestServer) -> TestServer {
        let TestServer { instance, secret, node, .. } = earlier;
        instance.finish_handlers().await;
        instance.stop().await;
        self.start_instance(node, secret).await
    }

    async fn start_instance(self, node: ChildNode, secret: Secret) -> TestServer {
        let Self { services, n_attempts, steps, .. } = self;
        node.send(SetPermissions::request(secret.name().as_str(), &permissions(&services))).await;
        let clock = SkippingClock::open(&node.ready.clock).expect("the node has created its clock");
        let connect = vec![node.ready.connect.clone()];
        let options = InstanceOptions {
            services,
            ..InstanceOptions::new(connect, SecretSource::Value(secret.clone()))
        };
        let instance = instance::start_with_clock(options, Arc::new(clock)).await;
        let instance = instance.unwrap_or_else(|error| panic!("instance did not start: {error}"));
        wait_until_ready(&instance).await;
        let publisher = Publisher::new(instance.handle.process().clone(), "test");
        let caller = Caller { publisher, timeout: WAIT_TIMEOUT };
        TestServer { caller, n_attempts, steps, instance, secret, node }
    }
}

/// Creates the credential of the test, which allows nothing yet.
async fn create_credential(node: &ChildNode) -> Secret {
    let credential = NewCredential {
        name: CredentialName::new("test").expect("the name is valid"),
        consume: BTreeMap::new(),
        publish: BTreeSet::new(),
        own: BTreeSet::new(),
        publish_rate: None,
        role: Role::Service,
        expires_in_ms: None,
    };
    let issued = node.send(CreateCredential::request(&credential)).await;
    issued.secret.parse().expect("a node issues valid secrets")
}

/// The permissions with which these services may use all topics.
fn permissions(services: &[ServiceSpec]) -> NewPermissions {
    let all_topics = BTreeSet::from(["*".parse::<TopicPattern>().expect("the pattern is valid")]);
    NewPermissions {
        consume: services.iter().map(|it| (it.group.clone(), all_topics.clone())).collect(),
        publish: all_topics,
        own: BTreeSet::new(),
        publish_rate: None,
        role: Role::Service,
    }
}

async fn wait_until_ready(instance: &RunningInstance) {
    let mut waited = Duration::ZERO;
    while let Some(check) = instance.handle.checks().into_iter().find(|check| !check.ok) {
        assert!(waited < WAIT_TIMEOUT, "the services are not ready: {}", check.detail);
        sleep(READY_POLL_INTERVAL).await;
        waited += READY_POLL_INTERVAL;
    }
}

impl TestServer {
    /// Starts a node, and an instance with one service.
    ///
    /// # Panics
    /// If the binary is missing, or the service has invalid options or is not ready after 25 s.
    pub async fn start<S: Service>(new_service: impl Fn() -> S + Send + Sync + 'static) -> Self {
        Self::builder().service(new_service).start().await
    }

    /// Returns a builder, for several services or for [`TestBuilder::service_with`].
    pub fn builder() -> TestServerBuilder {
        TestBuilder::default()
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

    /// Advances the node's and the services' clock, pausing at each timer, retry and scheduled event until the due
    /// events are settled. Real time passes as well.
    ///
    /// # Panics
    /// If that takes more than 25 s of real time. The message names the events that are not settled.
    pub async fn advance(&self, by: Duration) {
        let request = AdvanceRequest { ms: millis(by), wait_ms: Some(millis(WAIT_TIMEOUT)) };
        self.node.send(AdvanceTime::request(&request)).await;
    }

    /// Waits until the service has settled all events: each is handled or dead-lettered. It skips retry backoffs, but
    /// does not wait for timers or scheduled events.
    ///
    /// # Panics
    /// If the service does not exist, a key is paused, or events are unsettled after an hour has been skipped; and as
    /// [`advance`](Self::advance).
    pub async fn wait_until_settled(&self, service: &str) {
        let mut skipped = Duration::ZERO;
        self.advance(Duration::ZERO).await;
        loop {
            let found = self.node.send(ShowService::request(service)).await;
            if is_settled(&found) {
                return;
            }
            assert_may_settle(service, Some(&found), skipped);
            self.advance(SETTLE_STEP).await;
            skipped += SETTLE_STEP;
        }
    }

    /// The state of a key in a stateful service; `None` if the key has none. It does not wait for pending events.
    ///
    /// # Panics
    /// If the state cannot be read or decoded.
    pub async fn state<S: Service + Stateful>(&self, key: impl fmt::Display) -> Option<S::State> {
        self.caller.state::<S>(key).await
    }

    /// Publishes a request, and waits in real time for the reply of `service`.
    ///
    /// # Panics
    /// If [`Publisher::ask`] fails, with a timeout of 25 s. To test an error, call that method.
    pub async fn ask<R: Request>(&self, service: &str, request: R) -> R::Reply {
        self.caller.ask(service, request).await
    }

    /// All stored events of a type, in order. Includes events that services emitted.
    ///
    /// # Panics
    /// If an event cannot be decoded.
    pub async fn published<E: Event>(&self) -> Vec<E> {
        let mut events = Vec::new();
        let mut from = 0;
        loop {
            let request = ReadEvents::request(E::TOPIC, &PageQuery::forwards(from, PAGE_EVENTS));
            let page = match self.node.try_send(request).await {
                Ok(page) => page.events,
                Err(problem) if problem.status == 404 => return events,
                Err(problem) => panic!("reading {}: {}", E::TOPIC, problem.detail),
            };
            let Some(last) = page.last() else { return events };
            from = last.offset + 1;
            for event in page.iter().filter(|event| E::TYPES.contains(&event.kind.as_str())) {
                let decoded = decode_as::<E>(&event.kind, &event.payload());
                events.push(decoded.expect("stored events can be decoded"));
            }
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
    /// If there are more than 1,000.
    pub async fn dead_letters(&self) -> Vec<DeadLetterInfo> {
        let list = self.node.send(ListDeadLetters::request(&DeadLetterQuery::default())).await;
        assert_eq!(list.more, 0, "there are more than {} dead letters", list.dead_letters.len());
        list.dead_letters
    }

    /// Returns a publisher, for the code under test.
    pub const fn publisher(&self) -> &Publisher {
        &self.caller.publisher
    }

    /// The URL of the node's HTTP API and dashboard.
    pub fn url(&self) -> &str {
        &self.node.ready.url
    }
}
