//! Bridges to other brokers.

use serde::{Deserialize, Serialize};

use crate::open_enum::open_enum;
use crate::services::ServiceState;

/// A bridge, which copies events between topics and another system: a broker, a database outbox, or a webhook receiver.
/// Counters reset when a node starts.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct BridgeInfo {
    pub name: String,
    pub direction: BridgeDirection,
    /// Addresses of the other system, without credentials. An outbox has the scheme `postgres`, and a webhook `http`
    /// or `https`.
    pub url: String,
    /// The broker's stream, topic, queue, exchange or subject prefix, or the outbox table. Empty for a webhook.
    pub remote: String,
    /// Topics in tidings. A broker bridge has exactly one. An outbox or a webhook may also list patterns.
    pub topics: Vec<String>,
    pub state: BridgeState,
    /// When that state began, RFC 3339.
    pub state_since: Option<String>,
    /// The node that copied the latest event.
    pub node: Option<String>,
    /// When it copied that event, RFC 3339.
    pub last_copied_at: Option<String>,
    /// Position of the last copied event at the broker, such as `nats:ORDERS:1234`.
    pub remote_position: Option<String>,
    /// Offset of the last copied event in the topic.
    pub offset: Option<u64>,
    /// Events left to copy. `None` if the broker does not report it.
    pub lag: Option<u64>,
    /// For a cell's bridges: the age of the oldest message waiting at the broker, in milliseconds. `None` if no message
    /// is known to be waiting.
    pub lag_age_ms: Option<u64>,
    /// The rate of copied events, over about 10 s.
    pub copied_per_second: f64,
    pub copied: u64,
    /// Copied events that may be duplicates. `None` if the broker does not report it.
    pub repeated: Option<u64>,
    /// For `in`: messages that could not be converted to events, and went to the topic `bridge.NAME.refused`. For
    /// `out`: dead letters.
    pub refused: u64,
    /// For `in`: how many of those messages a retry has since dealt with. It rises when no report is left to retry.
    pub retried: u64,
    /// For `out`: events that no RabbitMQ queue was bound to, with `skip_unroutable`.
    pub skipped: u64,
    /// Why copying was last interrupted, or why the other system last rejected an event.
    pub last_error: Option<String>,
    /// When that error occurred, RFC 3339.
    pub last_error_at: Option<String>,
    /// A note for operators about this bridge.
    pub note: Option<String>,
    /// Broker or client settings that can lose or duplicate messages, and losses that the bridge detected. One sentence
    /// each.
    pub warnings: Vec<String>,
    /// The warning about a loss that the bridge detected within the last hour, if any.
    pub recent_loss: Option<String>,
}

/// Asks an inbound bridge to retry the next of the messages that it has rejected.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct RetryRejectedRequest {
    /// The `end` of the previous response. Omit it in the first request.
    pub end: Option<u64>,
}

/// The result of retrying some rejected messages. Repeat the request until `next` reaches `end`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct RetryRejectedInfo {
    /// Messages that were retried.
    pub retried: u64,
    /// Events that these messages became. That includes repeats, which the topic does not store again.
    pub copied: u64,
    /// New rejections. Their reports follow at the offset `end`, and wait for a later retry.
    pub rejected: u64,
    /// Reports without a whole message, such as those of losses.
    pub skipped: u64,
    /// The offset in `bridge.NAME.refused` below which all reports have been retried.
    pub next: u64,
    /// The offset at which this retry ends.
    pub end: u64,
}

open_enum! {
    /// The direction in which a bridge copies.
    pub enum BridgeDirection {
        /// From the other system to tidings.
        In = "in",
        /// From tidings to the other system.
        Out = "out",
    }
}

open_enum! {
    /// A bridge's state. While the bridge's service is not running, this is that service's state.
    pub enum BridgeState {
        Running = "running",
        /// It has had nothing to copy yet.
        Idle = "idle",
        /// It cannot copy, and `last_error` says why.
        Failing = "failing",
        Paused = "paused",
        Starting = "starting",
        Blocked = "blocked",
        Restarting = "restarting",
        Draining = "draining",
        Stopped = "stopped",
        NotRunning = "not_running",
    }
}

/// Each state of a service is a state of a bridge.
impl From<&ServiceState> for BridgeState {
    fn from(state: &ServiceState) -> Self {
        state.as_str().into()
    }
}
