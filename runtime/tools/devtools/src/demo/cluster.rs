//! `tidings demo --nodes 3`: the same services on a cluster, whose nodes are killed in turn.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use tidings::signals::ShutdownSignal;
use tidings_client::NodeClient;
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::Output;
use tidings_config::config::{Config, HTTP_PORT_DEFAULT};
use tidings_launcher::cluster::Cluster;
use tidings_launcher::ports;
use tidings_launcher::readiness::wait_until_ready;

use crate::demo::report::{DemoCounts, Place};
use crate::demo::traffic::Traffic;
use crate::demo::{Args, explain_path, finish, open_browser, show};

/// The directory of the demo's cluster, which differs from the directory of `tidings up`.
const DIR: &str = ".tidings/demo-cluster";
/// The program of each node: this demo, without traffic of its own.
const PROGRAM: [&str; 5] = ["tidings", "demo", "--rate", "0", "--quiet"];
/// How long a killed node stays down.
const DOWN_MAX: Duration = Duration::from_secs(2);

pub(super) async fn run(context: &Context, args: Args, config: Config) -> Result<(), CliError> {
    let mut signal = ShutdownSignal::listen(config.node.drain_timeout)?;
    let dir = args.flags.data.clone().unwrap_or_else(|| PathBuf::from(DIR));
    let cluster = open_or_create(&dir, &args)?;
    let result = start_and_run(context, &args, &cluster, &config, &mut signal).await;
    cluster.stop(drop).await?;
    let wipe = cluster.command("tidings down --wipe");
    context.output.next_here(&["tidings demo --nodes 3", &wipe]);
    result
}

fn open_or_create(dir: &Path, args: &Args) -> Result<Cluster, CliError> {
    let ports = ports::choose(args.flags.port.unwrap_or(HTTP_PORT_DEFAULT), args.nodes)?;
    let mut cluster = match Cluster::open(dir)? {
        Some(cluster) if cluster.nodes().len() == usize::from(args.nodes) => cluster,
        Some(cluster) => {
            let what = format!("the demo in {} has {} nodes", dir.display(), cluster.nodes().len());
            let help = "remove that directory, or choose another one with --data";
            return Err(CliError::Usage { what, help });
        }
        None => Cluster::create(dir, &ports, None)?,
    };
    cluster.set_ports(&ports)?;
    cluster.set_program(PROGRAM.map(str::to_owned).to_vec())?;
    Ok(cluster)
}

async fn start_and_run(
    context: &Context,
    args: &Args,
    cluster: &Cluster,
    config: &Config,
    signal: &mut ShutdownSignal,
) -> Result<(), CliError> {
    let mut started = Vec::new();
    for node in cluster.nodes() {
        started.push(cluster.start(node, config)?);
    }
    let ready = wait_until_ready(cluster, &mut started).await?;
    let configs =
        cluster.nodes().iter().map(|node| node.config()).collect::<Result<Vec<_>, _>>()?;
    let place = Place::new(&configs);
    let mut client_config = config.clone();
    client_config.client.server = place.urls.join(",");
    let client = NodeClient::new(&client_config);
    let output = &context.output_of_servers(&place.urls);
    welcome(output, cluster, &place, ready, args.rate);
    if args.open {
        open_browser(output, place.urls.first().map_or("", String::as_str));
    }

    let before = DemoCounts::look(&place).await?;
    let traffic = Traffic::start(&client, args.rate);
    let deadline = args.wall.map(|wall| Instant::now() + wall);
    let kills = kill_in_turn(output, cluster, args.kill_every);
    let was_ended = tokio::select! {
        was_ended = show(output, &client, &traffic, deadline, signal) => was_ended,
        Err(error) = kills => return Err(error),
    };
    // A node may be down at this moment.
    let mut stopped = Vec::new();
    for node in cluster.nodes().into_iter().filter(|node| node.process().is_none()) {
        stopped.push(cluster.start(node, config)?);
    }
    wait_until_ready(cluster, &mut stopped).await?;
    let counts = traffic.stop(&client).await?;
    finish(output, &place, &before, counts, was_ended).await
}

fn welcome(output: &Output, cluster: &Cluster, place: &Place, ready: Duration, rate: u64) {
    let url = place.urls.first().map_or("", String::as_str);
    output.hint(&format!(
        "{url}   open it in a browser to see what happens\n  \
           {} nodes, each with the services users, notifications and analytics: {}\n  \
           sign-ups   curl {url}/users -H 'content-type: application/json' \\\n             \
             -d '{{\"email\":\"ada@example.org\",\"name\":\"Ada\"}}'\n  \
           {rate} a second come by themselves, to any node\n\
         ready in {} ms.",
        place.urls.len(),
        place.urls.join(" "),
        ready.as_millis(),
    ));
    explain_path(output);
    output.next(&["tidings demo break notifications", "tidings tail users"]);
    output.next_here(&[&cluster.command("tidings ps"), &cluster.command("tidings chaos kill n1")]);
}

/// Kills one node after the other, each for a moment. Returns only with an error.
async fn kill_in_turn(
    output: &Output,
    cluster: &Cluster,
    interval: Duration,
) -> Result<(), CliError> {
    if interval.is_zero() {
        std::future::pending::<()>().await;
    }
    for node in cluster.nodes().iter().cycle() {
        tokio::time::sleep(interval - DOWN_MAX.min(interval / 2)).await;
        node.daemon().kill().await?;
        output.hint(&format!("  killed {}; the others continue", node.id));
        tokio::time::sleep(DOWN_MAX.min(interval / 2)).await;
        cluster.start(node.clone(), &node.config()?)?;
        output.hint(&format!("  started {}; it catches up", node.id));
    }
    Ok(())
}
