//! Connects to a peer.

use std::io;

use tidings_resources::descriptors::LINKS;
use tokio::net::{TcpSocket, TcpStream, lookup_host};
use tokio::time::{Instant, timeout_at};
use tokio_rustls::TlsConnector;

use crate::cluster::connection::{Connection, ShutdownOnDrop, Stream};
use crate::cluster::hello::{read_hello, write_hello};
use crate::cluster::network::Network;
use crate::cluster::peer::Peer;
use crate::cluster::problem::Problem;
use crate::cluster::tls::server_name;
use crate::tls::prepare;

/// Connects, and says hello. The peer has accepted this node when it returns.
pub(crate) async fn dial(network: &Network, peer: &Peer) -> Result<Connection, Problem> {
    if network.is_partitioned_from(peer.id()) {
        return Err(Problem::Partitioned);
    }
    let deadline = Instant::now() + network.connect_timeout;
    let _refill = LINKS.refill_on_drop();
    let connected = timeout_at(deadline, connect(network, peer, deadline)).await;
    connected.map_err(|_| Problem::TimedOut(network.connect_timeout))?
}

/// As [`TcpStream::connect`], with a spare file descriptor if no other is free.
async fn connect_tcp(address: String) -> io::Result<TcpStream> {
    let mut last_error = io::Error::other("the name has no address");
    for address in lookup_host(address).await? {
        let new = if address.is_ipv4() { TcpSocket::new_v4 } else { TcpSocket::new_v6 };
        match async { LINKS.open(new)?.connect(address).await }.await {
            Ok(stream) => return Ok(stream),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

async fn connect(network: &Network, peer: &Peer, deadline: Instant) -> Result<Connection, Problem> {
    let address = network.proxies.get(&peer.id()).cloned().unwrap_or_else(|| peer.address());
    // The name is resolved each time: the peer may have moved.
    let stream = connect_tcp(address).await.map_err(Problem::Unreachable)?;
    let stream = prepare(stream).map_err(Problem::Unreachable)?;
    let connector = TlsConnector::from(network.credentials.current().client());
    let stream = connector.connect(server_name(peer.id()), stream).await;
    let mut stream = Stream::from(stream.map_err(Problem::Handshake)?);
    let hang_up = ShutdownOnDrop::of(&stream).map_err(Problem::Unreachable)?;

    let own = network.hello();
    write_hello(&mut stream, &own).await.map_err(Problem::Handshake)?;
    // In TLS 1.3, this is where we learn that the peer did not accept our certificate.
    let answer = read_hello(&mut stream).await.map_err(Problem::Handshake)?;
    let hello = answer.map_err(Problem::RefusedByPeer)?;
    network.own.check(&hello.identity)?;
    peer.admit(&hello.identity)?;
    network.peers.learn(Some(peer.id()), hello.addresses.clone());
    Ok(Connection { stream, hang_up, own, peer: hello, deadline })
}
