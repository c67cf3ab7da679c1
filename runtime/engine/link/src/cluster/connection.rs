//! An encrypted connection between two nodes that know each other's name.

use std::io;
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use ractor_cluster::{BoxRead, BoxWrite, ClusterBidiStream};
use tidings_resources::descriptors::{LINKS, Refill};
use tokio::io::{AsyncRead, BufReader, ReadBuf, ReadHalf};
use tokio::net::TcpStream;
use tokio::time::Instant;
use tokio_rustls::TlsStream;

use crate::cluster::hello::Hello;

pub(crate) type Stream = TlsStream<BufReader<TcpStream>>;

pub(crate) struct Connection {
    pub(crate) stream: Stream,
    pub(crate) hang_up: ShutdownOnDrop,
    /// The hello that this node has sent, or will send as soon as it accepts the connection.
    pub(crate) own: Hello,
    pub(crate) peer: Hello,
    /// The time by which messages must flow.
    pub(crate) deadline: Instant,
}

/// Closes the connection when it is dropped, in both directions at once, even if another task still
/// holds the socket.
///
/// If ractor_cluster stops a session while it writes to a peer that does not read, its writer stays
/// blocked, and the peer notices nothing. Only this ends both.
#[derive(Debug)]
pub(crate) struct ShutdownOnDrop {
    socket: std::net::TcpStream,
    /// Refills the spare file descriptors when it is dropped, which happens after the socket.
    _refill: Refill,
}

impl ShutdownOnDrop {
    /// Creates the guard of a stream. It takes a second file descriptor, so it is only for connections that have shown
    /// a certificate.
    pub(crate) fn of(stream: &Stream) -> io::Result<Self> {
        let socket = LINKS.open(|| stream.get_ref().0.get_ref().as_fd().try_clone_to_owned())?;
        Ok(Self { socket: socket.into(), _refill: LINKS.refill_on_drop() })
    }
}

impl Drop for ShutdownOnDrop {
    fn drop(&mut self) {
        // The shutdown fails only if the connection is closed already.
        let _ = self.socket.shutdown(Shutdown::Both);
    }
}

/// A connection as ractor_cluster takes it.
pub(crate) struct ClusterStream {
    pub(crate) stream: Stream,
    /// Names the session in the events of ractor_cluster.
    pub(crate) label: String,
    /// Set whenever bytes arrive.
    pub(crate) has_received: Arc<AtomicBool>,
}

impl ClusterBidiStream for ClusterStream {
    fn split(self: Box<Self>) -> (BoxRead, BoxWrite) {
        let (read, write) = tokio::io::split(self.stream);
        (Box::new(ActivityReader { read, has_received: self.has_received }), Box::new(write))
    }

    fn peer_label(&self) -> Option<String> {
        Some(self.label.clone())
    }
}

/// Notes that bytes arrive.
struct ActivityReader {
    read: ReadHalf<Stream>,
    has_received: Arc<AtomicBool>,
}

impl AsyncRead for ActivityReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let n_before = buffer.filled().len();
        let result = Pin::new(&mut self.read).poll_read(context, buffer);
        if buffer.filled().len() > n_before {
            self.has_received.store(true, Ordering::Relaxed);
        }
        result
    }
}
