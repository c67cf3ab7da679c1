//! One connection of an instance: its frames, its queue, and how it ends.
//!
//! ```text
//! length of the body u32, little-endian | kind u8 | body
//! ```
//!
//! A side that ends the connection on purpose says goodbye first. So an end without a goodbye tells that the
//! process at the other side has probably crashed.

use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fmt, io};

use bytes::{BufMut, Bytes};
use tidings_types::layout::acks::cut_message;
use tidings_types::limits::{FRAME_BYTES_MAX, LINK_PING_INTERVAL, LINK_UNCONFIRMED_BYTES_MAX};
use tidings_types::version::ClusterVersion;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{Notify, mpsc};
use tokio::task::coop::consume_budget;
use tokio::time::timeout;

use crate::body::Body;
use crate::instances::secret::Key;

const HEADER_BYTES: usize = 5;
/// A frame without a body, for a side that has had nothing to say for [`LINK_PING_INTERVAL`].
const KEEP_ALIVE: u8 = 0;
const MESSAGE: u8 = 1;
/// The last frame. Its body is the reason, in UTF-8.
const GOODBYE: u8 = 2;

/// The largest message of a peer that has not proved its credential yet.
const HANDSHAKE_BYTES_MAX: usize = 4_096;
/// Small messages are written together, up to this size.
const WRITE_BYTES: usize = 64 * 1_024;
/// The memory that a queued message takes beside its body.
const QUEUED_OVERHEAD_BYTES: usize = 64;

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// An encrypted connection whose other side may not be authenticated yet.
pub struct Connection {
    stream: Box<dyn Stream>,
    /// A key that is equal at both ends, and differs from the binding of every other connection.
    pub(super) binding: Key,
    /// The address of the other side.
    pub address: String,
    /// The newest cluster version that the other side knows, once the handshake has told it.
    pub version: ClusterVersion,
}

/// How a connection has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct End {
    pub reason: String,
    /// Whether the other side has closed or reset the connection without a goodbye.
    pub is_broken: bool,
}

/// Queues messages for a connection. No method blocks.
#[derive(Clone, Debug)]
pub struct Sender {
    frames: mpsc::UnboundedSender<(u8, Body)>,
    queue: Arc<Queue>,
}

/// The messages that wait for [`Connection::run`].
#[derive(Debug)]
pub struct Outbound {
    frames: mpsc::UnboundedReceiver<(u8, Body)>,
    sender: Sender,
}

#[derive(Debug, Default)]
struct Queue {
    n_bytes: AtomicUsize,
    close_reason: OnceLock<String>,
    closed: Notify,
}

/// Creates the queue of one connection.
pub fn channel() -> (Sender, Outbound) {
    let (frames, received) = mpsc::unbounded_channel();
    let sender = Sender { frames, queue: Arc::default() };
    (sender.clone(), Outbound { frames: received, sender })
}

impl Sender {
    /// Queues a message of at most [`FRAME_BYTES_MAX`] bytes. If more than [`LINK_UNCONFIRMED_BYTES_MAX`] are
    /// queued, the connection ends instead. After its end, messages are dropped.
    pub fn send(&self, body: Body) {
        let n_bytes = body.n_bytes() + QUEUED_OVERHEAD_BYTES;
        let n_queued = self.queue.n_bytes.fetch_add(n_bytes, Ordering::Relaxed) + n_bytes;
        if n_queued as u64 > LINK_UNCONFIRMED_BYTES_MAX {
            self.close(&format!("the receiver has not read {} MiB", n_queued >> 20));
        }
        if self.queue.close_reason.get().is_none() {
            // This fails only if the connection has ended.
            let _ = self.frames.send((MESSAGE, body));
        }
    }

    /// Ends the connection after the queued messages, and tells the other side why. The first reason counts.
    pub fn close(&self, reason: &str) {
        if self.queue.close_reason.set(reason.to_owned()).is_ok() {
            // This fails only if the connection has ended.
            let _ = self.frames.send((GOODBYE, cut_message(reason).to_owned().into()));
            self.queue.closed.notify_one();
        }
    }
}

impl Connection {
    /// Wraps an encrypted stream. `binding` must be the key that TLS exports for the stream. A stream in memory can
    /// have any.
    pub fn new(
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        binding: [u8; 32],
        address: String,
    ) -> Self {
        Self { stream: Box::new(stream), binding, address, version: ClusterVersion::FIRST }
    }

    /// Sends messages of the handshake.
    pub(super) async fn write(&mut self, bodies: &[&[u8]]) -> io::Result<()> {
        let mut buffer = Vec::new();
        bodies.iter().for_each(|body| put_frame(&mut buffer, MESSAGE, body.to_vec().into()));
        self.stream.write_all(&buffer).await?;
        self.stream.flush().await
    }

    /// Receives a message of the handshake.
    pub(super) async fn read(&mut self) -> io::Result<Vec<u8>> {
        let n_bytes = self.stream.read_u32_le().await? as usize;
        let kind = self.stream.read_u8().await?;
        if kind != MESSAGE || n_bytes > HANDSHAKE_BYTES_MAX {
            return Err(io::Error::other("the other side does not speak the instance protocol"));
        }
        let mut body = vec![0; n_bytes];
        self.stream.read_exact(&mut body).await?;
        Ok(body)
    }

    /// Carries messages until one side closes the connection, or nothing arrives for `silent_max`. The next
    /// message is read only when `receive` has finished with the last one.
    pub async fn run<F: Future<Output = ()>>(
        self,
        outbound: Outbound,
        silent_max: Duration,
        receive: impl FnMut(Bytes) -> F,
    ) -> End {
        let Outbound { frames, sender } = outbound;
        let (reader, writer) = tokio::io::split(self.stream);
        let mut reading = pin!(read_frames(reader, silent_max, receive));
        let mut writing = pin!(write_frames(writer, frames, &sender.queue));
        let mut is_writing = true;
        let end = loop {
            tokio::select! {
                biased;
                () = sender.queue.closed.notified() => {
                    break End::on_purpose(sender.queue.close_reason.get().cloned().unwrap_or_default());
                }
                // After a failed write, the reader finds out whether a goodbye has come before.
                _ = &mut writing, if is_writing => is_writing = false,
                end = &mut reading => break end,
            }
        };
        sender.close(&end.reason);
        if is_writing && !end.is_broken {
            // A side that does not read gets no goodbye.
            let _ = timeout(LINK_PING_INTERVAL, writing).await;
        }
        end
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection").field("address", &self.address).finish_non_exhaustive()
    }
}

impl End {
    const fn on_purpose(reason: String) -> Self {
        Self { reason, is_broken: false }
    }
}

fn put_frame(buffer: &mut Vec<u8>, kind: u8, body: Body) {
    buffer.put_u32_le(u32::try_from(body.n_bytes()).expect("messages are limited"));
    buffer.put_u8(kind);
    body.append_to(buffer);
}

async fn write_frames(
    mut writer: impl AsyncWrite + Unpin,
    mut frames: mpsc::UnboundedReceiver<(u8, Body)>,
    queue: &Queue,
) -> io::Result<()> {
    let mut is_over = false;
    while !is_over {
        let first = timeout(LINK_PING_INTERVAL, frames.recv()).await.ok().flatten();
        let mut next = first.or_else(|| Some((KEEP_ALIVE, Bytes::new().into())));
        // The buffer is not kept, because most connections are idle.
        let mut buffer =
            Vec::with_capacity(queue.n_bytes.load(Ordering::Relaxed).min(2 * WRITE_BYTES));
        while let Some((kind, body)) = next {
            if kind == MESSAGE {
                queue.n_bytes.fetch_sub(body.n_bytes() + QUEUED_OVERHEAD_BYTES, Ordering::Relaxed);
            }
            put_frame(&mut buffer, kind, body);
            is_over = kind == GOODBYE;
            next =
                if is_over || buffer.len() >= WRITE_BYTES { None } else { frames.try_recv().ok() };
        }
        writer.write_all(&buffer).await?;
        writer.flush().await?;
    }
    writer.shutdown().await
}

async fn read_frames<F: Future<Output = ()>>(
    mut reader: impl AsyncRead + Unpin,
    silent_max: Duration,
    mut receive: impl FnMut(Bytes) -> F,
) -> End {
    loop {
        // One read from the socket can bring thousands of frames, and the link may share its thread with an actor.
        consume_budget().await;
        match read_frame(&mut reader, silent_max).await {
            Ok((KEEP_ALIVE, _)) => {}
            Ok((MESSAGE, body)) => receive(body).await,
            Ok((GOODBYE, body)) => {
                let reason = String::from_utf8_lossy(&body).replace(char::is_control, " ");
                return End::on_purpose(cut_message(&reason).to_owned());
            }
            Ok((kind, _)) => {
                return End::on_purpose(format!("a frame has the unknown kind {kind}"));
            }
            Err(end) => return end,
        }
    }
}

/// Reads one frame, and returns its kind and its body. Each body has an allocation of its own, because its events share
/// that memory.
async fn read_frame(
    reader: &mut (impl AsyncRead + Unpin),
    silent_max: Duration,
) -> Result<(u8, Bytes), End> {
    let mut header = [0; HEADER_BYTES];
    fill(header.as_mut_slice(), reader, silent_max).await?;
    let [length @ .., kind] = header;
    let n_bytes = u32::from_le_bytes(length) as usize;
    if n_bytes > FRAME_BYTES_MAX {
        let reason = format!("a message of {n_bytes} bytes exceeds {FRAME_BYTES_MAX} bytes");
        return Err(End::on_purpose(reason));
    }
    let mut body = Vec::with_capacity(n_bytes);
    fill((&mut body).limit(n_bytes), reader, silent_max).await?;
    Ok((kind, body.into()))
}

async fn fill(
    mut buffer: impl BufMut,
    reader: &mut (impl AsyncRead + Unpin),
    silent_max: Duration,
) -> Result<(), End> {
    // Silence is summed from short waits, so that a process that was suspended does not take that time
    // for the silence of the other side.
    let mut silence = Duration::ZERO;
    while buffer.has_remaining_mut() {
        match timeout(LINK_PING_INTERVAL, reader.read_buf(&mut buffer)).await {
            Ok(Ok(1..)) => silence = Duration::ZERO,
            Ok(Ok(0) | Err(_)) => {
                return Err(End { reason: "the connection was lost".to_owned(), is_broken: true });
            }
            Err(_) => silence += LINK_PING_INTERVAL,
        }
        if silence >= silent_max {
            return Err(End::on_purpose(format!("no data has arrived for {silent_max:?}")));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use tokio::io::{DuplexStream, duplex};
    use tokio::task::JoinHandle;

    use super::*;

    const SILENT_MAX: Duration = Duration::from_secs(1);

    /// Runs one side. Its result has the messages that it has received.
    fn run(stream: DuplexStream) -> (Sender, JoinHandle<(End, Vec<Bytes>)>) {
        let (sender, outbound) = channel();
        let running = tokio::runtime::Handle::current().spawn(async {
            let mut received = Vec::new();
            let receive = |body| {
                received.push(body);
                ready(())
            };
            let connection = Connection::new(stream, [0; 32], String::new());
            (connection.run(outbound, SILENT_MAX, receive).await, received)
        });
        (sender, running)
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_connection_lasts_and_its_goodbye_follows_its_messages() {
        let (a, b) = duplex(1_000);
        let (sender, _) = run(a);
        let (_, other) = run(b);
        tokio::time::sleep(100 * SILENT_MAX).await;
        let messages = [Bytes::new(), vec![7; FRAME_BYTES_MAX].into(), "last".into()];
        messages.iter().for_each(|body| sender.send(body.clone().into()));
        sender.close("done");
        sender.send("too late".into());
        assert!(other.await.unwrap() == (End::on_purpose("done".to_owned()), messages.to_vec()));
    }

    /// Only a crash may blame the events that an instance holds.
    #[tokio::test(start_paused = true)]
    async fn a_crash_breaks_a_connection_and_silence_does_not() {
        let (a, crashed) = duplex(1_000);
        drop(crashed);
        assert!(run(a).1.await.unwrap().0.is_broken);
        let (a, _silent) = duplex(1_000);
        assert_eq!(
            run(a).1.await.unwrap().0,
            End::on_purpose("no data has arrived for 1s".to_owned())
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_receiver_that_does_not_read_costs_limited_memory() {
        let (a, _stuck) = duplex(1_000);
        let (sender, running) = run(a);
        (0..32).for_each(|_| sender.send(vec![0; 1 << 20].into()));
        assert_eq!(running.await.unwrap().0.reason, "the receiver has not read 32 MiB");
    }

    #[tokio::test(start_paused = true)]
    async fn a_frame_that_is_too_large_is_refused_by_its_header() {
        let (a, mut other) = duplex(1_000);
        other.write_all(&[1, 0, 32, 0, MESSAGE]).await.unwrap();
        assert_eq!(
            run(a).1.await.unwrap().0.reason,
            "a message of 2097153 bytes exceeds 2097152 bytes"
        );
    }
}
