//! Settings of nodes that run only as long as a command, such as a benchmark.

use std::collections::BTreeMap;
use std::path::Path;

use tidings_config::config::ClusterConfig;
use tidings_config::key::{find, variable};
use tidings_link::certs;
use tidings_types::id::NodeId;

use crate::error::CliError;
use crate::launcher::ports;

/// The HTTP port of each node, and how it finds the other nodes. Makes certificates in this
/// directory, and chooses free ports. A single node is a lone node. The first nodes start together,
/// and the other nodes join them later.
pub(crate) fn nodes(
    dir: &Path,
    (n_first, n_later): (u16, u16),
) -> Result<BTreeMap<NodeId, (u16, ClusterConfig)>, CliError> {
    let n_nodes = n_first + n_later;
    if n_nodes == 1 {
        return lone_nodes(1);
    }
    let ids = (1..=n_nodes).map(|id| NodeId::new(id.into()));
    let http_ports: BTreeMap<_, _> = ids.zip(ports::choose(0, n_nodes)?).collect();
    let authority = dir.join("certs");
    certs::create_authority(&authority, None)?;
    let address = |(node, port): (&NodeId, &u16)| (*node, format!("127.0.0.1:{}", port + 1));
    let addresses: BTreeMap<_, _> = http_ports.iter().map(address).collect();
    let is_first = |node: &NodeId| node.get() <= n_first.into();
    let mut configs = BTreeMap::new();
    for (node, port) in http_ports {
        let certs = authority.join(node.to_string());
        certs::issue(&authority, node, &certs)?;
        let address = addresses.get(&node).cloned().unwrap_or_default();
        let nodes = ports::known_addresses(&addresses, node, !is_first(&node), is_first);
        configs.insert(node, (port, ClusterConfig { nodes, address, certs }));
    }
    Ok(configs)
}

/// The HTTP ports of nodes that do not know each other.
pub(crate) fn lone_nodes(n: u16) -> Result<BTreeMap<NodeId, (u16, ClusterConfig)>, CliError> {
    let ids = (1..=n).map(|id| NodeId::new(id.into()));
    let alone = |(node, port)| (node, (port, ClusterConfig::default()));
    Ok(ids.zip(ports::choose(0, n)?).map(alone).collect())
}

/// The variables that set these settings.
pub(crate) fn variables<const N: usize>(settings: [(&str, String); N]) -> Vec<(String, String)> {
    let setting = |(key, value)| (variable(find(key).expect("it is a setting").name), value);
    settings.map(setting).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nodes that were replaced cannot help another node to join.
    #[test]
    fn later_nodes_know_all_others() {
        let dir = tempfile::tempdir().unwrap();
        let nodes = nodes(dir.path(), (3, 2)).unwrap();
        let known = nodes.values().map(|(_, cluster)| cluster.nodes.keys().map(|id| id.get()));
        let known: Vec<Vec<u32>> = known.map(Iterator::collect).collect();
        let first = vec![1, 2, 3];
        assert_eq!(
            known,
            [first.clone(), first.clone(), first, vec![1, 2, 3, 5], vec![1, 2, 3, 4]]
        );
    }
}
