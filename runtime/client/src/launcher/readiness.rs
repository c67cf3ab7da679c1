//! The states of the nodes of a cluster, and waiting until the nodes are ready.

use std::fmt;
use std::process::{Child, ExitStatus};
use std::time::{Duration, Instant};

use serde::Serialize;
use tidings_api::StatusInfo;

use crate::launcher::cluster::Cluster;
use crate::launcher::error::LaunchError;
use crate::launcher::node::{ClusterNode, StartedNode};
use crate::launcher::node_lock::is_paused;
use crate::node_client::NodeClient;

/// How long nodes may take to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long new nodes may take to receive the log.
const VOTING_TIMEOUT: Duration = Duration::from_secs(120);
/// How long the other nodes may take to notice that a node is back.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// Lines of the log in an error.
const LOG_LINES: usize = 8;

/// One line of `tidings ps`.
#[derive(Debug, Serialize)]
pub struct NodeReport {
    pub node: String,
    pub pid: Option<i32>,
    pub url: String,
    /// `leader`, `follower` or `candidate`.
    pub role: Option<String>,
    pub state: NodeState,
    /// Why the node is not ready.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    pub log: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    Ready,
    NotReady,
    /// Paused by SIGSTOP.
    Paused,
    Stopped,
}

impl fmt::Display for NodeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ready => "ready",
            Self::NotReady => "not ready",
            Self::Paused => "paused",
            Self::Stopped => "stopped",
        })
    }
}

impl NodeReport {
    /// Asks the node, if it runs.
    pub async fn of(node: &ClusterNode) -> Result<Self, LaunchError> {
        let process = node.process();
        let mut report = Self {
            node: node.id.to_string(),
            pid: process.map(|pid| pid.as_raw_nonzero().get()),
            url: node.config()?.client.server,
            role: None,
            state: NodeState::Stopped,
            reason: None,
            log: node.log_file().display().to_string(),
        };
        let Some(process) = process else { return Ok(report) };
        if is_paused(process) {
            report.state = NodeState::Paused;
            return Ok(report);
        }
        if node.node_process().is_none() {
            report.state = NodeState::NotReady;
            report.reason = Some("its program has not started a node yet".to_owned());
            return Ok(report);
        }
        match status(node).await {
            Ok(status) => {
                let failed = status.checks.into_iter().find(|check| !check.ok);
                report.reason = failed.map(|check| format!("{}: {}", check.check, check.detail));
                report.role = Some(status.role);
            }
            Err(error) => report.reason = Some(error.to_string()),
        }
        let is_ready = report.reason.is_none();
        report.state = if is_ready { NodeState::Ready } else { NodeState::NotReady };
        Ok(report)
    }
}

/// Reports of all nodes.
pub async fn reports(cluster: &Cluster) -> Result<Vec<NodeReport>, LaunchError> {
    let mut reports = Vec::new();
    for node in cluster.nodes() {
        reports.push(NodeReport::of(&node).await?);
    }
    Ok(reports)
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
        for StartedNode { node, child, log_start } in &mut *started {
            // A program that starts the node in another process may itself end.
            let exit = child.as_mut().map(Child::try_wait).transpose();
            let exit = exit.map_err(|error| LaunchError::file(&node.pid_file(), error))?.flatten();
            if let Some(status) = exit
                && node.process().is_none()
            {
                return Err(not_started(cluster, node, status, *log_start));
            }
            let report = NodeReport::of(node).await?;
            if report.state != NodeState::Ready {
                waiting = Some((node.id, report.reason));
            }
        }
        let Some((node, reason)) = waiting else { return Ok(began.elapsed()) };
        if began.elapsed() > READY_TIMEOUT {
            let reason = reason.unwrap_or_else(|| "it does not run".to_owned());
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
        while node.process().is_some_and(|process| !is_paused(process))
            && began.elapsed() < NOTICE_TIMEOUT
        {
            let nodes = status(&node).await.map(|status| status.nodes).unwrap_or_default();
            let is_up = |name: String| nodes.iter().any(|it| it.name == name && it.state == "up");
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
        if n_voters <= nodes.iter().filter(|node| node.member == "voter").count() {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err(LaunchError::NotVoting { waited: VOTING_TIMEOUT })
}

async fn status(node: &ClusterNode) -> Result<StatusInfo, LaunchError> {
    let mut config = node.config()?;
    config.client.timeout = STATUS_TIMEOUT;
    Ok(NodeClient::new(&config).get("/v1/status").await?)
}

fn not_started(
    cluster: &Cluster,
    node: &ClusterNode,
    status: ExitStatus,
    log_start: u64,
) -> LaunchError {
    let log = node.last_lines(LOG_LINES, log_start).unwrap_or_default();
    let log: String = log.lines().map(|line| format!("\n  | {line}")).collect();
    let program = cluster.program().join(" ");
    LaunchError::NotStarted { dir: cluster.dir().to_owned(), node: node.id, program, status, log }
}
