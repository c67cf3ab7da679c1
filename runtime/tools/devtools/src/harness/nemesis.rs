//! Injects the scheduled faults into the nodes and instances, and restarts them after each.

mod canaries;
mod cells;
mod changes;
mod dependencies;
mod instances;
mod partitions;
mod test_database;

use std::ops::Range;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};
use std::{fs, io};

use rustix::process::Signal;
use thiserror::Error;
use tidings::api::NodeRole;
use tidings::api::routes::ShowStatus;
use tidings_actors::telemetry::handler_journal::now_us;
use tidings_checker::history::{HistoryEvent, Impact, Installed};
use tidings_checker::program::ProgramFailure;
use tidings_client::{Connection, NodeClient};
use tidings_config::config::Config;
use tidings_launcher::hook::Hook;
use tidings_launcher::process::{NodeCommand, NodeProcess};
use tidings_launcher::ready_check::{Cause, ReadyCheck, Started, first_failure, poll_interval};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::harness::NoAnswer;
use crate::harness::journal::Journal;
use crate::harness::network::{Network, Proxies};
use crate::harness::publish::Acks;
use crate::harness::recorder::Recorder;
use crate::harness::schedule::{Fault, ScheduledFault, Victim};
use crate::harness::user_command::quote_log;

pub use changes::Releases;
pub use dependencies::Dependency;
pub use instances::ServiceSetup;

/// How long a node may take to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a kill waits for the acknowledgement that it should follow.
const ACK_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for the first acknowledgement after a kill.
const FIRST_ACK_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long to look for a leader to kill.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// The processes under test.
#[derive(Debug, Default)]
pub struct System {
    /// The nodes, followed by the instances. The history numbers them from 1, because the id of an
    /// instance changes with each start and is reused.
    pub processes: Vec<NodeSetup>,
    /// How many of the processes are nodes.
    pub n_nodes: u16,
    /// How many nodes start together. The other nodes join later.
    pub n_first: u16,
    /// The number of cells, or 0. They have the same size, and the nodes of each are adjacent.
    pub n_cells: u16,
    pub services: Vec<ServiceSetup>,
    pub dependencies: Vec<Dependency>,
    /// The hook that runs once the dependencies are ready.
    pub setup: Option<Hook>,
    pub releases: Releases,
    /// The proxies between the processes; empty unless the run disturbs links.
    pub proxies: Proxies,
}

/// How a node or an instance under test is started and reached.
#[derive(Debug)]
pub struct NodeSetup {
    /// The name of the process, such as `n2` or `billing.3`.
    pub name: String,
    pub command: NodeCommand,
    /// The command that a deploy, or the growth into cells, puts in the place of `command`.
    pub new_version: Option<NodeCommand>,
    /// HTTP port.
    pub port: u16,
    pub checks: Vec<ReadyCheck>,
    /// The socket of its `log.handlers`.
    pub journal: PathBuf,
    /// The data directory. It does not exist for an instance that keeps no data.
    pub data: PathBuf,
}

/// A node or an instance failed without an injected fault.
#[derive(Debug, Error)]
pub(super) enum NodeFailure {
    /// The operating system refused a process, signal or thread.
    #[error("cannot control the nodes: {0}")]
    System(#[from] io::Error),
    #[error("{name} exited unexpectedly: {status}")]
    Ended { name: String, status: std::process::ExitStatus },
    #[error("{name} did not become ready within {READY_TIMEOUT:?}: {reason}")]
    NotReady { name: String, reason: String },
    #[error("{name} was rejected: {reason}")]
    Refused { name: String, reason: String },
    #[error("{0} was still running {TERMINATE_TIMEOUT:?} after SIGTERM")]
    NotStopped(String),
    #[error(
        "{group} did not work again in all processes within {waited:?} after the outage of its database"
    )]
    NotResumed { group: &'static str, waited: Duration },
}

impl NodeFailure {
    /// The line that records it in the history.
    pub(super) fn line(&self) -> HistoryEvent {
        let message = self.to_string();
        match self {
            Self::NotReady { .. } | Self::NotStopped(_) | Self::NotResumed { .. } => {
                HistoryEvent::TimedOut { message }
            }
            Self::System(_) | Self::Ended { .. } | Self::Refused { .. } => {
                HistoryEvent::Panicked { node: 0, message }
            }
        }
    }
}

/// Controls the nodes and instances under test: starts, kills, suspends and restarts them.
pub(super) struct Nemesis {
    pub(super) journal: Journal,
    pub(super) recorder: Recorder,
    /// The nodes, followed by the instances. Number 1 is the first.
    nodes: Vec<Node>,
    n_nodes: u32,
    /// How many nodes were ever started.
    n_started: u32,
    /// A plain cluster counts as one cell.
    n_cells: u32,
    /// The index of the cell that the current fault is for.
    cell: u32,
    services: Vec<ServiceSetup>,
    dependencies: Vec<Dependency>,
    setup: Option<Hook>,
    releases: Releases,
    network: Network,
    /// A killed node also loses its data: a broker has the events.
    loses_data: bool,
    /// The times of the faults so far that may interrupt the handlers of instances. The graceful restart of a node is
    /// not among them.
    pub(super) interruptions_us: Vec<Range<u64>>,
}

/// A node or an instance.
struct Node {
    setup: NodeSetup,
    process: Option<NodeProcess>,
    started_at: SystemTime,
    /// Whether the node has joined the cluster and was not replaced, or the instance is within the number that its
    /// service is scaled to.
    should_run: bool,
}

impl Nemesis {
    /// Listens to the handlers of all processes and starts the proxies, but no process yet.
    pub(super) fn new(
        System {
            processes,
            n_nodes,
            n_first,
            n_cells,
            services,
            dependencies,
            releases,
            setup,
            proxies,
        }: System,
        journal: Journal,
        recorder: Recorder,
        loses_data: bool,
    ) -> io::Result<Self> {
        let n_nodes = n_nodes.into();
        let n_started = n_first.into();
        let mut nodes = Vec::new();
        for (node, setup) in (1..).zip(processes) {
            journal.listen(node, &setup.journal)?;
            nodes.push(Node {
                setup,
                process: None,
                started_at: SystemTime::now(),
                should_run: node <= n_started,
            });
        }
        let network = Network::start(proxies)?;
        Ok(Self {
            journal,
            recorder,
            nodes,
            n_nodes,
            n_started,
            n_cells: n_cells.max(1).into(),
            cell: 0,
            services,
            dependencies,
            releases,
            setup,
            network,
            loses_data,
            interruptions_us: Vec::new(),
        })
    }

    /// The members of the cluster.
    pub(super) fn members(&self) -> Vec<u32> {
        self.running().into_iter().filter(|node| *node <= self.n_nodes).collect()
    }

    fn instances(&self) -> Vec<u32> {
        self.running().into_iter().filter(|node| *node > self.n_nodes).collect()
    }

    /// The nodes and instances that run between faults.
    fn running(&self) -> Vec<u32> {
        let running = (1..).zip(&self.nodes).filter(|(_, it)| it.should_run);
        running.map(|(node, _)| node).collect()
    }

    /// Starts all processes that should run and do not, and waits until they are ready.
    pub(super) async fn start_all(&mut self) -> Result<(), NodeFailure> {
        let mut stopped = self.running();
        stopped.retain(|node| self.node(*node).process.is_none());
        for &node in &stopped {
            self.spawn(node)?;
        }
        for node in stopped {
            self.wait_until_ready(node).await?;
        }
        Ok(())
    }

    async fn wait_until_ready(&mut self, node: u32) -> Result<(), NodeFailure> {
        let client = self.client();
        let deadline = Instant::now() + READY_TIMEOUT;
        let Node { setup, process, started_at, .. } = self.node(node);
        let name = setup.name.clone();
        let port = setup.port;
        let checks = setup.checks.clone();
        let process =
            Started { pid: process.as_ref().expect("it was started").id(), at: *started_at };
        while let Some(check) = first_failure(&checks, process, &client).await {
            if matches!(check.cause, Cause::InstanceRefused) {
                return Err(NodeFailure::Refused { name, reason: check.detail });
            }
            self.check_running()?;
            if Instant::now() > deadline {
                return Err(NodeFailure::NotReady { name, reason: check.detail });
            }
            sleep(poll_interval(&checks)).await;
        }
        self.journal.ready(node, port);
        Ok(())
    }

    /// The failure of a program, if that is why the first start has ended with this error. Nodes count as programs
    /// only if they run a user's services; other nodes fail for reasons such as a full disk.
    pub(super) fn failure_at_start(
        &mut self,
        error: &NoAnswer,
        has_user_nodes: bool,
    ) -> Option<ProgramFailure> {
        // A program can exit after it was ready, and so cause another error.
        let exit = self.check_running().err();
        let (name, how) = match error.downcast_ref().or(exit.as_ref())? {
            NodeFailure::Ended { name, status } => (name, format!("exited at startup: {status}")),
            NodeFailure::Refused { name, reason } => {
                (name, format!("was rejected at startup: {reason}"))
            }
            _ => return None,
        };
        // A dependency is none of these processes, and its name says where its log is.
        let output = match (1..).zip(&self.nodes).find(|(_, node)| node.setup.name == *name) {
            Some((number, _)) if number <= self.n_nodes && !has_user_nodes => return None,
            Some((_, node)) => quote_log(&node.setup.command.log),
            None => String::new(),
        };
        Some(ProgramFailure {
            what: format!("{name} {how}{output}"),
            help: "fix the program or its command; its full log is next to the history file"
                .to_owned(),
        })
    }

    /// A client of the cluster, which passes through no proxy.
    fn client(&self) -> NodeClient {
        let mut config = Config::default();
        config.client.server = self.urls(&self.members());
        NodeClient::new(&config)
    }

    /// The URLs of these processes, with commas.
    fn urls(&self, processes: &[u32]) -> String {
        let chosen = (1..).zip(&self.nodes).filter(|(number, _)| processes.contains(number));
        chosen
            .map(|(_, it)| format!("http://127.0.0.1:{}", it.setup.port))
            .collect::<Vec<_>>()
            .join(",")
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
            // The seed has chosen the time.
            self.cell = at.subsec_micros() % self.n_started_cells();
            let text = match self.find(victim).await {
                Some(node) => {
                    let from_us = now_us();
                    let injected = self.inject(fault, node, acks).await;
                    if !matches!(fault, Fault::Restart { .. } | Fault::Grow) || node > self.n_nodes
                    {
                        self.interruptions_us.push(from_us..now_us());
                    }
                    injected?
                }
                None => "no instance is running, so a fault is skipped".to_owned(),
            };
            tell(format!("{}  {text}", clock(began)));
        }
        Ok(())
    }

    /// Injects one fault, waits until it is over, and returns a description for the user.
    async fn inject(
        &mut self,
        fault: Fault,
        node: u32,
        acks: &mut watch::Receiver<Acks>,
    ) -> Result<String, NodeFailure> {
        let name = self.name(node);
        let (what, returned) = match fault {
            Fault::Suspend { lasts } => {
                self.suspend(node, lasts).await?;
                self.recorder.record(HistoryEvent::Resumed { node });
                self.node(node).process.as_ref().map(NodeProcess::resume).transpose()?;
                return Ok(format!("{name}  SIGSTOP for {} ms", lasts.as_millis()));
            }
            Fault::Partition { kind, lasts } => {
                return Ok(format!("{name}  {}", self.partition(node, kind, lasts).await?));
            }
            Fault::Scale { choice } => return self.scale(choice).await,
            Fault::Break { choice, lasts } => return self.break_process(choice, lasts).await,
            Fault::Outage { lasts } => return self.outage(lasts).await,
            Fault::KillDependency { turn, down } => return self.kill_dependency(turn, down).await,
            Fault::Deploy => return self.deploy_next().await,
            Fault::StartCanaries => return self.start_canaries().await,
            Fault::WithdrawCanaries => return self.withdraw_canaries().await,
            Fault::Restart { down } => {
                ("SIGTERM", self.restart(node, down, "restart", None).await?)
            }
            Fault::Upgrade => ("SIGTERM, then the newer release", self.switch(node, true).await?),
            Fault::RollBack => ("SIGTERM, then the older release", self.switch(node, false).await?),
            Fault::Join => {
                let (node, took) = self.join(None).await?;
                return Ok(format!("n{node}  joins within {took:.0?}"));
            }
            Fault::Replace => {
                let (new, took) = self.replace(node).await?;
                return Ok(format!(
                    "{name}  lost with its data, replaced by n{new} within {took:.0?}"
                ));
            }
            Fault::Kill { down } => {
                ("SIGKILL", self.kill_and_restart(&[node], down, "kill", acks).await?)
            }
            Fault::Grow => return self.grow().await,
            Fault::KillAll => return self.kill_all(acks).await,
            Fault::KillAllInstances { down } => {
                let all = self.instances();
                let returned = self.kill_and_restart(&all, down, "kill of all", acks).await?;
                return Ok(format!("{:<36}  {returned}", "SIGKILL to all instances"));
            }
            Fault::KillAfterAck { down } => {
                acks.mark_unchanged();
                let was_acked = matches!(timeout(ACK_TIMEOUT, acks.changed()).await, Ok(Ok(())));
                let what = if was_acked { "kill right after an acknowledgement" } else { "kill" };
                let returned = self.kill_and_restart(&[node], down, what, acks).await?;
                (if was_acked { "SIGKILL right after an ack" } else { "SIGKILL" }, returned)
            }
            Fault::KillInStart { after } => {
                self.kill(node, "kill", Some(Impact::Failover))?;
                self.spawn(node)?;
                sleep(after).await;
                let what = "kill during the start";
                let down = Duration::ZERO;
                let returned = self.kill_and_restart(&[node], down, what, acks).await?;
                ("SIGKILL twice, once at startup", returned)
            }
            Fault::KillSuspended { lasts } => {
                self.suspend(node, lasts).await?;
                let what = "kill in a pause";
                let down = Duration::ZERO;
                ("SIGSTOP, then SIGKILL", self.kill_and_restart(&[node], down, what, acks).await?)
            }
        };
        Ok(format!("{name}  {what:<32}  {returned}"))
    }

    /// Kills all processes, or all nodes of one cell.
    async fn kill_all(&mut self, acks: &watch::Receiver<Acks>) -> Result<String, NodeFailure> {
        if self.n_cells > 1 {
            return self.kill_cell(acks).await;
        }
        let all = self.running();
        let down = Duration::ZERO;
        let returned = self.kill_and_restart(&all, down, "kill of all", acks).await?;
        Ok(format!("{:<36}  {returned}", "SIGKILL to all processes"))
    }

    /// The process that a fault is for. If there is no leader now, any node takes its place. `None`
    /// if the fault is for an instance, and no instance runs.
    async fn find(&mut self, victim: Victim) -> Option<u32> {
        let members = self.members_of(self.cell);
        let instances = self.instances();
        match victim {
            Victim::Turn(number) => return nth(&self.running(), number),
            Victim::Instance(number) => return nth(&instances, number),
            Victim::Any(number) if number > u64::MAX / 2 && !instances.is_empty() => {
                return nth(&instances, number);
            }
            Victim::Any(number) | Victim::Node(number) => return nth(&members, number),
            Victim::Leader | Victim::Follower(_) if members.len() == 1 => return nth(&members, 0),
            Victim::Leader | Victim::Follower(_) => {}
        }
        let deadline = Instant::now() + LEADER_TIMEOUT;
        loop {
            match self.leader().await {
                Some(leader) => {
                    let Victim::Follower(number) = victim else { return Some(leader) };
                    let followers: Vec<_> =
                        members.into_iter().filter(|node| *node != leader).collect();
                    return nth(&followers, number);
                }
                None if Instant::now() > deadline => return nth(&members, 0),
                None => sleep(POLL_INTERVAL).await,
            }
        }
    }

    async fn leader(&self) -> Option<u32> {
        for node in self.members_of(self.cell) {
            let Some(port) = self.journal.address(node).port else { continue };
            let status = Connection::local(port).call(ShowStatus::request()).await;
            if status.is_ok_and(|status| status.role == NodeRole::Leader) {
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
        for (node, Node { process, setup, .. }) in (1..).zip(&mut self.nodes) {
            let status = process.as_mut().map(NodeProcess::ended).transpose()?.flatten();
            if let Some(status) = status {
                *process = None;
                self.journal.crashed(node, self.loses_data);
                return Err(NodeFailure::Ended { name: setup.name.clone(), status });
            }
        }
        self.dependencies.iter_mut().try_for_each(Dependency::check_running)
    }

    /// Shuts all instances down, then all nodes, and then the dependencies.
    pub(super) async fn terminate(&mut self) -> Result<(), NodeFailure> {
        for processes in [self.instances(), self.members()] {
            for &node in &processes {
                self.node(node).process.as_ref().map(NodeProcess::terminate).transpose()?;
            }
            for node in processes {
                self.wait_for_exit(node).await?;
                self.journal.end(node);
            }
        }
        self.stop_dependencies().await
    }

    /// Waits until a process that got SIGTERM has exited without an error.
    async fn wait_for_exit(&mut self, node: u32) -> Result<(), NodeFailure> {
        let Some(mut process) = self.node(node).process.take() else { return Ok(()) };
        let name = self.name(node);
        let deadline = Instant::now() + TERMINATE_TIMEOUT;
        let Some(status) = process.wait(TERMINATE_TIMEOUT).await? else {
            return Err(NodeFailure::NotStopped(name));
        };
        // Wrappers and web servers end by the signal itself, which a shell reports with 128 added.
        let signal = status.signal().or_else(|| Some(status.code()? - 128));
        let is_terminated = self.is_client(node) && signal == Some(Signal::TERM.as_raw());
        if !status.success() && !is_terminated {
            return Err(NodeFailure::Ended { name, status });
        }
        process.terminate_orphans();
        while self.journal.is_connected(node) {
            if Instant::now() > deadline {
                return Err(NodeFailure::NotStopped(name));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn node(&mut self, node: u32) -> &mut Node {
        self.nodes.get_mut(node as usize - 1).expect("each process was planned")
    }

    pub(super) fn name(&mut self, node: u32) -> String {
        self.node(node).setup.name.clone()
    }

    /// Starts the process of a node. The calling thread must outlive the node, because Linux kills the node with it.
    fn spawn(&mut self, node: u32) -> Result<(), NodeFailure> {
        let command = self.command_of(node)?.command()?;
        self.journal.started(node);
        self.node(node).started_at = SystemTime::now();
        self.node(node).process = Some(NodeProcess::start_group(command)?);
        Ok(())
    }

    fn kill(&mut self, node: u32, what: &str, impact: Option<Impact>) -> Result<(), NodeFailure> {
        // Recorded first, so that the history has the time of the signal and not of the exit.
        self.fault(node, what, impact);
        if let Some(mut process) = self.node(node).process.take() {
            process.kill()?;
            // The node has no data directory if it was killed during its first start.
            if self.loses_data && self.node(node).setup.data.exists() {
                fs::remove_dir_all(&self.node(node).setup.data)?;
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
        let began = Instant::now();
        let killed_us = now_us();
        for &node in nodes {
            self.kill(node, what, Some(Impact::Failover))?;
        }
        let mut acks = acks.clone();
        let first_ack = async {
            let first = acks.wait_for(|acks| acks.newest_us > killed_us);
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

    /// Stops a process with a signal, and waits.
    async fn suspend(&mut self, node: u32, lasts: Duration) -> Result<(), NodeFailure> {
        self.node(node).process.as_ref().map(NodeProcess::suspend).transpose()?;
        self.fault(node, "pause", None);
        sleep(lasts).await;
        Ok(())
    }

    fn fault(&self, node: u32, what: &str, impact: Option<Impact>) {
        let of = if node <= self.n_nodes { "" } else { " (instance)" };
        self.record_fault(Some(node), format!("{what}{of}"), impact);
    }

    fn record_fault(&self, node: Option<u32>, what: String, impact: Option<Impact>) {
        self.recorder.record(HistoryEvent::Fault { what, impact, node, installed: Installed::Yes });
    }
}

/// The process that a number chooses.
fn nth(processes: &[u32], number: u64) -> Option<u32> {
    processes.get(number.checked_rem(processes.len() as u64)? as usize).copied()
}

/// Formats the time since the start of the load, as in `00:15`.
fn clock(began: Instant) -> String {
    let seconds = began.elapsed().as_secs();
    format!("{:02}:{:02}", seconds / 60, seconds % 60)
}
