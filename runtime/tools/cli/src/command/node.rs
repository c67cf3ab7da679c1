//! `tidings node`: the nodes of a cluster, and changes to them while it works.

use std::time::{Duration, Instant};

use clap::Subcommand;
use rustix::process::Signal;
use serde::Serialize;
use serde_json::json;
use tidings::api::routes::{ContinueWithout, DrainNode, ListNodes, RemoveNodes, ShowStatus};
use tidings::api::{
    DrainState, Empty, LostNodes, Membership, NodeInfo, NodeRemoval, NodeState, ProblemKind,
    RetryAdvice,
};
use tidings_client::ClientError;
use tidings_client::NodeClient;
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::table;
use tidings_config::quantity::show_size;
use tidings_launcher::node_lock::is_suspended;
use tidings_types::id::NodeId;

use crate::command::cluster_flags::ClusterFlags;
use crate::command::{certs, node_check, recover};

/// How long a new node may take to receive the log before it can replace another node.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(300);
/// How long running handlers may take.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the other nodes may take to forget a removed node.
const GONE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the nodes, and whether each one is safe to stop
    Ls,
    /// Prepare a new node's ID, certificate and settings for a cluster started by `tidings up`
    Add {
        #[command(flatten)]
        cluster: ClusterFlags,
    },
    /// Remove nodes permanently. Their IDs are never reused
    Remove {
        /// Name of a node, such as n4
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<NodeId>,
    },
    /// Replace a lost or corrupted node with a new one that has already joined
    Replace {
        /// The node to remove permanently
        #[arg(value_name = "NODE")]
        node: NodeId,
        /// The new node, which takes over its vote
        #[arg(long, value_name = "NODE")]
        with: NodeId,
    },
    /// Stop waiting for lost nodes, when `tidings status` reports that a node needs them before it can vote.
    /// Acknowledged events held only by those nodes are lost
    ContinueWithout {
        /// Name of a node that will not come back, such as n1
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<NodeId>,
    },
    Check(node_check::Args),
    Recover(recover::Args),
    /// Let a node finish its events and hand over its work before you stop it
    Drain {
        /// The node, for example n2
        #[arg(value_name = "NODE")]
        node: NodeId,
    },
    /// Check whether the cluster can keep running without a node; exit with 3 if not
    SafeToStop {
        /// The node, for example n2
        #[arg(value_name = "NODE")]
        node: NodeId,
    },
    /// Node certificates: create, show
    #[command(subcommand)]
    Certs(certs::Command),
}

#[derive(Serialize)]
struct Affected {
    nodes: Vec<String>,
}

pub(crate) async fn run(context: &Context, command: Command) -> Result<(), CliError> {
    let output = &context.output;
    match command {
        Command::Ls => {
            let nodes = context.client()?.call(ListNodes::request()).await?;
            output.one(&nodes, |nodes| nodes_table(nodes))?;
            output.next(&["tidings status -w", "tidings node drain n2", "tidings node add"]);
            Ok(())
        }
        Command::Add { cluster } => add(context, &cluster).await,
        Command::Remove { nodes } => remove(context, &nodes, None).await,
        Command::Replace { node, with } => remove(context, &[node], Some(with)).await,
        Command::ContinueWithout { nodes } => continue_without(context, &nodes).await,
        Command::Check(args) => node_check::run(context, args),
        Command::Certs(command) => certs::run(context, command),
        Command::Recover(args) => recover::run(context, args),
        Command::Drain { node } => {
            let server = context.client()?;
            if find(&server, node).await?.state != NodeState::Up {
                return Err(CliError::Usage {
                    what: format!("{node} is not running, so there is nothing to drain"),
                    help: "`tidings node ls` shows which nodes are running",
                });
            }
            drain(context, node).await?;
            output.hint(
                "it stays a replica until it is stopped, and takes on work again after a restart",
            );
            let nodes = server.call(ListNodes::request()).await?;
            if nodes.iter().all(|node| node.state != NodeState::Up || node.drain.is_some()) {
                output.hint("no node handles events now: restart a drained one");
            }
            Ok(())
        }
        Command::SafeToStop { node } => {
            let info = find(&context.client()?, node).await?;
            let verdict = if info.safe_to_stop { "is safe to stop" } else { "is NOT safe to stop" };
            let text = format!("{node} {verdict}: {}", info.safe_to_stop_reason);
            output.one(&info, |_| text.clone())?;
            if info.safe_to_stop {
                if info.state == NodeState::Up {
                    output.next(&[&format!("tidings node drain {node}")]);
                }
                return Ok(());
            }
            let help = "if you stop it anyway, publishing and delivery can stop".to_owned();
            Err(CliError::Node { exit: 3, code: "T0620", what: text, help })
        }
    }
}

async fn continue_without(context: &Context, nodes: &[NodeId]) -> Result<(), CliError> {
    let names: Vec<_> = nodes.iter().map(ToString::to_string).collect();
    let lost = names.join(" and ");
    let request = ContinueWithout::request(&LostNodes { nodes: names });
    let waiting = Affected { nodes: context.client()?.call(request).await?.nodes };
    context
        .output
        .one(&waiting, |it| format!("{} stopped waiting for {lost}", it.nodes.join(" and ")))?;
    context.output.hint(
        "a node halts if it comes back with events that the cluster has lost; keep its data directory",
    );
    context.output.next(&["tidings status -w", "tidings node replace NODE --with NEW"]);
    Ok(())
}

/// Prepares the directory of a new node. It joins when it starts.
async fn add(context: &Context, flags: &ClusterFlags) -> Result<(), CliError> {
    let mut cluster = flags.open(context)?;
    let status = context.client_of(&flags.dir)?.call(ShowStatus::request()).await?;
    let node = cluster.add_node(status.next_node.parse().ok())?;
    let settings = cluster.settings_for_new_node()?;
    cluster.prepare(&node, &settings)?;
    let id = node.id;
    let dir = node.dir.display().to_string();
    context.output.one(&json!({ "node": id.to_string(), "dir": dir }), |_| {
        format!("{id} is prepared in {dir}")
    })?;
    context.output.hint(
        "it joins when it starts: it receives the log, and votes together with a second new node \
         or when it replaces another one",
    );
    let revive = cluster.command(&format!("tidings chaos revive {id}"));
    context.output.next_here(&[&revive, &format!("tidings node replace NODE --with {id}")]);
    Ok(())
}

async fn remove(
    context: &Context,
    nodes: &[NodeId],
    successor: Option<NodeId>,
) -> Result<(), CliError> {
    let server = context.client()?;
    // Checked before draining: a node that must stay keeps its work.
    let removed = request_removal(context, &server, nodes, successor, true).await?;
    for node in nodes {
        // Without a drain, other nodes would repeat the events that this node is handling.
        if find(&server, *node).await?.state == NodeState::Up {
            drain(context, *node).await?;
        }
    }
    request_removal(context, &server, nodes, successor, false).await?;
    let with = successor.map(|node| format!(" and replaced by {node}")).unwrap_or_default();
    context.output.one(&removed, |it| format!("{} removed{with}", it.nodes.join(", ")))?;
    if let Some(mut cluster) = context.own_cluster() {
        // A removed node ends by itself, unless it is suspended.
        for node in cluster.nodes().into_iter().filter(|node| nodes.contains(&node.id)) {
            if node.process().is_some_and(is_suspended) {
                node.daemon().signal(Signal::KILL)?;
            }
        }
        cluster.forget(nodes)?;
    }
    let problems = server.call(ShowStatus::request()).await.map(|status| status.problems);
    for problem in problems.unwrap_or_default() {
        if problem.kind == ProblemKind::NodeUnreached {
            context.output.warn(&format!("{}. {}", problem.title, problem.detail));
        }
    }
    let remaining = server.call(ListNodes::request()).await.unwrap_or_default();
    if remaining.iter().filter(|node| node.member == Membership::Voter).count() == 1 {
        context.output.hint("one node is left, with the only copy of the events");
    }
    context.output.next(&["tidings node ls"]);
    Ok(())
}

/// Waits as long as the reason for a refusal can pass.
async fn request_removal(
    context: &Context,
    server: &NodeClient,
    nodes: &[NodeId],
    successor: Option<NodeId>,
    dry_run: bool,
) -> Result<Affected, CliError> {
    let names: Vec<_> = nodes.iter().map(ToString::to_string).collect();
    let successor = successor.map(|node| node.to_string());
    let body = NodeRemoval { nodes: names.clone(), successor, dry_run };
    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    let mut has_told = false;
    loop {
        match server.call(RemoveNodes::request(&body)).await {
            Err(ClientError::Refused(problem))
                if problem.retry == RetryAdvice::Same && Instant::now() < deadline =>
            {
                if !std::mem::replace(&mut has_told, true) {
                    let minutes = CATCH_UP_TIMEOUT.as_secs() / 60;
                    let text = format!("waiting for up to {minutes} minutes: {}", problem.detail);
                    context.output.hint(&text);
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            // A node that is removed ends, also if it was the node that got the request.
            Err(ClientError::Lost { .. }) if !dry_run && are_gone(server, &names).await => {
                return Ok(Affected { nodes: names });
            }
            result => return Ok(Affected { nodes: result?.nodes }),
        }
    }
}

/// Whether the remaining nodes no longer list these.
async fn are_gone(server: &NodeClient, names: &[String]) -> bool {
    let deadline = Instant::now() + GONE_TIMEOUT;
    while Instant::now() < deadline {
        let nodes = server.call(ListNodes::request()).await;
        if nodes.is_ok_and(|nodes| !nodes.iter().any(|node| names.contains(&node.name))) {
            return true;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    false
}

/// Returns when the node has handed over.
async fn drain(context: &Context, node: NodeId) -> Result<(), CliError> {
    let server = context.client()?;
    server.call(DrainNode::request(&node.to_string(), &Empty {})).await?;
    let deadline = Instant::now() + DRAIN_TIMEOUT;
    let info = loop {
        let info = find(&server, node).await?;
        if info.drain == Some(DrainState::Drained) {
            break info;
        }
        if Instant::now() > deadline {
            return Err(CliError::Node {
                exit: 1,
                code: "T0621",
                what: format!("{node} still has running handlers after {DRAIN_TIMEOUT:?}"),
                help: "`tidings service tree` on that node shows them".to_owned(),
            });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    context.output.one(&info, |info| {
        format!("{node} is drained and has handed over its work; {}", info.safe_to_stop_reason)
    })?;
    Ok(())
}

async fn find(server: &NodeClient, node: NodeId) -> Result<NodeInfo, CliError> {
    let nodes = server.call(ListNodes::request()).await?;
    let found = nodes.into_iter().find(|info| info.name == node.to_string());
    found.ok_or_else(|| CliError::Usage {
        what: format!("the cluster has no node {node}"),
        help: "`tidings node ls` lists its nodes",
    })
}

/// One line for each node of a cluster.
pub(crate) fn nodes_table(nodes: &[NodeInfo]) -> String {
    let header = [
        "NODE",
        "STATE",
        "ROLE",
        "TERM",
        "BEHIND",
        "ROUND TRIP",
        "IN FLIGHT",
        "FSYNC P99",
        "DISK FREE",
        "ELECTIONS",
        "TIDINGS",
        "SAFE TO STOP",
    ];
    let cells = |node: &NodeInfo| {
        let micros = |time: Option<u64>| {
            time.map_or_else(
                || "-".to_owned(),
                |time| format!("{:.1?}", Duration::from_micros(time)),
            )
        };
        let state = match (&node.drain, &node.link_error) {
            (Some(drain), _) if node.state == NodeState::Up => drain.to_string(),
            (_, Some(error)) if node.state != NodeState::Up => format!("{}: {error}", node.state),
            _ => node.state.to_string(),
        };
        let role = if node.member == Membership::Voter {
            node.role.as_str()
        } else {
            node.member.as_str()
        };
        let safe = if node.safe_to_stop { "yes" } else { "no" };
        let rounded = |bytes: u64| show_size(bytes.next_multiple_of(1 << 20));
        vec![
            node.name.clone(),
            state,
            role.to_owned(),
            node.term.to_string(),
            node.entries_behind.to_string(),
            micros(node.round_trip_us),
            show_size(node.bytes_in_flight),
            micros(node.fsync_p99_us),
            node.disk_free_bytes.map_or_else(|| "-".to_owned(), rounded),
            node.elections_won.to_string(),
            node.version.clone(),
            format!("{safe}: {}", node.safe_to_stop_reason),
        ]
    };
    table(&header, nodes.iter().map(cells))
}
