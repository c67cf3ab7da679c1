//! Tests of `Node` with real files, real threads and HTTP.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use serde_json::Value;
use tempfile::TempDir;
use tidings::axum::Router;
use tidings::axum::http::StatusCode;
use tidings::axum::routing::post;
use tidings::config::Config;
use tidings::prelude::*;
use tidings_api::ReadinessInfo;
use tokio::runtime::Builder;
use tokio::sync::Semaphore;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::timeout;

/// Only ends a test that hangs.
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Event, Serialize, Deserialize, Clone, Debug)]
#[event(topic = "greetings", type = "greeting.sent.v1", key = to)]
struct Greeting {
    to: String,
}

struct Listener {
    received: UnboundedSender<String>,
}

impl Service for Listener {
    const NAME: &'static str = "listener";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(2).on(Self::greeting)
    }
}

impl Listener {
    async fn greeting(&mut self, greeting: Greeting, _: &mut Cx) -> Handled {
        self.received.send(greeting.to)?;
        Ok(())
    }
}

fn config(dir: &Path) -> Config {
    let mut config = Config::default();
    config.http.port = 0;
    config.node.data_dir = dir.to_owned();
    config
}

fn node(dir: &Path) -> (Node, UnboundedReceiver<String>) {
    let (sender, receiver) = unbounded_channel();
    let greet = |publisher: Publisher| {
        let greet = async move |to: String| -> Result<StatusCode, PublishError> {
            publisher.publish(&Greeting { to }).await?;
            Ok(StatusCode::CREATED)
        };
        Router::new().route("/greet", post(greet))
    };
    let node = Node::with(config(dir));
    (node.service(move || Listener { received: sender.clone() }).routes(greet), receiver)
}

/// Sends one HTTP request on a new connection. Blocks, because some tests have no free runtime
/// thread.
fn ask(addr: SocketAddr, method: &str, path: &str, content_type: &str, body: &str) -> String {
    let exchange = || -> std::io::Result<String> {
        let mut stream = TcpStream::connect(addr)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let n_bytes = body.len();
        write!(
            stream,
            "{method} {path} HTTP/1.1\r\nhost: {addr}\r\nconnection: close\r\n\
             content-type: {content_type}\r\ncontent-length: {n_bytes}\r\n\r\n{body}"
        )?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        Ok(response)
    };
    exchange().expect("the node responds")
}

async fn greet(addr: SocketAddr, to: &'static str) -> String {
    let exchange = move || ask(addr, "POST", "/greet", "text/plain", to);
    spawn_blocking(exchange).await.expect("the node responds")
}

async fn next<T>(receiver: &mut UnboundedReceiver<T>) -> T {
    let received = timeout(TIMEOUT, receiver.recv()).await;
    received.expect("the event arrives in time").expect("the service is running")
}

/// An event that was published through a route must reach the service. After a clean shutdown, the
/// next start must neither lose nor redeliver events. A second node with the same directory must be
/// refused.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_node_continues_where_it_stopped() {
    let dir = TempDir::new().expect("a temporary directory can be created");
    let (first, mut receiver) = node(dir.path());
    let running = first.start().await.expect("the directory is new");
    let answer = greet(running.addr(), "ann").await;
    assert!(answer.starts_with("HTTP/1.1 201"), "{answer}");
    assert_eq!(next(&mut receiver).await, "ann");
    let refused = greet(running.addr(), "a\tb").await;
    assert!(refused.starts_with("HTTP/1.1 422"), "{refused}");
    assert!(refused.contains("application/problem+json"), "{refused}");

    let (second, _) = node(dir.path());
    let error = second.start().await.expect_err("the directory is in use");
    assert!(matches!(error, tidings::Error::Start(_)), "{error}");
    running.stop().await;

    let (third, mut receiver) = node(dir.path());
    let running = third.start().await.expect("the directory is free again");
    running
        .publisher()
        .publish(&Greeting { to: "bob".to_owned() })
        .await
        .expect("the node is running");
    assert_eq!(next(&mut receiver).await, "bob");
    running.stop().await;
    assert!(receiver.try_recv().is_err());
}

/// A topic that was removed must be created again with its next event.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_topic_is_created_again() {
    let dir = TempDir::new().expect("a temporary directory can be created");
    let running = Node::with(config(dir.path())).start().await.expect("the directory is new");
    let publisher = running.publisher();
    for _ in 0..2 {
        let published = publisher.publish(&Greeting { to: "ann".to_owned() }).await;
        assert_eq!(published.expect("the topic exists").offset.get(), 0);
        let addr = running.addr();
        let remove = move || ask(addr, "DELETE", "/v1/topics/greetings", "", "");
        let answer = spawn_blocking(remove).await.expect("it does not panic");
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    }
    running.stop().await;
}

/// An event of one of the publishers, with its running number.
#[derive(Event, Serialize, Deserialize, Clone, Debug)]
#[event(topic = "numbers", type = "number.published.v1", key = by)]
struct Number {
    by: u64,
    n: u64,
}

/// Handles one event per permit.
struct Counter {
    received: UnboundedSender<Number>,
    permits: Arc<Semaphore>,
}

impl Service for Counter {
    const NAME: &'static str = "counter";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(4).on(Self::number)
    }
}

impl Counter {
    async fn number(&mut self, number: Number, _: &mut Cx) -> Handled {
        // Once the semaphore is closed, events need no permit.
        if let Ok(permit) = self.permits.acquire().await {
            permit.forget();
        }
        self.received.send(number)?;
        Ok(())
    }
}

/// A node with a [`Counter`], and the means by which a test observes it and holds it back.
struct CountingNode {
    node: Node,
    receiver: UnboundedReceiver<Number>,
    permits: Arc<Semaphore>,
}

fn counting(dir: &Path, n_permits: usize) -> CountingNode {
    let (sender, receiver) = unbounded_channel();
    let permits = Arc::new(Semaphore::new(n_permits));
    let for_workers = Arc::clone(&permits);
    let counter = move || Counter { received: sender.clone(), permits: Arc::clone(&for_workers) };
    CountingNode { node: Node::with(config(dir)).service(counter), receiver, permits }
}

/// What another program has made reaches the service, and with the same id both times.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_without_a_type_reach_services() {
    let dir = TempDir::new().expect("a temporary directory can be created");
    let (node, mut receiver) = node(dir.path());
    let running = node.start().await.expect("the directory is new");
    let publisher = running.publisher();
    let headers = [("origin", "import")];
    let id = Some("import-7");
    let kind = "greeting.sent.v1";
    let payload = br#"{"to":"ann"}"#.as_slice();
    let event = RawEvent { id, event_type: kind, key: "ann", headers: &headers, payload };
    for (offset, id) in (0..).zip([Some("import-6"), id]) {
        let event = RawEvent { id, ..event };
        let stored = publisher.publish_raw("greetings", &event).await.expect("it is valid");
        assert_eq!(stored.offset.get(), offset);
        assert_eq!(next(&mut receiver).await, "ann");
    }
    let again = publisher.publish_raw("greetings", &event).await.expect("it is valid");
    assert_eq!((again.offset.get(), again.is_duplicate), (1, true));
    let answer = ask(running.addr(), "GET", "/v1/topics/greetings/events?from=1", "", "");
    assert!(answer.contains("import-7") && answer.contains("origin"), "{answer}");
    let refused = publisher.publish_raw("No Topic", &event).await.expect_err("it is no name");
    assert!(matches!(refused, PublishError::TopicName { .. }), "{refused}");
    let long = ["x".repeat(100_000)];
    let event = RawEvent { headers: &[("long", &long[0])], ..event };
    let refused = publisher.publish_raw("greetings", &event).await.expect_err("it is too large");
    assert!(refused.to_string().contains("headers"), "{refused}");
    running.stop().await;
}

fn is_unknown(error: &PublishError) -> bool {
    error.retry() == tidings_types::retry::RetryClass::Unknown
}

/// How far one publisher has come before the node stopped.
struct PublisherProgress {
    by: u64,
    n_acked: u64,
    /// The number of its events that may be stored.
    n_stored_max: u64,
}

/// Publishes 0, 1, 2 … until the node stops.
async fn publish_all(
    by: u64,
    publisher: Publisher,
    acked: UnboundedSender<u64>,
) -> PublisherProgress {
    let mut n = 0;
    loop {
        match publisher.publish(&Number { by, n }).await {
            // Sending fails once the test no longer counts acks.
            Ok(_) => drop(acked.send(by)),
            Err(error) => {
                let n_stored_max = n + u64::from(is_unknown(&error));
                return PublisherProgress { by, n_acked: n, n_stored_max };
            }
        }
        n += 1;
    }
}

/// A shutdown under load must neither lose acknowledged events nor redeliver settled ones, and must
/// keep the order per key. The node is stopped while many publishers are active and more events are
/// queued than its workers can hold.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_under_load_loses_and_redelivers_nothing() {
    const N_PUBLISHERS: u64 = 64;
    const N_HANDLED: usize = 300;
    const N_ACKED: usize = 3_000;
    const LAST: u64 = u64::MAX;
    let dir = TempDir::new().expect("a temporary directory can be created");
    let CountingNode { node: first, mut receiver, permits } = counting(dir.path(), N_HANDLED);
    let running = first.start().await.expect("the directory is new");
    let (acked, mut acks) = unbounded_channel();
    let mut publishers = JoinSet::new();
    for by in 0..N_PUBLISHERS {
        publishers.spawn(publish_all(by, running.publisher(), acked.clone()));
    }
    let mut received: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
    let mut record = |number: Number| received.entry(number.by).or_default().push(number.n);
    for _ in 0..N_HANDLED {
        record(next(&mut receiver).await);
    }
    for _ in 0..N_ACKED {
        next(&mut acks).await;
    }
    // From here on, workers may finish all their events while the node stops.
    permits.close();
    running.stop().await;
    let mut n_late = 0;
    while let Ok(number) = receiver.try_recv() {
        n_late += 1;
        record(number);
    }
    let ended = timeout(TIMEOUT, publishers.join_all()).await;
    let published = ended.expect("each publisher gets an error from the stopped node");

    let CountingNode { node: second, mut receiver, permits } = counting(dir.path(), 0);
    permits.close();
    let running = second.start().await.expect("the directory is free again");
    for by in 0..N_PUBLISHERS {
        running.publisher().publish(&Number { by, n: LAST }).await.expect("the node is running");
    }
    let mut n_complete = 0;
    let mut n_remaining = 0;
    while n_complete < N_PUBLISHERS {
        let number = next(&mut receiver).await;
        n_complete += u64::from(number.n == LAST);
        n_remaining += u64::from(number.n != LAST);
        record(number);
    }
    running.stop().await;
    assert!(n_remaining > 0, "there was no load: {n_late} events were handled during the shutdown");
    assert!(receiver.try_recv().is_err(), "an event arrived after the last one of its key");
    for PublisherProgress { by, n_acked, n_stored_max } in published {
        let received = received.remove(&by).expect("its last event was received");
        let n_received = received.len() as u64 - 1;
        let expected: Vec<_> = (0..n_received).chain([LAST]).collect();
        assert_eq!(received, expected, "publisher {by}");
        assert!((n_acked..=n_stored_max).contains(&n_received), "publisher {by}: {n_acked} acked");
    }
}

/// Blocks all threads that pass it until it is opened.
#[derive(Default)]
struct Gate {
    state: Mutex<GateState>,
    changed: Condvar,
}

#[derive(Default)]
struct GateState {
    is_open: bool,
    n_blocked: usize,
    n_passed: usize,
}

impl Gate {
    fn state(&self) -> MutexGuard<'_, GateState> {
        self.state.lock().expect("nobody panics while holding the lock")
    }

    /// Blocks the thread until the gate is open. The timeout only matters if the test fails.
    fn pass(&self) {
        self.state().n_blocked += 1;
        self.changed.notify_all();
        let open = |state: &GateState| state.is_open;
        self.wait(3 * TIMEOUT, open);
        let mut state = self.state();
        state.n_blocked -= 1;
        state.n_passed += 1;
        drop(state);
        self.changed.notify_all();
    }

    /// Blocks the thread until the state matches. Returns `false` on timeout.
    fn wait(&self, timeout: Duration, matches: impl Fn(&GateState) -> bool) -> bool {
        let waited =
            self.changed.wait_timeout_while(self.state(), timeout, |state| !matches(state));
        matches(&waited.expect("nobody panics while holding the lock").0)
    }

    fn open(&self) {
        self.state().is_open = true;
        self.changed.notify_all();
    }
}

/// Opens the gate at the end of the test, because the runtime waits for its blocked threads.
struct OpenOnDrop(Arc<Gate>);

impl Drop for OpenOnDrop {
    fn drop(&mut self) {
        self.0.open();
    }
}

/// A handler that blocks its thread, which no handler should do.
struct Stubborn {
    gate: Arc<Gate>,
}

impl Service for Stubborn {
    const NAME: &'static str = "stubborn";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(8).on(Self::greeting)
    }
}

impl Stubborn {
    async fn greeting(&mut self, _: Greeting, _: &mut Cx) -> Handled {
        self.gate.pass();
        Ok(())
    }
}

fn is_ready(addr: SocketAddr) -> bool {
    ask(addr, "GET", "/readyz", "text/plain", "").starts_with("HTTP/1.1 200")
}

/// The names of the checks of `/readyz` that fail.
fn failing_checks(addr: SocketAddr) -> Vec<String> {
    let response = ask(addr, "GET", "/readyz?verbose", "text/plain", "");
    let (_, body) = response.split_once("\r\n\r\n").expect("a response has a body");
    let readiness: ReadinessInfo = serde_json::from_str(body).expect("the checks are JSON");
    readiness.checks.into_iter().filter(|it| !it.ok).map(|it| it.check).collect()
}

fn publish(addr: SocketAddr, n: usize) {
    let event =
        format!("{{\"type\":\"{}\",\"key\":\"{n}\",\"data\":{{\"to\":\"{n}\"}}}}", Greeting::TYPE);
    let answer = ask(addr, "POST", "/v1/topics/greetings/events", "application/json", &event);
    assert!(answer.starts_with("HTTP/1.1 201"), "{answer}");
}

/// Term and commit index of the replica.
fn progress(addr: SocketAddr) -> (u64, u64) {
    let response = ask(addr, "GET", "/v1/status", "text/plain", "");
    let (_, body) = response.split_once("\r\n\r\n").expect("a response has a body");
    let status: Value = serde_json::from_str(body).expect("a status is JSON");
    let of =
        |name: &str| status.get(name).and_then(Value::as_u64).expect("the status has this field");
    (of("term"), of("commit_index"))
}

/// Handlers that block all threads of the user's runtime must not stop probes, publishing or the replica. After
/// some seconds the node is not ready, for this reason alone. The test sends its requests from its own thread.
#[test]
#[ignore = "takes seconds"]
fn blocked_handlers_do_not_block_the_node() {
    const N_THREADS: usize = 2;
    let services_runtime =
        Builder::new_multi_thread().worker_threads(N_THREADS).enable_all().build();
    let services_runtime = services_runtime.expect("the runtime can be created");
    let dir = TempDir::new().expect("a temporary directory can be created");
    let gate = Arc::<Gate>::default();
    let gates = Arc::clone(&gate);
    let node = Node::with(config(dir.path()));
    let node = node.service(move || Stubborn { gate: Arc::clone(&gates) });
    let running = services_runtime.block_on(node.start()).expect("the directory is new");
    let opener = OpenOnDrop(Arc::clone(&gate));
    let addr = running.addr();
    let pause = || gate.wait(Duration::from_millis(50), |_| false);
    let until_ready = Instant::now() + TIMEOUT;
    while !is_ready(addr) {
        assert!(Instant::now() < until_ready, "the node must become ready");
        pause();
    }

    let mut n_published = 16;
    (0..n_published).for_each(|n| publish(addr, n));
    assert!(gate.wait(TIMEOUT, |state| state.n_blocked == N_THREADS), "each thread is blocked");
    let beside = services_runtime.spawn(async {});
    let until_not_ready = Instant::now() + TIMEOUT;
    let (term, mut commit) = progress(addr);
    let mut failing = Vec::new();
    while failing.is_empty() {
        assert!(Instant::now() < until_not_ready, "the node must notice the blocked threads");
        failing = failing_checks(addr);
        publish(addr, n_published);
        n_published += 1;
        let (term_now, commit_now) = progress(addr);
        assert!(term_now == term && commit_now > commit, "{commit} and then {commit_now}");
        commit = commit_now;
        pause();
    }
    assert_eq!(failing, ["handlers"]);
    assert!(!beside.is_finished(), "a thread of the runtime was free");
    let is_blocked = |state: &GateState| (state.n_blocked, state.n_passed) == (N_THREADS, 0);
    assert!(gate.wait(Duration::ZERO, is_blocked), "a handler passed the gate");

    drop(opener);
    assert!(gate.wait(TIMEOUT, |state| state.n_passed == n_published), "all are handled");
    services_runtime.block_on(running.stop());
    assert_eq!(gate.state().n_passed, n_published, "no event was redelivered");
}

/// An invalid plan must be refused before the data directory is created.
#[tokio::test]
async fn invalid_plans_are_refused() {
    struct Idle;

    impl Service for Idle {
        const NAME: &'static str = "Idle";

        fn plan(plan: Plan<Self>) -> Plan<Self> {
            plan
        }
    }

    struct Busy;

    impl Service for Busy {
        const NAME: &'static str = "busy";

        fn plan(plan: Plan<Self>) -> Plan<Self> {
            plan.on(Self::greeting).on(Self::greeting)
        }
    }

    impl Busy {
        async fn greeting(&mut self, _: Greeting, _: &mut Cx) -> Handled {
            Ok(())
        }
    }

    let dir = TempDir::new().expect("a temporary directory can be created");
    let data = dir.path().join("data");
    let start_error =
        async |node: Node| node.start().await.expect_err("the plan is invalid").to_string();
    let idle = start_error(node(&data).0.service(|| Idle)).await;
    assert_eq!(
        idle,
        "service \"Idle\": name has the character 'I'; use only a-z, 0-9, '.', '_' and '-'"
    );
    let busy = start_error(node(&data).0.service(|| Busy)).await;
    assert_eq!(busy, "service busy: plan names greeting.sent.v1 twice");
    assert!(!data.exists());
}

/// A program that ignores the failure must at least fail its liveness probe.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_escalated_task_fails_the_process() {
    let dir = TempDir::new().unwrap();
    let node = Node::with(config(dir.path())).escalate_after(Duration::ZERO);
    let node = node.task("poll", Restart::Permanent, |_| async { Err("no such host".into()) });
    let running = node.start().await.unwrap();
    let error = timeout(TIMEOUT, running.failed()).await.unwrap().to_string();
    assert!(error.ends_with("task poll: no such host"), "{error}");
    let response = ask(running.addr(), "GET", "/livez", "text/plain", "");
    assert!(response.starts_with("HTTP/1.1 503") && response.contains(&error), "{response}");
    running.stop().await;
}
