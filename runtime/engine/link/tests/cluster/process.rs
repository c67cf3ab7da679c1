//! Starts the nodes of a test as processes and talks to them.

use std::collections::{BTreeMap, VecDeque};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tidings_link::cluster::certs;
use tidings_types::id::NodeId;

use crate::node::Settings;

/// Far more than anything takes, so that only a hang fails a test on a slow machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// The test that runs a node instead if it gets [`Settings`] as an argument.
const NODE_TEST: &str = "lifecycle::three_nodes_exchange_messages_in_order";

/// Certificates and ports for some nodes.
pub(crate) struct Cluster {
    pub(crate) dir: TempDir,
    pub(crate) nodes: BTreeMap<u32, u16>,
    pub(crate) is_relaxed: bool,
}

impl Cluster {
    /// The links have relaxed timeouts, so that they stay up on a busy machine.
    pub(crate) fn new(n_nodes: u32) -> Self {
        let dir = tempfile::tempdir().unwrap();
        certs::create_authority(dir.path(), None).unwrap();
        for n in 1..=n_nodes {
            certs::issue(dir.path(), NodeId::new(n), &dir.path().join(format!("n{n}"))).unwrap();
        }
        let nodes = (1..=n_nodes).map(|n| (n, free_port())).collect();
        Self { dir, nodes, is_relaxed: true }
    }

    /// The links have the default timeouts.
    pub(crate) fn strict(n_nodes: u32) -> Self {
        Self { is_relaxed: false, ..Self::new(n_nodes) }
    }

    pub(crate) fn settings(&self, node: u32, incarnation: u64) -> Settings {
        let certs = self.dir.path().join(format!("n{node}"));
        let nodes = self.nodes.clone();
        Settings { node, incarnation, is_relaxed: self.is_relaxed, nodes, certs }
    }

    pub(crate) fn start(&self, node: u32, incarnation: u64) -> Node {
        Node::start(&self.settings(node, incarnation))
    }

    /// Starts all nodes and waits until all are linked.
    pub(crate) fn start_all(&self) -> Vec<Node> {
        let mut nodes: Vec<_> = self.nodes.keys().map(|node| self.start(*node, 1)).collect();
        for (idx, node) in nodes.iter_mut().enumerate() {
            let peers = self.nodes.keys().filter(|peer| **peer as usize != idx + 1);
            let mut lines: Vec<_> = peers.map(|peer| format!("up n{peer}")).collect();
            while !lines.is_empty() {
                let line = node.next_line();
                lines.retain(|expected| *expected != line);
            }
        }
        nodes
    }
}

/// A port outside the range from which the system takes the ports of outgoing connections.
pub(crate) fn free_port() -> u16 {
    static N_TAKEN: AtomicU16 = AtomicU16::new(0);
    let start = u16::try_from(std::process::id() % 1_000).unwrap() * 12;
    loop {
        let port = 20_000 + (start + N_TAKEN.fetch_add(1, Ordering::Relaxed)) % 12_000;
        if std::net::TcpListener::bind(("127.0.0.1", port)).is_ok() {
            return port;
        }
    }
}

/// A running node. Dropping it kills the process.
pub(crate) struct Node {
    child: Child,
    lines: Receiver<String>,
    /// Lines that came before the node had started: on a fast machine, a link is up by then.
    early: VecDeque<String>,
}

impl Node {
    pub(crate) fn start(settings: &Settings) -> Self {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args([NODE_TEST, "--exact", "--nocapture", &settings.to_arg()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                // The node's first line follows the output of the test harness.
                if let Some((_, line)) = line.split_once("> ") {
                    let _ = sender.send(line.to_owned());
                }
            }
        });
        let mut node = Self { child, lines, early: VecDeque::new() };
        let mut early = VecDeque::new();
        loop {
            match node.next_line() {
                line if line == "started" => break,
                line => early.push_back(line),
            }
        }
        node.early = early;
        node
    }

    pub(crate) fn next_line(&mut self) -> String {
        let next = || self.lines.recv_timeout(TIMEOUT);
        self.early
            .pop_front()
            .unwrap_or_else(|| next().expect("the node is running and says something"))
    }

    /// Skips lines until the given line, and says how long it took.
    pub(crate) fn wait_for(&mut self, line: &str) -> Duration {
        let start = Instant::now();
        while self.next_line() != line {
            assert!(start.elapsed() < TIMEOUT, "no line {line}");
        }
        start.elapsed()
    }

    /// Fails if the node prints anything within this time.
    pub(crate) fn is_quiet_for(&mut self, time: Duration) {
        assert_eq!(self.lines.recv_timeout(time), Err(RecvTimeoutError::Timeout));
    }

    pub(crate) fn command(&mut self, command: &str) {
        writeln!(self.child.stdin.as_mut().unwrap(), "{command}").unwrap();
    }

    /// The answer to a command, which begins with its first word.
    pub(crate) fn ask(&mut self, command: &str) -> String {
        let word = command.split(' ').next().unwrap().to_owned() + " ";
        self.command(command);
        let start = Instant::now();
        loop {
            assert!(start.elapsed() < TIMEOUT, "no answer to {command}");
            if let Some(answer) = self.next_line().strip_prefix(&word) {
                return answer.to_owned();
            }
        }
    }

    /// Asks until the answer is the expected answer.
    pub(crate) fn ask_until(
        &mut self,
        command: &str,
        is_expected: impl Fn(&str) -> bool,
    ) -> String {
        let start = Instant::now();
        loop {
            let answer = self.ask(command);
            if is_expected(&answer) {
                return answer;
            }
            assert!(start.elapsed() < TIMEOUT, "{command}: {answer}");
            // A pause without a sleep, and nothing is lost: lines stay in order.
            std::thread::yield_now();
        }
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    pub(crate) fn n_open_files(&self) -> usize {
        let dir = format!("/proc/{}/fd", self.child.id());
        std::fs::read_dir(Path::new(&dir)).unwrap().count()
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // The process may have ended by itself.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
