//! An HTTP client with one keep-alive connection, which never repeats a request.
//!
//! A request without a response has an unknown outcome: only the caller can decide how to continue.

use std::error::Error;
use std::time::Duration;

use http_body_util::{BodyExt, Full, Limited};
use hyper::Request;
use hyper::body::Bytes;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::{CONTENT_TYPE, HOST};
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tidings_types::offset::{EventPosition, Offset};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::time::timeout;

/// Content type of one event, and of every other request.
pub const JSON: &str = "application/json";
/// Content type of several events, one per line.
pub const NDJSON: &str = "application/x-ndjson";

/// Longer than the timeouts of the node, which then reports an unknown outcome itself.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const ANSWER_BYTES_MAX: usize = 64 << 20;

/// An HTTP client with one connection and at most one request in flight.
#[derive(Debug)]
pub struct HttpClient {
    port: u16,
    sender: Option<SendRequest<Full<Bytes>>>,
}

/// A response.
#[derive(Debug)]
pub struct HttpResponse {
    pub status: u16,
    pub body: Bytes,
}

/// The outcome of a publish.
#[derive(Debug, PartialEq, Eq)]
pub enum PublishOutcome {
    /// All events are stored, from this offset on.
    Stored { first: u64 },
    /// No event is stored.
    Refused { error: String },
    /// The events may be stored or not.
    Unknown { error: String },
}

/// Why there is no usable response.
pub type NoAnswer = Box<dyn Error + Send + Sync>;

impl HttpClient {
    /// A client of the node at this port of 127.0.0.1, not connected yet.
    pub const fn new(port: u16) -> Self {
        Self { port, sender: None }
    }

    /// Sends later requests to the node at this port.
    pub fn switch_to(&mut self, port: u16) {
        if self.port != port {
            *self = Self::new(port);
        }
    }

    /// Connects, unless the current connection accepts a request. If it fails, nothing was sent.
    pub async fn connect(&mut self) -> Result<(), NoAnswer> {
        if self.is_ready().await {
            return Ok(());
        }
        self.sender = None;
        let connecting = TcpStream::connect(("127.0.0.1", self.port));
        let stream = timeout(CONNECT_TIMEOUT, connecting).await??;
        stream.set_nodelay(true)?;
        let (sender, connection) = handshake(TokioIo::new(stream)).await?;
        Handle::current().spawn(connection);
        self.sender = Some(sender);
        Ok(())
    }

    /// Right after a response the connection may not accept a request yet. A request that is sent
    /// too early fails here and looks like a request whose response was lost.
    async fn is_ready(&mut self) -> bool {
        let Some(sender) = self.sender.as_mut() else { return false };
        timeout(CONNECT_TIMEOUT, sender.ready()).await.is_ok_and(|ready| ready.is_ok())
    }

    /// Sends a GET request.
    pub async fn get(&mut self, path: &str) -> Result<HttpResponse, NoAnswer> {
        self.send(Request::get(path), Bytes::new()).await
    }

    /// Sends a POST request.
    pub async fn post(
        &mut self,
        path: &str,
        content_type: &str,
        body: impl Into<Bytes>,
    ) -> Result<HttpResponse, NoAnswer> {
        self.send(Request::post(path).header(CONTENT_TYPE, content_type), body.into()).await
    }

    /// Publishes one event, or a batch of them.
    pub async fn publish(&mut self, path: &str, is_batch: bool, body: String) -> PublishOutcome {
        match self.post(path, if is_batch { NDJSON } else { JSON }, body).await {
            Ok(response) => outcome(&response),
            Err(error) => PublishOutcome::Unknown { error: error.to_string() },
        }
    }

    async fn send(
        &mut self,
        request: hyper::http::request::Builder,
        body: Bytes,
    ) -> Result<HttpResponse, NoAnswer> {
        self.connect().await?;
        let request = request.header(HOST, "127.0.0.1").body(Full::new(body))?;
        let sender = self.sender.as_mut().ok_or("there is no connection")?;
        let exchange = async {
            let response = sender.send_request(request).await?;
            let status = response.status().as_u16();
            let body = Limited::new(response.into_body(), ANSWER_BYTES_MAX).collect().await?;
            Ok::<_, NoAnswer>(HttpResponse { status, body: body.to_bytes() })
        };
        let response = timeout(ANSWER_TIMEOUT, exchange).await;
        if !matches!(response, Ok(Ok(_))) {
            // A late response on this connection would be taken for the response to the next
            // request.
            self.sender = None;
        }
        response?
    }
}

impl HttpResponse {
    /// Reads the body of a successful response.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, NoAnswer> {
        if (200..300).contains(&self.status) {
            return Ok(serde_json::from_slice(&self.body)?);
        }
        let text = String::from_utf8_lossy(&self.body);
        Err(format!("status {}: {}", self.status, text.trim()).into())
    }
}

#[derive(Deserialize)]
struct Stored {
    #[serde(default)]
    partition: u32,
    #[serde(alias = "first_offset")]
    offset: u64,
}

#[derive(Deserialize)]
struct Problem {
    code: String,
    retry: String,
}

/// Only explicit statements of the node count: after any other response the events may be stored.
fn outcome(response: &HttpResponse) -> PublishOutcome {
    let HttpResponse { status, body } = response;
    if *status == 201 {
        return match serde_json::from_slice(body) {
            Ok(Stored { partition, offset }) => {
                let offset = Offset::new(offset);
                PublishOutcome::Stored { first: EventPosition { partition, offset }.number() }
            }
            Err(error) => {
                PublishOutcome::Unknown { error: format!("201 without an offset: {error}") }
            }
        };
    }
    let problem: Option<Problem> = serde_json::from_slice(body).ok();
    let code = problem.as_ref().map_or("no code", |problem| problem.code.as_str());
    let error = format!("{status} {code}");
    let proves = matches!(status, 400..500 | 503);
    match problem {
        Some(problem) if proves && problem.retry != "unknown" => PublishOutcome::Refused { error },
        _ => PublishOutcome::Unknown { error },
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    /// Every call on a kept connection is really sent, even right after the previous response,
    /// while hyper still finishes with it on another thread. Otherwise unsent calls would count as
    /// unknown.
    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn each_call_on_a_connection_is_sent() {
        const N_CALLS: u64 = 5_000;
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let serve = async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.set_nodelay(true).unwrap();
            let mut request = vec![0; 4_096];
            for _ in 0..N_CALLS {
                assert!(0 < stream.read(&mut request).await.unwrap());
                let answer = b"HTTP/1.1 201 Created\r\ncontent-length: 12\r\n\r\n{\"offset\":7}";
                stream.write_all(answer).await.unwrap();
            }
        };
        let call = async {
            let mut client = HttpClient::new(port);
            for n in 0..N_CALLS {
                let outcome = client.publish("/", false, String::new()).await;
                assert_eq!(outcome, PublishOutcome::Stored { first: 7 }, "call {n}");
            }
        };
        let serve = Handle::current().spawn(serve);
        call.await;
        serve.await.unwrap();
    }

    /// Inconclusive responses count as unknown: as a refusal they would make a stored event look
    /// made up, and as an acknowledgement they would make a missing event look lost.
    #[test]
    fn only_plain_words_are_believed() {
        let of = |status, body: &'static str| {
            outcome(&HttpResponse { status, body: Bytes::from_static(body.as_bytes()) })
        };
        assert_eq!(
            of(201, r#"{"id":"x","topic":"t","offset":7}"#),
            PublishOutcome::Stored { first: 7 }
        );
        assert_eq!(
            of(201, r#"{"topic":"t","first_offset":3,"count":2}"#),
            PublishOutcome::Stored { first: 3 }
        );
        let busy = r#"{"code":"T0123","retry":"same"}"#;
        let open = r#"{"code":"T0127","retry":"unknown"}"#;
        for (status, body) in [(429, busy), (503, busy), (404, busy)] {
            assert!(matches!(of(status, body), PublishOutcome::Refused { .. }), "{status}");
        }
        for (status, body) in
            [(201, "{}"), (504, open), (503, open), (503, "down"), (500, busy), (200, busy)]
        {
            assert!(matches!(of(status, body), PublishOutcome::Unknown { .. }), "{status} {body}");
        }
    }
}
