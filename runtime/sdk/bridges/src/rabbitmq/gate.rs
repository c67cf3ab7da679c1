//! Stops reading a socket once the client holds enough bytes.
//!
//! RabbitMQ limits a consumer's messages only by their number, and the client reads all that it sends into memory. With
//! the gate closed, they wait in the socket and at the broker.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, Instant};

use async_rs::Tokio;
use async_rs::traits::Reactor;
use futures_util::Stream;
use futures_util::io::{AsyncRead, AsyncWrite};
use parking_lot::Mutex;
use tokio::sync::Notify;

const TRICKLE_BYTES: usize = 17 << 10;

/// Shared by a socket and its owner. A new gate lets everything pass.
#[derive(Debug, Default)]
pub(super) struct Gate {
    state: Mutex<State>,
    closed: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// The bytes that may still be read; `None` for any number.
    n_bytes: Option<usize>,
    is_cut: bool,
    reader: Option<Waker>,
}

impl Gate {
    /// Lets this many bytes pass from now on.
    pub(super) fn allow(&self, n_bytes: usize) {
        self.change(|state| state.n_bytes = Some(n_bytes));
    }

    /// Lets a closed gate pass one record of TLS. The client takes a long silence for a dead broker.
    pub(super) fn trickle(&self) {
        self.change(|state| state.n_bytes = state.n_bytes.max(Some(TRICKLE_BYTES)));
    }

    /// Makes the client give up the socket.
    pub(super) fn cut(&self) {
        self.change(|state| state.is_cut = true);
    }

    /// Waits until the allowed bytes have passed.
    pub(super) async fn closed(&self) {
        while self.state.lock().n_bytes != Some(0) {
            self.closed.notified().await;
        }
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        change(&mut state);
        if let Some(reader) = state.reader.take() {
            reader.wake();
        }
    }

    /// The bytes that may be read.
    fn poll_open(&self, cx: &Context<'_>) -> Poll<io::Result<usize>> {
        let mut state = self.state.lock();
        state.reader = Some(cx.waker().clone());
        match *state {
            State { is_cut: true, .. } => Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into())),
            State { n_bytes: Some(0), .. } => Poll::Pending,
            State { n_bytes, .. } => Poll::Ready(Ok(n_bytes.unwrap_or(usize::MAX))),
        }
    }

    fn count(&self, n_read: usize) {
        if let Some(n_bytes) = &mut self.state.lock().n_bytes {
            *n_bytes = n_bytes.saturating_sub(n_read);
            if *n_bytes == 0 {
                self.closed.notify_one();
            }
        }
    }
}

/// A socket behind a gate.
pub(super) struct Gated<S> {
    socket: S,
    gate: Arc<Gate>,
}

impl<S: AsyncRead + Unpin> AsyncRead for Gated<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let n_bytes = ready!(self.gate.poll_open(cx))?.min(buffer.len());
        let (buffer, _) = buffer.split_at_mut(n_bytes);
        let n_read = ready!(Pin::new(&mut self.socket).poll_read(cx, buffer))?;
        self.gate.count(n_read);
        Poll::Ready(Ok(n_read))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Gated<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_close(cx)
    }
}

/// Gives the client its sockets behind a gate.
#[derive(Clone, Debug)]
pub(super) struct GatedReactor {
    pub(super) tokio: Tokio,
    pub(super) gate: Arc<Gate>,
}

impl Reactor for GatedReactor {
    type TcpStream = Gated<<Tokio as Reactor>::TcpStream>;
    type Sleep = <Tokio as Reactor>::Sleep;

    /// The client only connects.
    fn register<H>(
        &self,
        _: H,
    ) -> io::Result<impl AsyncRead + AsyncWrite + Send + Unpin + 'static> {
        Err::<Self::TcpStream, _>(io::ErrorKind::Unsupported.into())
    }

    fn sleep(&self, duration: Duration) -> Self::Sleep {
        self.tokio.sleep(duration)
    }

    fn interval(&self, period: Duration) -> impl Stream<Item = Instant> + Send + 'static {
        self.tokio.interval(period)
    }

    fn tcp_connect_addr(
        &self,
        address: SocketAddr,
    ) -> impl Future<Output = io::Result<Self::TcpStream>> + Send + 'static {
        let connecting = self.tokio.tcp_connect_addr(address);
        let gate = Arc::clone(&self.gate);
        async move { Ok(Gated { socket: connecting.await?, gate }) }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::io::{AsyncReadExt, repeat};

    use super::*;

    #[test]
    fn reads_stop_after_the_allowed_bytes_and_fail_after_a_cut() {
        let gate = Arc::<Gate>::default();
        let mut socket = Gated { socket: repeat(0), gate: Arc::clone(&gate) };
        let mut read = || socket.read(&mut [0; 10]).now_or_never().map(|read| read.is_ok());
        gate.allow(15);
        assert_eq!([read(), read(), read()], [Some(true), Some(true), None]);
        assert!(gate.closed().now_or_never().is_some());
        gate.allow(1);
        assert!(gate.closed().now_or_never().is_none());
        assert_eq!([read(), read()], [Some(true), None]);
        gate.cut();
        assert_eq!(read(), Some(false));
    }
}
