//! `tidings down`: stops all nodes that `tidings up` has started.

use std::time::Instant;

use rustix::process::Signal;
use serde::Serialize;
use tidings_command::context::Context;
use tidings_command::error::CliError;

use crate::command::cluster_flags::ClusterFlags;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Remove the cluster with its data
    #[arg(long)]
    wipe: bool,
    #[command(flatten)]
    cluster: ClusterFlags,
}

#[derive(Serialize)]
struct Stopped {
    node: String,
    /// How the node ended; `None` if it did not run.
    #[serde(skip_serializing_if = "Option::is_none")]
    signal: Option<&'static str>,
    duration_ms: u64,
}

pub(crate) async fn run(context: &Context, args: Args) -> Result<(), CliError> {
    let cluster = args.cluster.open()?;
    let nodes = cluster.nodes();
    let began = Instant::now();
    // All at once: a node that stops waits for the other nodes to confirm its last outcomes.
    let mut terminated = Vec::new();
    for node in &nodes {
        terminated.push(node.signal(Signal::TERM)?.is_some());
    }
    // A paused node reacts to no other signal until it gets this signal.
    for node in &nodes {
        node.signal(Signal::CONT)?;
    }
    let mut rows = Vec::new();
    for (node, was_running) in nodes.iter().zip(terminated) {
        let signal = if was_running { Some(node.wait_or_kill(began).await?) } else { None };
        let duration_ms = if was_running { began.elapsed().as_millis() as u64 } else { 0 };
        rows.push(Stopped { node: node.id.to_string(), signal, duration_ms });
    }
    let output = &context.output;
    output.list(&rows, &["NODE", "STOPPED"], |row| {
        let seconds = row.duration_ms as f64 / 1_000.0;
        let how = match row.signal {
            Some("KILL") => format!("killed, because it did not end within {seconds:.1} s"),
            Some(_) => format!("after {seconds:.1} s"),
            None => "was not running".to_owned(),
        };
        vec![row.node.clone(), how]
    })?;
    let dir = args.cluster.dir.display();
    if args.wipe {
        let up = cluster.command("tidings up");
        cluster.wipe()?;
        output.hint(&format!("removed {dir}"));
        output.next_here(&[&up]);
    } else {
        output.hint(&format!("the data stays in {dir}"));
        output
            .next_here(&[&cluster.command("tidings up"), &cluster.command("tidings down --wipe")]);
    }
    Ok(())
}
