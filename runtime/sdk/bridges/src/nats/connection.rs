//! Connections to NATS, and the streams that are created there.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use async_nats::jetstream::{self, Context, stream};
use async_nats::{ConnectOptions, Event};
use tidings_config::config::BridgeConfig;
use tracing::debug;

use super::REQUEST_TIMEOUT;
use crate::broker::{Bridge, BrokerError};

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
    pub(super) incidents: Arc<Incidents>,
}

/// The incidents that the client reports apart from the results of requests.
#[derive(Default)]
pub(super) struct Incidents {
    /// The client reconnects by itself. This counts its reconnections.
    pub(super) n_interruptions: AtomicU32,
    server_error: Mutex<Option<String>>,
}

impl Incidents {
    /// The server's last complaint, such as a missing permission. The request that it is about only times out.
    pub(super) fn server_error(&self) -> MutexGuard<'_, Option<String>> {
        self.server_error.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds the server's last complaint to an error.
    pub(super) fn explain(&self, error: BrokerError) -> BrokerError {
        match self.server_error().take() {
            Some(reason) => unreachable(format!("{error}; {reason}")),
            None => error,
        }
    }

    fn record(&self, event: &Event) {
        debug!(%event, "NATS client");
        match event {
            Event::Disconnected => drop(self.n_interruptions.fetch_add(1, Ordering::Relaxed)),
            Event::ServerError(error) => *self.server_error() = Some(error.to_string()),
            _ => {}
        }
    }
}

pub(super) async fn connect(bridge: &Bridge) -> Result<Connection, BrokerError> {
    let incidents = Arc::<Incidents>::default();
    let recorded = Arc::clone(&incidents);
    let on_event = move |event| {
        recorded.record(&event);
        std::future::ready(())
    };
    let BridgeConfig { url, user, password, credentials_file, ca_file, .. } = &bridge.config;
    let mut options = ConnectOptions::new()
        .name(format!("tidings bridge {}", bridge.name))
        .event_callback(on_event)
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
    let client = options.connect(servers).await.map_err(unreachable)?;
    let context = jetstream::context::ContextBuilder::new().timeout(REQUEST_TIMEOUT).build(client);
    Ok(Connection { context, incidents })
}

/// The stream that a bridge reads from, or the one for the subjects that it writes to.
pub(super) async fn create_stream(
    context: &Context,
    name: &str,
    bridge: &Bridge,
) -> Result<(), BrokerError> {
    let subjects = match bridge.n_partitions {
        0 => vec![format!("{name}.>")],
        n => (0..n).map(|partition| subjects_of(name, partition)).collect(),
    };
    let config = stream::Config {
        name: stream_of(name),
        subjects,
        allow_atomic_publish: bridge.config.atomic,
        ..stream::Config::default()
    };
    context.get_or_create_stream(config).await.map_err(unreachable)?;
    Ok(())
}

/// Names of streams have no dots.
pub(super) fn stream_of(name: &str) -> String {
    name.replace('.', "-")
}

/// The subjects of one partition of a topic.
pub(super) fn subjects_of(topic: &str, partition: u16) -> String {
    format!("{topic}.{partition}.>")
}

/// The number of partitions of a topic; 0 if its stream has other subjects.
pub(super) async fn find_partitions(context: &Context, topic: &str) -> Result<u16, BrokerError> {
    let name = stream_of(topic);
    let stream = context.get_stream(&name).await;
    let stream = stream.map_err(|error| unreachable(format!("stream {name}: {error}")))?;
    let subjects = &stream.cached_info().config.subjects;
    let n_subjects = u16::try_from(subjects.len()).unwrap_or_default();
    let is_partitioned = (0..n_subjects).all(|it| subjects.contains(&subjects_of(topic, it)));
    Ok(if is_partitioned { n_subjects } else { 0 })
}
