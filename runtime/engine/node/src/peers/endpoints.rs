//! Where clients reach each node. Nodes tell each other, and pass that on to their clients.
//!
//! It is not replicated, because it belongs to a running process: a node that restarts may listen elsewhere.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use tidings_actors::messages::peer_message::Endpoints;
use tidings_types::id::NodeId;
use tokio::sync::watch;

/// The endpoints of this node, and of each node that it has had a link to and that was not removed since.
pub type KnownEndpoints = Arc<BTreeMap<NodeId, Endpoints>>;

#[derive(Debug, Default)]
pub(crate) struct EndpointTable(watch::Sender<KnownEndpoints>);

impl EndpointTable {
    pub(crate) fn subscribe(&self) -> watch::Receiver<KnownEndpoints> {
        self.0.subscribe()
    }

    pub(crate) fn get(&self, node: NodeId) -> Endpoints {
        self.0.borrow().get(&node).cloned().unwrap_or_default()
    }

    pub(crate) fn set(&self, node: NodeId, endpoints: Endpoints) {
        self.0.send_if_modified(|known| {
            let is_new = known.get(&node) != Some(&endpoints);
            Arc::make_mut(known).insert(node, endpoints);
            is_new
        });
    }

    pub(crate) fn remove(&self, node: NodeId) {
        self.0.send_if_modified(|known| Arc::make_mut(known).remove(&node).is_some());
    }
}

/// The `host:port` of a listener, given the node's address for other nodes; `None` if other machines cannot reach it.
pub(crate) fn advertised(listener: SocketAddr, peer_address: &str) -> Option<String> {
    let (host, _) = peer_address.rsplit_once(':')?;
    if listener.ip().is_unspecified() {
        return Some(format!("{host}:{}", listener.port()));
    }
    let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
    let is_local_cluster = host == "localhost" || ip.is_ok_and(|ip| ip.is_loopback());
    (is_local_cluster || !listener.ip().is_loopback()).then(|| listener.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listener_is_advertised_only_where_others_can_reach_it() {
        for (listener, peer_address, expected) in [
            ("0.0.0.0:7272", "n1.example:7271", Some("n1.example:7272")),
            ("[::]:7272", "[fd00::1]:7271", Some("[fd00::1]:7272")),
            ("10.1.0.1:7272", "10.0.0.1:7271", Some("10.1.0.1:7272")),
            ("127.0.0.1:7272", "127.0.0.1:7271", Some("127.0.0.1:7272")),
            ("127.0.0.1:7272", "10.0.0.1:7271", None),
        ] {
            assert_eq!(advertised(listener.parse().unwrap(), peer_address).as_deref(), expected);
        }
    }
}
