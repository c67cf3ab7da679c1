//! The links of a node to all other nodes.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tidings_types::id::NodeId;
use tidings_types::limits::{FRAME_BYTES_MAX, LINK_CONNECT_TIMEOUT, LINK_SILENT_MAX};
use tidings_types::version::ClusterVersion;
use tokio::net::{TcpSocket, lookup_host};
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tracing::{Level, error, info, warn};

use crate::body::Body;
use crate::cluster::accept::Acceptor;
use crate::cluster::carrier::{Carrier, CertificateStatus, LinkInfo};
use crate::cluster::credentials::Credentials;
use crate::cluster::frame::Frame;
use crate::cluster::hello::Identity;
use crate::cluster::keeper::{keep_accepting, keep_dialling};
use crate::cluster::network::{Network, random};
use crate::cluster::options::{LinkError, LinkOptions};
use crate::cluster::peers::{Addresses, NewPeer, Peers};
use crate::cluster::remote;
use crate::cluster::session::Sessions;
use crate::event::LinkEvent;
use crate::log_limit::LogLimit;
use crate::socket::bind_socket;

/// Connections that wait to be accepted.
const BACKLOG: u32 = 128;

/// Connects this process to the other nodes. There can be only one `Links` in a process.
pub struct Links {
    own: Identity,
    /// The address of this node.
    address: String,
    credentials: Arc<Credentials>,
    peers: Arc<Peers>,
    proxies: Addresses,
    partition_file: Option<PathBuf>,
    /// The socket of the cluster port. It is bound at once, so that a wrong address stops the start early. It listens
    /// when messages can be handled.
    socket: Mutex<Option<TcpSocket>>,
    running: Mutex<Option<Running>>,
}

struct Running {
    network: Arc<Network>,
    tasks: JoinSet<()>,
    _only: OnlyLinks,
}

impl Links {
    /// Reads the certificates and binds the cluster port.
    ///
    /// # Errors
    /// If a certificate is missing or invalid, or the port cannot be used.
    pub async fn bind(options: LinkOptions) -> Result<Arc<Self>, LinkError> {
        let LinkOptions { node, incarnation, cluster, is_relaxed, address, .. } = options;
        let LinkOptions { peers, proxies, partition_file, peers_file, certs, .. } = options;
        let credentials = Arc::new(Credentials::load(node, cluster, &certs)?);
        let socket = bind(&address)
            .await
            .map_err(|problem| LinkError::Listen { address: address.clone(), problem })?;
        let peers = Peers::new(node, address.clone(), peers, peers_file);
        let versions = ClusterVersion::FIRST.get()..=options.version_max.get();
        let process = random();
        Ok(Arc::new(Self {
            own: Identity { versions, cluster, node, incarnation, process, is_relaxed },
            address,
            credentials,
            peers: Arc::new(peers),
            proxies,
            partition_file,
            socket: Mutex::new(Some(socket)),
            running: Mutex::new(None),
        }))
    }

    /// Starts to accept and to dial, on the caller's runtime. The PubSub actor must run on `actor_runtime`.
    ///
    /// `report` receives [`LinkEvent::Up`] and [`LinkEvent::Down`]; it must pass them to the actor in their order,
    /// without blocking or calling these links.
    ///
    /// # Errors
    /// If the process already has links, if another process listens on the port, or unless exactly
    /// one actor accepts messages from other nodes.
    ///
    /// # Panics
    /// If these links were started before.
    pub async fn start(
        &self,
        actor_runtime: Handle,
        report: impl Fn(LinkEvent) + Send + Sync + 'static,
    ) -> Result<(), LinkError> {
        let only = OnlyLinks::claim().ok_or(LinkError::AlreadyLinked)?;
        let actors = remote::actors();
        let &[actor] = actors.as_slice() else {
            return Err(LinkError::RemotableActors(actors.len()));
        };
        if tracing::enabled!(target: "ractor_cluster::net::session", Level::DEBUG) {
            warn!(
                "debug logging prints all messages between nodes; add ractor_cluster=error to log.level"
            );
        }
        let socket = self.socket.lock().take().expect("links are started once");
        let listener = socket
            .listen(BACKLOG)
            .map_err(|problem| LinkError::Listen { address: self.address.clone(), problem })?;
        let sessions = Sessions::start(self.own.node, self.own.cluster).await;
        let factor = self.own.timeout_factor();
        let network = Arc::new(Network {
            own: self.own.clone(),
            peers: Arc::clone(&self.peers),
            proxies: self.proxies.clone(),
            partition_file: self.partition_file.clone(),
            actor,
            actor_runtime,
            credentials: Arc::clone(&self.credentials),
            sessions: sessions.map_err(LinkError::Sessions)?,
            report: Box::new(report),
            connect_timeout: factor * LINK_CONNECT_TIMEOUT,
            silent_max: factor * LINK_SILENT_MAX,
        });
        let mut tasks = JoinSet::new();
        tasks.spawn(keep_links(Arc::clone(&network)));
        tasks.spawn(Arc::clone(&self.credentials).keep_fresh());
        let acceptor = Acceptor { network: Arc::clone(&network), refused: LogLimit::new() };
        tasks.spawn(acceptor.run(listener));
        *self.running.lock() = Some(Running { network, tasks, _only: only });
        Ok(())
    }

    /// Closes all links. Their end is not reported.
    pub async fn stop(&self) {
        let running = self.running.lock().take();
        if let Some(Running { network, mut tasks, _only }) = running {
            self.peers.all().iter().for_each(|peer| peer.end("this node is stopping"));
            tasks.shutdown().await;
            network.sessions.stop().await;
        }
    }
}

impl Carrier for Links {
    fn send(&self, to: NodeId, body: Body) {
        let n_bytes = body.n_bytes();
        if n_bytes > FRAME_BYTES_MAX {
            // The peer would end the link, and again after each attempt.
            error!(peer = %to, n_bytes, limit = FRAME_BYTES_MAX, "message is too long; not sent");
        } else if let Some(peer) = self.peers.get(to) {
            peer.send(body);
        }
    }

    fn close(&self, peer: NodeId, reason: &str) {
        if let Some(peer) = self.peers.get(peer) {
            peer.end(reason);
        }
    }

    fn forget(&self, peer: NodeId) {
        self.peers.remove(peer);
    }

    fn receive(&self, frame: Bytes) -> Option<LinkEvent> {
        let frame = Frame::decode(frame)?;
        self.peers.find(|peer| peer.owns(&frame))?.receive(frame)
    }

    fn address(&self) -> String {
        self.address.clone()
    }

    fn links(&self) -> Vec<LinkInfo> {
        self.peers.all().iter().map(|peer| peer.info()).collect()
    }

    fn certificates(&self) -> Option<CertificateStatus> {
        Some(self.credentials.status())
    }
}

/// Delay after the addresses of the peers could not be saved.
const SAVE_RETRY_DELAY: Duration = Duration::from_secs(10);

/// Keeps a link to each peer, including peers that this node hears of later.
async fn keep_links(network: Arc<Network>) {
    let mut tasks = JoinSet::new();
    loop {
        for NewPeer { peer, arrivals } in network.peers.take_new() {
            if peer.id() < network.own.node {
                tasks.spawn(keep_dialling(Arc::clone(&network), peer));
            } else {
                tasks.spawn(keep_accepting(Arc::clone(&network), peer, arrivals));
            }
        }
        let is_saved = network.peers.save().await;
        tokio::select! {
            () = network.peers.changed() => {}
            () = tokio::time::sleep(SAVE_RETRY_DELAY), if !is_saved => {}
        }
    }
}

/// Proves that there are no other links in this process: the registries of ractor_cluster are
/// global.
struct OnlyLinks;

static IS_LINKED: AtomicBool = AtomicBool::new(false);

impl OnlyLinks {
    fn claim() -> Option<Self> {
        (!IS_LINKED.swap(true, Ordering::SeqCst)).then_some(Self)
    }
}

impl Drop for OnlyLinks {
    fn drop(&mut self) {
        IS_LINKED.store(false, Ordering::SeqCst);
    }
}

/// Binds the port at this address. Behind address translation, and in most containers, the address
/// is not one of this machine; then the port is bound at all addresses.
async fn bind(address: &str) -> io::Result<TcpSocket> {
    let resolved = match lookup_host(address).await {
        Ok(mut found) => found.next(),
        // In a new container, the node's own name is often known only a moment later.
        Err(error) => {
            info!(address, %error, "cluster address is unknown here; listening on all interfaces");
            None
        }
    };
    let port = address.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
    let Some(resolved) = resolved else {
        let port = port.ok_or(io::Error::new(io::ErrorKind::InvalidInput, "no port"))?;
        let all = bind_socket((Ipv6Addr::UNSPECIFIED, port).into());
        return all.or_else(|_| bind_socket((Ipv4Addr::UNSPECIFIED, port).into()));
    };
    match bind_socket(resolved) {
        Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {
            let all: IpAddr = match resolved {
                SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
                SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
            };
            info!(address, "cluster address is not local; listening on all interfaces");
            bind_socket((all, resolved.port()).into())
        }
        result => result,
    }
}
