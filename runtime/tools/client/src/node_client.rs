//! The client of a node or a cluster: every request has a timeout, and every response is checked.
//!
//! If several nodes are configured, the next node is asked when a node does not answer. Only a
//! request that was certainly not carried out is sent again, or a request that changes nothing.

use std::fmt;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use hyper::Method;
use hyper::body::Bytes;
use parking_lot::{Mutex, MutexGuard};
use serde::de::DeserializeOwned;
use tidings_api::routes::Route;
use tidings_api::{Request, RetryAdvice};
use tidings_config::config::{Config, Secret};

use crate::connection::{Call, Connection, Response};
use crate::error::ClientError;

/// A node that does not answer a probe for this long is skipped.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

type OnSwitch = Arc<dyn Fn(&ClientError, &str) + Send + Sync>;

type Sending<'a> = Pin<Box<dyn Future<Output = Result<Response, ClientError>> + Send + 'a>>;

/// A client that talks to one node at a time. Its clones share their connections.
#[derive(Clone)]
pub struct NodeClient {
    shared: Arc<Shared>,
    on_switch: Option<OnSwitch>,
}

#[derive(Debug)]
struct Shared {
    /// The nodes that may get requests. There is at least one.
    servers: Vec<Server>,
    /// Index of the node that answered last.
    current: AtomicUsize,
    has_answered: AtomicBool,
    token: Secret,
    ca_file: PathBuf,
    wait_max: Duration,
}

#[derive(Debug)]
struct Server {
    url: String,
    /// The open connections without a request. There are at most as many connections as there have been concurrent
    /// requests.
    idle: Mutex<Vec<Connection>>,
}

impl NodeClient {
    /// A client with the servers, token and timeout of these settings.
    pub fn new(config: &Config) -> Self {
        let server = |url| Server { url, idle: Mutex::default() };
        let shared = Shared {
            servers: config.server_urls().into_iter().map(server).collect(),
            current: AtomicUsize::new(0),
            has_answered: AtomicBool::new(false),
            token: config.client_token().clone(),
            ca_file: config.client.ca_file.clone(),
            wait_max: config.client.timeout,
        };
        Self { shared: Arc::new(shared), on_switch: None }
    }

    /// Calls `report` with the error of each node that was given up, and the URL of the node that
    /// was asked instead.
    #[must_use]
    pub fn on_switch(self, report: impl Fn(&ClientError, &str) + Send + Sync + 'static) -> Self {
        Self { on_switch: Some(Arc::new(report)), ..self }
    }

    /// The URL of the node that answered last, or that will be asked first.
    pub fn url(&self) -> &str {
        let Shared { servers, current, .. } = &*self.shared;
        &servers.get(current.load(Ordering::Relaxed)).expect("it is an index of `servers`").url
    }

    /// Sends a request, and decodes its response.
    pub async fn call<T: DeserializeOwned>(&self, request: Request<T>) -> Result<T, ClientError> {
        self.send(Call::of(&request), self.timeout()).await?.json()
    }

    /// As [`NodeClient::call`] for a request that changes nothing, and that a node may hold for this long.
    pub async fn call_held<T: DeserializeOwned>(
        &self,
        request: Request<T>,
        held: Duration,
    ) -> Result<T, ClientError> {
        let wait_max = self.timeout() + held * self.shared.servers.len() as u32;
        self.send(Call::of(&request), wait_max).await?.json()
    }

    /// As [`NodeClient::call`] for a request that changes nothing, with this much time for each node.
    pub(crate) async fn call_within<T: DeserializeOwned>(
        &self,
        request: Request<T>,
        per_node: Duration,
    ) -> Result<T, ClientError> {
        self.send(Call::of(&request), per_node * self.shared.servers.len() as u32).await?.json()
    }

    /// The time that a call may take.
    pub(crate) fn timeout(&self) -> Duration {
        self.shared.wait_max
    }

    /// Sends a request whose response is not JSON.
    pub async fn bytes(&self, request: &Request<()>) -> Result<Bytes, ClientError> {
        Ok(self.send(Call::of(request), self.timeout()).await?.body)
    }

    /// Sends a call to the nodes. The future is boxed, so that only this crate compiles the code.
    #[inline(never)]
    fn send<'a>(&'a self, call: Call<'a>, wait_max: Duration) -> Sending<'a> {
        Box::pin(self.send_in_turn(call, wait_max))
    }

    /// Sends the request to one node after the other.
    async fn send_in_turn(
        &self,
        call: Call<'_>,
        wait_max: Duration,
    ) -> Result<Response, ClientError> {
        let Shared { servers, current, has_answered, .. } = &*self.shared;
        let deadline = Instant::now() + wait_max;
        let in_turn = servers.iter().enumerate().cycle().skip(current.load(Ordering::Relaxed));
        let mut n_left = servers.len() as u32;
        let mut failed = Vec::new();
        for (idx, server) in in_turn.take(servers.len()) {
            let left = deadline.saturating_duration_since(Instant::now());
            // A request that may be repeated leaves time for the other nodes.
            let wait_max = if call.is_read { left / n_left } else { left };
            n_left -= 1;
            // A suspended node accepts connections, and a change must not be sent twice.
            let must_probe = n_left > 0 && !call.is_read && !has_answered.load(Ordering::Relaxed);
            if must_probe && let Err(error) = self.probe(server).await {
                failed.push(error);
                continue;
            }
            match self.send_to(server, &call, wait_max).await {
                Err(error) if n_left > 0 && can_ask_another(call.is_read, &error) => {
                    failed.push(error);
                }
                Err(ClientError::Unreachable { reason, .. }) => {
                    // A refusal from one node is more informative than the fact that other nodes
                    // are down.
                    let refusal =
                        failed.into_iter().find(|it| matches!(it, ClientError::Refused(_)));
                    let urls: Vec<_> = servers.iter().map(|server| server.url.as_str()).collect();
                    let server = urls.join(", ");
                    return Err(refusal.unwrap_or(ClientError::Unreachable { server, reason }));
                }
                result => {
                    current.store(idx, Ordering::Relaxed);
                    has_answered.store(true, Ordering::Relaxed);
                    if let Some(report) = &self.on_switch {
                        failed.iter().for_each(|error| report(error, &server.url));
                    }
                    return result;
                }
            }
        }
        unreachable!("the last node's result is returned")
    }

    /// Fails if the node does not answer at all.
    async fn probe(&self, server: &Server) -> Result<(), ClientError> {
        let call =
            Call { method: Method::GET, path: Route::Livez.pattern(), body: None, is_read: true };
        match self.send_to(server, &call, PROBE_TIMEOUT).await {
            Err(error @ (ClientError::TimedOut { .. } | ClientError::Unreachable { .. })) => {
                Err(error)
            }
            _ => Ok(()),
        }
    }

    async fn send_to(
        &self,
        server: &Server,
        call: &Call<'_>,
        wait_max: Duration,
    ) -> Result<Response, ClientError> {
        let idle = server.idle().pop();
        let mut connection = idle.unwrap_or_else(|| {
            // A machine that is off does not refuse a connection.
            let connect_timeout = self.shared.wait_max / self.shared.servers.len() as u32;
            let token = self.shared.token.clone();
            let ca_file = self.shared.ca_file.clone();
            Connection::new(server.url.clone(), token, ca_file, connect_timeout)
        });
        let response = connection.send(call, wait_max).await?;
        server.idle().push(connection);
        response.success()
    }
}

impl fmt::Debug for NodeClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeClient").field("shared", &self.shared).finish_non_exhaustive()
    }
}

impl Server {
    fn idle(&self) -> MutexGuard<'_, Vec<Connection>> {
        self.idle.lock()
    }
}

/// Whether the next node may be asked after a node has failed with this error.
fn can_ask_another(is_read: bool, error: &ClientError) -> bool {
    match error {
        ClientError::Unreachable { .. } => true,
        // The node is starting or stopping, or has no leader: nothing was changed.
        ClientError::Refused(problem) => {
            problem.status == 503 && problem.retry == RetryAdvice::Same
        }
        ClientError::TimedOut { .. } | ClientError::Lost { .. } => is_read,
        ClientError::NotUnderstood { .. } => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::parse_problem;

    /// A publish that may have been stored must not be sent to a second node. A read may.
    #[test]
    fn only_requests_without_an_effect_are_sent_to_another_node() {
        let server = || "http://x".to_owned();
        let refused = |status, body| ClientError::Refused(Box::new(parse_problem(status, body)));
        let unreachable = ClientError::Unreachable { server: server(), reason: String::new() };
        let lost = ClientError::Lost { server: server(), reason: String::new() };
        let stopping = refused(503, br#"{"retry":"same"}"#.as_slice());
        let unknown = refused(504, br#"{"retry":"unknown"}"#);
        for (error, may_publish, may_read) in [
            (unreachable, true, true),
            (stopping, true, true),
            (lost, false, true),
            (unknown, false, false),
        ] {
            assert_eq!(can_ask_another(false, &error), may_publish, "{error}");
            assert_eq!(can_ask_another(true, &error), may_read, "{error}");
        }
    }
}
