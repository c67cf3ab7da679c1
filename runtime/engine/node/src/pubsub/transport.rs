//! Sends each message of a node over the right kind of link.

use std::sync::Arc;

use tidings_actors::messages::transport::Transport;
use tidings_core::Leader;
use tidings_link::Body;
use tidings_link::cluster::Carrier;
use tidings_types::id::NodeId;
use tidings_types::version::ClusterVersion;

use crate::instances::Instances;

/// The links of a node to other nodes, and to instances.
pub(crate) struct NodeTransport {
    /// The links to other nodes; `None` on a lone node.
    pub(crate) carrier: Option<Arc<dyn Carrier>>,
    pub(crate) instances: Arc<Instances>,
}

impl Transport for NodeTransport {
    fn send(&self, to: NodeId, body: Body) {
        if to.is_instance() {
            self.instances.links.send(to, body);
        } else if let Some(carrier) = &self.carrier {
            carrier.send(to, body);
        }
    }

    fn close(&self, peer: NodeId, reason: &str) {
        if let Some(link) = self.instances.links.get(peer) {
            link.sender.close(reason);
        } else if let Some(carrier) = &self.carrier {
            carrier.close(peer, reason);
        }
    }

    fn version_of(&self, peer: NodeId) -> ClusterVersion {
        self.carrier.as_ref().map(|it| it.version_of(peer)).unwrap_or_default()
    }

    fn leader_changed(&self, leader: Leader) {
        self.instances.relay.follow(leader);
    }
}
