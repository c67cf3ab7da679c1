//! The socket of a server, which all ports of a node use.

use std::io;
use std::net::SocketAddr;

use tokio::net::TcpSocket;

/// Binds a socket that does not listen yet. A restarted node gets its port back while its old connections are
/// in TIME_WAIT.
///
/// # Errors
/// If the system refuses the address, usually because another process uses it.
pub fn bind_socket(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}
