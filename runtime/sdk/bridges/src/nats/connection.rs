//! Connections to NATS.
//!
//! The client connects to another server by itself when its socket closes. These failures close no socket:
//!
//! - The server is frozen, or has lost its power. Pings find that.
//! - The server is cut off from its cluster. A watchdog finds that.
//! - The server has lost only the routes for this account. Its requests then keep finding no responders.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use async_nats::connection::State;
use async_nats::jetstream::Context;
use async_nats::jetstream::context::ContextBuilder;
use async_nats::{Client, ConnectOptions, Event};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use serde_json::Value;
use tidings_config::config::ConnectionConfig;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use super::REQUEST_TIMEOUT;
use super::lane::Lane;
use crate::broker::{Bridge, BrokerError};

const VERSION_MIN: (u32, u32) = (2, 14);
/// How often the client pings its server. The client leaves a server that has been silent for three intervals. Its
/// default interval is a minute.
const PING_INTERVAL: Duration = Duration::from_secs(2);
/// The subject of the request that probes a server. Only the leader of the cluster answers this request. A server that
/// is cut off can still answer requests about streams and consumers, with their last known state.
const PROBE_SUBJECT: &str = "$JS.API.INFO";
const PROBE_INTERVAL: Duration = Duration::from_secs(3);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The failed probes in a row after which the client leaves its server. They take longer than most elections of a
/// leader.
const PROBE_FAILURES_MAX: u32 = 3;
/// The times after a request without responders at which a second such request blames the server. Sooner, an election
/// may still go on. Later, the two have different causes.
const NO_RESPONDERS_FOR: Range<Duration> = Duration::from_secs(10)..Duration::from_secs(60);

pub(super) fn unreachable(error: impl ToString) -> BrokerError {
    BrokerError::Unreachable(error.to_string())
}

/// Whether a complaint of the server is about a missing permission.
pub(super) fn is_forbidden(server_error: &str) -> bool {
    server_error.contains("Permissions Violation")
}

/// A connection that several readers can share.
#[derive(Clone)]
pub(super) struct Connection {
    pub(super) context: Context,
    /// Carries bulk data. If it has its own socket, no request waits behind that data.
    pub(super) bulk: Arc<Lane>,
    /// The client of each socket.
    clients: Arc<[Client]>,
    pub(super) incidents: Arc<Incidents>,
    /// The tasks that watch the servers. They end when the last clone is dropped.
    _watchdog: Arc<JoinSet<()>>,
}

impl Connection {
    fn new(client: Client, bulk: Option<Client>, incidents: Arc<Incidents>) -> Self {
        let clients: Arc<[Client]> = bulk.iter().chain([&client]).cloned().collect();
        let mut watchdog = JoinSet::new();
        for client in clients.iter().filter(|client| client.server_info().cluster.is_some()) {
            watchdog.spawn(leave_isolated_servers(client.clone(), Arc::clone(&incidents)));
        }
        let context_of = |client| ContextBuilder::new().timeout(REQUEST_TIMEOUT).build(client);
        let context = context_of(client);
        let bulk = Lane::new(bulk.map_or_else(|| context.clone(), context_of));
        Self { context, bulk, clients, incidents, _watchdog: Arc::new(watchdog) }
    }

    pub(super) fn is_connected(&self) -> bool {
        self.clients.iter().all(|client| client.connection_state() == State::Connected)
    }

    /// Notes that the server knew no receiver for a request to a stream or a consumer. If that lasts, another server of
    /// the cluster may know one.
    pub(super) async fn note_no_responders(&self) {
        let info = self.context.client().server_info();
        if info.cluster.is_none() || !self.incidents.has_long_lacked_responders(Instant::now()) {
            return;
        }
        warn!(server = info.server_name, "the NATS server finds no responders; connecting again");
        for client in self.clients.iter() {
            if let Err(error) = client.force_reconnect().await {
                debug!(%error, "the connection is closed already");
            }
        }
    }
}

/// The incidents that the client reports apart from the results of requests.
#[derive(Default)]
pub(super) struct Incidents {
    n_interruptions: watch::Sender<u32>,
    server_error: Mutex<Option<String>>,
    /// Whether this user may not send the probe. That is no error of a reader or a writer.
    is_probe_forbidden: AtomicBool,
    no_responders_since: Mutex<Option<Instant>>,
}

/// Waits for the interruptions of a connection.
#[derive(Clone)]
pub(super) struct Interruptions(watch::Receiver<u32>);

impl Interruptions {
    /// The error for a request or a reader that has begun before the interruption. Dropping the future misses none.
    pub(super) async fn next(&mut self) -> BrokerError {
        // It fails only if the connection has ended for good.
        let _ = self.0.changed().await;
        unreachable("the connection was interrupted")
    }
}

impl Incidents {
    /// The number of times that the client has lost its server. It connects again by itself.
    pub(super) fn n_interruptions(&self) -> u32 {
        *self.n_interruptions.borrow()
    }

    /// The interruptions from now on.
    pub(super) fn interruptions(&self) -> Interruptions {
        Interruptions(self.n_interruptions.subscribe())
    }

    /// The server's last complaint, such as a missing permission. The request that it is about only times out.
    pub(super) fn server_error(&self) -> MutexGuard<'_, Option<String>> {
        self.server_error.lock()
    }

    /// Adds the server's last complaint to an error.
    pub(super) fn explain(&self, error: BrokerError) -> BrokerError {
        match self.server_error().take() {
            Some(reason) => unreachable(format!("{error}; {reason}")),
            None => error,
        }
    }

    /// Notes a request without responders. After it has returned `true`, the time counts anew.
    fn has_long_lacked_responders(&self, now: Instant) -> bool {
        let mut since = self.no_responders_since.lock();
        let lasted = since.map_or(Duration::MAX, |since| now.saturating_duration_since(since));
        if lasted >= NO_RESPONDERS_FOR.start {
            *since = Some(now);
        }
        NO_RESPONDERS_FOR.contains(&lasted)
    }

    fn record(&self, event: &Event) {
        debug!(%event, "NATS client");
        match event {
            Event::Disconnected => self.n_interruptions.send_modify(|n| *n = n.wrapping_add(1)),
            Event::ServerError(error) if is_about_probe(&error.to_string()) => {
                self.is_probe_forbidden.store(true, Ordering::Relaxed);
            }
            Event::ServerError(error) => *self.server_error() = Some(error.to_string()),
            _ => {}
        }
    }
}

pub(super) async fn connect(bridge: &Bridge) -> Result<Connection, BrokerError> {
    let incidents = Arc::<Incidents>::default();
    Ok(Connection::new(open_client(bridge, &incidents).await?, None, incidents))
}

/// A connection with a [second socket](Connection::bulk).
pub(super) async fn connect_for_reading(bridge: &Bridge) -> Result<Connection, BrokerError> {
    let incidents = Arc::<Incidents>::default();
    let client = Box::pin(open_client(bridge, &incidents)).await?;
    check_version(&client.server_info().version)?;
    let bulk = Box::pin(open_client(bridge, &incidents)).await?;
    Ok(Connection::new(client, Some(bulk), incidents))
}

async fn open_client(bridge: &Bridge, incidents: &Arc<Incidents>) -> Result<Client, BrokerError> {
    let recorded = Arc::clone(incidents);
    let on_event = move |event| {
        recorded.record(&event);
        std::future::ready(())
    };
    let ConnectionConfig { url, user, password, credentials_file, ca_file, .. } =
        &bridge.config.connection;
    let mut options = ConnectOptions::new()
        .name(format!("tidings bridge {}", bridge.name))
        .event_callback(on_event)
        .ping_interval(PING_INTERVAL)
        .connection_timeout(REQUEST_TIMEOUT)
        .request_timeout(Some(REQUEST_TIMEOUT));
    if !user.is_empty() {
        options = options.user_and_password(user.clone(), password.expose().to_owned());
    }
    if !credentials_file.as_os_str().is_empty() {
        options = options.credentials_file(credentials_file).await.map_err(unreachable)?;
    }
    if !ca_file.as_os_str().is_empty() {
        // The client's own error does not name the file.
        let opened = tokio::fs::File::open(ca_file).await;
        opened.map_err(|error| unreachable(format!("{}: {error}", ca_file.display())))?;
        options = options.add_root_certificates(ca_file.clone());
    }
    let servers: Vec<&str> = url.split(',').map(str::trim).collect();
    options.connect(servers).await.map_err(unreachable)
}

/// An older server does not answer the request that resets a consumer.
pub(super) fn check_version(version: &str) -> Result<(), BrokerError> {
    let (major, minor) = VERSION_MIN;
    let mut numbers = version.split(['.', '-']).map_while(|number| number.parse().ok());
    match numbers.next().zip(numbers.next()) {
        Some(found) if found < VERSION_MIN => Err(unreachable(format!(
            "the server runs NATS {version}, but tidings needs {major}.{minor} or newer"
        ))),
        _ => Ok(()),
    }
}

/// Makes the client choose a server again whenever its server no longer reaches the leader of the cluster.
async fn leave_isolated_servers(client: Client, incidents: Arc<Incidents>) {
    let mut n_failures = 0;
    loop {
        sleep(PROBE_INTERVAL).await;
        let n_interruptions = incidents.n_interruptions();
        let was_connected = client.connection_state() == State::Connected;
        let has_leader = reaches_leader(&client).await;
        if incidents.is_probe_forbidden.load(Ordering::Relaxed) {
            return;
        }
        // A failure says nothing about a server that the client has only just chosen.
        let is_same_server = was_connected && n_interruptions == incidents.n_interruptions();
        n_failures = if has_leader || !is_same_server { 0 } else { n_failures + 1 };
        if n_failures == PROBE_FAILURES_MAX {
            n_failures = 0;
            let server = client.server_info().server_name;
            warn!(
                server,
                "the NATS server does not reach a leader of its cluster; connecting again"
            );
            if client.force_reconnect().await.is_err() {
                return;
            }
        }
    }
}

async fn reaches_leader(client: &Client) -> bool {
    let reply = timeout(PROBE_TIMEOUT, client.request(PROBE_SUBJECT, Bytes::new())).await;
    let Ok(Ok(reply)) = reply else { return false };
    serde_json::from_slice::<Value>(&reply.payload).is_ok_and(|reply| reply.get("error").is_none())
}

fn is_about_probe(server_error: &str) -> bool {
    is_forbidden(server_error) && server_error.contains(PROBE_SUBJECT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_is_too_old_is_named() {
        let reason = check_version("2.12.8").unwrap_err().to_string();
        assert!(reason.contains("2.12.8") && reason.contains("2.14"), "{reason}");
        for version in ["2.14.0-RC.1", "2.100.0", "3.0.0", "unknown"] {
            assert_eq!(check_version(version), Ok(()));
        }
    }

    /// Neither one election nor two elections far apart may cost a connection.
    #[test]
    fn only_a_lasting_lack_of_responders_blames_the_server() {
        let incidents = Incidents::default();
        let began = Instant::now();
        let is_blamed =
            |secs: &u64| incidents.has_long_lacked_responders(began + Duration::from_secs(*secs));
        let blamed: Vec<u64> =
            [0, 9, 100, 105, 110, 115, 120].into_iter().filter(is_blamed).collect();
        assert_eq!(blamed, [110, 120]);
    }
}
