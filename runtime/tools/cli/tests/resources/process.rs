//! Runs the program as a process with real limits, and talks HTTP to it.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
use serde_json::{Value, json};
use tidings_launcher::process::{NodeCommand, NodeProcess};
use tidings_launcher::temporary::{self, TemporaryNode};

/// The limit of open files of every node.
pub(crate) const FILES_MAX: u64 = 256;
/// So large that a limit on the address space stops new threads, but no other allocation.
const STACK_BYTES: u64 = 1 << 30;
/// Far more than anything takes, so that only a hang fails a test on a slow machine.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Shorter than any timeout after which a node closes connections by itself.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);

/// A node, killed on drop.
pub(crate) struct Process {
    process: NodeProcess,
    log: PathBuf,
    pub(crate) port: u16,
}

impl Process {
    /// Starts node 1 alone, and waits until it is ready.
    pub(crate) fn start_alone(dir: &Path) -> Self {
        let mut node = Self::start(&temporary::lone_node(dir).unwrap());
        node.wait_until_ready();
        node
    }

    pub(crate) fn start(node: &TemporaryNode) -> Self {
        let log = node.data.with_extension("log");
        // The lines of an earlier process must not satisfy a test.
        File::create(&log).unwrap();
        let limited = format!("ulimit -n {FILES_MAX}; exec \"$@\"");
        let command = node.configure(NodeCommand::new("sh", ["-c", &limited, "sh"], &log));
        let mut command = command.setting("replica.timeouts", "relaxed").command().unwrap();
        command.arg(std::env::current_exe().unwrap());
        command.args(["--exact", "program::run", "--ignored", "--nocapture"]);
        command.env("RUST_MIN_STACK", STACK_BYTES.to_string());
        Self { process: NodeProcess::start(command).unwrap(), log, port: node.port }
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    /// Fails at once if the process ends.
    pub(crate) fn wait_until(&mut self, what: &str, mut is_so: impl FnMut(&Self) -> bool) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let ended = self.process.ended().unwrap();
            assert_eq!(ended, None, "the node ended before {what}");
            if is_so(self) {
                return;
            }
            assert!(Instant::now() < deadline, "waited in vain until {what}");
            std::thread::park_timeout(Duration::from_millis(50));
        }
    }

    pub(crate) fn wait_until_ready(&mut self) {
        self.wait_until("it is ready", |node| node.probe("/readyz").is_ok_and(|it| it == 200));
    }

    /// The status of a request on a new connection.
    pub(crate) fn probe(&self, path: &str) -> io::Result<u16> {
        let mut client = Client::connect(self.port)?;
        client.0.get_ref().set_read_timeout(Some(PROBE_TIMEOUT))?;
        Ok(client.request("GET", path, "")?.0)
    }

    pub(crate) fn assert_probes_answer(&self) {
        for path in ["/livez", "/readyz"].repeat(25) {
            assert_eq!(self.probe(path).map_err(|error| error.kind()), Ok(200), "{path}");
        }
    }

    pub(crate) fn client(&self) -> Client {
        Client::connect(self.port).unwrap()
    }

    /// Publishes an order, and waits until this node has handled it.
    pub(crate) fn order(&mut self, client: &mut Client, what: &str) {
        let line = format!("handled {what}");
        let n_before = self.log().matches(&line).count();
        let (status, body) = client.publish(what, 0).unwrap();
        assert_eq!(status, 201, "{body}");
        self.wait_until(&line, |node| n_before < node.log().matches(&line).count());
    }

    /// Waits until `status` has this problem, or no longer has it.
    pub(crate) fn wait_for_problem(&mut self, kind: &str, is_there: bool) {
        self.wait_until(&format!("the problem {kind} is there: {is_there}"), |node| {
            node.client().problems().iter().any(|found| found == kind) == is_there
        });
    }

    /// The problem must appear in `status`, in the metrics and in the log.
    pub(crate) fn assert_is_reported(&mut self, kind: &str) {
        self.wait_for_problem(kind, true);
        self.wait_until("the metric shows it", |node| {
            let (_, metrics) = node.client().request("GET", "/metrics", "").unwrap();
            metrics.lines().any(|line| line.starts_with("tidings_problem") && line.contains(kind))
        });
        self.wait_until("the log shows it", |node| node.log().contains(kind));
    }

    pub(crate) fn limit_files(&self, n_files: u64) {
        self.limit(Resource::Nofile, Rlimit { current: Some(n_files), maximum: Some(FILES_MAX) });
    }

    /// Makes every new thread fail. The limit on processes would not apply to root.
    pub(crate) fn forbid_threads(&self) {
        // One of the samples can include the stack of a short-lived thread.
        let sizes = (0..10).map(|_| {
            std::thread::park_timeout(Duration::from_millis(20));
            self.stat(23)
        });
        let current = sizes.min().map(|n_bytes| n_bytes + STACK_BYTES / 2);
        self.limit(Resource::As, Rlimit { current, ..getrlimit(Resource::As) });
    }

    pub(crate) fn allow_threads(&self) {
        self.limit(Resource::As, getrlimit(Resource::As));
    }

    fn limit(&self, resource: Resource, limit: Rlimit) {
        let pid = Pid::from_raw(self.process.id().try_into().unwrap()).unwrap();
        prlimit(Some(pid), resource, limit).unwrap();
    }

    /// CPU time of all threads so far.
    pub(crate) fn cpu_time(&self) -> Duration {
        Duration::from_millis(10 * (self.stat(14) + self.stat(15)))
    }

    /// A field of `/proc/PID/stat`, by its number in proc(5).
    fn stat(&self, field: usize) -> u64 {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.process.id())).unwrap();
        let after_name = stat.rsplit(')').next().unwrap();
        after_name.split_whitespace().nth(field - 3).unwrap().parse().unwrap()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{:?}; its log:\n{}", self.process.ended(), self.log());
        }
    }
}

/// One raw HTTP connection. It can send half a request, and unlike the real client it never
/// connects again, so a test notices when the node closes it.
pub(crate) struct Client(BufReader<TcpStream>);

impl Client {
    fn connect(port: u16) -> io::Result<Self> {
        let stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        Ok(Self(BufReader::new(stream)))
    }

    pub(crate) fn send(&mut self, text: &str) -> io::Result<()> {
        self.0.get_mut().write_all(text.as_bytes())
    }

    /// Status and body of the response.
    pub(crate) fn request(
        &mut self,
        method: &str,
        path: &str,
        body: &str,
    ) -> io::Result<(u16, String)> {
        self.send(&(head(method, path, body.len()) + body))?;
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if self.0.read_line(&mut head)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; length.unwrap().parse().unwrap()];
        self.0.read_exact(&mut body)?;
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        Ok((status, String::from_utf8(body).unwrap()))
    }

    pub(crate) fn get(&mut self, path: &str) -> Value {
        serde_json::from_str(&self.request("GET", path, "").unwrap().1).unwrap()
    }

    /// Publishes an order with this many bytes of padding.
    pub(crate) fn publish(&mut self, what: &str, n_bytes: usize) -> io::Result<(u16, Value)> {
        let data = json!({ "what": what, "padding": "x".repeat(n_bytes) });
        let event = json!({ "type": "order.v1", "key": "all", "data": data });
        let (status, body) = self.request("POST", EVENTS, &event.to_string())?;
        Ok((status, serde_json::from_str(&body).unwrap()))
    }

    /// The kinds of all problems in `status`.
    pub(crate) fn problems(&mut self) -> Vec<String> {
        let status = self.get("/v1/status");
        let problems = status["problems"].as_array().unwrap_or_else(|| panic!("{status}"));
        problems.iter().map(|problem| problem["kind"].as_str().unwrap().to_owned()).collect()
    }
}

/// Where orders are published and read.
pub(crate) const EVENTS: &str = "/v1/topics/orders/events";

pub(crate) fn head(method: &str, path: &str, n_body_bytes: usize) -> String {
    format!(
        "{method} {path} HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n\
         content-length: {n_body_bytes}\r\n\r\n"
    )
}
