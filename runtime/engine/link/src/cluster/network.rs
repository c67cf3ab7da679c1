//! The state that all links of a node share.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::rand;
use tidings_types::id::NodeId;
use tokio::runtime::Handle;

use crate::cluster::credentials::Credentials;
use crate::cluster::hello::{Hello, Identity};
use crate::cluster::partition::partitioned_nodes;
use crate::cluster::peer::Report;
use crate::cluster::peers::{Addresses, Peers};
use crate::cluster::session::Sessions;

pub(crate) struct Network {
    pub(crate) own: Identity,
    pub(crate) peers: Arc<Peers>,
    /// These addresses are dialled instead of the addresses of the peers.
    pub(crate) proxies: Addresses,
    pub(crate) partition_file: Option<PathBuf>,
    /// Number of this node's PubSub actor within the process.
    pub(crate) actor: u64,
    pub(crate) actor_runtime: Handle,
    pub(crate) credentials: Arc<Credentials>,
    pub(crate) sessions: Sessions,
    pub(crate) report: Report,
    pub(crate) connect_timeout: Duration,
    pub(crate) silent_max: Duration,
}

impl Network {
    /// Whether a chaos test has cut the link to this peer.
    pub(crate) fn is_partitioned_from(&self, peer: NodeId) -> bool {
        let Some(file) = &self.partition_file else { return false };
        let side = partitioned_nodes(file);
        side.contains(&self.own.node) != side.contains(&peer)
    }

    /// The hello of one connection, with a token of its own.
    pub(crate) fn hello(&self) -> Hello {
        let addresses = self.peers.addresses();
        Hello { identity: self.own.clone(), token: random(), actor: self.actor, addresses }
    }
}

/// A number that nobody can guess.
pub(crate) fn random() -> u64 {
    let mut bytes = [0; 8];
    rand::fill(&mut bytes).expect("the system has random numbers");
    u64::from_le_bytes(bytes)
}
