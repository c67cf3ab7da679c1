//! The demo on a cluster, whose leader is killed again and again.

use std::collections::BTreeSet;
use std::future::pending;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tidings::signals::ShutdownSignal;
use tidings_client::NodeClient;
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_config::config::{Config, HTTP_PORT_DEFAULT};
use tidings_launcher::cluster::{Cluster, DEMO_DIR};
use tidings_launcher::node::{ClusterNode, StartedNode};
use tidings_launcher::ports;
use tidings_launcher::readiness::{find_leader, wait_until_noticed, wait_until_ready};
use tokio::time::{MissedTickBehavior, sleep};

use crate::demo::report::{DemoReport, Results};
use crate::demo::story::fix_all;
use crate::demo::traffic::Traffic;
use crate::demo::{Args, Timeline, show_progress, welcome};
use crate::interruption;

/// The program of each node: this demo, without traffic of its own.
const PROGRAM: [&str; 7] = ["tidings", "demo", "--nodes", "1", "--rate", "0", "--quiet"];
/// How long a killed node stays down.
const DOWN_MAX: Duration = Duration::from_secs(3);

/// The demo's node processes. They die with the demo, however it ends.
struct Nodes {
    cluster: Cluster,
    config: Config,
    started: Vec<StartedNode>,
    /// The node that is being killed.
    victim: Option<ClusterNode>,
    n_kills: u64,
}

pub(super) async fn run(context: &Context, args: Args, config: Config) -> Result<(), CliError> {
    let dir = args.flags.data.clone().unwrap_or_else(|| PathBuf::from(DEMO_DIR));
    // The nodes are named one by one, because the browser that `--open` has started is a descendant too.
    let own_nodes = Arc::<OnceLock<Vec<ClusterNode>>>::default();
    let to_kill = Arc::clone(&own_nodes);
    let mut signal = interruption::listen(&context.output, Duration::MAX, move || {
        for node in to_kill.get().into_iter().flatten() {
            // The process exits next, so it can do nothing about a failure.
            let _ = node.daemon().signal(Signal::KILL);
        }
    })?;
    let cluster = open_or_create(&dir, &args)?;
    own_nodes.get_or_init(|| cluster.nodes());
    fix_all(&cluster)?;
    let mut nodes = Nodes { cluster, config, started: Vec::new(), victim: None, n_kills: 0 };
    context.output.hint(&format!("starting {} nodes", args.nodes));
    let report = run_and_check(context, &args, &mut nodes, &mut signal).await;
    nodes.cluster.stop(drop).await?;
    nodes.reap();
    args.conclude(report, &context.output, &signal)
}

fn open_or_create(dir: &Path, args: &Args) -> Result<Cluster, CliError> {
    let existing = Cluster::open(dir)?;
    if existing.iter().flat_map(Cluster::nodes).any(|node| node.process().is_some()) {
        let what = format!("a demo is already running in {}", dir.display());
        return Err(CliError::Usage { what, help: "stop it with Ctrl-C or `tidings down`" });
    }
    let ports = ports::choose(args.flags.port.unwrap_or(HTTP_PORT_DEFAULT), args.nodes)?;
    let mut cluster = match existing {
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

async fn run_and_check(
    context: &Context,
    args: &Args,
    nodes: &mut Nodes,
    signal: &mut ShutdownSignal,
) -> Result<DemoReport, CliError> {
    nodes.recover().await?;
    let mut client_config = nodes.config.clone();
    client_config.client.server = nodes.cluster.servers();
    let client = NodeClient::new(&client_config);
    let output = &context.output_of_servers(&[client.url().to_owned()]);
    welcome(output, args, client.url());

    let timeline = Timeline { output, began: Instant::now() };
    let traffic = Traffic::start(&client, args.rate);
    tokio::select! {
        () = show_progress(&timeline, args, &client, &traffic, signal) => {}
        Err(error) = nodes.keep_killing(&timeline, args.kill_interval()) => return Err(error),
    }
    let sign_ups = traffic.stop().await;
    // The demo may have ended in the middle of a kill.
    if let Some(victim) = nodes.victim.take() {
        victim.daemon().kill().await?;
    }
    nodes.recover().await?;
    fix_all(&nodes.cluster)?;
    let configs: Result<Vec<_>, _> =
        nodes.cluster.nodes().iter().map(|node| node.config()).collect();
    Results::new(&configs?).check(&sign_ups, nodes.n_kills).await
}

impl Nodes {
    /// Ends every fault, including the user's own, and waits until all nodes are ready.
    async fn recover(&mut self) -> Result<(), CliError> {
        self.reap();
        self.cluster.partition(&BTreeSet::new())?;
        for node in self.cluster.nodes() {
            if node.daemon().signal(Signal::CONT)?.is_none() {
                self.started.push(self.cluster.start_attached(node, &self.config)?);
            }
        }
        wait_until_ready(&self.cluster, &mut self.started).await?;
        wait_until_noticed(&self.cluster, &self.started).await;
        Ok(())
    }

    /// Forgets the processes that have exited.
    fn reap(&mut self) {
        self.started.retain_mut(|started| matches!(started.launch.ended(), Ok(None)));
    }

    /// Kills the leader at each interval, but only once the previous victim is back. Returns only with an error.
    async fn keep_killing(
        &mut self,
        timeline: &Timeline<'_>,
        interval: Option<Duration>,
    ) -> Result<(), CliError> {
        let Some(interval) = interval else { return pending().await };
        let mut kills = tokio::time::interval_at((timeline.began + interval / 2).into(), interval);
        kills.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            kills.tick().await;
            let Some(victim) = find_leader(&self.cluster).await else {
                timeline.say("no leader answers, so this kill is skipped");
                self.recover().await?;
                continue;
            };
            self.n_kills += 1;
            timeline.say(&format!("KILL {}, the leader", victim.id));
            self.victim.insert(victim.clone()).daemon().kill().await?;
            self.victim = None;
            let downtime = sleep(DOWN_MAX.min(interval / 2));
            if let Some(leader) = find_leader(&self.cluster).await {
                timeline.say(&format!("{} took over", leader.id));
            }
            downtime.await;
            self.recover().await?;
            timeline.say(&format!("{} restarted and rejoined", victim.id));
        }
    }
}
