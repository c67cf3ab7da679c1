//! A node with the service `greedy`, whose process has real limits.

use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
use tidings_launcher::process::NodeCommand;
use tidings_launcher::temporary::TemporaryNode;

use crate::harness::*;
use crate::resources::raw_client::Client;

/// The limit of open files of every node.
pub(crate) const FILES_MAX: u64 = 256;
/// So large that a limit on the address space stops new threads, but no other allocation.
const STACK_BYTES: u64 = 1 << 30;
/// Far more than anything takes, so that only a hang fails a test on a slow machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
/// Shorter than any timeout after which a node closes connections by itself.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);

pub(crate) struct LimitedNode {
    pub(crate) node: Node,
    /// The settings of a member of a cluster.
    variables: Vec<(String, String)>,
}

impl LimitedNode {
    /// A lone node that is ready.
    pub(crate) fn started() -> Self {
        let mut lone = Self { node: Node::new(), variables: Vec::new() };
        lone.restart();
        lone
    }

    /// Starts a member of a cluster, and does not wait for it.
    pub(crate) fn member(settings: &TemporaryNode) -> Self {
        let variables = settings.configure(NodeCommand::default()).variables;
        let mut member = Self { node: Node::new(), variables };
        member.node.port = settings.port;
        member.spawn();
        member
    }

    /// Kills the process, and waits until the next process is ready.
    pub(crate) fn restart(&mut self) {
        self.spawn();
        self.node.wait_until_ready();
    }

    fn spawn(&mut self) {
        self.node.kill();
        // The lines of an earlier process must not satisfy a test.
        self.node.folder.write("node.log", "");
        let mut shell = relaxed(Command::new("sh"));
        shell.args(["-c", &format!(r#"ulimit -n {FILES_MAX}; exec "$@""#), "sh"]);
        shell.envs(self.variables.clone()).env("RUST_MIN_STACK", STACK_BYTES.to_string());
        self.node.spawn(through(shell, &test_node("greedy", self.node.folder.path())));
    }

    pub(crate) fn log(&self) -> String {
        self.node.log()
    }

    /// Each probe has a new connection. It waits in the kernel's queue until the node has served all
    /// earlier connections, so only tests that have the cores to themselves may call this.
    #[track_caller]
    pub(crate) fn assert_probes_answer(&self) {
        for path in ["/livez", "/readyz"].repeat(25) {
            let mut client = Client::connect(self.node.port, PROBE_TIMEOUT).unwrap();
            assert_eq!(client.request("GET", path, "").expect(path).0, 200, "{path}");
        }
    }

    pub(crate) fn client(&self) -> Client {
        Client::connect(self.node.port, TIMEOUT).unwrap()
    }

    /// Publishes an order, and waits until this node has handled it.
    #[track_caller]
    pub(crate) fn order(&self, client: &mut Client, what: &str) {
        let n_handled = || self.log().matches(&format!("handled {what}")).count();
        let n_before = n_handled();
        let (status, body) = client.publish(what, 0).unwrap();
        assert_eq!(status, 201, "{body}");
        wait_until(TIMEOUT, || n_handled() > n_before);
    }

    /// Waits until `status` has this problem, or no longer has it.
    #[track_caller]
    pub(crate) fn wait_for_problem(&self, kind: &str, is_there: bool) {
        becomes(TIMEOUT, is_there, || self.client().problems().iter().any(|found| found == kind));
    }

    /// The problem must appear in `status`, in the metrics and in the log.
    #[track_caller]
    pub(crate) fn assert_is_reported(&self, kind: &str) {
        self.wait_for_problem(kind, true);
        let is_it = |line: &str| line.starts_with("tidings_problem") && line.contains(kind);
        wait_until(TIMEOUT, || self.node.text("/metrics").lines().any(is_it));
        wait_until(TIMEOUT, || self.log().contains(kind));
    }

    pub(crate) fn limit_files(&mut self, n_files: u64) {
        self.limit(Resource::Nofile, Rlimit { current: Some(n_files), maximum: Some(FILES_MAX) });
    }

    /// Makes every new thread fail. The limit on processes would not apply to root.
    pub(crate) fn forbid_threads(&mut self) {
        // One of the samples can include the stack of a short-lived thread.
        let sizes = (0..10).map(|_| {
            sleep(millis(20));
            self.stat(23)
        });
        let current = sizes.min().map(|n_bytes| n_bytes + STACK_BYTES / 2);
        self.limit(Resource::As, Rlimit { current, ..getrlimit(Resource::As) });
    }

    pub(crate) fn allow_threads(&mut self) {
        self.limit(Resource::As, getrlimit(Resource::As));
    }

    fn limit(&mut self, resource: Resource, limit: Rlimit) {
        let pid = Pid::from_raw(self.node.process().pid().try_into().unwrap()).unwrap();
        prlimit(Some(pid), resource, limit).unwrap();
    }

    /// CPU time of all threads so far.
    pub(crate) fn cpu_time(&mut self) -> Duration {
        Duration::from_millis(10 * (self.stat(14) + self.stat(15)))
    }

    /// A field of `/proc/PID/stat`, by its number in proc(5).
    fn stat(&mut self, field: usize) -> u64 {
        let stat = text_of(format!("/proc/{}/stat", self.node.process().pid()));
        let after_name = stat.rsplit(')').next().unwrap();
        after_name.split_whitespace().nth(field - 3).unwrap().parse().unwrap()
    }
}
