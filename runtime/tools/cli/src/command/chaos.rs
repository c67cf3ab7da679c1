//! `tidings chaos`: causes the failure of a node or an instance, and ends that failure.

use std::collections::BTreeSet;
use std::slice;
use std::time::Duration;

use clap::Subcommand;
use rustix::process::{Pid, Signal};
use serde::Serialize;
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::count_noun;
use tidings_launcher::cluster::Cluster;
use tidings_launcher::daemon::Daemon;
use tidings_launcher::deployment::Deployment;
use tidings_launcher::instance::Instance;
use tidings_launcher::name::ProcessName;
use tidings_launcher::node::{self, ClusterNode, StartedNode};
use tidings_launcher::node_lock::is_suspended;
use tidings_launcher::readiness::{
    find_leader, is_draining, wait_until_noticed, wait_until_partitioned, wait_until_ready,
};
use tokio::time::sleep;

use crate::command::cluster_flags::{ClusterFlags, ProcessNames, find, project_of, tell_step};
use crate::command::up::next_settings;

const SUSPEND_POLL_INTERVAL: Duration = Duration::from_millis(1);
const SUSPEND_POLLS_MAX: usize = 100;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Kill nodes or instances, as a crash would
    Kill(Targets),
    /// Suspend nodes or instances; they stop responding until revived
    Pause(Targets),
    /// Start killed processes, resume suspended ones, reconnect partitioned nodes, and restart drained ones
    Revive(ProcessNames),
    /// Cut the network between these nodes and the other nodes
    ///
    /// This replaces any earlier partition. Clients and instances can still reach every node.
    #[command(mut_arg("names", |arg| arg.help("A node, such as n1, or `leader`")))]
    Partition(Targets),
    /// Heal a network partition
    Heal(ClusterFlags),
}

/// The processes that a fault hits.
#[derive(Debug, clap::Args)]
pub(crate) struct Targets {
    /// `leader`, a node, an instance or all instances of a service, such as n1, billing.2 or billing
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    #[command(flatten)]
    cluster: ClusterFlags,
}

impl Targets {
    async fn open(mut self, context: &Context) -> Result<(Cluster, Vec<Daemon>), CliError> {
        let cluster = self.cluster.open(context)?;
        for name in self.names.iter_mut().filter(|name| *name == "leader") {
            let Some(leader) = find_leader(&cluster).await else {
                return Err(CliError::Usage {
                    what: "the cluster has no leader".to_owned(),
                    help: "an election needs a majority of the nodes; `tidings ps` shows which are ready",
                });
            };
            *name = leader.id.to_string();
        }
        let daemons = find(&cluster, &self.names)?;
        Ok((cluster, daemons))
    }
}

/// The action that was applied to a process.
#[derive(Serialize)]
struct Done {
    #[serde(flatten)]
    name: ProcessName,
    pid: Option<i32>,
    /// What was done: `killed`, `paused`, `resumed`, `started`, `partitioned`, `reconnected`, or `not_running`.
    done: &'static str,
}

impl Done {
    /// Describes what was done to a process. `done` applies only if there is a process.
    fn new(daemon: &Daemon, pid: Option<Pid>, done: &'static str) -> Self {
        let done = if pid.is_some() { done } else { "not_running" };
        Self { name: daemon.name.clone(), pid: pid.map(|pid| pid.as_raw_nonzero().get()), done }
    }
}

pub(crate) async fn run(context: &Context, command: Command) -> Result<(), CliError> {
    match command {
        Command::Kill(targets) => kill(context, targets).await,
        Command::Pause(targets) => pause(context, targets).await,
        Command::Revive(names) => revive(context, names).await,
        Command::Partition(targets) => partition(context, targets).await,
        Command::Heal(flags) => heal(context, &flags).await,
    }
}

/// Ends processes at once, as a crash would.
async fn kill(context: &Context, targets: Targets) -> Result<(), CliError> {
    let (cluster, daemons) = targets.open(context).await?;
    let mut rows = Vec::new();
    for daemon in &daemons {
        rows.push(Done::new(daemon, daemon.kill().await?, "killed"));
    }
    check_hit(&cluster, &rows).and(show(context, &cluster, &rows))
}

/// Stops processes for a while: their connections stay open, but nothing answers.
async fn pause(context: &Context, targets: Targets) -> Result<(), CliError> {
    let (cluster, daemons) = targets.open(context).await?;
    let mut rows = Vec::new();
    for daemon in &daemons {
        let pid = daemon.signal(Signal::STOP)?;
        // The signal takes effect a little later.
        for _ in 0..SUSPEND_POLLS_MAX {
            if pid.is_none_or(is_suspended) {
                break;
            }
            sleep(SUSPEND_POLL_INTERVAL).await;
        }
        rows.push(Done::new(daemon, pid, "paused"));
    }
    check_hit(&cluster, &rows).and(show(context, &cluster, &rows))
}

/// Cuts the links between some nodes and the rest, and waits until the majority is ready again.
async fn partition(context: &Context, targets: Targets) -> Result<(), CliError> {
    let (cluster, daemons) = targets.open(context).await?;
    let mut side = BTreeSet::new();
    let mut rows = Vec::new();
    for daemon in &daemons {
        let ProcessName::Node(node) = daemon.name else {
            return Err(CliError::Usage {
                what: format!("{} is an instance, and only nodes can be partitioned", daemon.name),
                help: "silence it with `tidings chaos pause`, or run `tidings verify project --fault partition:10s`",
            });
        };
        side.insert(node);
        rows.push(Done::new(daemon, daemon.process(), "partitioned"));
    }
    if side.len() == cluster.nodes().len() {
        return Err(CliError::Usage {
            what: "a partition needs nodes on both sides".to_owned(),
            help: "name only some of the nodes; `tidings up -n 3` starts three",
        });
    }
    cluster.partition(&side)?;
    let is_partitioned = wait_until_partitioned(&cluster).await;
    if is_majority(&cluster, n_running(&cluster))
        && let Some(leader) = find_leader(&cluster).await
    {
        let mut majority = Vec::new();
        for node in cluster.nodes() {
            let daemon = node.daemon();
            if !is_down(&daemon) && !cluster.is_in_minority(node.id) && !is_draining(&node).await {
                majority.push(StartedNode { node, launch: daemon.resumed() });
            }
        }
        wait_until_ready(&cluster, &mut majority).await?;
        context.output.hint(&format!("{} leads the majority", leader.id));
    }
    let shown = show(context, &cluster, &rows);
    if !is_partitioned {
        let why = "some links across the partition are still up";
        let help = "see `tidings node ls`; `tidings chaos heal` ends the partition";
        return Err(CliError::inconclusive(why, help));
    }
    check_hit(&cluster, &rows).and(shown)
}

/// Ends a partition, and waits until its nodes have rejoined.
async fn heal(context: &Context, flags: &ClusterFlags) -> Result<(), CliError> {
    let cluster = flags.open(context)?;
    let side = cluster.partitioned();
    if side.is_empty() {
        context.output.hint("there is no partition");
    }
    cluster.partition(&BTreeSet::new())?;
    let mut rows = Vec::new();
    let mut rejoining = Vec::new();
    for node in cluster.nodes().into_iter().filter(|node| side.contains(&node.id)) {
        let daemon = node.daemon();
        rows.push(Done::new(&daemon, daemon.process(), "reconnected"));
        if !is_down(&daemon) {
            rejoining.push(StartedNode { node, launch: daemon.resumed() });
        }
    }
    wait_until_noticed(&cluster, &rejoining).await;
    show(context, &cluster, &rows)
}

/// Continues suspended processes, starts stopped processes again, and waits until they are ready.
async fn revive(context: &Context, names: ProcessNames) -> Result<(), CliError> {
    let (cluster, daemons) = names.open(context)?;
    let is_named = |daemon: Daemon| daemons.iter().any(|named| named.name == daemon.name);
    let mut nodes = cluster.nodes();
    nodes.retain(|node| is_named(node.daemon()));
    let mut rows = revive_nodes(context, &cluster, nodes).await?;
    let mut instances = cluster.instances()?;
    instances.retain(|instance| is_named(instance.daemon()));
    rows.extend(revive_instances(context, &cluster, &instances).await?);
    show(context, &cluster, &rows)
}

async fn revive_nodes(
    context: &Context,
    cluster: &Cluster,
    nodes: Vec<ClusterNode>,
) -> Result<Vec<Done>, CliError> {
    let mut rows = Vec::new();
    let mut started = Vec::new();
    if nodes.iter().any(|node| cluster.is_in_minority(node.id)) {
        context.output.hint("healing the network partition");
        cluster.partition(&BTreeSet::new())?;
    }
    for node in nodes {
        let daemon = node.daemon();
        let mut resumed = daemon.signal(Signal::CONT)?;
        if resumed.is_some() && is_draining(&node).await {
            context.output.hint(&format!("restarting {}, which ends its drain", node.id));
            node::stop(slice::from_ref(&node), drop).await?;
            resumed = None;
        }
        if let Some(pid) = resumed {
            rows.push(Done::new(&daemon, Some(pid), "resumed"));
            started.push(StartedNode { node, launch: daemon.resumed() });
        } else {
            let settings = next_settings(&node)?;
            let node = cluster.start(node, &settings)?;
            let pid = node.launch.pid().map(|pid| pid as i32);
            rows.push(Done { name: daemon.name, pid, done: "started" });
            started.push(node);
        }
    }
    if !started.is_empty() && is_majority(cluster, n_running(cluster).max(started.len())) {
        let duration = wait_until_ready(cluster, &mut started).await?;
        wait_until_noticed(cluster, &started).await;
        context.output.hint(&format!("ready in {:.1} s", duration.as_secs_f64()));
    }
    Ok(rows)
}

async fn revive_instances(
    context: &Context,
    cluster: &Cluster,
    instances: &[Instance],
) -> Result<Vec<Done>, CliError> {
    if instances.is_empty() {
        return Ok(Vec::new());
    }
    let mut actions = Vec::new();
    for daemon in instances.iter().map(Instance::daemon) {
        let done = if daemon.signal(Signal::CONT)?.is_some() { "resumed" } else { "started" };
        actions.push((daemon, done));
    }
    let project = &project_of(cluster)?;
    let output = &context.output;
    let deployment = Deployment { cluster, project, on_step: &|step| tell_step(output, step) };
    deployment.revive(instances).await?;
    Ok(actions.iter().map(|(daemon, done)| Done::new(daemon, daemon.process(), done)).collect())
}

/// Fails unless the fault has hit a process, so that no script passes a test that had no fault.
fn check_hit(cluster: &Cluster, rows: &[Done]) -> Result<(), CliError> {
    if rows.iter().any(|row| row.pid.is_some()) {
        return Ok(());
    }
    let help = format!("`{}` shows the running processes", cluster.command("tidings ps"));
    Err(CliError::inconclusive("the fault hit nothing, because no target was running", &help))
}

fn show(context: &Context, cluster: &Cluster, rows: &[Done]) -> Result<(), CliError> {
    let output = &context.output;
    output.list(rows, &["NAME", "PID", "DONE"], |row| {
        let pid = row.pid.map_or_else(|| "-".to_owned(), |pid| pid.to_string());
        vec![row.name.to_string(), pid, row.done.to_owned()]
    })?;
    if rows.iter().any(|row| matches!(row.name, ProcessName::Node(_))) {
        let n_running = n_running(cluster);
        let n_nodes = n_members(cluster) as u64;
        let effect = if is_majority(cluster, n_running) {
            "a majority, so publishing and delivery continue"
        } else {
            "no majority, so publishing and delivery are blocked"
        };
        let state = if cluster.partitioned().is_empty() { "running" } else { "connected" };
        output.hint(&format!("{n_running} of {} {state}: {effect}", count_noun(n_nodes, "node")));
    }
    let next = match cluster.daemons()?.into_iter().find(is_down) {
        Some(daemon) => format!("tidings chaos revive {}", daemon.name),
        None if !cluster.partitioned().is_empty() => "tidings chaos heal".to_owned(),
        None => "tidings chaos kill leader".to_owned(),
    };
    let next = ["tidings ps", &next].map(|command| cluster.command(command));
    output.next_here(&next.each_ref().map(String::as_str));
    Ok(())
}

/// Nodes that have started at least once.
fn n_members(cluster: &Cluster) -> usize {
    cluster.nodes().iter().filter(|node| node.has_data()).count()
}

fn is_down(daemon: &Daemon) -> bool {
    daemon.process().is_none_or(is_suspended)
}

/// Nodes that run, and are neither suspended nor cut off.
fn n_running(cluster: &Cluster) -> usize {
    let nodes = cluster.nodes();
    nodes.iter().filter(|node| !is_down(&node.daemon()) && !cluster.is_in_minority(node.id)).count()
}

fn is_majority(cluster: &Cluster, n_nodes: usize) -> bool {
    n_nodes * 2 > n_members(cluster)
}
