//! `tidings up`: starts a cluster and a project on this machine, or only the parts that do not run.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::slice;

use tidings_command::context::{Context, NodeFlags, parse_n_nodes};
use tidings_command::error::CliError;
use tidings_command::output::{Output, count_noun};
use tidings_config::config::{CellConfig, Config, HTTP_PORT_DEFAULT};
use tidings_config::key::variable;
use tidings_config::load::{Loaded, load, token_from_variable};
use tidings_launcher::cell::{CellFlags, CellSetting, cell_dir};
use tidings_launcher::cluster::{Cluster, DEFAULT_DIR, command_for_all};
use tidings_launcher::deployment::{Deployment, Step};
use tidings_launcher::hook::Hook;
use tidings_launcher::lone_node::LoneNode;
use tidings_launcher::name::ProcessName;
use tidings_launcher::node::{self, ClusterNode};
use tidings_launcher::ports;
use tidings_launcher::project::{DEFAULT_FILE, Project};
use tidings_launcher::readiness::{reports, wait_until_ready, wait_until_voting};
use tidings_types::cell::CELLS_MAX;
use tidings_types::limits::DISK_FREE_BYTES_MIN;

use crate::command::cluster_flags::{ClusterFlags, in_cell, show, show_by_cell, tell_step};

const NODES_DEFAULT: u16 = 3;
/// Distance between the first ports of two cells, which leaves room for nine nodes.
const CELL_PORT_STEP: u16 = 100;
const MIB: u64 = 1 << 20;

const ABOUT: &str = "\
Start a cluster on this machine, with the services in a project file

The nodes run in the background and outlive this command and its terminal. Their data is kept for the next `up`. \
Settings come from --config and TIDINGS_* variables on the first start, and after that from node.toml in each \
node's directory.

If `tidings serve` left data here, the first node reuses it, and the others join it.

If there is a project file, `up` first runs its build, starts its dependencies and runs its setup. Once the \
nodes are up, it creates a credential for each service and starts the instances. Run it again after a change: it \
starts and stops only what it has to.

With --cells, it starts several such clusters, which shard some topics by key and connect through a broker. \
`up`, `ps`, `down` and `cell` then cover all cells, and most other commands need --cell. \
A plain cluster becomes cell 1 and keeps its data: its nodes restart one at a time. Raising --cells adds empty \
cells; assign partitions to them with `tidings cell move`.";

#[derive(Clone, Debug, clap::Args)]
#[command(about = ABOUT.lines().next(), long_about = ABOUT)]
pub(crate) struct Args {
    /// Number of nodes: 1, 3, 5, 7 or 9; defaults to the number in the project file, or 3
    #[arg(short, long, value_name = "N", value_parser = parse_n_nodes)]
    nodes: Option<u16>,
    /// HTTP port of n1 (default 7270); each additional node adds 10; 0 picks free ports
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,
    /// Project file; defaults to the one from the last `up`, or ./tidings.project.toml if it exists
    #[arg(long, value_name = "FILE")]
    project: Option<PathBuf>,
    /// Start this many clusters as cells, each with -n nodes; each additional cell adds 100 to the ports
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=i64::from(CELLS_MAX)))]
    cells: Option<u16>,
    /// Number of cells that own partitions from the start; defaults to all, or 1 if the cluster already exists
    #[arg(long, value_name = "N", requires = "cells", value_parser = clap::value_parser!(u16).range(1..))]
    founders: Option<u16>,
    /// Broker that connects the cells, such as nats://127.0.0.1:4222; defaults to cell.url
    #[arg(long, value_name = "URL", requires = "cells")]
    broker: Option<String>,
    /// Topics to shard by key across the cells, such as orders,payments; defaults to cell.topics
    #[arg(long, value_name = "NAMES", requires = "cells")]
    topics: Option<String>,
    #[command(flatten)]
    cluster: ClusterFlags,
    /// Program that each node runs, built on Node::from_env(); defaults to `tidings serve`
    #[arg(last = true, value_name = "PROGRAM")]
    program: Vec<String>,
}

pub(crate) async fn run(context: &Context, args: Args) -> Result<(), CliError> {
    let output = &context.output;
    let known = Cluster::open_cells(&args.cluster.dir)?;
    let cells = plan_cells(context, &args, &known)?;
    let project = find_project(&args, &args.cluster.dir)?;
    if let Some(project) = &project {
        run_hook(output, project.build.as_ref()).await?;
        for program in project.programs().filter(|program| program.n_instances > 0) {
            program.check_program()?;
        }
    }
    if cells.is_empty() {
        let cluster = Box::pin(start(context, args, project, None)).await?;
        return summarize(context, &cluster).await;
    }
    let is_growing = args.cells.is_some_and(|n_cells| n_cells > count_cells(&known));
    let mut empty = Vec::new();
    for cell in cells {
        output.hint(&format!("cell {} of {}:", cell.number, cell.n_cells));
        let own = args_of_cell(&args, cell.number, is_growing)?;
        let is_new = Cluster::open(&own.cluster.dir)?.is_none();
        // A restored cell has its partitions already.
        if is_new && cell.number > cell.n_founders && LoneNode::find(&own.cluster.dir)?.is_none() {
            empty.push(cell.number);
        }
        if cell.number == 1 && !is_new && known.is_empty() {
            Box::pin(become_first_cell(context, &args.cluster.dir, &cell)).await?;
        } else if cell.number > 1 && is_new && !context.has_config_file {
            create_like_first_cell(output, &args.cluster.dir, &own, &cell)?;
        }
        Box::pin(start(context, own, project.clone(), Some(cell))).await?;
    }
    summarize_cells(context, &args.cluster, &empty).await
}

/// The cells to start; none for a plain cluster. `known` has the cells of earlier starts.
fn plan_cells(
    context: &Context,
    args: &Args,
    known: &[Cluster],
) -> Result<Vec<CellFlags>, CliError> {
    let dir = &args.cluster.dir;
    let first = known.first().and_then(Cluster::cell);
    let n_known = count_cells(known);
    let n_cells = args.cells.unwrap_or(n_known);
    if n_cells < n_known {
        let what = format!("{} has {}", dir.display(), count_noun(n_known.into(), "cell"));
        let help = "--cells can only add cells; leave it out, or see `tidings cell retire --help`";
        return Err(CliError::Usage { what, help });
    }
    let retired: BTreeSet<_> =
        known.iter().filter_map(Cluster::cell).flat_map(|it| it.retired.clone()).collect();
    let exists = |number: &u16| (1..=n_cells).contains(number) && !retired.contains(number);
    if let Some(number) = context.cell.filter(|number| !exists(number)) {
        let what = format!("there is no cell {number} in {}", dir.display());
        return Err(CliError::Usage {
            what,
            help: "--cells sets the number of cells, and --cell names one",
        });
    }
    if n_cells == 0 {
        return Ok(Vec::new());
    }
    let n_founders = count_founders(args, first, n_cells)?;
    let mut cells = Vec::new();
    // The first cell exists before any other, because they get its settings.
    let is_wanted = |number: &u16| first.is_none() || context.cell.is_none_or(|it| it == *number);
    for number in (1..=n_cells).filter(exists).filter(is_wanted) {
        let broker = args.broker.clone().or_else(|| first?.broker.clone());
        let topics = args.topics.clone().or_else(|| first?.topics.clone());
        let cell =
            CellFlags { number, n_cells, n_founders, broker, topics, retired: retired.clone() };
        // Wrong settings must leave no cell behind, because it would fix the number of founders.
        if first.is_none()
            && load_settings(context, Some(&cell))?.config.cell.connection.url.is_empty()
        {
            let what = "cells need a broker".to_owned();
            return Err(CliError::Usage { what, help: "add --broker URL and --topics NAMES" });
        }
        cells.push(cell);
    }
    Ok(cells)
}

/// The highest number that a cell has got.
fn count_cells(known: &[Cluster]) -> u16 {
    known.iter().filter_map(|it| Some(it.cell()?.n_cells)).max().unwrap_or_default()
}

/// The number of founders. A cluster that exists has the events of all partitions, so it is the only founder.
fn count_founders(args: &Args, first: Option<&CellFlags>, n_cells: u16) -> Result<u16, CliError> {
    let dir = &args.cluster.dir;
    let exists = Cluster::open(dir)?.is_some() || LoneNode::find(dir)?.is_some();
    let fixed = first.map(|cell| cell.n_founders).or(exists.then_some(1));
    let n_founders = args.founders.or(fixed).unwrap_or(n_cells);
    if let Some(n_fixed) = fixed.filter(|n_fixed| *n_fixed != n_founders) {
        let what = format!("{} has {}", dir.display(), count_noun(n_fixed.into(), "founder"));
        let help =
            "leave out --founders; `tidings cell move` assigns partitions to additional cells";
        return Err(CliError::Usage { what, help });
    }
    if n_founders > n_cells {
        let what = format!("--founders {n_founders} is more than --cells {n_cells}");
        return Err(CliError::Usage { what, help: "leave out --founders, or start more cells" });
    }
    Ok(n_founders)
}

/// The arguments for one cell. A new cell gets the size and the program of the first cell, and ports after its ports.
fn args_of_cell(args: &Args, number: u16, is_growing: bool) -> Result<Args, CliError> {
    let mut own = args.clone();
    own.cluster.dir = cell_dir(&args.cluster.dir, number);
    if Cluster::open(&own.cluster.dir)?.is_some() {
        // While cells are added, --port is meant for these.
        own.port = own.port.filter(|_| !is_growing);
    } else if let Some(first) = Cluster::open(&args.cluster.dir)? {
        own.port = own.port.or(first.first_port());
        own.nodes = own.nodes.or(Some(first.nodes().len() as u16));
        if args.program.is_empty() {
            own.program = first.program().to_vec();
        }
    }
    let distance = (number - 1) * CELL_PORT_STEP;
    own.port = own.port.map(|port| if port == 0 { 0 } else { port.saturating_add(distance) });
    Ok(own)
}

/// Gives the plain cluster in this directory the settings of cell 1, and restarts its running nodes one after the other.
async fn become_first_cell(
    context: &Context,
    dir: &Path,
    cell: &CellFlags,
) -> Result<(), CliError> {
    let mut cluster = Cluster::open(dir)?.expect("the caller has found it");
    let table = load_settings(context, Some(cell))?.config.cell;
    set_cell(&mut cluster, Some(cell), &table)?;
    let running = cluster.nodes().into_iter().filter(|node| node.process().is_some());
    for (idx, node) in running.collect::<Vec<_>>().into_iter().enumerate() {
        context.output.hint(&format!("restarting {} as a node of cell 1, with its data", node.id));
        let restarted = restart_node(&cluster, node.clone()).await;
        // A program without the client of the broker exits at once, and the other nodes are still as they were.
        if restarted.is_err() && idx == 0 && node.process().is_none() {
            context.output.hint(&format!("{} cannot run as a cell, and starts as before", node.id));
            set_cell(&mut cluster, None, &CellConfig::default())?;
            restart_node(&cluster, node).await?;
        }
        restarted?;
    }
    Ok(())
}

/// Replaces the flags of the cell, and the table `[cell]` in the settings of each node.
fn set_cell(
    cluster: &mut Cluster,
    cell: Option<&CellFlags>,
    table: &CellConfig,
) -> Result<(), CliError> {
    for node in cluster.nodes().into_iter().filter(|node| node.settings_file().exists()) {
        let mut settings = node.config()?;
        settings.cell = table.clone();
        cluster.prepare(&node, &settings)?;
    }
    Ok(cluster.set_cell(cell.cloned())?)
}

/// Creates a cell whose nodes have the settings of the first cell, which is in `dir`.
fn create_like_first_cell(
    output: &Output,
    dir: &Path,
    own: &Args,
    cell: &CellFlags,
) -> Result<(), CliError> {
    let Some(first) = Cluster::open(dir)? else { return Ok(()) };
    let mut settings = first.settings_for_new_node()?;
    settings.cell.number = cell.number;
    let mut cluster = open_or_create(output, own, None)?;
    cluster.set_cell(Some(cell.clone()))?;
    Ok(cluster.nodes().iter().try_for_each(|node| cluster.prepare(node, &settings))?)
}

/// The settings from --config, the variables and the flags of a cell.
fn load_settings(context: &Context, cell: Option<&CellFlags>) -> Result<Loaded, CliError> {
    let mut options = context.node_options(&NodeFlags::default()).for_client();
    for CellSetting { flag, key, value } in cell.into_iter().flat_map(CellFlags::settings) {
        options = options.flag(flag, key, value);
    }
    Ok(load(options)?)
}

/// The settings with which an existing node starts again. A token from the environment replaces the token in its file,
/// where commands and later starts find it. `--token-file` does not count, because it may name a credential.
pub(super) fn next_settings(node: &ClusterNode) -> Result<Config, CliError> {
    let mut settings = node.config()?;
    if let Some(token) = token_from_variable()? {
        settings.http.token = token;
    }
    Ok(settings)
}

async fn start(
    context: &Context,
    args: Args,
    project: Option<Project>,
    cell: Option<CellFlags>,
) -> Result<Cluster, CliError> {
    let output = &context.output;
    let mut cluster = open_or_create(output, &args, project.as_ref().and_then(|it| it.nodes))?;
    if cell.is_some() {
        cluster.set_cell(cell)?;
    }
    let project = project.map(|project| cluster.part_of(project));
    let on_step = &|step: Step<'_>| tell_step(output, step);
    if let Some(project) = &project {
        cluster.set_project(project)?;
        Deployment { cluster: &cluster, project, on_step }.apply_dependencies().await?;
        run_hook(output, project.setup.as_ref()).await?;
    }
    start_nodes(context, &mut cluster, args).await?;
    restart_outdated_nodes(output, &cluster).await?;
    if let Some(project) = &project {
        Deployment { cluster: &cluster, project, on_step }.apply().await?;
    }
    Ok(cluster)
}

async fn run_hook(output: &Output, hook: Option<&Hook>) -> Result<(), CliError> {
    let Some(hook) = hook else { return Ok(()) };
    output.hint(&format!("{}: {}", hook.key, hook.line));
    Ok(hook.run().await?)
}

/// One node restarts after the other, so that a majority keeps working.
async fn restart_outdated_nodes(output: &Output, cluster: &Cluster) -> Result<(), CliError> {
    let token = token_from_variable()?;
    let has_other_token = |node: &ClusterNode| {
        token.as_ref().is_some_and(|new| node.config().is_ok_and(|it| it.http.token != *new))
    };
    for node in cluster.nodes() {
        let reason = if cluster.is_outdated(&node) {
            "its bridges, outboxes, webhooks or shared topics have changed".to_owned()
        } else if has_other_token(&node) {
            format!("{} has a new token", variable("http.token"))
        } else {
            continue;
        };
        output.hint(&format!("restarting {}, because {reason}", node.id));
        restart_node(cluster, node).await?;
    }
    Ok(())
}

/// Stops a node gracefully, starts it again, and waits until it is ready.
pub(super) async fn restart_node(cluster: &Cluster, node: ClusterNode) -> Result<(), CliError> {
    let settings = next_settings(&node)?;
    node::stop(slice::from_ref(&node), drop).await?;
    wait_until_ready(cluster, &mut [cluster.start(node, &settings)?]).await?;
    Ok(())
}

async fn start_nodes(context: &Context, cluster: &mut Cluster, args: Args) -> Result<(), CliError> {
    let output = &context.output;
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
    if !cluster.partitioned().is_empty() {
        output.hint("healing the network partition");
        cluster.partition(&BTreeSet::new())?;
    }
    let has_others = cluster.nodes().iter().any(|node| node.settings_file().exists());
    let mut started = Vec::new();
    for node in stopped {
        let is_new = !node.settings_file().exists();
        let mut settings = match (context.has_config_file, is_new) {
            (false, true) if has_others => cluster.settings_for_new_node()?,
            (false, false) => node.config()?,
            _ => load_settings(context, cluster.cell())?.config,
        };
        if let Some(token) = token_from_variable()? {
            settings.http.token = token;
        }
        started.push(cluster.start(node, &settings)?);
    }
    let duration = wait_until_ready(cluster, &mut started).await?;
    wait_until_voting(cluster).await?;

    output.hint(&match started.len() {
        0 => "all nodes were already running".to_owned(),
        _ => format!("nodes are ready in {:.1} s", duration.as_secs_f64()),
    });
    Ok(())
}

/// The file that --project names, or else the file of the last `up`, or else the default file.
fn find_project(args: &Args, dir: &Path) -> Result<Option<Project>, CliError> {
    let cluster = Cluster::open(dir)?;
    let last = cluster.as_ref().and_then(Cluster::project_file);
    let found = last.into_iter().chain([Path::new(DEFAULT_FILE)]).find(|file| file.exists());
    let Some(file) = args.project.as_deref().or(found) else { return Ok(None) };
    Ok(Some(Project::load(file)?.with_secrets()?))
}

async fn summarize(context: &Context, cluster: &Cluster) -> Result<(), CliError> {
    let output = &context.output;
    let reports = reports(cluster).await?;
    show(output, &reports)?;
    let addresses = cluster.instances_addresses().join(",");
    output.hint(&format!("services connect with TIDINGS_CONNECT={addresses}"));
    let nodes = reports.into_iter().filter(|it| matches!(it.name, ProcessName::Node(_)));
    let urls: Vec<_> = nodes.map(|report| report.url).collect();
    context.output_of_servers(&urls).next(&["tidings topic create NAME", "tidings status"]);
    let tell = |title: &str, commands: &[&str]| {
        let commands: Vec<_> = commands.iter().map(|command| cluster.command(command)).collect();
        output.hint(&format!("{title}: {}", commands.join("     ")));
    };
    tell("nodes", &["tidings ps", "tidings logs n1", "tidings chaos kill n1", "tidings down"]);
    if let Some(instance) = cluster.instances()?.iter().find(|it| !it.is_dependency()) {
        let name = &instance.name.service;
        let commands =
            [format!("logs {name}"), format!("scale {name}=3"), format!("restart {name}")];
        tell(
            "instances",
            &commands.map(|it| format!("tidings {it}")).each_ref().map(String::as_str),
        );
    }
    Ok(())
}

/// `empty` has the numbers of the new cells that own no partition.
async fn summarize_cells(
    context: &Context,
    flags: &ClusterFlags,
    empty: &[u16],
) -> Result<(), CliError> {
    let output = &context.output;
    let mut cells = flags.open_all(context)?;
    cells.retain(|it| it.cell().is_some_and(|cell| !cell.retired.contains(&cell.number)));
    let mut lines = Vec::new();
    for cell in &cells {
        let number = cell.cell().expect("it is a cell").number;
        lines.extend(in_cell(cell, reports(cell).await?));
        let addresses = cell.instances_addresses().join(",");
        output.hint(&format!("services of cell {number} connect with TIDINGS_CONNECT={addresses}"));
    }
    show_by_cell(output, &lines)?;
    let first = cells.first().expect("a cell was started");
    // Client commands have no --dir.
    let ask = |cell: &Cluster, command: &str| {
        if flags.dir == Path::new(DEFAULT_DIR) {
            cell.command(command)
        } else {
            format!("{command} --server {}", cell.servers())
        }
    };
    let &CellFlags { n_cells, n_founders, .. } = first.cell().expect("it is a cell");
    let share = first.settings_for_new_node()?.cell.partitions / n_cells;
    let mut founders = Cluster::open_cells(&flags.dir)?;
    founders.retain(|it| {
        it.cell()
            .is_some_and(|cell| cell.number <= n_founders && !cell.retired.contains(&cell.number))
    });
    for number in empty {
        let words =
            format!("tidings cell move --to {number} --count {}", share.div_ceil(n_founders));
        let moves: Vec<_> = founders.iter().map(|it| ask(it, &words)).collect();
        output.hint(&format!("cell {number} has no partitions yet: {}", moves.join("     ")));
    }
    let [ps, down, grow] = ["tidings ps", "tidings down", "tidings up --cells 2"]
        .map(|it| command_for_all(&flags.dir, it));
    let second = if n_cells == 1 { grow } else { first.command("tidings chaos kill n1") };
    output.next_here(&[&ask(first, "tidings cell ls"), &second, &ps, &down]);
    Ok(())
}

/// Opens the cluster in the directory, or creates it. `n_declared` is the number of nodes in the project file.
fn open_or_create(
    output: &Output,
    args: &Args,
    n_declared: Option<u16>,
) -> Result<Cluster, CliError> {
    let dir = &args.cluster.dir;
    let n_wanted = args.nodes.or(n_declared);
    let Some(mut cluster) = Cluster::open(dir)? else {
        return create(output, args, n_wanted.unwrap_or(NODES_DEFAULT));
    };
    let n_wanted = n_wanted.map_or(0, usize::from);
    if (1..cluster.nodes().len()).contains(&n_wanted) {
        let n_nodes = count_noun(cluster.nodes().len() as u64, "node");
        let what = format!("the cluster in {} has {n_nodes}", dir.display());
        let help = "remove some with `tidings node remove`, or leave out -n";
        if args.nodes.is_some() {
            return Err(CliError::Usage { what, help });
        }
        output.hint(&format!(
            "{what}, more than the project asks for; `tidings node remove` removes some"
        ));
    }
    while cluster.nodes().len() < n_wanted {
        // The other nodes add it when it starts.
        cluster.add_node(None)?;
    }
    let nodes = cluster.nodes();
    if let Some(port) = args.port {
        if nodes.iter().any(|node| node.process().is_some()) {
            let what = "ports cannot change while nodes are running".to_owned();
            return Err(CliError::Usage { what, help: "stop them with `tidings down`" });
        }
        cluster.set_ports(&ports::choose(port, nodes.len() as u16)?)?;
    }
    Ok(cluster)
}

/// A new cluster. If there is data of a lone node, that node is the first, and the other nodes join
/// it.
fn create(output: &Output, args: &Args, n_nodes: u16) -> Result<Cluster, CliError> {
    let dir = &args.cluster.dir;
    let port = args.port.unwrap_or(HTTP_PORT_DEFAULT);
    let ports = ports::choose(port, n_nodes)?;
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

/// Checks that the disk has capacity for the new nodes. Three nodes on one disk need its space three times.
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
    let free = stat.f_bavail.saturating_mul(stat.f_frsize);
    let needed = n_new * DISK_FREE_BYTES_MIN;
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
