//! One keep-alive HTTP connection to one node, which never sends a request twice.
//!
//! A request without a response has an unknown outcome: only the caller can decide how to continue.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::Duration;

use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Bytes;
use hyper::client::conn::http1::{self, SendRequest, handshake};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HOST};
use hyper::{Method, Request, Uri};
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use tidings_api::BINARY;
use tidings_api::routes::Route;
use tidings_config::config::Secret;
use tidings_types::limits::CHECKPOINT_BYTES_MAX;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_rustls::rustls::pki_types::ServerName;

use crate::error::{ClientError, parse_problem};
use crate::tls;

/// The time limit of a response. It is longer than the timeouts of the node, which then reports an unknown outcome
/// itself.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
const LOCAL_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A node closes a connection that has been idle for 120 s. A request at that moment would be lost.
const IDLE_MAX: Duration = Duration::from_secs(90);
const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// The size of the largest binary response, which is the state of a backup.
const BINARY_BYTES_MAX: usize = CHECKPOINT_BYTES_MAX + RESPONSE_BYTES_MAX;

type Failure = Box<dyn Error + Send + Sync>;

/// A TCP stream, with or without TLS.
trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// A connection with at most one request in flight. It connects whenever it is not connected.
///
/// Requests fail with [`ClientError::Unreachable`] if they were certainly not sent, and otherwise with
/// [`ClientError::TimedOut`] or [`ClientError::Lost`]. A response with any status is a success.
#[derive(Debug)]
pub struct Connection {
    url: String,
    token: Secret,
    /// The authorities for an `https` URL; empty: the authorities of the system.
    ca_file: PathBuf,
    connect_timeout: Duration,
    /// The open connection, and the time since which it has been idle.
    idle: Option<(SendRequest<Full<Bytes>>, Instant)>,
}

/// A complete response, with any status.
#[derive(Debug)]
pub struct Response {
    /// The URL of the node.
    pub server: String,
    pub status: u16,
    /// The body, which has at most 64 MiB unless it is a part of a backup.
    pub body: Bytes,
}

/// A request, which can be sent to any node.
pub(crate) struct Call<'a> {
    pub(crate) method: Method,
    pub(crate) path: &'a str,
    /// The content type and the content.
    pub(crate) body: Option<(&'a str, Bytes)>,
    /// Whether it changes nothing, so that it can be repeated.
    pub(crate) is_read: bool,
}

impl<'a> Call<'a> {
    pub(crate) fn of<T>(request: &'a tidings_api::Request<T>) -> Self {
        Self {
            method: request.method.clone(),
            path: &request.path,
            body: request.body.clone(),
            is_read: request.is_read(),
        }
    }
}

impl Connection {
    /// A connection to the node at this port of 127.0.0.1, which requires no token.
    pub fn local(port: u16) -> Self {
        Self::new(local_url(port), Secret::default(), PathBuf::new(), LOCAL_CONNECT_TIMEOUT)
    }

    pub(crate) fn new(
        url: String,
        token: Secret,
        ca_file: PathBuf,
        connect_timeout: Duration,
    ) -> Self {
        Self { url, token, ca_file, connect_timeout, idle: None }
    }

    /// Sends later requests to the node at this port of 127.0.0.1.
    pub fn switch_to(&mut self, port: u16) {
        let url = local_url(port);
        if self.url != url {
            self.url = url;
            self.idle = None;
        }
    }

    /// Connects now, unless the current connection accepts a request.
    pub async fn connect(&mut self) -> Result<(), ClientError> {
        let sender = self.take_sender(self.connect_timeout).await?;
        self.idle = Some((sender, Instant::now()));
        Ok(())
    }

    /// Sends a request of the API, waits up to 10 s for the response, and [decodes](Response::json) it.
    pub async fn call<T: DeserializeOwned>(
        &mut self,
        request: tidings_api::Request<T>,
    ) -> Result<T, ClientError> {
        self.send(&Call::of(&request), RESPONSE_TIMEOUT).await?.json()
    }

    /// Sends a GET request, and waits up to 10 s for the response.
    pub async fn get(&mut self, path: &str) -> Result<Response, ClientError> {
        let call = Call { method: Method::GET, path, body: None, is_read: true };
        self.send(&call, RESPONSE_TIMEOUT).await
    }

    /// Sends a POST request, and waits up to 10 s for the response.
    pub async fn post(
        &mut self,
        path: &str,
        content_type: &str,
        body: impl Into<Bytes>,
    ) -> Result<Response, ClientError> {
        let body = Some((content_type, body.into()));
        self.send(&Call { method: Method::POST, path, body, is_read: false }, RESPONSE_TIMEOUT)
            .await
    }

    /// Whether the node responds and says that it is ready.
    pub async fn is_node_ready(&mut self) -> bool {
        self.get(Route::Readyz.pattern()).await.is_ok_and(|response| response.status == 200)
    }

    pub(crate) async fn send(
        &mut self,
        call: &Call<'_>,
        wait_max: Duration,
    ) -> Result<Response, ClientError> {
        let deadline = Instant::now() + wait_max;
        loop {
            let request = self.request(call).map_err(|error| self.unreachable(&error))?;
            let was_open = self.idle.is_some();
            // The sender is put back only after a complete response. Otherwise a late response
            // could be taken for the response to the next request.
            let mut sender = self.take_sender(self.connect_timeout.min(wait_max)).await?;
            match timeout_at(deadline, self.exchange(&mut sender, request)).await {
                Ok(Ok(response)) => {
                    self.idle = Some((sender, Instant::now()));
                    return Ok(response);
                }
                // The node had closed the old connection, and has not seen the request.
                Ok(Err(ClientError::Unreachable { .. })) if was_open => {}
                Ok(Err(error)) => return Err(error),
                Err(_) => {
                    let server = self.url.clone();
                    return Err(ClientError::TimedOut { server, waited_max: wait_max });
                }
            }
        }
    }

    fn request(&self, call: &Call<'_>) -> Result<Request<Full<Bytes>>, hyper::http::Error> {
        let uri: Uri = format!("{}{}", self.url, call.path).parse()?;
        let mut request = Request::builder()
            .method(&call.method)
            .uri(uri.path_and_query().map_or("/", |path| path.as_str()))
            .header(HOST, uri.authority().map_or("", |host| host.as_str()));
        if !self.token.is_empty() {
            request = request.header(AUTHORIZATION, format!("Bearer {}", self.token.expose()));
        }
        match &call.body {
            Some((content_type, body)) => {
                request.header(CONTENT_TYPE, *content_type).body(Full::new(body.clone()))
            }
            None => request.body(Full::default()),
        }
    }

    /// The open connection if it accepts a request, or else a new connection.
    async fn take_sender(
        &mut self,
        wait_max: Duration,
    ) -> Result<SendRequest<Full<Bytes>>, ClientError> {
        // Right after a response, the connection may need a moment until it accepts a request.
        if let Some((mut sender, since)) = self.idle.take()
            && since.elapsed() < IDLE_MAX
            && let Ok(Ok(())) = timeout(wait_max, sender.ready()).await
        {
            return Ok(sender);
        }
        let opened = timeout(wait_max, open(&self.url, &self.ca_file)).await;
        let timed_out = |_| Err(format!("no connection within {wait_max:.1?}").into());
        opened.unwrap_or_else(timed_out).map_err(|error| self.unreachable(error.as_ref()))
    }

    async fn exchange(
        &self,
        sender: &mut SendRequest<Full<Bytes>>,
        request: Request<Full<Bytes>>,
    ) -> Result<Response, ClientError> {
        let response = sender.try_send_request(request).await.map_err(|mut failure| {
            // hyper hands the request back if it has not written any part of it.
            let was_sent = failure.take_message().is_none();
            let error = failure.into_error();
            if was_sent { self.lost(&error) } else { self.unreachable(&error) }
        })?;
        let status = response.status().as_u16();
        let is_binary = response.headers().get(CONTENT_TYPE).is_some_and(|it| it == BINARY);
        let n_bytes_max = if is_binary { BINARY_BYTES_MAX } else { RESPONSE_BYTES_MAX };
        let body = Limited::new(response.into_body(), n_bytes_max).collect().await;
        let body = body.map_err(|error| self.lost(error.as_ref()))?.to_bytes();
        Ok(Response { server: self.url.clone(), status, body })
    }

    fn unreachable(&self, error: &(dyn Error + 'static)) -> ClientError {
        ClientError::Unreachable { server: self.url.clone(), reason: innermost_cause(error) }
    }

    fn lost(&self, error: &(dyn Error + 'static)) -> ClientError {
        ClientError::Lost { server: self.url.clone(), reason: innermost_cause(error) }
    }
}

impl Response {
    /// Fails with [`ClientError::Refused`] unless the status is 2xx.
    pub fn success(self) -> Result<Self, ClientError> {
        if (200..300).contains(&self.status) {
            return Ok(self);
        }
        Err(ClientError::Refused(Box::new(parse_problem(self.status, &self.body))))
    }

    /// Decodes the body of a [successful](Self::success) response. Fails with
    /// [`ClientError::NotUnderstood`] if the body is not a `T`.
    pub fn json<T: DeserializeOwned>(self) -> Result<T, ClientError> {
        let Self { server, body, .. } = self.success()?;
        serde_json::from_slice(&body)
            .map_err(|error| ClientError::NotUnderstood { server, reason: error.to_string() })
    }
}

fn local_url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

async fn open(url: &str, ca_file: &Path) -> Result<SendRequest<Full<Bytes>>, Failure> {
    let uri: Uri = url.parse()?;
    let host = uri.host().ok_or("the URL has no host")?;
    let has_tls = uri.scheme_str() == Some("https");
    let port = uri.port_u16().unwrap_or(if has_tls { 443 } else { 80 });
    let stream = TcpStream::connect(format!("{host}:{port}")).await?;
    stream.set_nodelay(true)?;
    let stream: Box<dyn Stream> = if has_tls {
        let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned())?;
        let connecting = tls::connector(ca_file)?.connect(name, stream);
        Box::new(connecting.await?)
    } else {
        Box::new(stream)
    };
    let (sender, connection) = handshake(TokioIo::new(stream)).await?;
    drive(connection);
    Ok(sender)
}

/// Runs a connection in a task. This is not part of `open`, which every crate that sends requests compiles again, as it
/// is async.
#[inline(never)]
fn drive(connection: http1::Connection<TokioIo<Box<dyn Stream>>, Full<Bytes>>) {
    Handle::current().spawn(connection);
}

/// The text of the last source of an error. `connection reset by peer` says more than `connection error`.
fn innermost_cause(error: &(dyn Error + 'static)) -> String {
    let mut innermost = error;
    while let Some(source) = innermost.source() {
        innermost = source;
    }
    innermost.to_string()
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use crate::JSON;

    const CREATED: &[u8] = b"HTTP/1.1 201 Created\r\ncontent-length: 1\r\n\r\n7";

    async fn listen() -> (TcpListener, Connection) {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        (listener, Connection::local(port))
    }

    async fn read_request(stream: &mut TcpStream) {
        assert!(stream.read(&mut [0; 4_096]).await.unwrap() > 0);
    }

    /// Every call on a kept connection is really sent, even right after the previous response,
    /// while hyper still finishes with it on another thread. Otherwise unsent calls would count as
    /// unknown.
    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn each_call_on_a_connection_is_sent() {
        const N_CALLS: u64 = 5_000;
        let (listener, mut connection) = listen().await;
        let serve = Handle::current().spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.set_nodelay(true).unwrap();
            for _ in 0..N_CALLS {
                read_request(&mut stream).await;
                stream.write_all(CREATED).await.unwrap();
            }
        });
        for n in 0..N_CALLS {
            let response = connection.post("/", JSON, "").await.and_then(Response::json::<u64>);
            assert_eq!(response.unwrap(), 7, "call {n}");
        }
        serve.await.unwrap();
    }

    /// The node closes a kept connection after it has read a request, and then stops listening. The
    /// first request must not be sent again, and the second one must count as not sent.
    #[tokio::test]
    async fn lost_requests_differ_from_requests_that_were_not_sent() {
        let (listener, mut connection) = listen().await;
        let serve = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            read_request(&mut stream).await;
            stream.write_all(CREATED).await.unwrap();
            read_request(&mut stream).await;
        };
        let call = async {
            connection.post("/", JSON, "").await.unwrap();
            connection.post("/", JSON, "").await.unwrap_err()
        };
        let ((), lost) = tokio::join!(serve, call);
        assert!(matches!(lost, ClientError::Lost { .. }), "{lost}");
        drop(listener);
        let unsent = connection.post("/", JSON, "").await.unwrap_err();
        assert!(matches!(unsent, ClientError::Unreachable { .. }), "{unsent}");
        assert_eq!((lost.is_outcome_unknown(), unsent.is_outcome_unknown()), (true, false));
    }
}
