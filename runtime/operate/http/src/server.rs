//! Listens, serves connections, and shuts down without interrupting responses.
//!
//! This is our own loop over hyper, because `axum::serve` sets no timeouts: a client that never
//! completes a request head would hold its connection for ever. When the process runs out of file
//! descriptors, the loop uses spare descriptors, and without any of these it waits instead of
//! spinning.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::Response;
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use thiserror::Error;
use tidings_actors::cluster::BoxFuture;
use tidings_link::bind_socket;
use tidings_resources::descriptors::{HTTP, is_exhausted};
use tidings_types::backoff::Backoff;
use tidings_types::limits::TOKEN_BYTES_MIN;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_rustls::TlsAcceptor;

use crate::client_timeouts::ClientStream;
use crate::connections::{Connection, Connections};
use crate::limits::{
    ACCEPT_PAUSE_MAX, ACCEPT_PAUSE_MIN, BACKLOG, HEAD_BYTES_MAX, HEAD_TIMEOUT, IDLE_TIMEOUT,
    READ_AHEAD_BYTES_MAX,
};
use crate::responder::{Audience, Client, Responder, Stop, Stream, Upgraded};
use crate::self_wakes::absorb_self_wakes;
use crate::tls::Tls;
pub use crate::tls::TlsFiles;

/// Where and how a server listens.
#[derive(Clone, Debug)]
pub struct ServerOptions {
    /// The address to listen on. Port 0 takes a free port.
    pub listen: SocketAddr,
    /// The certificate and the key with which `listen` serves HTTPS, if they are set.
    pub tls: Option<TlsFiles>,
    /// Another address, which serves only users' routes: without a token, for every host name.
    pub routes_listen: Option<SocketAddr>,
    /// The origins of the cluster's nodes, such as `http://10.0.0.1:7270`, between which a dashboard may fail over.
    pub node_origins: Vec<String>,
    /// How long running requests may take after the shutdown has begun.
    pub drain_timeout: Duration,
}

/// Why the server could not start.
#[derive(Debug, Error)]
pub enum BindError {
    /// Without a token everyone on the network could publish and read.
    #[error(
        "listening on {address}, which others can reach, needs a token; set one or listen on \
         loopback"
    )]
    Exposed { address: SocketAddr },
    /// The token is easy to guess, or cannot be sent in a header.
    #[error("token must have at least {TOKEN_BYTES_MIN} visible ASCII characters")]
    BadToken,
    /// The certificate or the key cannot be used.
    #[error("cannot serve HTTPS: {reason}")]
    Tls { reason: String },
    /// The system refused.
    #[error("cannot listen on {address}: {error}")]
    Io { address: SocketAddr, error: io::Error },
}

impl BindError {
    /// Whether the configuration must change. The process then exits with 78.
    pub const fn is_configuration(&self) -> bool {
        matches!(self, Self::Exposed { .. } | Self::BadToken | Self::Tls { .. })
    }

    /// The stable error code.
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Exposed { .. } => "T0240",
            Self::BadToken => "T0241",
            Self::Io { .. } => "T0242",
            Self::Tls { .. } => "T0243",
        }
    }
}

/// A server that listens.
#[derive(Debug)]
pub struct RunningServer {
    local_addr: SocketAddr,
    has_tls: bool,
    routes_addr: Option<SocketAddr>,
    task: JoinHandle<()>,
}

impl RunningServer {
    /// The address that it listens on.
    pub const fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// The URL of that address, such as `https://127.0.0.1:7270`.
    pub fn url(&self) -> String {
        format!("{}://{}", if self.has_tls { "https" } else { "http" }, self.local_addr)
    }

    /// The address that serves only users' routes, if there is one.
    pub const fn routes_addr(&self) -> Option<SocketAddr> {
        self.routes_addr
    }

    /// Waits for the end of the shutdown: all running requests have their responses, or the drain
    /// timed out.
    pub async fn ended(self) {
        if let Err(error) = self.task.await {
            tracing::error!(%error, "HTTP server stopped unexpectedly");
        }
    }
}

/// Serves HTTP on the runtime `core` until `shutdown`.
///
/// The server listens when this returns. On shutdown it keeps serving until the responder has
/// [drained](Responder::drained). Then idle connections are closed, and running requests finish.
///
/// # Errors
/// If an address cannot be listened on, or the certificate cannot be used.
pub fn start(
    options: &ServerOptions,
    core: &Handle,
    responder: Arc<dyn Responder>,
    shutdown: BoxFuture<'static, ()>,
) -> Result<RunningServer, BindError> {
    let _entered = core.enter();
    let tls = options.tls.clone().map(Tls::load).transpose();
    let tls = tls.map_err(|reason| BindError::Tls { reason })?;
    let (own, local_addr) = listen(options.listen)?;
    let (routes, routes_addr) = options.routes_listen.map(listen).transpose()?.unzip();
    let listeners = Listeners { own, tls, routes };
    let task = core.spawn(run(listeners, responder, options.drain_timeout, shutdown));
    Ok(RunningServer { local_addr, has_tls: options.tls.is_some(), routes_addr, task })
}

/// Listens, and returns the address with its port.
fn listen(address: SocketAddr) -> Result<(TcpListener, SocketAddr), BindError> {
    let try_listen = || {
        let listener = bind_socket(address)?.listen(BACKLOG)?;
        let local_addr = listener.local_addr()?;
        Ok((listener, local_addr))
    };
    try_listen().map_err(|error| BindError::Io { address, error })
}

/// The open ports. Both share the limits on connections.
struct Listeners {
    own: TcpListener,
    /// The certificate, which applies only to `own`.
    tls: Option<Tls>,
    routes: Option<TcpListener>,
}

/// A connection that one of the ports has accepted.
struct Accepted {
    stream: TcpStream,
    peer: SocketAddr,
    audience: Audience,
}

impl Listeners {
    async fn accept(&self) -> io::Result<Accepted> {
        let accept_for_all = async {
            match &self.routes {
                Some(routes) => accept_one(routes).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            accepted = accept_one(&self.own) => {
                accepted.map(|(stream, peer)| Accepted { stream, peer, audience: Audience::Operators })
            }
            accepted = accept_for_all => {
                accepted.map(|(stream, peer)| Accepted { stream, peer, audience: Audience::Everybody })
            }
        }
    }
}

async fn accept_one(listener: &TcpListener) -> io::Result<(TcpStream, SocketAddr)> {
    poll_fn(|context| HTTP.poll_open(|| listener.poll_accept(context))).await
}

async fn run(
    listeners: Listeners,
    responder: Arc<dyn Responder>,
    drain_timeout: Duration,
    shutdown: BoxFuture<'static, ()>,
) {
    let connections = Connections::of_process();
    let is_stopping = watch::Sender::new(false);
    let mut tasks = JoinSet::new();
    let serving = async {
        shutdown.await;
        let deadline = Instant::now() + drain_timeout;
        // The process logs a timeout.
        let _ = timeout_at(deadline, responder.drained()).await;
        deadline
    };
    let deadline = tokio::select! {
        deadline = serving => deadline,
        never = accept(&listeners, &responder, &connections, &is_stopping, &mut tasks) => match never {},
    };
    drop(listeners);
    responder.close_streams();
    is_stopping.send_replace(true);
    if timeout_at(deadline, is_stopping.closed()).await.is_err() {
        tracing::warn!(timeout = ?drain_timeout, "drain timed out; open connections closed");
        tasks.abort_all();
    }
}

async fn accept(
    listeners: &Listeners,
    responder: &Arc<dyn Responder>,
    connections: &Connections,
    is_stopping: &watch::Sender<bool>,
    tasks: &mut JoinSet<()>,
) -> Infallible {
    let mut backoff = Backoff::new(ACCEPT_PAUSE_MIN, ACCEPT_PAUSE_MAX);
    loop {
        connections.wait_for_capacity().await;
        match listeners.accept().await {
            Ok(Accepted { stream, peer, audience }) => {
                backoff.reset();
                // Drop the handles of closed connections.
                while tasks.try_join_next().is_some() {}
                let Ok(local) = stream.local_addr() else { continue };
                let connection = connections.add(peer, local);
                let responder = Arc::clone(responder);
                let tls = listeners.tls.as_ref().filter(|_| audience == Audience::Operators);
                tasks.spawn(serve_client(
                    stream,
                    tls.map(Tls::acceptor),
                    responder,
                    audience,
                    Stop(is_stopping.subscribe()),
                    connection,
                ));
            }
            // The process reports the shortage.
            Err(error) if is_exhausted(&error) => connections.evict_guest().await,
            // The client disconnected before its connection was accepted.
            Err(error) if is_of_one_client(&error) => {}
            Err(error) => {
                let pause = backoff.next_delay();
                tracing::warn!(%error, ?pause, "cannot accept connections; retrying after a pause");
                sleep(pause).await;
            }
        }
    }
}

fn is_of_one_client(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::ConnectionRefused
            | io::ErrorKind::Interrupted
    )
}

/// Serves one connection until it ends or is evicted.
async fn serve_client(
    stream: TcpStream,
    tls: Option<TlsAcceptor>,
    responder: Arc<dyn Responder>,
    audience: Audience,
    stop: Stop,
    connection: Connection,
) {
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(%error, "connection failed before its first request");
        return;
    }
    let responder = &responder;
    let connection = &connection;
    let answer = |request: Request<Incoming>| async move {
        let has_permit = connection.begin_request().await;
        let mut response = responder
            .answer(request.map(Body::new), Client { audience, connection, has_permit })
            .await;
        if !has_permit {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        // A stream keeps its connection busy.
        if response.size_hint().exact().is_some() {
            connection.end_request();
        }
        response
    };
    let serving = async {
        let Some(tls) = tls else { return serve_stream(stream, stop, answer).await };
        match timeout(HEAD_TIMEOUT, tls.accept(stream)).await {
            Ok(Ok(stream)) => return serve_stream(stream, stop, answer).await,
            Ok(Err(error)) => tracing::debug!(%error, "TLS handshake failed"),
            Err(_) => tracing::debug!("timed out waiting for the TLS handshake"),
        }
        None
    };
    let serving = pin!(serving);
    let revoked = connection.revoked(|secret| async move { responder.revoked(&secret).await });
    let upgraded = tokio::select! {
        upgraded = absorb_self_wakes(serving) => upgraded,
        () = revoked => return tracing::debug!("connection closed with its credential"),
        () = connection.evicted() => return tracing::debug!("connection closed to make room for another"),
    };
    if let Some(upgraded) = upgraded {
        connection.set_upgraded();
        // The server waits for the connection, whatever the responder does with its `Stop`.
        let _stop = upgraded.stop.clone();
        responder.serve_upgraded(upgraded, Client { audience, connection, has_permit: true }).await;
    }
}

/// Serves HTTP on a stream. Returns the stream if a response has switched to another protocol.
async fn serve_stream<F: Future<Output = Response>>(
    stream: impl Stream + 'static,
    mut stop: Stop,
    answer: impl Fn(Request<Incoming>) -> F,
) -> Option<Upgraded> {
    let has_request = AtomicBool::new(false);
    let lingers = Arc::new(AtomicBool::new(false));
    let switched = OnceLock::new();
    let service = service_fn(|request| {
        has_request.store(true, Ordering::Relaxed);
        let response = answer(request);
        let lingers = &lingers;
        let switched = &switched;
        async move {
            let mut response = response.await;
            if response.status().is_client_error() || response.status().is_server_error() {
                lingers.store(true, Ordering::Relaxed);
            } else if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                switched.get_or_init(|| std::mem::take(response.extensions_mut()));
            }
            Ok::<_, Infallible>(response)
        }
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new())
        // hyper's header timer also runs between requests, so the first request needs a shorter
        // timeout.
        .header_read_timeout(IDLE_TIMEOUT)
        .max_header_size(HEAD_BYTES_MAX)
        .max_buf_size(READ_AHEAD_BYTES_MAX);
    let stream = TokioIo::new(ClientStream::new(stream, Arc::clone(&lingers)));
    let first_request_timeout = async {
        sleep(HEAD_TIMEOUT).await;
        if has_request.load(Ordering::Relaxed) {
            std::future::pending().await
        }
    };
    let mut connection = http.serve_connection(stream, service);
    let serving = async {
        tokio::select! {
            biased;
            result = &mut connection => return result,
            () = stop.requested() => {}
        }
        Pin::new(&mut connection).graceful_shutdown();
        (&mut connection).await
    };
    tokio::select! {
        result = serving => result.inspect_err(|error| tracing::debug!(%error, "connection failed")).ok()?,
        () = first_request_timeout => {
            tracing::debug!("timed out waiting for the first request");
            return None;
        }
    }
    let extensions = switched.get()?.clone();
    let http1::Parts { io, read_buf, .. } = connection.into_parts();
    Some(Upgraded { stream: Box::new(io.into_inner().upgraded(&read_buf)), extensions, stop })
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncWriteExt, DuplexStream, duplex};

    use super::*;

    #[test]
    fn accepting_backs_off_unless_one_client_has_failed() {
        assert!(is_of_one_client(&io::ErrorKind::ConnectionAborted.into()));
        assert!(!is_of_one_client(&io::Error::from_raw_os_error(24)), "EMFILE must make it wait");
    }

    /// How long the server keeps a connection open on which the client sends this.
    async fn time_open(client: impl AsyncFnOnce(&mut DuplexStream)) -> Duration {
        let (mut stream, served) = duplex(1_024);
        let (_is_stopping, stop) = watch::channel(false);
        let answer = async |_| {
            sleep(2 * IDLE_TIMEOUT).await;
            Response::new(Body::empty())
        };
        let started = Instant::now();
        tokio::join!(serve_stream(served, Stop(stop), answer), client(&mut stream));
        started.elapsed()
    }

    async fn drip(stream: &mut DuplexStream) {
        while stream.write_all(b"x").await.is_ok() {
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// A client that never completes a request head loses its connection, even if it keeps sending
    /// single bytes. A request may take as long as it needs.
    #[tokio::test(start_paused = true)]
    async fn waits_for_heads_no_longer_than_allowed() {
        const REQUEST: &[u8] = b"GET / HTTP/1.1\r\n\r\n";
        assert_eq!(time_open(async |_| {}).await, HEAD_TIMEOUT);
        assert_eq!(time_open(drip).await, HEAD_TIMEOUT);
        let idle = time_open(async |stream| stream.write_all(REQUEST).await.unwrap()).await;
        assert_eq!(idle, 3 * IDLE_TIMEOUT);
        let dripping = time_open(async |stream| {
            stream.write_all(REQUEST).await.unwrap();
            drip(stream).await;
        });
        assert_eq!(dripping.await, 3 * IDLE_TIMEOUT);
    }
}
