//! `tidings up`: starts the nodes of a cluster on this machine, or only the nodes that do not run.

use tidings_client::launcher::cluster::Cluster;
use tidings_client::launcher::lone_node::LoneNode;
use tidings_client::launcher::node::ClusterNode;
use tidings_client::launcher::ports;
use tidings_client::launcher::readiness::{reports, wait_until_ready, wait_until_voting};
use tidings_command::context::{Context, parse_n_nodes};
use tidings_command::error::CliError;
use tidings_command::output::{Output, count_noun};
use tidings_config::config::HTTP_PORT_DEFAULT;
use tidings_types::limits::DISK_FREE_BYTES_MIN;

use crate::command::cluster_flags::{ClusterFlags, show};

const NODES_DEFAULT: u16 = 3;
const MIB: u64 = 1 << 20;

const ABOUT: &str = "\
Start a cluster on this machine, or only its nodes that do not run

The nodes are processes that survive this command and its terminal. They keep their data; the next \
`up` starts them with it again. Settings come from --config and TIDINGS_* variables at the first \
start, and then from node.toml in the directory of each node.

If `tidings serve` has left data here, the first node continues with it, and the others join it.";

#[derive(Debug, clap::Args)]
#[command(about = ABOUT.lines().next(), long_about = ABOUT)]
pub(crate) struct Args {
    /// Number of nodes: 1, 3, 5, 7 or 9; by default 3
    #[arg(short, long, value_name = "N", value_parser = parse_n_nodes)]
    nodes: Option<u16>,
    /// HTTP port of n1 (default 7270); each further node adds 10; 0 picks free ports
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,
    #[command(flatten)]
    cluster: ClusterFlags,
    /// Program that each node runs, built on Node::from_env(); by default `tidings serve`
    #[arg(last = true, value_name = "PROGRAM")]
    program: Vec<String>,
}

pub(crate) async fn run(context: &Context, args: Args) -> Result<(), CliError> {
    let output = &context.output;
    let mut cluster = open_or_create(output, &args)?;
    let (running, stopped): (Vec<_>, Vec<_>) =
        cluster.nodes().into_iter().partition(|node| node.process().is_some());
    if !args.program.is_empty() && args.program != cluster.program() {
        cluster.set_program(args.program)?;
        if !running.is_empty() {
            let [down, up] = ["tidings down", "tidings up"].map(|it| cluster.command(it));
            let names = names(&running);
            output.hint(&format!("{names} still run the old program: `{down}`, then `{up}`"));
        }
    }
    check_disk_space(context, &args.cluster, &stopped)?;
    let has_others = cluster.nodes().iter().any(|node| node.settings_file().exists());
    let mut started = Vec::new();
    for node in stopped {
        let is_new = !node.settings_file().exists();
        let settings = match (context.has_config_file, is_new) {
            (false, true) if has_others => cluster.settings_for_new_node()?,
            (false, false) => node.config()?,
            _ => context.load()?.config,
        };
        started.push(cluster.start(node, &settings)?);
    }
    let duration = wait_until_ready(&cluster, &mut started).await?;
    wait_until_voting(&cluster).await?;

    let reports = reports(&cluster).await?;
    show(output, &reports)?;
    output.hint(&match started.len() {
        0 => "all nodes were running already".to_owned(),
        _ => format!("ready in {:.1} s", duration.as_secs_f64()),
    });
    let urls: Vec<_> = reports.into_iter().map(|report| report.url).collect();
    context.output_of_servers(&urls).next(&["tidings topic create NAME", "tidings status"]);
    let commands = ["tidings ps", "tidings logs n1", "tidings kill n1", "tidings down"];
    let commands = commands.map(|command| cluster.command(command));
    output.hint(&format!("nodes: {}", commands.join("     ")));
    Ok(())
}

fn open_or_create(output: &Output, args: &Args) -> Result<Cluster, CliError> {
    let dir = &args.cluster.dir;
    let Some(mut cluster) = Cluster::open(dir)? else {
        return create(output, args);
    };
    let n_wanted = args.nodes.map_or(0, usize::from);
    if (1..cluster.nodes().len()).contains(&n_wanted) {
        let n_nodes = count_noun(cluster.nodes().len() as u64, "node");
        let what = format!("the cluster in {} has {n_nodes}", dir.display());
        let help = "remove some with `tidings node remove`, or leave out -n";
        return Err(CliError::Usage { what, help });
    }
    while cluster.nodes().len() < n_wanted {
        // The other nodes add it when it starts.
        cluster.add_node(None)?;
    }
    let nodes = cluster.nodes();
    if let Some(port) = args.port {
        if nodes.iter().any(|node| node.process().is_some()) {
            let what = "ports cannot change while nodes run".to_owned();
            return Err(CliError::Usage { what, help: "stop them with `tidings down`" });
        }
        cluster.set_ports(&ports::choose(port, nodes.len() as u16)?)?;
    }
    Ok(cluster)
}

/// A new cluster. If there is data of a lone node, that node is the first, and the other nodes join
/// it.
fn create(output: &Output, args: &Args) -> Result<Cluster, CliError> {
    let (dir, port) = (&args.cluster.dir, args.port.unwrap_or(HTTP_PORT_DEFAULT));
    let ports = ports::choose(port, args.nodes.unwrap_or(NODES_DEFAULT))?;
    let Some(lone) = LoneNode::find(dir)? else {
        return Ok(Cluster::create(dir, &ports, None)?);
    };
    let (first, others) = ports.split_first().expect("a cluster has nodes");
    let mut cluster = Cluster::create(dir, &[*first], Some(&lone))?;
    output.hint(&format!("{} continues with the data of {}", lone.id, lone.dir.display()));
    for _ in others {
        cluster.add_node(None)?;
    }
    Ok(cluster)
}

/// Three nodes on one disk need its space three times.
fn check_disk_space(
    context: &Context,
    flags: &ClusterFlags,
    stopped: &[ClusterNode],
) -> Result<(), CliError> {
    let n_new = stopped.iter().filter(|node| !node.data_dir().exists()).count() as u64;
    if n_new == 0 {
        return Ok(());
    }
    let stat = rustix::fs::statvfs(&flags.dir)
        .map_err(|error| CliError::File { path: flags.dir.clone(), reason: error.to_string() })?;
    let (free, needed) = (stat.f_bavail.saturating_mul(stat.f_frsize), n_new * DISK_FREE_BYTES_MIN);
    let text = format!(
        "disk space for {}: {} MiB needed, {} MiB free",
        count_noun(n_new, "new node"),
        needed / MIB,
        free / MIB
    );
    if free < needed {
        let help = "free some space, start fewer nodes with -n, or choose another --dir".to_owned();
        return Err(CliError::Node { exit: 1, code: "T0617", what: text, help });
    }
    context.output.hint(&format!("{text} in {}", flags.dir.display()));
    Ok(())
}

fn names(nodes: &[ClusterNode]) -> String {
    let names: Vec<_> = nodes.iter().map(|node| node.id.to_string()).collect();
    names.join(", ")
}
