//! Shared by the commands for clusters of `tidings up`: which cluster, and which of its nodes.

use std::path::PathBuf;

use tidings_client::launcher::cluster::{Cluster, DEFAULT_DIR, command_for};
use tidings_client::launcher::node::ClusterNode;
use tidings_client::launcher::readiness::NodeReport;
use tidings_command::error::CliError;
use tidings_command::output::Output;
use tidings_types::id::NodeId;

#[derive(Debug, clap::Args)]
pub(crate) struct ClusterFlags {
    /// Directory of the cluster
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DIR)]
    pub(super) dir: PathBuf,
}

/// One or more nodes of a cluster.
#[derive(Debug, clap::Args)]
pub(crate) struct NodeNames {
    /// Name of a node, such as n1
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<NodeId>,
    #[command(flatten)]
    pub(super) cluster: ClusterFlags,
}

impl ClusterFlags {
    pub(super) fn open(&self) -> Result<Cluster, CliError> {
        Cluster::open(&self.dir)?.ok_or_else(|| CliError::Node {
            exit: 1,
            code: "T0613",
            what: format!("there is no cluster in {}", self.dir.display()),
            help: format!("start one with `{}`", command_for(&self.dir, "tidings up -n 3")),
        })
    }
}

impl NodeNames {
    pub(super) fn open(&self) -> Result<(Cluster, Vec<ClusterNode>), CliError> {
        let cluster = self.cluster.open()?;
        let nodes = self.nodes.iter().map(|id| find(&cluster, *id)).collect::<Result<_, _>>()?;
        Ok((cluster, nodes))
    }
}

/// The node with this id.
pub(super) fn find(cluster: &Cluster, id: NodeId) -> Result<ClusterNode, CliError> {
    let found = cluster.nodes().into_iter().find(|node| node.id == id);
    found.ok_or_else(|| CliError::Usage {
        what: format!("the cluster has no node {id}"),
        help: "`tidings ps` lists its nodes",
    })
}

/// Prints the state of each node of a cluster.
pub(super) fn show(output: &Output, reports: &[NodeReport]) -> Result<(), CliError> {
    output.list(reports, &["NODE", "PID", "URL", "ROLE", "STATE"], |report| {
        let reason = report.reason.as_ref().map(|reason| format!(": {reason}"));
        let dash = || "-".to_owned();
        vec![
            report.node.clone(),
            report.pid.map_or_else(dash, |pid| pid.to_string()),
            report.url.clone(),
            report.role.clone().unwrap_or_else(dash),
            format!("{}{}", report.state, reason.unwrap_or_default()),
        ]
    })
}
