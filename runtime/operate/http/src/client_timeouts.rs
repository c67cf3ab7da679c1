//! A client's TCP stream with a write timeout and a lingering close after errors.
//!
//! hyper has no timer for writes, and it closes a connection as soon as the response is written.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

use crate::limits::{LINGER_BYTES_MAX, LINGER_TIMEOUT, WRITE_TIMEOUT};

/// A stream with a deadline for writes and a lingering close.
#[derive(Debug)]
pub(crate) struct ClientStream<S> {
    inner: S,
    /// The bytes that hyper has read beyond a request that has switched the protocol.
    read_ahead: Vec<u8>,
    /// The last response was an error, perhaps sent before the request's body was read.
    lingers: Arc<AtomicBool>,
    write_deadline: Option<Pin<Box<Sleep>>>,
    linger: Option<(Pin<Box<Sleep>>, usize)>,
}

impl<S> ClientStream<S> {
    pub(crate) fn new(inner: S, lingers: Arc<AtomicBool>) -> Self {
        Self { inner, read_ahead: Vec::new(), lingers, write_deadline: None, linger: None }
    }

    /// The stream for the protocol that follows HTTP. Its client may send at any time, so it always lingers.
    pub(crate) fn upgraded(self, read_ahead: &[u8]) -> Self {
        self.lingers.store(true, Ordering::Relaxed);
        Self { read_ahead: read_ahead.to_vec(), ..self }
    }

    fn check_deadline(
        &mut self,
        ctx: &mut Context<'_>,
        written: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        if written.is_ready() {
            self.write_deadline = None;
            return written;
        }
        let deadline = self.write_deadline.get_or_insert_with(|| Box::pin(sleep(WRITE_TIMEOUT)));
        ready!(deadline.as_mut().poll(ctx));
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "client stopped reading")))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ClientStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        ctx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.read_ahead.is_empty() {
            return Pin::new(&mut this.inner).poll_read(ctx, buffer);
        }
        let rest = this.read_ahead.split_off(this.read_ahead.len().min(buffer.remaining()));
        buffer.put_slice(&std::mem::replace(&mut this.read_ahead, rest));
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for ClientStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        ctx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = Pin::new(&mut this.inner).poll_write(ctx, bytes);
        this.check_deadline(ctx, written)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        ctx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = Pin::new(&mut this.inner).poll_write_vectored(ctx, slices);
        this.check_deadline(ctx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, ctx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().inner).poll_flush(ctx)
    }

    /// Ends the stream, and lingers after an error response. Closing while the client still sends would reset the
    /// connection, and the client would lose the error response. So we read and discard for a little longer.
    fn poll_shutdown(self: Pin<&mut Self>, ctx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.linger.is_none() {
            ready!(Pin::new(&mut this.inner).poll_shutdown(ctx))?;
            this.linger = Some((Box::pin(sleep(LINGER_TIMEOUT)), 0));
        }
        if !this.lingers.load(Ordering::Relaxed) {
            return Poll::Ready(Ok(()));
        }
        let (deadline, n_discarded) = this.linger.as_mut().expect("set above");
        let mut scratch = [0; 8 * 1024];
        while *n_discarded < LINGER_BYTES_MAX {
            let mut buffer = ReadBuf::new(&mut scratch);
            match Pin::new(&mut this.inner).poll_read(ctx, &mut buffer) {
                Poll::Ready(Ok(())) if !buffer.filled().is_empty() => {
                    *n_discarded += buffer.filled().len();
                }
                Poll::Ready(_) => return Poll::Ready(Ok(())),
                Poll::Pending => {
                    ready!(deadline.as_mut().poll(ctx));
                    return Poll::Ready(Ok(()));
                }
            }
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncWriteExt, DuplexStream, duplex};
    use tokio::time::{Instant, timeout};

    use super::*;
    use crate::limits::IDLE_TIMEOUT;

    fn connect(lingers: bool) -> (DuplexStream, ClientStream<DuplexStream>) {
        let (client, server) = duplex(64);
        (client, ClientStream::new(server, Arc::new(AtomicBool::new(lingers))))
    }

    #[tokio::test(start_paused = true)]
    async fn closes_on_a_client_that_reads_nothing() {
        let (_client, mut stream) = connect(false);
        let started = Instant::now();
        let result = timeout(IDLE_TIMEOUT, stream.write_all(&[0; 65])).await;
        let error = result.expect("the write has a deadline").unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert_eq!(started.elapsed(), WRITE_TIMEOUT);
    }

    /// After an error response the server keeps reading for a while, so that the client sees the
    /// response and not a reset. Otherwise the connection closes at once.
    #[tokio::test(start_paused = true)]
    async fn lingers_after_an_error_only() {
        let (mut client, mut stream) = connect(true);
        let started = Instant::now();
        let sending = async { client.write_all(&[0; 1_000]).await.unwrap() };
        let both = async { tokio::join!(stream.shutdown(), sending) };
        timeout(IDLE_TIMEOUT, both).await.expect("the server still reads").0.unwrap();
        assert_eq!(started.elapsed(), LINGER_TIMEOUT);

        let (_client, mut stream) = connect(false);
        let started = Instant::now();
        stream.shutdown().await.unwrap();
        assert_eq!(started.elapsed(), std::time::Duration::ZERO);
    }
}
