//! The states of the nodes and instances of a cluster, and waiting until the nodes are ready.

use std::fmt;
use std::time::{Duration, Instant};

use serde::Serialize;
use tidings_api::routes::ShowStatus;
use tidings_api::{Membership, NodeRole, NodeState, StatusInfo};
use tidings_client::NodeClient;

use crate::cluster::Cluster;
use crate::daemon::Daemon;
use crate::error::LaunchError;
use crate::instance::{Instance, StartRecord};
use crate::name::ProcessName;
use crate::node::{ClusterNode, StartedNode};
use crate::node_lock::is_suspended;
use crate::ready_check::first_failure;

/// How long nodes may take to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long new nodes may take to receive the log.
const VOTING_TIMEOUT: Duration = Duration::from_secs(120);
/// How long the other nodes may take to notice that a node is back.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an election may take.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// On a busy machine, a healthy node can take seconds to answer.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// One line of `tidings ps`.
#[derive(Debug, Serialize)]
pub struct ProcessReport {
    #[serde(flatten)]
    pub name: ProcessName,
    pub pid: Option<i32>,
    pub url: String,
    /// The role in the cluster. An instance has no role.
    pub role: Option<NodeRole>,
    pub state: ProcessState,
    /// Why the process is not ready.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    pub log: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ProcessState {
    Ready,
    NotReady,
    /// The process is suspended by SIGSTOP, which `tidings chaos pause` sends.
    #[serde(rename = "paused")]
    Suspended,
    Stopped,
}

impl fmt::Display for ProcessState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ready => "ready",
            Self::NotReady => "not ready",
            Self::Suspended => "paused",
            Self::Stopped => "stopped",
        })
    }
}

impl ProcessReport {
    /// Asks the node, if it runs.
    pub async fn of_node(node: &ClusterNode) -> Result<Self, LaunchError> {
        let mut report = Self::unasked(&node.daemon(), node.config()?.client.server);
        if report.state != ProcessState::NotReady {
            return Ok(report);
        }
        if node.daemon().node_process().is_none() {
            return Ok(report.answered(Some("its program has not started a node yet".to_owned())));
        }
        let reason = match status(node).await {
            Ok(status) => {
                report.role = Some(status.role);
                let failed = status.checks.iter().find(|check| !check.ok);
                failed.map(|it| describe(&it.check, &it.detail))
            }
            Err(error) => Some(error.to_string()),
        };
        Ok(report.answered(reason))
    }

    /// Asks the instance, if it runs.
    pub async fn of_instance(cluster: &Cluster, instance: &Instance) -> Result<Self, LaunchError> {
        let StartRecord { port, checks, is_dependency, .. } = instance.record()?;
        let scheme = if is_dependency { "tcp" } else { "http" };
        let url = port.map_or("-".to_owned(), |port| format!("{scheme}://127.0.0.1:{port}"));
        let report = Self::unasked(&instance.daemon(), url);
        if report.state != ProcessState::NotReady {
            return Ok(report);
        }
        let Some(process) = instance.daemon().started() else { return Ok(report) };
        let failure = first_failure(&checks, process, &cluster.client()?).await;
        Ok(report.answered(failure.map(|it| describe(&it.check, &it.detail))))
    }

    /// A process that runs is not ready until it has answered.
    fn unasked(daemon: &Daemon, url: String) -> Self {
        let process = daemon.process();
        let state = match process {
            None => ProcessState::Stopped,
            Some(process) if is_suspended(process) => ProcessState::Suspended,
            Some(_) => ProcessState::NotReady,
        };
        let pid = process.map(|pid| pid.as_raw_nonzero().get());
        let log = daemon.log_file();
        let name = daemon.name.clone();
        let log = log.display().to_string();
        Self { name, pid, url, role: None, state, reason: None, log }
    }

    fn answered(self, reason: Option<String>) -> Self {
        let state = if reason.is_none() { ProcessState::Ready } else { ProcessState::NotReady };
        Self { state, reason, ..self }
    }
}

fn describe(check: &str, detail: &str) -> String {
    format!("{check}: {detail}")
}

/// Reports of all nodes, and then of all instances.
pub async fn reports(cluster: &Cluster) -> Result<Vec<ProcessReport>, LaunchError> {
    let mut reports = Vec::new();
    for node in cluster.nodes() {
        let mut report = ProcessReport::of_node(&node).await?;
        let is_running = matches!(report.state, ProcessState::Ready | ProcessState::NotReady);
        if is_running && cluster.is_in_minority(node.id) {
            report = report.answered(Some("partitioned from the majority".to_owned()));
        }
        reports.push(report);
    }
    for instance in cluster.instances()? {
        reports.push(ProcessReport::of_instance(cluster, &instance).await?);
    }
    Ok(reports)
}

/// Whether a node says that it drains or is drained. Only a restart then makes it ready.
pub async fn is_draining(node: &ClusterNode) -> bool {
    let Ok(status) = status(node).await else { return false };
    status.nodes.iter().any(|it| it.name == status.node && it.drain.is_some())
}

/// The leader, after waiting up to ten seconds for an election. `None` if there is none.
pub async fn find_leader(cluster: &Cluster) -> Option<ClusterNode> {
    let began = Instant::now();
    while began.elapsed() < LEADER_TIMEOUT {
        for node in cluster.nodes() {
            // A leader that is cut off from the majority keeps its role for a moment.
            if node.process().is_some_and(|process| !is_suspended(process))
                && !cluster.is_in_minority(node.id)
                && status(&node).await.is_ok_and(|status| status.role == NodeRole::Leader)
            {
                return Some(node);
            }
        }
        tokio::time::sleep(5 * POLL_INTERVAL).await;
    }
    None
}

/// Waits until no running node has a link across the partition. Returns `false` if a link is still up after five seconds.
pub async fn wait_until_partitioned(cluster: &Cluster) -> bool {
    let began = Instant::now();
    let side = cluster.partitioned();
    for node in cluster.nodes() {
        let is_across = |name: &str| {
            name.parse().is_ok_and(|peer| side.contains(&peer) != side.contains(&node.id))
        };
        while node.process().is_some_and(|process| !is_suspended(process))
            && let Ok(status) = status(&node).await
            && status.nodes.iter().any(|peer| peer.state == NodeState::Up && is_across(&peer.name))
        {
            if began.elapsed() > NOTICE_TIMEOUT {
                return false;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    true
}

/// Waits until all these nodes are ready.
///
/// # Errors
/// If one of them exits, with the last lines of its log, or if it takes too long.
pub async fn wait_until_ready(
    cluster: &Cluster,
    started: &mut [StartedNode],
) -> Result<Duration, LaunchError> {
    let began = Instant::now();
    loop {
        let mut waiting = None;
        for StartedNode { node, launch } in &mut *started {
            if let Some(status) = launch.ended()? {
                let dir = cluster.dir().to_owned();
                let program = cluster.program().join(" ");
                let log = launch.quoted_log();
                return Err(LaunchError::NotStarted { dir, node: node.id, program, status, log });
            }
            let report = ProcessReport::of_node(node).await?;
            if report.state != ProcessState::Ready {
                waiting = Some((node.id, report.reason));
            }
        }
        let Some((node, reason)) = waiting else { return Ok(began.elapsed()) };
        if began.elapsed() > READY_TIMEOUT {
            let reason = reason.unwrap_or_else(|| "it is not running".to_owned());
            let dir = cluster.dir().to_owned();
            return Err(LaunchError::NotReady { dir, node, waited: READY_TIMEOUT, reason });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until every running node shows the started nodes as up. A link to them can take a moment
/// longer than their own start. A node that has crashed again meanwhile is not waited for.
pub async fn wait_until_noticed(cluster: &Cluster, started: &[StartedNode]) {
    let began = Instant::now();
    for node in cluster.nodes() {
        while node.process().is_some_and(|process| !is_suspended(process))
            && began.elapsed() < NOTICE_TIMEOUT
        {
            let nodes = status(&node).await.map(|status| status.nodes).unwrap_or_default();
            let is_up =
                |name: String| nodes.iter().any(|it| it.name == name && it.state == NodeState::Up);
            let mut running = started.iter().filter(|it| it.node.process().is_some());
            if running.all(|it| is_up(it.node.id.to_string())) {
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Waits until new nodes have received the log, and as many of them vote as an odd number allows.
pub async fn wait_until_voting(cluster: &Cluster) -> Result<(), LaunchError> {
    let began = Instant::now();
    let n_nodes = cluster.nodes().len();
    let n_voters = if n_nodes.is_multiple_of(2) { n_nodes - 1 } else { n_nodes };
    let Some(first) = cluster.nodes().into_iter().find(|node| node.process().is_some()) else {
        return Ok(());
    };
    while began.elapsed() < VOTING_TIMEOUT {
        let nodes = status(&first).await?.nodes;
        if nodes.iter().filter(|node| node.member == Membership::Voter).count() >= n_voters {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err(LaunchError::NotVoting { waited: VOTING_TIMEOUT })
}

async fn status(node: &ClusterNode) -> Result<StatusInfo, LaunchError> {
    let mut config = node.config()?;
    config.client.timeout = STATUS_TIMEOUT;
    Ok(NodeClient::new(&config).call(ShowStatus::request()).await?)
}
