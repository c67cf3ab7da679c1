//! HTTP client for a node: every request has a timeout, and every response is checked.
//!
//! If several nodes are configured, the next node is asked when a node does not answer. Only a
//! request that was certainly not carried out is sent again, or a request that changes nothing.

use std::error::Error;
use std::fmt::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Bytes;
use hyper::{Method, Request, StatusCode, header};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use serde::de::DeserializeOwned;
use tidings_config::config::Config;

use crate::error::{CliError, Problem};
use crate::output::Output;

/// A node that does not answer a probe for this long is skipped.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// Largest accepted response.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

pub(crate) const JSON: &str = "application/json";
pub(crate) const NDJSON: &str = "application/x-ndjson";

/// Client of one node at a time.
#[derive(Clone, Debug)]
pub(crate) struct NodeClient {
    /// The URLs of the nodes; there is at least one.
    urls: Vec<String>,
    /// Index of the node that answered last; all clones share it.
    current: Arc<AtomicUsize>,
    has_answered: Arc<AtomicBool>,
    authorization: Option<String>,
    wait_max: Duration,
    client: Client<HttpConnector, Full<Bytes>>,
    /// Where the client reports that it has asked another node.
    output: Option<Output>,
}

/// A request, which is sent to one node after the other.
struct Call<'a> {
    method: Method,
    path: &'a str,
    accept: &'static str,
    body: Option<(&'static str, Bytes)>,
}

impl NodeClient {
    pub(crate) fn new(config: &Config) -> Self {
        let token = config.client_token();
        let authorization = (!token.is_empty()).then(|| format!("Bearer {}", token.expose()));
        let urls = config.server_urls();
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        // A machine that is off does not refuse a connection.
        connector.set_connect_timeout(Some(config.client.timeout / urls.len() as u32));
        Self {
            urls,
            current: Arc::default(),
            has_answered: Arc::default(),
            authorization,
            wait_max: config.client.timeout,
            client: Client::builder(TokioExecutor::new()).build(connector),
            output: None,
        }
    }

    /// Makes the client report to `output` when it switches to another node.
    pub(crate) fn with_output(self, output: Output) -> Self {
        Self { output: Some(output), ..self }
    }

    /// The node that answered last, or that will be asked first.
    pub(crate) fn url(&self) -> &str {
        self.urls.get(self.current.load(Ordering::Relaxed)).expect("it is an index of `urls`")
    }

    /// Requests JSON.
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, CliError> {
        let response = self.send(Method::GET, path, JSON, None).await?;
        self.decode(&response)
    }

    /// Requests one JSON value per line.
    pub(crate) async fn lines<T: DeserializeOwned>(&self, path: &str) -> Result<Vec<T>, CliError> {
        let response = self.send(Method::GET, path, NDJSON, None).await?;
        let lines = response.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
        lines.map(|line| self.decode(line)).collect()
    }

    /// Posts a body of this content type and expects JSON.
    pub(crate) async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        content_type: &'static str,
        body: impl Into<Bytes>,
    ) -> Result<T, CliError> {
        let response =
            self.send(Method::POST, path, JSON, Some((content_type, body.into()))).await?;
        self.decode(&response)
    }

    /// Puts a body of this content type and expects JSON.
    pub(crate) async fn put<T: DeserializeOwned>(
        &self,
        path: &str,
        content_type: &'static str,
        body: impl Into<Bytes>,
    ) -> Result<T, CliError> {
        let response =
            self.send(Method::PUT, path, JSON, Some((content_type, body.into()))).await?;
        self.decode(&response)
    }

    /// Deletes a resource, and returns its description.
    pub(crate) async fn delete<T: DeserializeOwned>(&self, path: &str) -> Result<T, CliError> {
        let response = self.send(Method::DELETE, path, JSON, None).await?;
        self.decode(&response)
    }

    fn decode<T: DeserializeOwned>(&self, body: &[u8]) -> Result<T, CliError> {
        serde_json::from_slice(body).map_err(|error| self.invalid_response(error))
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        accept: &'static str,
        body: Option<(&'static str, Bytes)>,
    ) -> Result<Bytes, CliError> {
        let call = Call { method, path, accept, body };
        let deadline = Instant::now() + self.wait_max;
        let (first, n_urls) = (self.current.load(Ordering::Relaxed), self.urls.len());
        let mut n_left = n_urls as u32;
        let mut failed = Vec::new();
        for (idx, url) in self.urls.iter().enumerate().cycle().skip(first).take(n_urls) {
            let left = deadline.saturating_duration_since(Instant::now());
            // A request that may be repeated leaves time for the other nodes.
            let wait_max = if call.method.is_safe() { left / n_left } else { left };
            n_left -= 1;
            // A suspended node accepts connections, and a change must not be sent twice.
            let must_probe =
                n_left > 0 && !call.method.is_safe() && !self.has_answered.load(Ordering::Relaxed);
            if must_probe && let Err(error) = self.probe(url).await {
                failed.push(error);
                continue;
            }
            let result = self.send_to(url, &call, wait_max).await;
            match result {
                Err(error) if n_left > 0 && can_ask_another(&call.method, &error) => {
                    failed.push(error);
                }
                Err(CliError::Unreachable { reason, .. }) => {
                    // A refusal from one node is more informative than the fact that other nodes
                    // are down.
                    let is_answer = |error: &CliError| matches!(error, CliError::Refused(_));
                    if let Some(answer) = failed.into_iter().find(is_answer) {
                        return Err(answer);
                    }
                    return Err(CliError::Unreachable { server: self.urls.join(", "), reason });
                }
                result => {
                    self.current.store(idx, Ordering::Relaxed);
                    self.has_answered.store(true, Ordering::Relaxed);
                    self.tell_change(&failed, url);
                    return result;
                }
            }
        }
        unreachable!("the last node's result is returned")
    }

    /// Whether the node answers at all.
    async fn probe(&self, url: &str) -> Result<(), CliError> {
        let call = Call { method: Method::GET, path: "/livez", accept: JSON, body: None };
        match self.send_to(url, &call, PROBE_TIMEOUT).await {
            Err(error @ (CliError::TimedOut { .. } | CliError::Unreachable { .. })) => Err(error),
            _ => Ok(()),
        }
    }

    fn tell_change(&self, failed: &[CliError], url: &str) {
        if let Some(output) = &self.output {
            for error in failed {
                output.hint(&format!("{error}; asked {url} instead"));
            }
        }
    }

    async fn send_to(
        &self,
        url: &str,
        call: &Call<'_>,
        wait_max: Duration,
    ) -> Result<Bytes, CliError> {
        let mut request =
            Request::builder().method(call.method.clone()).uri(format!("{url}{}", call.path));
        request = request.header(header::ACCEPT, call.accept);
        if let Some(authorization) = &self.authorization {
            request = request.header(header::AUTHORIZATION, authorization);
        }
        let body = match &call.body {
            Some((content_type, body)) => {
                request = request.header(header::CONTENT_TYPE, *content_type);
                body.clone()
            }
            None => Bytes::new(),
        };
        let request =
            request.body(Full::new(body)).map_err(|error| self.invalid_response(error))?;
        match tokio::time::timeout(wait_max, self.exchange(url, request)).await {
            Ok(response) => response,
            Err(_) => Err(CliError::TimedOut { server: url.to_owned(), waited_max: wait_max }),
        }
    }

    async fn exchange(&self, url: &str, request: Request<Full<Bytes>>) -> Result<Bytes, CliError> {
        let lost = |error: &(dyn Error + 'static)| CliError::Lost {
            server: url.to_owned(),
            reason: deepest(error),
        };
        let response = match self.client.request(request).await {
            Ok(response) => response,
            Err(error) if error.is_connect() => {
                return Err(CliError::Unreachable {
                    server: url.to_owned(),
                    reason: deepest(&error),
                });
            }
            Err(error) => return Err(lost(&error)),
        };
        let status = response.status();
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
        let body = body.map_err(|error| lost(error.as_ref()))?.to_bytes();
        if status.is_success() { Ok(body) } else { Err(refused(status, &body)) }
    }

    fn invalid_response(&self, error: impl Error) -> CliError {
        CliError::NotUnderstood { server: self.url().to_owned(), reason: error.to_string() }
    }
}

/// Whether the next node may be asked after a node has failed with this error.
fn can_ask_another(method: &Method, error: &CliError) -> bool {
    match error {
        CliError::Unreachable { .. } => true,
        // The node is starting or stopping, or has no leader: nothing was changed.
        CliError::Refused(problem) => problem.status == 503 && problem.retry == "same",
        CliError::TimedOut { .. } | CliError::Lost { .. } => method.is_safe(),
        _ => false,
    }
}

/// The innermost cause: `connection refused` says more than `client error (Connect)`.
fn deepest(error: &(dyn Error + 'static)) -> String {
    let mut innermost = error;
    while let Some(source) = innermost.source() {
        innermost = source;
    }
    innermost.to_string()
}

fn refused(status: StatusCode, body: &[u8]) -> CliError {
    let mut problem: Problem = serde_json::from_slice(body).unwrap_or_else(|_| Problem {
        detail: format!("{status}: {}", String::from_utf8_lossy(body).trim()),
        ..Problem::default()
    });
    problem.status = status.as_u16();
    CliError::Refused(Box::new(problem))
}

/// Percent-encodes one path segment.
pub(crate) fn segment(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            escaped.push(char::from(byte));
        } else {
            write!(escaped, "%{byte:02X}").expect("writing to a string cannot fail");
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A publish that may have been stored must not be sent to a second node. A read may.
    #[test]
    fn only_what_was_not_done_is_sent_to_another_node() {
        let server = || "http://x".to_owned();
        let unreachable = CliError::Unreachable { server: server(), reason: String::new() };
        let lost = CliError::Lost { server: server(), reason: String::new() };
        let stopping = refused(StatusCode::SERVICE_UNAVAILABLE, br#"{"retry":"same"}"#);
        let unknown = refused(StatusCode::GATEWAY_TIMEOUT, br#"{"retry":"unknown"}"#);
        for (error, may_publish, may_read) in [
            (unreachable, true, true),
            (stopping, true, true),
            (lost, false, true),
            (unknown, false, false),
        ] {
            assert_eq!(can_ask_another(&Method::POST, &error), may_publish, "{error}");
            assert_eq!(can_ask_another(&Method::GET, &error), may_read, "{error}");
        }
    }

    #[test]
    fn segments_cannot_leave_their_path() {
        assert_eq!(segment("orders.eu"), "orders.eu");
        assert_eq!(segment("../a?b c/ü"), "..%2Fa%3Fb%20c%2F%C3%BC");
    }

    /// A proxy between client and node may respond, with something that is not one of our problems.
    #[test]
    fn foreign_errors_are_shown_as_they_are() {
        let error = refused(StatusCode::BAD_GATEWAY, b"upstream is down\n");
        assert_eq!(error.to_string(), "502 Bad Gateway: upstream is down");
        assert_eq!(error.code(), "T0603");
    }
}
