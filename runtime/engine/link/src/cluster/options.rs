//! The options that a node needs to connect to other nodes, and the errors that stop its start.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use tidings_types::id::{ClusterId, Incarnation, NodeId};
use tidings_types::version::ClusterVersion;

use crate::cluster::certs::CertsError;

#[derive(Clone, Debug)]
pub struct LinkOptions {
    /// The name in this node's certificate.
    pub node: NodeId,
    /// The incarnation of this process. If two processes claim to be the same node, peers accept the process that
    /// started later.
    pub incarnation: Incarnation,
    /// The cluster of this node. Nodes of other clusters are refused.
    pub cluster: ClusterId,
    /// Whether this node runs with relaxed timeouts. All nodes must agree, or leases would be wrong.
    pub is_relaxed: bool,
    /// The highest cluster version to which this node agrees.
    pub version_max: ClusterVersion,
    /// Where this node listens, as other nodes reach it: `host:port`.
    pub address: String,
    /// Addresses of other nodes. One address is enough, because that node knows the other
    /// addresses.
    pub peers: BTreeMap<NodeId, String>,
    /// The addresses at which this node dials other nodes, whichever addresses they announce.
    pub proxies: BTreeMap<NodeId, String>,
    /// The file through which chaos tests cut links between nodes.
    pub partition_file: Option<PathBuf>,
    /// File that keeps the addresses that other nodes have announced.
    pub peers_file: Option<PathBuf>,
    /// Directory with `ca.crt`, `tls.crt` and `tls.key`.
    pub certs: PathBuf,
}

/// Why a node cannot connect to other nodes at all.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    #[error("cannot listen on {address}: {problem}")]
    Listen { address: String, problem: io::Error },
    #[error(transparent)]
    Certs(#[from] CertsError),
    #[error("this process already runs a cluster node; start each node in its own process")]
    AlreadyLinked,
    #[error("{0} actors accept remote messages; expected exactly one, the PubSub actor")]
    RemotableActors(usize),
    #[error("cannot start the sessions between nodes: {0}")]
    Sessions(io::Error),
}
