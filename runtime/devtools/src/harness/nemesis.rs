//! Injects the scheduled faults into the nodes, and restarts them after each.

mod changes;

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::time::Duration;
use std::{fs, io};

use thiserror::Error;
use tidings::api::StatusInfo;
use tidings_admin::handler_journal::now_us;
use tidings_client::Connection;
use tidings_client::launcher::process::{NodeCommand, NodeProcess};
use tidings_verify::history::{HistoryEvent, Installed};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::harness::journal::Journal;
use crate::harness::publish::Acks;
use crate::harness::recorder::Recorder;
use crate::harness::schedule::{Fault, ScheduledFault, Victim};

/// How long a node may take to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a kill waits for the acknowledgement that it should follow.
const ACK_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for the first acknowledgement after a kill.
const FIRST_ACK_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const READY_POLL_INTERVAL: Duration = Duration::from_millis(5);
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long to look for a leader to kill.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// How a node under test is started and reached.
#[derive(Debug)]
pub struct NodeSetup {
    pub command: NodeCommand,
    /// HTTP port.
    pub port: u16,
    /// The socket of its `log.handlers`.
    pub journal: PathBuf,
    /// The node's data directory.
    pub data: PathBuf,
}

/// A node failed without an injected fault.
#[derive(Debug, Error)]
pub(super) enum NodeFailure {
    /// The operating system refused a process, signal or thread.
    #[error("cannot control the nodes: {0}")]
    System(#[from] io::Error),
    #[error("node n{node} exited unexpectedly: {status}")]
    Ended { node: u32, status: std::process::ExitStatus },
    #[error("node n{0} did not become ready within {READY_TIMEOUT:?}")]
    NotReady(u32),
    #[error("node n{0} was still running {TERMINATE_TIMEOUT:?} after SIGTERM")]
    NotStopped(u32),
}

/// Controls the nodes under test: starts, kills, pauses and restarts them.
pub(super) struct Nemesis {
    pub(super) journal: Journal,
    pub(super) recorder: Recorder,
    /// Node 1 is the first.
    nodes: Vec<Node>,
    /// How many of them were ever started.
    n_started: u32,
    /// A killed node also loses its data: a broker has the events.
    loses_data: bool,
}

/// A node, with its HTTP port.
struct Node {
    command: NodeCommand,
    port: u16,
    data: PathBuf,
    process: Option<NodeProcess>,
    /// The node has joined the cluster, and was not replaced.
    is_member: bool,
}

impl Nemesis {
    /// Does not start a process yet.
    pub(super) const fn new(journal: Journal, recorder: Recorder, loses_data: bool) -> Self {
        Self { journal, recorder, nodes: Vec::new(), n_started: 0, loses_data }
    }

    /// Adds the nodes, and listens to their handlers. The first nodes are members from the start.
    pub(super) fn add(&mut self, setups: Vec<NodeSetup>, n_first: u16) -> io::Result<()> {
        for (node, NodeSetup { command, port, journal, data }) in (1..).zip(setups) {
            self.journal.listen(node, &journal)?;
            self.n_started = u32::from(n_first);
            let is_member = node <= self.n_started;
            self.nodes.push(Node { command, port, data, process: None, is_member });
        }
        Ok(())
    }

    /// The members of the cluster.
    pub(super) fn all(&self) -> Vec<u32> {
        let members = (1..).zip(&self.nodes).filter(|(_, it)| it.is_member);
        members.map(|(node, _)| node).collect()
    }

    /// Starts all nodes that do not run, and waits until they are ready.
    pub(super) async fn start_all(&mut self) -> Result<(), NodeFailure> {
        let stopped: Vec<_> =
            self.all().into_iter().filter(|node| self.process(*node).is_none()).collect();
        for &node in &stopped {
            self.spawn(node)?;
        }
        for node in stopped {
            self.wait_until_ready(node).await?;
        }
        Ok(())
    }

    async fn wait_until_ready(&mut self, node: u32) -> Result<(), NodeFailure> {
        let port = self.nodes.get(node as usize - 1).expect("it exists").port;
        let deadline = Instant::now() + READY_TIMEOUT;
        while Instant::now() < deadline {
            if Connection::local(port).is_node_ready().await {
                self.journal.ready(node, port);
                return Ok(());
            }
            self.check_running()?;
            sleep(READY_POLL_INTERVAL).await;
        }
        Err(NodeFailure::NotReady(node))
    }

    /// Executes the schedule, relative to the start of the load, and reports each fault.
    pub(super) async fn carry_out(
        &mut self,
        planned: &[ScheduledFault],
        began: Instant,
        acks: &mut watch::Receiver<Acks>,
        tell: impl Fn(String),
    ) -> Result<(), NodeFailure> {
        for &ScheduledFault { at, fault, victim } in planned {
            self.idle_until(began + at).await?;
            let node = self.find(victim).await;
            let (what, returned) = match fault {
                Fault::Pause { lasts } => {
                    let since_us = self.pause(node, lasts).await?;
                    self.journal.resumed(node, since_us);
                    if let Some(process) = self.process(node) {
                        process.resume()?;
                    }
                    let lasts_ms = lasts.as_millis();
                    tell(format!("{}  n{node}  SIGSTOP for {lasts_ms} ms", clock(began)));
                    continue;
                }
                Fault::Restart { down } => ("SIGTERM", self.restart(node, down).await?),
                Fault::Join => {
                    let (node, took) = self.join(None).await?;
                    tell(format!("{}  n{node}  joins within {took:.0?}", clock(began)));
                    continue;
                }
                Fault::Replace => {
                    let (new, took) = self.replace(node).await?;
                    let text = format!("lost with its data, replaced by n{new} within {took:.0?}");
                    tell(format!("{}  n{node}  {text}", clock(began)));
                    continue;
                }
                Fault::Kill { down } => {
                    ("SIGKILL", self.kill_and_restart(&[node], down, "kill", acks).await?)
                }
                Fault::KillAll => {
                    let all = self.all();
                    let down = Duration::ZERO;
                    let returned = self.kill_and_restart(&all, down, "kill of all", acks).await?;
                    tell(format!("{}  {:<36}  {returned}", clock(began), "SIGKILL to all nodes"));
                    continue;
                }
                Fault::KillAfterAck { down } => {
                    acks.mark_unchanged();
                    let was_acked = timeout(ACK_TIMEOUT, acks.changed()).await.is_ok();
                    let what =
                        if was_acked { "kill right after an acknowledgement" } else { "kill" };
                    let returned = self.kill_and_restart(&[node], down, what, acks).await?;
                    ("SIGKILL right after an ack", returned)
                }
                Fault::KillInStart { after } => {
                    self.kill(node, "kill")?;
                    self.spawn(node)?;
                    sleep(after).await;
                    let (what, down) = ("kill during the start", Duration::ZERO);
                    let returned = self.kill_and_restart(&[node], down, what, acks).await?;
                    ("SIGKILL twice, once at startup", returned)
                }
                Fault::KillInPause { lasts } => {
                    self.pause(node, lasts).await?;
                    let (what, down) = ("kill in a pause", Duration::ZERO);
                    let returned = self.kill_and_restart(&[node], down, what, acks).await?;
                    ("SIGSTOP, then SIGKILL", returned)
                }
            };
            tell(format!("{}  n{node}  {what:<32}  {returned}", clock(began)));
        }
        Ok(())
    }

    /// The node that a fault is for. If there is no leader now, any node.
    async fn find(&mut self, victim: Victim) -> u32 {
        let members = self.all();
        let nth = |number: u64| members.get((number % members.len() as u64) as usize).copied();
        if let Victim::Any(number) | Victim::Turn(number) = victim {
            return nth(number).unwrap_or(1);
        }
        if let &[only] = members.as_slice() {
            return only;
        }
        let deadline = Instant::now() + LEADER_TIMEOUT;
        loop {
            match self.leader().await {
                Some(leader) => {
                    let Victim::Follower(number) = victim else { return leader };
                    let followers: Vec<_> =
                        self.all().into_iter().filter(|node| *node != leader).collect();
                    let idx = (number % followers.len() as u64) as usize;
                    return followers.get(idx).copied().unwrap_or(1);
                }
                None if deadline < Instant::now() => return nth(0).unwrap_or(1),
                None => sleep(POLL_INTERVAL).await,
            }
        }
    }

    async fn leader(&self) -> Option<u32> {
        for node in self.all() {
            let Some(port) = self.journal.address(node).port else { continue };
            let status = Connection::local(port).get("/v1/status").await;
            let status = status.and_then(|response| response.json::<StatusInfo>());
            if status.is_ok_and(|status| status.role == "leader") {
                return Some(node);
            }
        }
        None
    }

    /// Sleeps, and fails if a node exits meanwhile.
    pub(super) async fn idle_until(&mut self, until: Instant) -> Result<(), NodeFailure> {
        while Instant::now() < until {
            self.check_running()?;
            sleep_until(until.min(Instant::now() + POLL_INTERVAL)).await;
        }
        Ok(())
    }

    /// Fails, and records it, if a node has exited by itself.
    pub(super) fn check_running(&mut self) -> Result<(), NodeFailure> {
        for (node, Node { process, .. }) in (1..).zip(&mut self.nodes) {
            let status = process.as_mut().map(NodeProcess::ended).transpose()?.flatten();
            if let Some(status) = status {
                *process = None;
                self.journal.crashed(node, self.loses_data);
                return Err(NodeFailure::Ended { node, status });
            }
        }
        Ok(())
    }

    /// Shuts all nodes down.
    pub(super) async fn terminate(&mut self) -> Result<(), NodeFailure> {
        for Node { process, .. } in &self.nodes {
            process.as_ref().map(NodeProcess::terminate).transpose()?;
        }
        for (node, Node { process, .. }) in (1..).zip(&mut self.nodes) {
            let Some(mut process) = process.take() else { continue };
            let status = process.wait(TERMINATE_TIMEOUT).await?;
            let status = status.ok_or(NodeFailure::NotStopped(node))?;
            self.journal.end(node);
            if !status.success() {
                return Err(NodeFailure::Ended { node, status });
            }
        }
        Ok(())
    }

    fn process(&self, node: u32) -> Option<&NodeProcess> {
        self.nodes.get(node as usize - 1)?.process.as_ref()
    }

    /// The calling thread must outlive the node, because Linux kills the node with it.
    fn spawn(&mut self, node: u32) -> Result<(), NodeFailure> {
        let of_node = self.nodes.get_mut(node as usize - 1).expect("it exists");
        let mut command = of_node.command.command()?;
        // In its own process group, so that Ctrl-C does not reach it directly.
        command.process_group(0);
        self.journal.started(node);
        of_node.process = Some(NodeProcess::start(command)?);
        Ok(())
    }

    fn kill(&mut self, node: u32, what: &str) -> Result<(), NodeFailure> {
        // Recorded first, so that the history has the time of the signal and not of the exit.
        self.fault(node, what);
        let of_node = self.nodes.get_mut(node as usize - 1).expect("it exists");
        if let Some(mut process) = of_node.process.take() {
            process.kill()?;
            // The node has no data directory if it was killed during its first start.
            if self.loses_data && of_node.data.exists() {
                fs::remove_dir_all(&of_node.data)?;
            }
        }
        self.journal.crashed(node, self.loses_data);
        Ok(())
    }

    /// Kills nodes and restarts them after a while, and reports when they were ready and when the
    /// first publish after the kill was acknowledged.
    async fn kill_and_restart(
        &mut self,
        nodes: &[u32],
        down: Duration,
        what: &str,
        acks: &watch::Receiver<Acks>,
    ) -> Result<String, NodeFailure> {
        let (began, killed_us) = (Instant::now(), now_us());
        for &node in nodes {
            self.kill(node, what)?;
        }
        let mut acks = acks.clone();
        let first_ack = async {
            let first = acks.wait_for(|acks| killed_us < acks.newest_us);
            let was_acked = timeout(FIRST_ACK_TIMEOUT, first).await.is_ok_and(|it| it.is_ok());
            was_acked.then(|| began.elapsed())
        };
        let restart = async {
            self.idle_until(began + down).await?;
            self.start_all().await?;
            Ok::<_, NodeFailure>(began.elapsed())
        };
        let (acked, ready) = tokio::join!(first_ack, restart);
        let acked =
            acked.map_or_else(String::new, |time| format!(", acknowledges after {time:.0?}"));
        Ok(format!("ready again after {:.0?}{acked}", ready?))
    }

    /// Stops a process with a signal, and returns when that was.
    async fn pause(&mut self, node: u32, lasts: Duration) -> Result<u64, NodeFailure> {
        let since_us = now_us();
        if let Some(process) = self.process(node) {
            process.pause()?;
        }
        self.fault(node, "pause");
        sleep(lasts).await;
        Ok(since_us)
    }

    fn fault(&self, node: u32, what: &str) {
        let (what, node, installed) = (what.to_owned(), Some(node), Installed::Yes);
        self.recorder.record(HistoryEvent::Fault { what, node, installed });
    }
}

/// Formats the time since the start of the load, as in `00:15`.
fn clock(began: Instant) -> String {
    let seconds = began.elapsed().as_secs();
    format!("{:02}:{:02}", seconds / 60, seconds % 60)
}
