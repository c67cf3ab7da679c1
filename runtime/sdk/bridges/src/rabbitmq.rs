//! RabbitMQ: the connections that readers and writers use.
//!
//! A connection is used until something fails. Then the bridge makes a new connection, and the
//! broker returns everything that was not acknowledged, in order.

use std::sync::Arc;
use std::time::Duration;

use async_rs::util::RuntimeParts;
use async_rs::{Runtime, Tokio};
use lapin::protocol::constants::REPLY_SUCCESS;
use lapin::protocol::{AMQPErrorKind, AMQPSoftError};
use lapin::tcp::OwnedTLSConfig;
use lapin::uri::{AMQPUri, AMQPUserInfo};
use lapin::{Channel, Connection, ConnectionProperties, Error, ErrorKind};
use tidings_config::config::ConnectionConfig;
use tidings_config::text_file;
use tokio::time::timeout;

use crate::broker::{Bridge, BrokerError};

// In reading order.
mod values;

mod properties;

mod topology;

mod gate;

mod reader;

mod confirms;

mod writer;

use gate::{Gate, GatedReactor};
pub(crate) use reader::RabbitReader;
pub(crate) use writer::RabbitWriter;

/// The seconds between two heartbeats. A reader that misses two or three heartbeats loses the queue to the next reader.
const HEARTBEAT_SECS: u16 = 5;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Classifies an error by whether trying again with the same connection could help.
fn error(error: &Error) -> BrokerError {
    let reason = error.to_string();
    match error.kind() {
        ErrorKind::ProtocolError(error) => match error.kind() {
            AMQPErrorKind::Soft(_) => BrokerError::Retryable(reason),
            AMQPErrorKind::Hard(_) => BrokerError::Unreachable(reason),
        },
        ErrorKind::SerialisationError(_) => BrokerError::Permanent(reason),
        ErrorKind::ParsingError(_) => {
            BrokerError::Disconnected(Box::new(BrokerError::Permanent(reason)))
        }
        _ => BrokerError::Unreachable(reason),
    }
}

/// The broker's reason for closing the channel.
fn soft_error(error: &Error) -> Option<AMQPSoftError> {
    let ErrorKind::ProtocolError(error) = error.kind() else { return None };
    let AMQPErrorKind::Soft(soft) = error.kind() else { return None };
    Some(soft.clone())
}

/// The first server that answers.
async fn connect(bridge: &Bridge, gate: &Arc<Gate>) -> Result<(Connection, Channel), BrokerError> {
    let mut reasons = Vec::new();
    for url in bridge.config.connection.url.split(',') {
        match timeout(REQUEST_TIMEOUT, open(bridge, url.trim(), gate)).await {
            Ok(Ok(opened)) => return Ok(opened),
            Ok(Err(error)) => reasons.push(error),
            Err(_) => reasons.push(format!("{url} does not answer")),
        }
    }
    Err(BrokerError::Unreachable(reasons.join("; ")))
}

async fn open(
    bridge: &Bridge,
    url: &str,
    gate: &Arc<Gate>,
) -> Result<(Connection, Channel), String> {
    let ConnectionConfig { user, password, ca_file, .. } = &bridge.config.connection;
    let mut uri: AMQPUri = url.parse()?;
    uri.query.heartbeat.get_or_insert(HEARTBEAT_SECS);
    if uri.vhost.is_empty() {
        // The URL is like `amqp://host/`. Other clients use the default virtual host for it, too.
        "/".clone_into(&mut uri.vhost);
    }
    if !user.is_empty() {
        let username = user.clone();
        let password = password.expose().to_owned();
        uri.authority.userinfo = AMQPUserInfo { username, password };
    }
    let mut tls = OwnedTLSConfig::default();
    if !ca_file.as_os_str().is_empty() {
        let chain = tokio::fs::read(ca_file).await.and_then(|bytes| text_file::read_from(&*bytes));
        tls.cert_chain = Some(chain.map_err(|error| format!("{}: {error}", ca_file.display()))?);
    }
    let name = format!("tidings bridge {}", bridge.name);
    let properties = ConnectionProperties::default().with_connection_name(name.into());
    let opened = async {
        let reactor = GatedReactor { tokio: Tokio::current(), gate: Arc::clone(gate) };
        let runtime = Runtime::new(RuntimeParts::new(Tokio::current(), reactor));
        let connection = Connection::connect_uri_with_config(uri, properties, tls, runtime).await?;
        let channel = connection.create_channel().await?;
        Ok::<_, Error>((connection, channel))
    };
    opened.await.map_err(|error| error.to_string())
}

async fn close(connection: &Connection) {
    // The connection may be closed already.
    let _ = within(connection.close(REPLY_SUCCESS, "".into())).await;
}

/// Runs a request with a timeout. The client has no deadlines of its own.
async fn within<T>(request: impl Future<Output = Result<T, Error>>) -> Result<T, BrokerError> {
    match timeout(REQUEST_TIMEOUT, request).await {
        Ok(done) => done.map_err(|it| error(&it)),
        Err(_) => {
            let reason = format!("no answer within {} s", REQUEST_TIMEOUT.as_secs());
            Err(BrokerError::Unreachable(reason))
        }
    }
}
