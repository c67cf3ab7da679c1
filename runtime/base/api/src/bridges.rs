//! Bridges to other brokers.

use serde::{Deserialize, Serialize};

/// A bridge, which copies events between topics and another system: a broker, the outbox of a database, or the
/// receiver of a webhook. Counters start at zero when a node starts.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct BridgeInfo {
    pub name: String,
    /// The direction of the copy: `in` is from the other system to tidings, and `out` is from tidings to the other
    /// system.
    pub direction: String,
    /// Addresses of the other system, without credentials. An outbox has the scheme `postgres`, and a webhook `http`
    /// or `https`.
    pub url: String,
    /// Stream, topic, queue, exchange or start of subjects at a broker, or the table of an outbox. Empty for a webhook.
    pub remote: String,
    /// Topic in tidings. An outbox or a webhook lists its topics and patterns, with commas.
    pub topic: String,
    /// The state: `running`, `idle` (nothing to copy yet), `failing` (see `last_error`), `paused`, `restarting`,
    /// `stopped` or `not_running`.
    pub state: String,
    /// When that began, RFC 3339.
    pub state_since: Option<String>,
    /// The node that copied last.
    pub node: Option<String>,
    /// When it copied that event, RFC 3339.
    pub last_copied_at: Option<String>,
    /// Position of the last copied event at the broker, such as `nats:ORDERS:1234`.
    pub remote_position: Option<String>,
    /// Offset of the last copied event in the topic.
    pub offset: Option<u64>,
    /// Events to copy. `None` if the broker does not say.
    pub lag: Option<u64>,
    /// The rate of copied events, over about 10 s.
    pub copied_per_second: f64,
    pub copied: u64,
    /// Copied events that may be duplicates. `None` if the broker does not say.
    pub repeated: Option<u64>,
    /// `in`: messages that cannot become events, which are in the topic `bridge.NAME.refused`. `out`:
    /// dead letters.
    pub refused: u64,
    /// Why copying was last interrupted, or why the other system last refused an event.
    pub last_error: Option<String>,
    /// When that error occurred, RFC 3339.
    pub last_error_at: Option<String>,
    /// A note for operators about this bridge.
    pub note: Option<String>,
    /// Settings of the broker or its client that can lose or repeat messages, and losses that the bridge has
    /// noticed. Each is a sentence.
    pub warnings: Vec<String>,
    /// The warning about a loss, if the bridge has noticed that loss within the last hour.
    pub recent_loss: Option<String>,
}
