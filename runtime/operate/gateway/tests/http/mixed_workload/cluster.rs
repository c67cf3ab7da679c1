//! Three nodes with their gateways on the test's own thread, and HTTP requests that fail over between them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use serde_json::Value;
use tidings_admin::Admin;
use tidings_gateway::serve::serve;
use tidings_http::server::{RunningServer, ServerOptions};
use tidings_node::handle::NodeHandle;
use tidings_node::testkit::{TestCore, TestDisk, TestNetwork, TestOptions};
use tidings_types::id::NodeId;
use tidings_types::retention::Retention;
use tidings_types::seam::{Rng, SplitMix};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{oneshot, watch};
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, timeout};

use super::command_log::{ApplyObserver, CommandLog};

pub(super) const NODES: [NodeId; 3] = [NodeId::new(1), NodeId::new(2), NodeId::new(3)];
/// The virtual time after which the cluster counts as stuck.
const PATIENCE: Duration = Duration::from_secs(180);

pub(super) struct Cluster {
    pub(super) network: TestNetwork,
    pub(super) disks: BTreeMap<NodeId, Arc<TestDisk>>,
    pub(super) log: Rc<CommandLog>,
    running: RefCell<BTreeMap<NodeId, Node>>,
    listening: RefCell<BTreeMap<NodeId, Listener>>,
    rng: RefCell<SplitMix>,
    started: Instant,
}

struct Node {
    core: TestCore,
    server: RunningServer,
    shutdown: oneshot::Sender<()>,
}

struct Listener {
    address: SocketAddr,
    /// Dropping it breaks all connections.
    connections: watch::Sender<()>,
}

#[derive(Debug)]
pub(super) struct Response {
    pub(super) status: u16,
    pub(super) json: Value,
}

impl Cluster {
    pub(super) async fn start(seed: u64) -> Self {
        let cluster = Self {
            network: TestNetwork::new(3),
            disks: NODES.map(|id| (id, Arc::default())).into(),
            log: Rc::default(),
            running: RefCell::default(),
            listening: RefCell::default(),
            rng: RefCell::new(SplitMix::new(seed)),
            started: Instant::now(),
        };
        // Without a delay, no fault could land in the middle of a commit.
        cluster.network.set_delay(Duration::from_millis(cluster.random(1..15)));
        for id in NODES {
            cluster.start_node(id).await;
        }
        cluster
    }

    pub(super) async fn start_node(&self, id: NodeId) {
        self.note(&format!("start {id}"));
        let observer = Arc::<ApplyObserver>::default();
        let options = TestOptions {
            node: id,
            network: Some(self.network.clone()),
            disk: Arc::clone(&self.disks[&id]),
            observer: Arc::<ApplyObserver>::clone(&observer),
            free_bytes_kept: 16 << 20,
            // Checkpoints and purges then happen during the faults.
            retention: Retention { archive_after: Duration::from_secs(20), ..Retention::FOREVER },
            ..TestOptions::default()
        };
        let core = Box::pin(TestCore::start(options)).await.unwrap();
        let admin = Admin::start(&core.handle, Arc::clone(&observer.recorder));
        spawn_local(Rc::clone(&self.log).follow(core.handle.clone(), observer));
        let options = ServerOptions {
            listen: "127.0.0.1:0".parse().unwrap(),
            tls: None,
            routes_listen: None,
            node_origins: Vec::new(),
            drain_timeout: Duration::from_secs(10),
        };
        let (shutdown, is_shut_down) = oneshot::channel();
        let is_shut_down = Box::pin(async move { drop(is_shut_down.await) });
        let server = serve(&options, None, admin, Router::new(), is_shut_down).unwrap();
        let listener =
            Listener { address: server.local_addr(), connections: watch::Sender::new(()) };
        self.listening.borrow_mut().insert(id, listener);
        self.running.borrow_mut().insert(id, Node { core, server, shutdown });
    }

    /// Stops a node like a power failure.
    pub(super) async fn crash(&self, id: NodeId) {
        self.note(&format!("crash {id}"));
        self.listening.borrow_mut().remove(&id);
        let node = self.running.borrow_mut().remove(&id).unwrap();
        node.core.crash().await;
    }

    /// Stops a node like SIGTERM, so that it hands over its leases.
    pub(super) async fn drain(&self, id: NodeId) {
        self.note(&format!("drain {id}"));
        let Node { core, server, shutdown } = self.running.borrow_mut().remove(&id).unwrap();
        core.handle.condition().set_draining();
        drop(shutdown);
        server.ended().await;
        self.listening.borrow_mut().remove(&id);
        core.drain().await.end_process();
    }

    /// Changes the free space on all disks. Test nodes have no thread that would notice it.
    pub(super) async fn set_free_bytes(&self, n_bytes: u64) {
        for (id, disk) in &self.disks {
            disk.set_free_bytes(n_bytes);
            let reports = self.running.borrow()[id].core.handle.reports();
            reports.replica(|replica| replica.reader().measure_space()).await.unwrap();
        }
    }

    pub(super) async fn leader(&self) -> NodeHandle {
        self.wait_for("a leader", async || {
            let running = self.running.borrow();
            running.values().map(|node| &node.core.handle).find(|node| node.is_leader()).cloned()
        })
        .await
    }

    /// Sends a request such as `GET /v1/status` once. Returns `None` if it should be retried at another node.
    pub(super) async fn send(&self, to: NodeId, request: &str, body: &Value) -> Option<Response> {
        let address = self.listening.borrow().get(&to)?.address;
        let mut connection = self.listening.borrow().get(&to)?.connections.subscribe();
        let response = tokio::select! {
            biased;
            _ = connection.changed() => return None,
            response = timeout(Duration::from_secs(40), exchange(address, request, body)) => response.ok()??,
        };
        if matches!(response.status, 429 | 503 | 504) {
            return None;
        }
        Some(response)
    }

    /// Retries a request at random nodes until one of them gives a final response.
    pub(super) async fn call(&self, request: &str, body: &Value) -> Response {
        let attempt = async || self.send(self.pick(&NODES), request, body).await;
        let response = self.wait_for(request, attempt).await;
        if !request.starts_with("GET") {
            self.note(&format!(
                "{request} {body}: {} {:.200}",
                response.status,
                response.json.to_string()
            ));
        }
        response
    }

    /// Like [`Self::call`], for a request that must succeed.
    pub(super) async fn ok(&self, request: &str, body: Value) -> Value {
        let response = self.call(request, &body).await;
        assert!(response.status < 300, "{request} {body}: {response:?}");
        response.json
    }

    /// Like [`Self::ok`], for a request whose retry gets `repeat_status` if an earlier attempt succeeded unnoticed.
    pub(super) async fn ok_or(&self, repeat_status: u16, request: &str, body: Value) {
        let response = self.call(request, &body).await;
        assert!(
            response.status < 300 || response.status == repeat_status,
            "{request} {body}: {response:?}"
        );
    }

    pub(super) async fn get(&self, path: &str) -> Value {
        self.ok(&format!("GET {path}"), Value::Null).await
    }

    /// Polls a resource until it exists and meets a condition.
    pub(super) async fn poll(&self, path: &str, is_ready: impl Fn(&Value) -> bool) {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let response = self.call(&format!("GET {path}"), &Value::Null).await;
            if response.status == 200 && is_ready(&response.json) {
                return;
            }
            assert!(Instant::now() < deadline, "{path} is stuck at {}", response.json);
            self.pause(500..1_500).await;
        }
    }

    pub(super) async fn wait_for<T>(&self, what: &str, attempt: impl AsyncFn() -> Option<T>) -> T {
        let deadline = Instant::now() + PATIENCE;
        loop {
            if let Some(result) = attempt().await {
                return result;
            }
            assert!(Instant::now() < deadline, "timed out waiting for {what}");
            self.pause(50..500).await;
        }
    }

    pub(super) fn random(&self, range: Range<u64>) -> u64 {
        range.start + self.rng.borrow_mut().below(range.end - range.start)
    }

    pub(super) fn pick<T: Copy>(&self, choices: &[T]) -> T {
        choices[self.random(0..choices.len() as u64) as usize]
    }

    pub(super) async fn pause(&self, ms: Range<u64>) {
        sleep(Duration::from_millis(self.random(ms))).await;
    }

    pub(super) fn note(&self, text: &str) {
        eprintln!("{:8.3} {text}", self.started.elapsed().as_secs_f64());
    }
}

async fn exchange(address: SocketAddr, request: &str, body: &Value) -> Option<Response> {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let request = format!(
        "{request} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\
         content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    let mut stream = TcpStream::connect(address).await.ok()?;
    stream.write_all(request.as_bytes()).await.ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await.ok()?;
    let (head, body) = response.split_once("\r\n\r\n")?;
    Some(Response { status: head[9..12].parse().unwrap(), json: serde_json::from_str(body).ok()? })
}

pub(super) fn items(array: &Value) -> &[Value] {
    array.as_array().map_or(&[], Vec::as_slice)
}

#[track_caller]
pub(super) fn text(string: &Value) -> &str {
    string.as_str().unwrap()
}
