//! Ports, certificates and directories of nodes that run only as long as a command or a test.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use tidings_config::config::ClusterConfig;
use tidings_config::nodes::show_nodes;
use tidings_link::cluster::certs;
use tidings_types::id::NodeId;

use crate::cell::cell_dir;
use crate::error::LaunchError;
use crate::files::make_private_dir;
use crate::ports;
use crate::process::NodeCommand;

/// The settings in which a node differs from the other nodes.
#[derive(Clone, Debug)]
pub struct TemporaryNode {
    pub id: NodeId,
    /// The HTTP port on 127.0.0.1. The next two ports are for the other nodes and for instances.
    pub port: u16,
    /// The data directory, which the node creates.
    pub data: PathBuf,
    pub cluster: ClusterConfig,
}

impl TemporaryNode {
    /// Passes these settings to a program that is built on `Node::from_env()`.
    pub fn configure(&self, command: NodeCommand) -> NodeCommand {
        command
            .setting("node.id", self.id)
            .setting("node.data_dir", self.data.display())
            .setting("http.port", self.port)
            .setting("cluster.nodes", show_nodes(&self.cluster.nodes))
            .setting("cluster.address", &self.cluster.address)
            .setting("cluster.certs", self.cluster.certs.display())
    }

    /// The address that is reserved for the setting `instances.listen`, which
    /// [`configure`](Self::configure) leaves to the caller.
    pub fn instances_address(&self) -> SocketAddr {
        ports::instances_address(self.port)
    }
}

/// The nodes of a cluster, from `n1` on, with free ports. Their certificates are made in `dir/certs`,
/// and their data is in `dir/n1` and so on. `n_first` nodes start together, and `n_later` nodes join
/// them later. A single node is a lone node.
pub fn cluster(dir: &Path, n_first: u16, n_later: u16) -> Result<Vec<TemporaryNode>, LaunchError> {
    connect(dir, lone_nodes(dir, n_first + n_later)?, n_first)
}

/// Several clusters of `n_nodes` nodes, in `dir`, `dir/cell-2` and so on. No two nodes have the same port.
pub fn cells(
    dir: &Path,
    n_cells: u16,
    n_nodes: u16,
) -> Result<Vec<Vec<TemporaryNode>>, LaunchError> {
    let ports = ports::choose(0, n_cells * n_nodes)?;
    let cell = |(number, ports): (u16, &[u16])| {
        let dir = cell_dir(dir, number);
        make_private_dir(&dir)?;
        connect(&dir, with_ports(&dir, ports), n_nodes)
    };
    (1..).zip(ports.chunks(n_nodes.into())).map(cell).collect()
}

fn connect(
    dir: &Path,
    mut nodes: Vec<TemporaryNode>,
    n_first: u16,
) -> Result<Vec<TemporaryNode>, LaunchError> {
    if nodes.len() == 1 {
        return Ok(nodes);
    }
    let authority = dir.join("certs");
    certs::create_authority(&authority, None)?;
    let addresses: BTreeMap<_, _> =
        nodes.iter().map(|node| (node.id, ports::link_address(node.port))).collect();
    let is_first = |node: &NodeId| node.get() <= n_first.into();
    for node in &mut nodes {
        let certs = authority.join(node.id.to_string());
        certs::issue(&authority, node.id, &certs)?;
        let nodes = ports::known_addresses(&addresses, node.id, !is_first(&node.id), is_first);
        let address = ports::link_address(node.port);
        node.cluster.nodes = nodes;
        node.cluster.address = address;
        node.cluster.certs = certs;
    }
    Ok(nodes)
}

/// As [`cluster`], for nodes that do not know each other.
pub fn lone_nodes(dir: &Path, n_nodes: u16) -> Result<Vec<TemporaryNode>, LaunchError> {
    Ok(with_ports(dir, &ports::choose(0, n_nodes)?))
}

fn with_ports(dir: &Path, ports: &[u16]) -> Vec<TemporaryNode> {
    let node = |(id, port): (NodeId, u16)| {
        let data = dir.join(id.to_string());
        TemporaryNode { id, port, data, cluster: ClusterConfig::default() }
    };
    (1..).map(NodeId::new).zip(ports.iter().copied()).map(node).collect()
}

/// The node `n1` alone, with a free port and with its data in `dir/n1`.
pub fn lone_node(dir: &Path) -> Result<TemporaryNode, LaunchError> {
    Ok(lone_nodes(dir, 1)?.pop().expect("one node was asked for"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nodes that were replaced cannot help another node to join.
    #[test]
    fn later_nodes_know_all_others() {
        let dir = tempfile::tempdir().unwrap();
        let nodes = cluster(dir.path(), 3, 2).unwrap();
        let known = nodes.iter().map(|node| node.cluster.nodes.keys().map(|id| id.get()));
        let known: Vec<Vec<u32>> = known.map(Iterator::collect).collect();
        let first = vec![1, 2, 3];
        assert_eq!(
            known,
            [first.clone(), first.clone(), first, vec![1, 2, 3, 5], vec![1, 2, 3, 4]]
        );
    }
}
