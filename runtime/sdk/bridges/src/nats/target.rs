//! A writer's knowledge of the streams that get its events. Usually, that is one stream.

use std::sync::Arc;
use std::time::{Duration, Instant};

use async_nats::jetstream::Context;
use async_nats::jetstream::stream::Info;
use serde_json::{Value, json};
use tidings_actors::status::bridge::BridgeStatus;
use tokio::time::timeout;
use tracing::warn;

use super::connection::{Incidents, is_forbidden, unreachable};
use super::settings::{check_target, replicas_warning, target_warnings};
use crate::broker::{Bridge, BrokerError};

/// How often the settings are read again.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How long the settings are waited for. The server does not answer a user who may only publish.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Target {
    /// All subjects that the bridge writes to.
    subjects: String,
    /// When to read the settings again; `None` if this user may not.
    check_at: Option<Instant>,
    /// The size above which no stream can hold a message. `None` if there is no known limit.
    bytes_max: Option<usize>,
    /// Whether the settings were read on this connection.
    is_known: bool,
    status: Arc<BridgeStatus>,
}

impl Target {
    pub(super) fn new(bridge: &Bridge) -> Self {
        let subjects = format!("{}.>", bridge.config.write);
        let status = Arc::clone(&bridge.status);
        Self { subjects, check_at: Some(Instant::now()), bytes_max: None, is_known: false, status }
    }

    /// Makes the next check read the settings again. An event has failed, so an operator may create or change a stream
    /// before the next batch.
    pub(super) fn expire(&mut self) {
        self.check_at = self.check_at.map(|_| Instant::now());
    }

    /// Reads the settings if it is time to, and returns the size in bytes above which no stream can hold a message.
    /// Fails if nothing may be sent with these settings. Once known, they stay in use while they cannot be read.
    pub(super) async fn check(
        &mut self,
        context: &Context,
        incidents: &Incidents,
    ) -> Result<Option<usize>, BrokerError> {
        if self.check_at.is_none_or(|at| Instant::now() < at) {
            return Ok(self.bytes_max);
        }
        let found = timeout(CHECK_TIMEOUT, find_streams(context, &self.subjects)).await;
        self.check_at = Some(Instant::now() + CHECK_INTERVAL);
        let is_late = found.is_err();
        let forbidden = incidents.server_error().take().filter(|error| is_forbidden(error));
        let silent = || unreachable(format!("the stream for {} does not answer", self.subjects));
        match (found.unwrap_or_else(|_| Err(silent())), forbidden) {
            (Ok(streams), _) => self.apply(&streams)?,
            (Err(_), Some(reason)) => {
                let warning = format!("The settings of the stream cannot be checked: {reason}");
                self.status.set_warning("target", Some(warning));
                self.check_at = None;
            }
            // A message above the limit would empty the stream.
            (Err(error), None) if is_late && !self.is_known => {
                self.expire();
                return Err(error);
            }
            (Err(error), None) => {
                warn!(subjects = self.subjects, %error, "cannot read the settings of the stream")
            }
        }
        Ok(self.bytes_max)
    }

    fn apply(&mut self, streams: &[Info]) -> Result<(), BrokerError> {
        let warnings = streams.iter().flat_map(target_warnings).collect::<Vec<_>>().join(" ");
        self.status.set_warning("target", Some(warnings).filter(|text| !text.is_empty()));
        self.status.set_warning("replicas", streams.iter().find_map(replicas_warning));
        let limit =
            |stream: &Info| usize::try_from(stream.config.max_bytes).ok().filter(|n| *n > 0);
        let limits: Option<Vec<_>> = streams.iter().map(limit).collect();
        self.is_known = true;
        self.bytes_max = limits.into_iter().flatten().max();
        streams.iter().try_for_each(|stream| check_target(&stream.config))
    }
}

async fn find_streams(context: &Context, subjects: &str) -> Result<Vec<Info>, BrokerError> {
    let response = context.request("STREAM.LIST", &json!({ "subject": subjects })).await;
    let mut response: Value = response.map_err(unreachable)?;
    if let Some(error) = response.get("error") {
        return Err(unreachable(error));
    }
    let streams = response.get_mut("streams").map(Value::take).unwrap_or_default();
    Ok(serde_json::from_value::<Option<_>>(streams).map_err(unreachable)?.unwrap_or_default())
}
