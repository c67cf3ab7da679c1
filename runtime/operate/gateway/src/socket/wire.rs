//! Receives and sends the messages of a WebSocket within the memory that its caller may use.
//!
//! The library does the framing, on a stream that meters it. Each direction has [`SOCKET_BUFFER_BYTES`] for free, and
//! everything beyond counts as a body of the caller:
//!
//! - A large message is read only when there is room for it. Its last read ends exactly with it, so the library's
//!   buffer, which never shrinks, is empty and can be replaced.
//! - The library writes into a buffer, which goes to the client only when the socket says so, in one system call.

use std::future::poll_fn;
use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::{FutureExt, SinkExt, StreamExt};
use tidings_http::limits::ROOM_WAIT;
use tidings_http::responder::Stream;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf, Take};
use tokio::time::{Instant, Sleep, sleep, timeout};
use tokio_websockets::{Config, Error, Limits, Message, ServerBuilder, WebSocketStream};

use crate::api::Api;
use crate::body::HeldMemory;
use crate::caller::Caller;
use crate::limits::{PAGE_BYTES_MAX, SOCKET_BUFFER_BYTES, SOCKET_MESSAGE_BYTES_MAX};
use crate::problem::Problem;
use crate::socket::frames::FrameCursor;

/// Largest response that needs no room, because the problem that would replace it is hardly smaller.
const BRIEF_RESPONSE_BYTES_MAX: usize = 512;

/// One WebSocket.
pub(super) struct Wire<'a> {
    /// `None` only while it is replaced.
    framed: Option<WebSocketStream<Metered<'a>>>,
}

/// A complete message from the client.
pub(super) struct Received {
    pub(super) message: Message,
    /// The memory of a large message.
    pub(super) memory: Option<HeldMemory>,
}

/// The stream below the library.
struct Metered<'a> {
    stream: Take<Box<dyn Stream>>,
    api: &'a Api,
    caller: &'a Caller,
    incoming: Incoming,
    outgoing: Outgoing,
}

struct Incoming {
    cursor: FrameCursor,
    /// The memory of the current message, if it is large.
    memory: Option<HeldMemory>,
    /// The pause before the next attempt to get that memory.
    pause: Option<Pin<Box<Sleep>>>,
    heard_at: Instant,
    unfinished_since: Option<Instant>,
}

/// The frames since the client has last taken everything.
#[derive(Default)]
struct Outgoing {
    bytes: Vec<u8>,
    n_written: usize,
    memory: Option<HeldMemory>,
    /// Where `bytes` has the bodies that grant a lease.
    grants: Vec<Range<usize>>,
}

impl<'a> Wire<'a> {
    pub(super) fn new(stream: Box<dyn Stream>, api: &'a Api, caller: &'a Caller) -> Self {
        let incoming = Incoming {
            cursor: FrameCursor::default(),
            memory: None,
            pause: None,
            heard_at: Instant::now(),
            unfinished_since: None,
        };
        let outgoing = Outgoing::default();
        let metered = Metered { stream: stream.take(0), api, caller, incoming, outgoing };
        Self { framed: Some(framed(metered)) }
    }

    /// When the last byte from the client has arrived.
    pub(super) fn heard_at(&self) -> Instant {
        self.metered().incoming.heard_at
    }

    /// When the first byte of an incomplete message has arrived.
    pub(super) fn unfinished_since(&self) -> Option<Instant> {
        self.metered().incoming.unfinished_since
    }

    /// Whether so much waits for the client that the socket must not cause more.
    pub(super) fn is_congested(&self) -> bool {
        self.metered().outgoing.bytes.len() > SOCKET_BUFFER_BYTES
    }

    /// The next message; `None` after the end of the connection. The answer to a ping or a close is queued.
    pub(super) fn poll_receive(
        &mut self,
        ctx: &mut Context<'_>,
    ) -> Poll<Option<Result<Received, Error>>> {
        let next = ready!(self.framed_mut().poll_next_unpin(ctx));
        self.encode_queued();
        Poll::Ready(next.map(|message| {
            let message = message?;
            let mut memory = None;
            if message.as_payload().len() > SOCKET_BUFFER_BYTES {
                memory = self.metered_mut().incoming.memory.take();
                self.framed = self.framed.take().map(|old| framed(old.into_inner()));
            }
            Ok(Received { message, memory })
        }))
    }

    /// Takes the memory for a response that is about to be queued.
    ///
    /// # Errors
    /// If the caller has no room for it.
    pub(super) fn make_room(&mut self, n_bytes: usize) -> Result<(), Problem> {
        let is_congested = self.is_congested();
        let Metered { api, caller, outgoing, .. } = self.metered_mut();
        let is_free = outgoing.bytes.len() + n_bytes <= SOCKET_BUFFER_BYTES;
        if is_free || n_bytes <= BRIEF_RESPONSE_BYTES_MAX {
            return Ok(());
        }
        // Otherwise a response that is larger than a share could never be sent.
        let n_counted = if is_congested { n_bytes } else { n_bytes.min(PAGE_BYTES_MAX) };
        outgoing.memory.get_or_insert_with(|| api.memory_of(caller)).grow(n_counted)
    }

    /// Queues a message for the next [flush](Self::poll_flush). Nothing follows a close frame.
    pub(super) fn queue(&mut self, message: Message) {
        if self.framed_mut().start_send_unpin(message).is_ok() {
            self.encode_queued();
        }
    }

    /// Notes that the last `n_bytes` of the last queued message may grant a lease.
    pub(super) fn mark_grant(&mut self, n_bytes: usize) {
        let Outgoing { bytes, grants, .. } = &mut self.metered_mut().outgoing;
        grants.push(bytes.len().saturating_sub(n_bytes)..bytes.len());
    }

    /// The marked bodies that were not written completely.
    pub(super) fn unwritten_grants(&self) -> impl Iterator<Item = &[u8]> {
        let Outgoing { bytes, n_written, grants, .. } = &self.metered().outgoing;
        grants.iter().filter(|it| it.end > *n_written).filter_map(|it| bytes.get(it.clone()))
    }

    /// Writes all queued messages.
    pub(super) fn poll_flush(&mut self, ctx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Metered { stream, outgoing, .. } = self.metered_mut();
        let mut stream = Pin::new(stream.get_mut());
        while let Some(unwritten @ [_, ..]) = outgoing.bytes.get(outgoing.n_written..) {
            match ready!(stream.as_mut().poll_write(ctx, unwritten))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                n_bytes => outgoing.n_written += n_bytes,
            }
        }
        ready!(stream.poll_flush(ctx))?;
        outgoing.clear();
        Poll::Ready(Ok(()))
    }

    /// Writes the queued messages, ends the connection, and waits for the client to do the same. It takes at most
    /// `wait_max`, and a failure shows only in the [unwritten grants](Self::unwritten_grants).
    pub(super) async fn shut_down(&mut self, wait_max: Duration) {
        let closing = async {
            poll_fn(|ctx| self.poll_flush(ctx)).await?;
            self.metered_mut().stream.get_mut().shutdown().await
        };
        let _ = timeout(wait_max, closing).await;
    }

    /// Moves the frames that the library has queued into the outgoing buffer, which never waits or fails.
    fn encode_queued(&mut self) {
        let _ = self.framed_mut().flush().now_or_never();
    }

    fn framed_mut(&mut self) -> &mut WebSocketStream<Metered<'a>> {
        self.framed.as_mut().expect("it is replaced at once")
    }

    fn metered(&self) -> &Metered<'a> {
        self.framed.as_ref().expect("it is replaced at once").get_ref()
    }

    fn metered_mut(&mut self) -> &mut Metered<'a> {
        self.framed_mut().get_mut()
    }
}

/// The library on a stream that is between two messages. It sends each message as one frame.
fn framed(metered: Metered<'_>) -> WebSocketStream<Metered<'_>> {
    let limits = Limits::default().max_payload_len(Some(SOCKET_MESSAGE_BYTES_MAX));
    let config = Config::default().frame_size(usize::MAX);
    ServerBuilder::new().limits(limits).config(config).serve(metered)
}

impl Outgoing {
    fn clear(&mut self) {
        self.bytes.clear();
        self.bytes.shrink_to(SOCKET_BUFFER_BYTES);
        self.n_written = 0;
        self.memory = None;
        self.grants.clear();
    }
}

impl Metered<'_> {
    /// Waits until the current message has its memory. A refusal would end all requests of the socket, while the memory
    /// is usually free again in a moment. A frame gets all of its memory at once, so that sockets with half a frame each
    /// do not wait for each other.
    fn poll_room(&mut self, ctx: &mut Context<'_>) -> Poll<()> {
        let Incoming { cursor, memory, pause, .. } = &mut self.incoming;
        let n_bytes = cursor.n_message_bytes();
        if cursor.n_bytes_missing().is_none() || n_bytes <= SOCKET_BUFFER_BYTES {
            return Poll::Ready(());
        }
        let memory = memory.get_or_insert_with(|| self.api.memory_of(self.caller));
        while memory.n_bytes() < n_bytes {
            if let Some(pause) = pause {
                ready!(pause.as_mut().poll(ctx));
            }
            let refusal = memory.grow(n_bytes - memory.n_bytes()).err();
            *pause = refusal.map(|_| Box::pin(sleep(ROOM_WAIT)));
        }
        Poll::Ready(())
    }
}

impl AsyncRead for Metered<'_> {
    fn poll_read(
        self: Pin<&mut Self>,
        ctx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_room(ctx));
        let Incoming { cursor, heard_at, unfinished_since, .. } = &mut this.incoming;
        this.stream.set_limit(cursor.n_bytes_missing().unwrap_or(SOCKET_BUFFER_BYTES) as u64);
        let n_before = buffer.filled().len();
        ready!(Pin::new(&mut this.stream).poll_read(ctx, buffer))?;
        cursor.advance(buffer.filled().split_at(n_before).1);
        *heard_at = Instant::now();
        *unfinished_since = cursor.n_bytes_missing().and(unfinished_since.or(Some(*heard_at)));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Metered<'_> {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().outgoing.bytes.extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
