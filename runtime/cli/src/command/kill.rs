//! `tidings kill`, `pause` and `revive`: cause the failure of a node, and end that failure.

use std::time::Duration;

use rustix::process::Signal;
use serde::Serialize;
use tidings_client::launcher::cluster::Cluster;
use tidings_client::launcher::node::{ClusterNode, StartedNode};
use tidings_client::launcher::node_lock::is_paused;
use tidings_client::launcher::readiness::{wait_until_noticed, wait_until_ready};
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::count_noun;
use tokio::time::sleep;

use crate::command::cluster_flags::NodeNames;

const PAUSE_POLL_INTERVAL: Duration = Duration::from_millis(1);
const PAUSE_POLLS_MAX: usize = 100;

/// The action that was applied to a node.
#[derive(Serialize)]
struct Done {
    node: String,
    pid: Option<i32>,
    /// `killed`, `paused`, `resumed`, `started`, or `not_running`.
    done: &'static str,
}

/// Ends nodes at once, as a crash would.
pub(crate) async fn kill(context: &Context, names: NodeNames) -> Result<(), CliError> {
    let (cluster, nodes) = names.open()?;
    let mut rows = Vec::new();
    for node in nodes {
        let pid = node.kill().await?.map(|pid| pid.as_raw_nonzero().get());
        let done = if pid.is_some() { "killed" } else { "not_running" };
        rows.push(Done { node: node.id.to_string(), pid, done });
    }
    show(context, &cluster, &rows)
}

/// Stops nodes for a while: their connections stay open, but nothing answers.
pub(crate) async fn pause(context: &Context, names: NodeNames) -> Result<(), CliError> {
    let (cluster, nodes) = names.open()?;
    let mut rows = Vec::new();
    for node in nodes {
        let pid = node.signal(Signal::STOP)?;
        // The signal takes effect a little later.
        for _ in 0..PAUSE_POLLS_MAX {
            if pid.is_none_or(is_paused) {
                break;
            }
            sleep(PAUSE_POLL_INTERVAL).await;
        }
        let pid = pid.map(|pid| pid.as_raw_nonzero().get());
        let done = if pid.is_some() { "paused" } else { "not_running" };
        rows.push(Done { node: node.id.to_string(), pid, done });
    }
    show(context, &cluster, &rows)
}

/// Continues paused nodes, starts stopped nodes again, and waits until they are ready.
pub(crate) async fn revive(context: &Context, names: NodeNames) -> Result<(), CliError> {
    let (cluster, nodes) = names.open()?;
    let (mut rows, mut started) = (Vec::new(), Vec::new());
    for node in nodes {
        let name = node.id.to_string();
        if let Some(pid) = node.signal(Signal::CONT)? {
            rows.push(Done { node: name, pid: Some(pid.as_raw_nonzero().get()), done: "resumed" });
            started.push(StartedNode { log_start: node.log_bytes(), node, child: None });
        } else {
            let settings = node.config()?;
            let node = cluster.start(node, &settings)?;
            let pid = node.child.as_ref().map(|child| child.id() as i32);
            rows.push(Done { node: name, pid, done: "started" });
            started.push(node);
        }
    }
    let n_running = n_running(&cluster).max(started.len());
    if is_majority(&cluster, n_running) {
        let duration = wait_until_ready(&cluster, &mut started).await?;
        wait_until_noticed(&cluster, &started).await;
        context.output.hint(&format!("ready in {:.1} s", duration.as_secs_f64()));
    }
    show(context, &cluster, &rows)
}

fn show(context: &Context, cluster: &Cluster, rows: &[Done]) -> Result<(), CliError> {
    let output = &context.output;
    output.list(rows, &["NODE", "PID", "DONE"], |row| {
        let pid = row.pid.map_or_else(|| "-".to_owned(), |pid| pid.to_string());
        vec![row.node.clone(), pid, row.done.to_owned()]
    })?;
    let (n_running, n_nodes) = (n_running(cluster), n_members(cluster));
    let effect = if is_majority(cluster, n_running) {
        "a majority, so publishing and delivery continue"
    } else {
        "no majority, so publishing and delivery wait"
    };
    output
        .hint(&format!("{n_running} of {} running: {effect}", count_noun(n_nodes as u64, "node")));
    let is_down = |node: &ClusterNode| node.process().is_none_or(is_paused);
    let next = match cluster.nodes().into_iter().find(is_down) {
        Some(node) => format!("tidings revive {}", node.id),
        None => "tidings kill n1".to_owned(),
    };
    let next = ["tidings ps", &next].map(|command| cluster.command(command));
    output.next_here(&next.each_ref().map(String::as_str));
    Ok(())
}

/// Nodes that have started at least once.
fn n_members(cluster: &Cluster) -> usize {
    cluster.nodes().iter().filter(|node| node.has_data()).count()
}

/// Nodes that run and are not paused.
fn n_running(cluster: &Cluster) -> usize {
    let processes = cluster.nodes().into_iter().filter_map(|node| node.process());
    processes.filter(|pid| !is_paused(*pid)).count()
}

fn is_majority(cluster: &Cluster, n_nodes: usize) -> bool {
    n_nodes * 2 > n_members(cluster)
}
