//! The node under test is in this process, and each other node of its cluster has its own process.

use std::convert::identity;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tidings::Node;
use tidings::api::ServiceInfo;
use tidings::node::Running;
use tidings_admin::NodeInternals;
use tidings_command::context::parse_n_nodes;
use tidings_command::context::{Context, NodeFlags};
use tidings_command::error::CliError;
use tidings_command::process;
use tidings_config::config::Config;
use tidings_config::load;
use tidings_launcher::process::{NodeCommand, NodeProcess};
use tidings_launcher::temporary::{self, TemporaryNode};
use tokio::time::{sleep, timeout};

use crate::bench::commits::failed;
use crate::bench::counter::add_services;
use crate::bench::sink::{Handlers, LOG_LEVEL, SharedTally, Tally};
use crate::bench::{Setup, member};

const WARM_UP: Duration = Duration::from_millis(300);
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
const JOIN_POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, clap::Args)]
pub(super) struct BenchLocation {
    /// Data directory, kept after the run; defaults to a temporary one
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Number of nodes: 1, 3, 5, 7 or 9
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = parse_n_nodes)]
    nodes: u16,
}

/// A node and its directory.
pub(super) struct BenchNode {
    pub(super) running: Running,
    n_nodes: u16,
    /// Whether the other nodes run the services, too.
    are_others_members: bool,
    /// The other nodes, with their data directories. They are killed when they are dropped.
    others: Vec<(NodeProcess, PathBuf)>,
    tally: SharedTally,
    dir: Dir,
}

impl BenchNode {
    /// Starts the nodes. Slow handlers run on all of them, and other handlers only in this process.
    pub(super) async fn start(
        context: &Context,
        args: BenchLocation,
        handlers: Option<&Handlers>,
    ) -> Result<Self, CliError> {
        Self::start_with(context, args, handlers, identity).await
    }

    /// As [`start`](Self::start), with further services in this process.
    pub(super) async fn start_with(
        context: &Context,
        args: BenchLocation,
        handlers: Option<&Handlers>,
        add_own_services: impl FnOnce(Node) -> Node,
    ) -> Result<Self, CliError> {
        let loaded = load(context.node_options(&NodeFlags::default()).never_instance())?;
        process::start_logging(&loaded, LOG_LEVEL)?;
        let dir = Dir::new(args.data);
        let n_nodes = args.nodes;
        let mut config: Config = loaded.config;
        config.node.data_dir = dir.path().to_owned();
        config.http.port = 0;
        config.clear_bridge_tables();
        let of_others = handlers.filter(|handlers| handlers.is_slow());
        let mut others = Vec::new();
        if n_nodes > 1 {
            for node in temporary::cluster(dir.path(), n_nodes, 0)? {
                if node.id == config.node.id {
                    config.cluster = node.cluster;
                    config.node.data_dir = node.data;
                } else {
                    others.push((start_other(&node, of_others)?, node.data));
                }
            }
        }
        let mut node = add_own_services(Node::with(config));
        let tally = SharedTally::default();
        if let Some(handlers) = handlers {
            node = add_services(node, handlers, &tally);
        }
        let (running, _) = process::start(node).await?;
        let are_others_members = of_others.is_some();
        let started = Self { running, n_nodes, are_others_members, others, tally, dir };
        if let Some(handlers) = handlers {
            let joined = timeout(JOIN_TIMEOUT, started.wait_for_members(handlers)).await;
            joined.map_err(|_| {
                failed(format!("not all workers are running after {JOIN_TIMEOUT:?}"))
            })?;
        }
        // Links and leases are new. A benchmark measures a node that has run for a while.
        sleep(WARM_UP).await;
        Ok(started)
    }

    /// Number of nodes that run the services.
    pub(super) fn n_members(&self) -> u64 {
        if self.are_others_members { self.n_nodes.into() } else { 1 }
    }

    async fn wait_for_members(&self, handlers: &Handlers) {
        let is_complete = |group: ServiceInfo| {
            let n_running: u64 = group.workers_by_node.iter().map(|it| u64::from(it.running)).sum();
            group.members.len() as u64 == self.n_members()
                && n_running == self.n_members() * handlers.workers
        };
        for name in handlers.group_names() {
            while !self.running.admin().groups().get(&name).await.is_ok_and(is_complete) {
                sleep(JOIN_POLL_INTERVAL).await;
            }
        }
    }

    /// The description of this node in the results.
    pub(super) fn setup(&self, size: usize, groups: usize) -> Setup {
        let durable = match (self.n_nodes, self.running.handle().is_leader()) {
            (1, _) => "fdatasync before each ack, 1 of 1 replicas; node and client are one process",
            (_, true) => {
                "fdatasync on a majority before each ack; client and leader are one process"
            }
            (_, false) => {
                "fdatasync on a majority before each ack; client and a follower are one process"
            }
        };
        Setup { size, groups, nodes: self.n_nodes, durable }
    }

    /// Stops the nodes. Returns the measurements of their handlers.
    pub(super) async fn stop(self) -> Result<Tally, CliError> {
        self.running.stop().await;
        let mut tally = self.tally.take();
        for (mut process, data_dir) in self.others {
            if self.are_others_members {
                process.stop(member::EXIT_TIMEOUT).await?;
                tally.add(&member::take_tally(&data_dir)?);
            }
        }
        drop(self.dir);
        Ok(tally)
    }
}

/// Starts a node, with services if there are handlers. Ctrl-C reaches it, too.
fn start_other(node: &TemporaryNode, handlers: Option<&Handlers>) -> Result<NodeProcess, CliError> {
    let arguments: Vec<_> = match handlers {
        Some(handlers) => {
            ["bench", "member"].map(str::to_owned).into_iter().chain(handlers.flags()).collect()
        }
        None => ["serve", "--quiet", "--log-level", "warn"].map(str::to_owned).into(),
    };
    let tidings = std::env::current_exe()?;
    let command = NodeCommand::new(&tidings, arguments, node.data.with_extension("log"));
    Ok(node.configure(command.attached(&tidings)).start()?)
}

/// A directory that is removed on drop, unless the user named it.
enum Dir {
    Named(PathBuf),
    Fresh(PathBuf),
}

impl Dir {
    fn new(named: Option<PathBuf>) -> Self {
        let fresh = || format!(".tidings/bench-{}", std::process::id()).into();
        named.map_or_else(|| Self::Fresh(fresh()), Self::Named)
    }

    fn path(&self) -> &Path {
        match self {
            Self::Named(path) | Self::Fresh(path) => path,
        }
    }
}

impl Drop for Dir {
    fn drop(&mut self) {
        if let Self::Fresh(path) = self {
            // A directory that cannot be removed stays under .tidings, where users expect data.
            let _ = fs::remove_dir_all(path);
        }
    }
}
