//! The other nodes that this node knows, with their addresses.
//!
//! At first the peers are the nodes in the settings. Nodes tell each other all addresses when they
//! connect, so a new node needs to know only one other node, and the other nodes need not know it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};
use tidings_types::id::NodeId;
use tokio::sync::{Notify, mpsc};
use tracing::{info, warn};

use crate::cluster::connection::Connection;
use crate::cluster::peer::Peer;

/// Where nodes listen: `host:port`.
pub(crate) type Addresses = BTreeMap<NodeId, String>;

/// The most peers that a node remembers. No cluster has this many nodes; a peer that names more is wrong.
const PEERS_MAX: usize = 100;

pub(crate) struct Peers {
    own_node: NodeId,
    own_address: String,
    /// Keeps the addresses for the next start.
    file: Option<PathBuf>,
    known: RwLock<BTreeMap<NodeId, Known>>,
    /// Nodes that were removed from the cluster.
    removed: Mutex<BTreeSet<NodeId>>,
    /// Peers for which no task runs yet.
    new: Mutex<Vec<NewPeer>>,
    has_changed: Notify,
}

#[derive(Clone)]
struct Known {
    peer: Arc<Peer>,
    /// Takes the peer's connections, if the peer dials this node.
    arrivals: mpsc::Sender<Connection>,
}

/// A peer that needs a task which keeps its link.
pub(crate) struct NewPeer {
    pub(crate) peer: Arc<Peer>,
    pub(crate) arrivals: mpsc::Receiver<Connection>,
}

/// Reads the file with the addresses of other nodes. A node can start without the file, but then knows only the
/// addresses in its settings.
fn read_addresses(path: &Path) -> Option<String> {
    match fs::read_to_string(path) {
        Ok(text) => Some(text),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => {
            warn!(path = %path.display(), %error, "cannot read the addresses of other nodes");
            None
        }
    }
}

impl Peers {
    /// Knows the nodes of the settings and the nodes in the file, which other nodes have announced.
    pub(crate) fn new(
        own_node: NodeId,
        own_address: String,
        settings: Addresses,
        file: Option<PathBuf>,
    ) -> Self {
        let text = file.as_deref().and_then(read_addresses);
        let peers = Self {
            own_node,
            own_address,
            file,
            known: RwLock::default(),
            removed: Mutex::default(),
            new: Mutex::default(),
            has_changed: Notify::new(),
        };
        peers.learn(None, settings);
        let line = |line: &str| {
            let (node, address) = line.split_once('=')?;
            Some((node.parse().ok()?, address.to_owned()))
        };
        peers.learn(None, text.iter().flat_map(|text| text.lines()).filter_map(line).collect());
        peers
    }

    /// All known addresses, including the address of this node.
    pub(crate) fn addresses(&self) -> Addresses {
        let peers = self.all().into_iter().map(|peer| (peer.id(), peer.address()));
        peers.chain([(self.own_node, self.own_address.clone())]).collect()
    }

    /// Adds the nodes that are not known yet. Only `from` itself can change its address.
    pub(crate) fn learn(&self, from: Option<NodeId>, addresses: Addresses) {
        let mut known = self.known.write();
        for (node, address) in addresses {
            if node == self.own_node || known.len() >= PEERS_MAX || self.is_removed(node) {
                continue;
            }
            if let Some(found) = known.get(&node) {
                if from == Some(node) && found.peer.address() != address {
                    info!(peer = %node, address, "the node has moved");
                    found.peer.set_address(address);
                    self.has_changed.notify_one();
                }
                continue;
            }
            if let Some(from) = from {
                info!(peer = %node, address, %from, "heard of another node");
            }
            let peer = Arc::new(Peer::new(node, address));
            let (sender, arrivals) = mpsc::channel(1);
            known.insert(node, Known { peer: Arc::clone(&peer), arrivals: sender });
            self.new.lock().push(NewPeer { peer, arrivals });
            self.has_changed.notify_one();
        }
    }

    /// Forgets a node that was removed from the cluster.
    pub(crate) fn remove(&self, node: NodeId) {
        self.removed.lock().insert(node);
        self.known.write().remove(&node);
        self.has_changed.notify_one();
    }

    pub(crate) fn is_removed(&self, node: NodeId) -> bool {
        self.removed.lock().contains(&node)
    }

    /// Peers that were added since the last call.
    pub(crate) fn take_new(&self) -> Vec<NewPeer> {
        std::mem::take(&mut *self.new.lock())
    }

    /// Waits until there is a new peer or address.
    pub(crate) async fn changed(&self) {
        self.has_changed.notified().await;
    }

    /// Writes the addresses for the next start. Returns `false` if that must be tried again.
    pub(crate) async fn save(&self) -> bool {
        let Some(path) = &self.file else { return true };
        let peers =
            self.all().into_iter().map(|peer| format!("{}={}\n", peer.id(), peer.address()));
        let text = peers.collect::<String>();
        let unfinished = path.with_extension("tmp");
        let written = match tokio::fs::write(&unfinished, text).await {
            Ok(()) => tokio::fs::rename(&unfinished, path).await,
            Err(error) => Err(error),
        };
        if let Err(error) = &written {
            let path = path.display();
            warn!(%path, %error, "cannot save the addresses of other nodes; trying again later");
        }
        written.is_ok()
    }

    pub(crate) fn all(&self) -> Vec<Arc<Peer>> {
        self.read(|known| known.values().map(|known| Arc::clone(&known.peer)).collect())
    }

    pub(crate) fn get(&self, node: NodeId) -> Option<Arc<Peer>> {
        self.read(|known| known.get(&node).map(|known| Arc::clone(&known.peer)))
    }

    pub(crate) fn find(&self, is_it: impl Fn(&Peer) -> bool) -> Option<Arc<Peer>> {
        self.read(|known| {
            let found = known.values().find(|known| is_it(&known.peer));
            found.map(|known| Arc::clone(&known.peer))
        })
    }

    /// A peer, and where its connections go.
    pub(crate) fn arrivals(&self, node: NodeId) -> Option<(Arc<Peer>, mpsc::Sender<Connection>)> {
        let found = self.read(|known| known.get(&node).cloned());
        found.map(|Known { peer, arrivals }| (peer, arrivals))
    }

    fn read<T>(&self, read: impl FnOnce(&BTreeMap<NodeId, Known>) -> T) -> T {
        read(&self.known.read())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(pairs: &[(u32, &str)]) -> Addresses {
        pairs.iter().map(|&(id, address)| (NodeId::new(id), address.to_owned())).collect()
    }

    /// A node may say where it is, but not where other nodes are if their addresses are known. The
    /// learnt addresses must be known at the next start.
    #[tokio::test]
    async fn addresses_are_learnt_and_kept() {
        let dir = tempfile::tempdir().unwrap();
        let file = Some(dir.path().join("peers"));
        let own = NodeId::new(4);
        let peers = Peers::new(own, "d:1".to_owned(), addresses(&[(1, "a:1")]), file.clone());
        peers.learn(Some(NodeId::new(1)), addresses(&[(1, "a:2"), (2, "b:1"), (4, "x:9")]));
        peers.learn(Some(NodeId::new(2)), addresses(&[(1, "y:9"), (2, "b:1")]));
        let all = addresses(&[(1, "a:2"), (2, "b:1"), (4, "d:1")]);
        assert_eq!(peers.addresses(), all);
        assert_eq!(peers.take_new().len(), 2);
        peers.save().await;
        assert_eq!(
            Peers::new(own, "d:1".to_owned(), addresses(&[(1, "a:2")]), file).addresses(),
            all
        );
    }
}
