//! Receives and sends the messages of a WebSocket within the memory that its caller may use.
//!
//! The library does the framing, on a stream that meters it. Each direction has [`SOCKET_BUFFER_BYTES`] for free, and
//! everything beyond counts as a body of the caller:
//!
//! - The last read of a large message ends exactly with it, so the library's buffer, which never shrinks, is empty and
//!   can be replaced. Without capacity, the message is skipped below the library, and only its head is received.
//! - The library writes into a buffer, which goes to the client only when the socket says so, in one system call.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::{FutureExt, SinkExt, StreamExt};
use tidings_http::responder::Stream;
use tidings_node::http_consumers::GrantGuard;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf, Take};
use tokio::time::{Instant, timeout};
use tokio_websockets::{Config, Error, Limits, Message, ServerBuilder, WebSocketStream};

use crate::api::Api;
use crate::body::HeldMemory;
use crate::caller::Caller;
use crate::limits::{PAGE_BYTES_MAX, SOCKET_BUFFER_BYTES, SOCKET_MESSAGE_BYTES_MAX};
use crate::problem::Problem;
use crate::socket::frames::{FrameCursor, MessageHead};

/// Largest response that needs no capacity, because the problem that would replace it is hardly smaller.
const BRIEF_RESPONSE_BYTES_MAX: usize = 512;
/// The size of the reads that skip a message.
const SKIP_STEP_BYTES: usize = 8 << 10;

/// One WebSocket.
pub(super) struct Wire<'a> {
    /// `None` only while it is replaced.
    framed: Option<WebSocketStream<Metered<'a>>>,
}

/// A complete message from the client.
pub(super) struct Received {
    pub(super) message: Message,
    /// The memory of a large message. After a refusal, the message has only its head.
    pub(super) memory: Result<Option<HeldMemory>, Problem>,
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
    /// Why the current message has got no memory, so that it is skipped.
    refusal: Option<Problem>,
    heard_at: Instant,
    unfinished_since: Option<Instant>,
}

/// The frames since the client has last taken everything.
#[derive(Default)]
struct Outgoing {
    bytes: Vec<u8>,
    n_written: usize,
    memory: Option<HeldMemory>,
    grants: VecDeque<UnwrittenGrant>,
}

/// A queued push. Dropping it releases its events without using an attempt.
struct UnwrittenGrant {
    /// Where its frame ends in the outgoing bytes.
    end: usize,
    guard: GrantGuard,
}

impl<'a> Wire<'a> {
    pub(super) fn new(stream: Box<dyn Stream>, api: &'a Api, caller: &'a Caller) -> Self {
        let incoming = Incoming {
            cursor: FrameCursor::default(),
            memory: None,
            refusal: None,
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
        let Poll::Ready(next) = self.framed_mut().poll_next_unpin(ctx) else {
            return self.poll_refused(ctx);
        };
        self.encode_queued();
        Poll::Ready(next.map(|message| {
            let message = message?;
            let mut memory = None;
            if message.as_payload().len() > SOCKET_BUFFER_BYTES {
                memory = self.metered_mut().incoming.memory.take();
                self.drop_read_buffer();
            }
            Ok(Received { message, memory: Ok(memory) })
        }))
    }

    /// Skips the rest of a refused message, and returns its head. It is pending if no message is refused.
    fn poll_refused(&mut self, ctx: &mut Context<'_>) -> Poll<Option<Result<Received, Error>>> {
        let metered = self.metered_mut();
        if metered.incoming.refusal.is_none() {
            return Poll::Pending;
        }
        let mut bytes = [0; SKIP_STEP_BYTES];
        while metered.incoming.cursor.n_bytes_missing().is_some() {
            let mut buffer = ReadBuf::new(&mut bytes);
            let result = ready!(metered.poll_stream(ctx, &mut buffer));
            if result.is_err() || buffer.filled().is_empty() {
                return Poll::Ready(None);
            }
        }
        let refusal = metered.incoming.refusal.take().expect("it was just checked");
        let MessageHead { is_text, bytes: head } = metered.incoming.cursor.take_head();
        let message = if is_text { Message::text(head) } else { Message::binary(head) };
        self.encode_queued();
        self.drop_read_buffer();
        Poll::Ready(Some(Ok(Received { message, memory: Err(refusal) })))
    }

    fn drop_read_buffer(&mut self) {
        self.framed = self.framed.take().map(|old| framed(old.into_inner()));
    }

    /// Takes the memory for a response that is about to be queued.
    ///
    /// # Errors
    /// If the caller has no capacity for it.
    pub(super) fn make_room(&mut self, n_bytes: usize) -> Result<(), Problem> {
        let is_congested = self.is_congested();
        let Metered { api, caller, outgoing, .. } = self.metered_mut();
        let is_free = outgoing.bytes.len() + n_bytes <= SOCKET_BUFFER_BYTES;
        if is_free || n_bytes <= BRIEF_RESPONSE_BYTES_MAX {
            return Ok(());
        }
        // Otherwise a response that is larger than a quota could never be sent.
        let n_counted = if is_congested { n_bytes } else { n_bytes.min(PAGE_BYTES_MAX) };
        outgoing.memory.get_or_insert_with(|| api.memory_of(caller)).grow(n_counted)
    }

    /// Queues a message for the next [flush](Self::poll_flush). Nothing follows a close frame.
    pub(super) fn queue(&mut self, message: Message) {
        if self.framed_mut().start_send_unpin(message).is_ok() {
            self.encode_queued();
        }
    }

    /// Holds the guard of the last queued message until that message is written.
    pub(super) fn guard_grant(&mut self, guard: GrantGuard) {
        let Outgoing { bytes, grants, .. } = &mut self.metered_mut().outgoing;
        grants.push_back(UnwrittenGrant { end: bytes.len(), guard });
    }

    /// Releases the events of all pushes that are not completely written.
    pub(super) fn release_grants(&mut self) {
        self.metered_mut().outgoing.grants.clear();
    }

    /// Writes all queued messages.
    pub(super) fn poll_flush(&mut self, ctx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Metered { stream, outgoing, .. } = self.metered_mut();
        let mut stream = Pin::new(stream.get_mut());
        while let Some(unwritten @ [_, ..]) = outgoing.bytes.get(outgoing.n_written..) {
            match ready!(stream.as_mut().poll_write(ctx, unwritten))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                n_bytes => outgoing.advance(n_bytes),
            }
        }
        ready!(stream.poll_flush(ctx))?;
        outgoing.clear();
        Poll::Ready(Ok(()))
    }

    /// Writes the queued messages, ends the connection, and waits for the client to do the same. It takes at most
    /// `wait_max`.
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
    fn advance(&mut self, n_bytes: usize) {
        self.n_written += n_bytes;
        let n_sent = self.grants.partition_point(|grant| grant.end <= self.n_written);
        for grant in self.grants.drain(..n_sent) {
            grant.guard.keep();
        }
    }

    fn clear(&mut self) {
        self.bytes.clear();
        self.bytes.shrink_to(SOCKET_BUFFER_BYTES);
        self.n_written = 0;
        self.memory = None;
        self.grants.clear();
    }
}

impl Metered<'_> {
    /// Takes the memory for the current message, or refuses the message. A frame gets all of its memory at once, so that
    /// sockets with half a frame each do not refuse each other.
    fn take_capacity(&mut self) {
        let Incoming { cursor, memory, refusal, .. } = &mut self.incoming;
        let n_bytes = cursor.n_message_bytes();
        if refusal.is_some() || cursor.n_bytes_missing().is_none() || n_bytes <= SOCKET_BUFFER_BYTES
        {
            return;
        }
        let held = memory.get_or_insert_with(|| self.api.memory_of(self.caller));
        if held.n_bytes() < n_bytes
            && let Err(problem) = held.grow(n_bytes - held.n_bytes())
        {
            *memory = None;
            *refusal = Some(problem);
        }
    }

    /// Reads from the client, but never past the end of an incomplete message.
    fn poll_stream(
        &mut self,
        ctx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Incoming { cursor, heard_at, unfinished_since, .. } = &mut self.incoming;
        self.stream.set_limit(cursor.n_bytes_missing().unwrap_or(SOCKET_BUFFER_BYTES) as u64);
        let n_before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(ctx, buffer))?;
        cursor.advance(buffer.filled().split_at(n_before).1);
        *heard_at = Instant::now();
        *unfinished_since = cursor.n_bytes_missing().and(unfinished_since.or(Some(*heard_at)));
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for Metered<'_> {
    fn poll_read(
        self: Pin<&mut Self>,
        ctx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.take_capacity();
        if this.incoming.refusal.is_some() {
            // The wire skips the message next, which registers the waker.
            return Poll::Pending;
        }
        this.poll_stream(ctx, buffer)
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
