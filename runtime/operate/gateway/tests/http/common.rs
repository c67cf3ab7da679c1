//! A real node with its gateway, and a client that speaks plain HTTP over a plain socket.
//!
//! The client blocks its own thread and shares none with the node, so that a test can block all
//! the threads of the services and still ask.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use serde_json::Value;
use tempfile::TempDir;
use tidings_actors::service::ServiceSpec;
use tidings_admin::{Admin, Recorder};
use tidings_gateway::serve::serve;
use tidings_http::server::{RunningServer, ServerOptions};
use tidings_node::lifecycle::{NodeOptions, RunningNode, start};
use tidings_node::testkit::{TestCore, TestNetwork, TestOptions};
use tidings_types::id::NodeId;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::oneshot;

/// Only ends a test that hangs.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);

/// A node that serves.
pub(crate) struct Served {
    pub(crate) addr: SocketAddr,
    pub(crate) admin: Arc<Admin>,
    /// The services' threads.
    pub(crate) services_runtime: Runtime,
    pub(crate) running: Option<RunningServer>,
    end: Option<oneshot::Sender<()>>,
    node: Option<RunningNode>,
    /// Replaces `node` if the node runs in memory.
    pub(crate) core: Option<TestCore>,
    /// `None` after a restart has taken it.
    data: Option<TempDir>,
}

impl Served {
    /// Starts a node with these routes of a service. It is ready when this returns.
    pub(crate) fn start(routes: Router, token: Option<&str>) -> Self {
        Self::start_with(Vec::new(), routes, token)
    }

    /// Starts a node with services.
    pub(crate) fn start_with(
        services: Vec<ServiceSpec>,
        routes: Router,
        token: Option<&str>,
    ) -> Self {
        let (services_runtime, data) = ground();
        Self::start_on(services_runtime, data, services, routes, token)
    }

    /// Stops a lone node gracefully, and starts it again on its data, at another port.
    pub(crate) fn restart(mut self) -> Self {
        let data = self.data.take().unwrap();
        self.node.as_ref().unwrap().close_intake();
        drop(self);
        Self::start_on(ground().0, data, Vec::new(), Router::new(), None)
    }

    fn start_on(
        services_runtime: Runtime,
        data: TempDir,
        services: Vec<ServiceSpec>,
        routes: Router,
        token: Option<&str>,
    ) -> Self {
        let recorder = Arc::<Recorder>::default();
        let observer = Arc::<Recorder>::clone(&recorder);
        let options = NodeOptions { services, observer, ..NodeOptions::new(data.path()) };
        let node = services_runtime.block_on(start(options)).unwrap();
        let admin = Admin::start(&node.handle, recorder);
        let mut served = Self::on(services_runtime, data, admin, routes, token);
        served.node = Some(node);
        served
    }

    /// Starts a node in memory, which takes every command. It is ready when this returns.
    pub(crate) fn start_in_memory() -> Self {
        Self::start_nodes(1, None, &[]).swap_remove(0)
    }

    /// Starts three nodes in memory that form a cluster.
    pub(crate) fn start_cluster() -> Vec<Self> {
        Self::start_cluster_with(&[])
    }

    /// Starts a cluster with services that only the first node runs.
    pub(crate) fn start_cluster_with(services: &[ServiceSpec]) -> Vec<Self> {
        Self::start_nodes(3, Some(&TestNetwork::new(3)), services)
    }

    pub(crate) fn start_nodes(
        n_nodes: u32,
        network: Option<&TestNetwork>,
        services: &[ServiceSpec],
    ) -> Vec<Self> {
        let start = |id| {
            let (services_runtime, data) = ground();
            let recorder = Arc::<Recorder>::default();
            let options = TestOptions {
                node: NodeId::new(id),
                network: network.cloned(),
                data: data.path().to_owned(),
                services: if id == 1 { services.to_vec() } else { Vec::new() },
                observer: Arc::<Recorder>::clone(&recorder),
                timeout_factor: 5,
                ..TestOptions::default()
            };
            let core = services_runtime.block_on(TestCore::start(options)).unwrap();
            (services_runtime, data, Admin::start(&core.handle, recorder), core)
        };
        // All nodes must run before any of them is ready.
        let started: Vec<_> = (1..=n_nodes).map(start).collect();
        let serve = |(services_runtime, data, admin, core)| {
            let mut served = Self::on(services_runtime, data, admin, Router::new(), None);
            served.core = Some(core);
            served
        };
        started.into_iter().map(serve).collect()
    }

    fn on(
        services_runtime: Runtime,
        data: TempDir,
        admin: Arc<Admin>,
        routes: Router,
        token: Option<&str>,
    ) -> Self {
        let (end, ended) = oneshot::channel();
        let listen = "127.0.0.1:0".parse().unwrap();
        let drain_timeout = ANSWER_TIMEOUT;
        let options = ServerOptions {
            listen,
            tls: None,
            routes_listen: Some(listen),
            node_origins: Vec::new(),
            drain_timeout,
        };
        let shutdown = async move { drop(ended.await) };
        let running =
            serve(&options, token, Arc::clone(&admin), routes, Box::pin(shutdown)).unwrap();
        let addr = running.local_addr();
        let running = Some(running);
        let end = Some(end);
        let served = Self {
            addr,
            admin,
            services_runtime,
            running,
            end,
            node: None,
            core: None,
            data: Some(data),
        };
        let is_ready = || served.get("/readyz").status == 200;
        assert!((0..2_000).any(|_| is_ready() || pause()), "the node must become ready");
        served
    }

    /// Asks the gateway to end, without waiting for it.
    pub(crate) fn end(&mut self) {
        drop(self.end.take());
    }

    pub(crate) fn get(&self, path: &str) -> Answer {
        self.ask("GET", path, "", "")
    }

    pub(crate) fn post(&self, path: &str, body: &str) -> Answer {
        self.ask("POST", path, "content-type: application/json\r\n", body)
    }

    pub(crate) fn post_lines(&self, path: &str, body: &str) -> Answer {
        self.ask("POST", path, "content-type: application/x-ndjson\r\n", body)
    }

    /// Sends one request on a connection of its own.
    pub(crate) fn ask(&self, method: &str, path: &str, headers: &str, body: &str) -> Answer {
        let n_bytes = body.len();
        let request = format!(
            "{method} {path} HTTP/1.1\r\nhost: {}\r\nconnection: close\r\n\
             content-length: {n_bytes}\r\n{headers}\r\n{body}",
            self.addr
        );
        let mut stream = self.connect();
        stream.write_all(request.as_bytes()).unwrap();
        Answer::read(&mut stream)
    }

    pub(crate) fn connect(&self) -> TcpStream {
        let stream = TcpStream::connect(self.addr).unwrap();
        stream.set_read_timeout(Some(ANSWER_TIMEOUT)).unwrap();
        stream.set_write_timeout(Some(ANSWER_TIMEOUT)).unwrap();
        stream
    }
}

impl Drop for Served {
    fn drop(&mut self) {
        self.end();
        if let Some(node) = self.node.take() {
            self.services_runtime.block_on(async {
                if let Some(running) = self.running.take() {
                    running.ended().await;
                }
                node.finish_handlers().await;
                node.stop().await;
            });
        }
        // A drain would wait for open leases, and the last node of a cluster for a majority.
        if let Some(core) = self.core.take() {
            self.services_runtime.block_on(core.crash());
        }
    }
}

/// Threads for the services, and a folder.
fn ground() -> (Runtime, TempDir) {
    let services_runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build();
    (services_runtime.unwrap(), tempfile::tempdir().unwrap())
}

/// Lets other threads run for a moment; `false`, for use in a chain.
pub(crate) fn pause() -> bool {
    let (_never, ended) = std::sync::mpsc::channel::<()>();
    ended.recv_timeout(Duration::from_millis(20)).is_ok()
}

/// The response to a request.
#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) status: u16,
    pub(crate) head: String,
    pub(crate) body: Vec<u8>,
}

impl Answer {
    /// Reads to the connection's end.
    pub(crate) fn read(stream: &mut TcpStream) -> Self {
        let mut bytes = Vec::new();
        stream.read_to_end(&mut bytes).unwrap();
        let at = bytes.windows(4).position(|four| four == b"\r\n\r\n").expect("a head");
        let head = String::from_utf8(bytes[..at].to_vec()).unwrap();
        let status = head[9..12].parse().unwrap();
        Self { status, head: head.to_lowercase(), body: bytes[at + 4..].to_vec() }
    }

    pub(crate) fn text(&self) -> &str {
        str::from_utf8(&self.body).unwrap()
    }

    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|_| panic!("{self:?} is not JSON"))
    }

    /// The code of the problem in the response. Every error must be a problem.
    #[track_caller]
    pub(crate) fn code(&self) -> String {
        assert!(self.status >= 400, "{self:?}");
        assert!(self.head.contains("content-type: application/problem+json"), "{self:?}");
        let problem = self.json();
        assert_eq!(problem["status"], self.status);
        problem["code"].as_str().unwrap().to_owned()
    }
}
