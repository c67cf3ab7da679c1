//! A lone node as a child process, with its own port and data directory.

use std::path::PathBuf;
use std::process::Command;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use serde_json::Value;
use tidings_client::{ClientError, Connection, JSON, NDJSON, Response};
use tokio::runtime::Runtime;

use crate::harness::{Cli, Folder, Process, eventually, free_port, secs, tidings};

/// Runs the HTTP clients of all tests.
pub(crate) static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());

/// A node that may or may not run. Each start can run another program on the same data.
pub(crate) struct Node {
    process: Option<Process>,
    pub(crate) port: u16,
    pub(crate) data: PathBuf,
    pub(crate) folder: Folder,
}

impl Node {
    pub(crate) fn new() -> Self {
        let folder = Folder::new();
        Self { process: None, port: free_port(), data: folder.join("data"), folder }
    }

    pub(crate) fn started(command: Command) -> Self {
        let mut node = Self::new();
        node.start(command);
        node
    }

    /// Starts the node, and does not wait for it. A process that still runs is killed first.
    pub(crate) fn spawn(&mut self, mut command: Command) -> &mut Process {
        self.kill();
        command.env("TIDINGS_HTTP__PORT", self.port.to_string());
        command.env("TIDINGS_NODE__DATA_DIR", &self.data);
        self.process.insert(Process::start(command, self.folder.join("node.log")))
    }

    /// Like `spawn`, but waits until the node is ready, and returns how long that took.
    #[track_caller]
    pub(crate) fn start(&mut self, command: Command) -> Duration {
        self.kill();
        let began = Instant::now();
        self.spawn(command);
        self.wait_until_ready();
        began.elapsed()
    }

    #[track_caller]
    pub(crate) fn wait_until_ready(&mut self) {
        let port = self.port;
        self.process().wait_until(secs(60), || is_ready(port));
    }

    pub(crate) fn process(&mut self) -> &mut Process {
        self.process.as_mut().expect("the node was started")
    }

    /// Sends SIGKILL, and waits until the process is gone.
    pub(crate) fn kill(&mut self) {
        self.process = None;
    }

    /// Sends SIGTERM. The node must end with success.
    #[track_caller]
    pub(crate) fn stop(&mut self) {
        assert_eq!(self.process().terminate().code(), Some(0));
    }

    pub(crate) fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// The output of all its processes so far.
    pub(crate) fn log(&self) -> String {
        super::text_of(self.folder.join("node.log"))
    }

    pub(crate) fn get(&self, path: &str) -> Result<Response, ClientError> {
        self.connect()(path)
    }

    /// Returns a function that sends GET requests on one connection.
    pub(crate) fn connect(&self) -> impl FnMut(&str) -> Result<Response, ClientError> {
        let mut connection = Connection::local(self.port);
        move |path| RUNTIME.block_on(connection.get(path))
    }

    #[track_caller]
    pub(crate) fn json(&self, path: &str) -> Value {
        self.get(path).unwrap().json().unwrap()
    }

    #[track_caller]
    pub(crate) fn text(&self, path: &str) -> String {
        String::from_utf8_lossy(&self.get(path).unwrap().body).into_owned()
    }

    pub(crate) fn post(
        &self,
        path: &str,
        content_type: &str,
        body: impl Into<Vec<u8>>,
    ) -> Result<Response, ClientError> {
        RUNTIME.block_on(Connection::local(self.port).post(path, content_type, body.into()))
    }

    /// Publishes events in one HTTP request.
    pub(crate) fn post_events(
        &self,
        topic: &str,
        events: impl IntoIterator<Item: ToString>,
    ) -> Result<Response, ClientError> {
        post_events(self.port, topic, events)
    }

    /// Signs a user up at the example services, and returns the status of the response.
    pub(crate) fn sign_up(&self, email: &str) -> u16 {
        let user = format!(r#"{{"email":"{email}","name":"Ada"}}"#);
        self.post("/users", JSON, user).unwrap().status
    }

    /// The number of sign-ups that the example service `analytics` shows.
    pub(crate) fn n_counted(&self) -> u64 {
        super::number(&self.json("/analytics/signups")["total"])
    }

    /// The mails that the example service `notifications` has sent, without an unfinished line.
    pub(crate) fn mails(&self) -> Vec<Value> {
        let outbox = super::text_of(self.data.join("outbox.jsonl"));
        let lines = outbox.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        lines.map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// Waits until every group has settled all events.
    #[track_caller]
    pub(crate) fn wait_until_settled(&self) {
        eventually(secs(120), || {
            let listed = self.json("/v1/services");
            let groups = listed.get("services").unwrap_or(&listed).as_array().unwrap();
            let is_settled = |group: &Value| group["lag"] == 0 && group["redriven"] == 0;
            (!groups.is_empty() && groups.iter().all(is_settled)).then_some(()).ok_or(listed)
        });
    }
}

impl Cli for Node {
    fn command(&self, words: &str) -> Command {
        tidings(&format!("--server {} {words}", self.url()))
    }
}

/// Publishes events in one HTTP request to the node with this port.
pub(crate) fn post_events(
    port: u16,
    topic: &str,
    events: impl IntoIterator<Item: ToString>,
) -> Result<Response, ClientError> {
    let lines: Vec<_> = events.into_iter().map(|event| event.to_string()).collect();
    let path = format!("/v1/topics/{topic}/events");
    let body = lines.join("\n").into_bytes();
    let response =
        RUNTIME.block_on(Connection::local(port).post(&path, NDJSON, body))?.success()?;
    assert_eq!(response.status, 201);
    Ok(response)
}

pub(crate) fn is_ready(port: u16) -> bool {
    RUNTIME.block_on(Connection::local(port).is_node_ready())
}
