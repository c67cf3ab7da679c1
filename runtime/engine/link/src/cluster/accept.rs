//! Accepts connections, and finds out which node each one comes from.
//!
//! Anybody can reach the port. Until a connection has shown a certificate of the cluster, it costs
//! little memory, and its time is limited.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tidings_resources::descriptors::{self, LINKS, is_exhausted};
use tidings_resources::shortage::Resource;
use tidings_types::limits::LINK_STRANGERS_MAX;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tracing::{debug, warn};

use crate::cluster::connection::{Connection, ShutdownOnDrop, Stream};
use crate::cluster::hello::{Hello, Refusal, read_hello, write_refusal};
use crate::cluster::network::Network;
use crate::cluster::peer::Peer;
use crate::cluster::problem::Problem;
use crate::cluster::tls::is_named;
use crate::log_limit::LogLimit;
use crate::tls::prepare;

/// Delay after a failed accept.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Connections without a certificate may have 1/8 of the process's file descriptors.
const STRANGERS_QUOTA: usize = 8;

/// Accepts connections for the peers that dial this node.
pub(crate) struct Acceptor {
    pub(crate) network: Arc<Network>,
    pub(crate) refused: LogLimit<(IpAddr, String)>,
}

/// Connections that have not shown a certificate yet.
#[derive(Default)]
struct Strangers {
    tasks: JoinSet<()>,
    /// The running handshakes, oldest first.
    handshakes: VecDeque<AbortHandle>,
}

impl Strangers {
    fn forget_finished(&mut self) {
        while self.tasks.try_join_next().is_some() {}
        self.handshakes.retain(|handshake| !handshake.is_finished());
    }

    /// Closes the connection whose handshake has begun first. A real node finishes its handshake long before its
    /// connection is the oldest, so silent connections cannot keep it out. Returns when a connection is closed, so that
    /// its file descriptor is free.
    async fn close_oldest(&mut self) {
        self.handshakes.pop_front().iter().for_each(AbortHandle::abort);
        self.tasks.join_next().await;
    }
}

impl Acceptor {
    pub(crate) async fn run(self, listener: TcpListener) {
        let acceptor = Arc::new(self);
        let n_max = (descriptors::limit() / STRANGERS_QUOTA).clamp(1, LINK_STRANGERS_MAX);
        let mut strangers = Strangers::default();
        let errors = LogLimit::new();
        loop {
            let accepted =
                poll_fn(|context| LINKS.poll_open(|| listener.poll_accept(context))).await;
            strangers.forget_finished();
            match accepted {
                Ok((stream, from)) => {
                    if strangers.handshakes.len() >= n_max {
                        Resource::ClusterConnections.note_shortage();
                        strangers.close_oldest().await;
                    }
                    let acceptor = Arc::clone(&acceptor);
                    let handshake = async move { acceptor.handshake(stream, from).await };
                    strangers.handshakes.push_back(strangers.tasks.spawn(handshake));
                }
                // The newest connection may be a node in its handshake.
                Err(error) if is_exhausted(&error) && strangers.handshakes.len() > 1 => {
                    strangers.close_oldest().await;
                }
                Err(error) => {
                    if errors.is_due(error.raw_os_error()) {
                        warn!(%error, "cannot accept connections of other nodes; trying again");
                    }
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    async fn handshake(&self, stream: TcpStream, from: SocketAddr) {
        let _refill = LINKS.refill_on_drop();
        let deadline = Instant::now() + self.network.connect_timeout;
        let shown = Arc::new(OnceLock::new());
        let identified = timeout_at(deadline, self.identify(stream, &shown, deadline)).await;
        let timed_out = || Err(Problem::TimedOut(self.network.connect_timeout));
        if let Err(problem) = identified.unwrap_or_else(|_| timed_out()) {
            if matches!(problem, Problem::Handshake(_)) {
                self.network.credentials.handshake_failed();
            }
            self.refuse(from, shown.get(), &problem);
        }
    }

    /// Gives the connection to the peer's task if it comes from a peer.
    async fn identify(
        &self,
        stream: TcpStream,
        shown: &Arc<OnceLock<CertificateDer<'static>>>,
        deadline: Instant,
    ) -> Result<(), Problem> {
        let stream = prepare(stream).map_err(Problem::Unreachable)?;
        let tls = TlsAcceptor::from(self.network.credentials.current().server(Arc::clone(shown)));
        let mut stream = Stream::from(tls.accept(stream).await.map_err(Problem::Handshake)?);
        let hello = read_hello(&mut stream).await.map_err(Problem::Handshake)?;
        let peer = hello.map_err(Problem::RefusedByPeer)?;
        match self.check(&peer, shown.get()) {
            Ok(arrivals) => {
                let hang_up = ShutdownOnDrop::of(&stream).map_err(Problem::Unreachable)?;
                let own = self.network.hello();
                let connection = Connection { stream, hang_up, own, peer, deadline };
                // This fails only if the node is stopping.
                let _ = arrivals.send(connection).await;
                Ok(())
            }
            Err(refusal) => {
                // The peer may be gone already.
                let _ = write_refusal(&mut stream, &refusal).await;
                Err(refusal.into())
            }
        }
    }

    fn check(
        &self,
        hello: &Hello,
        certificate: Option<&CertificateDer<'_>>,
    ) -> Result<mpsc::Sender<Connection>, Refusal> {
        let own = &self.network.own;
        let node = hello.identity.node;
        if !certificate.is_some_and(|certificate| is_named(certificate, node)) {
            return Err(Refusal::OtherCertificate(node));
        }
        if node == own.node {
            return Err(Refusal::Superseded(node));
        }
        own.check(&hello.identity)?;
        if node < own.node {
            return Err(Refusal::WrongWay(node, own.node));
        }
        let peers = &self.network.peers;
        if peers.is_removed(node) {
            return Err(Refusal::Removed(node));
        }
        if peers.get(node).is_none() {
            // Its certificate is all that a new node needs.
            peers.learn(Some(node), hello.addresses.clone());
        }
        let (peer, arrivals) = peers.arrivals(node).ok_or(Refusal::Unknown(node))?;
        peer.admit(&hello.identity)?;
        peers.learn(Some(node), hello.addresses.clone());
        Ok(arrivals)
    }

    fn refuse(&self, from: SocketAddr, shown: Option<&CertificateDer<'_>>, problem: &Problem) {
        if problem.is_disconnect() {
            // A port scan, or a probe of a load balancer.
            debug!(%from, %problem, "refused a connection");
            return;
        }
        let is_shown = |peer: &Peer| shown.is_some_and(|shown| is_named(shown, peer.id()));
        let claimed = self.network.peers.find(is_shown);
        let error = problem.to_string();
        match &claimed {
            // If the link is up, this is another process that claims to be the peer.
            Some(peer) if !peer.info().is_up => peer.fail(problem),
            _ if self.refused.is_due((from.ip(), error.clone())) => {
                let claimed = claimed.as_ref().map(|peer| tracing::field::display(peer.id()));
                warn!(%from, claimed, error, "refused a connection to the cluster port");
            }
            _ => {}
        }
    }
}
