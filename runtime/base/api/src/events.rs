//! Stored and scheduled events, and the history of an event in each service.

use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tidings_types::layout::headers;
use tidings_types::layout::records::Event;
use tidings_types::offset::EventPosition;

use crate::backlog::WaitInfo;
use crate::cancellations::CancellationOutcome;
use crate::fields::null_as_default;
use crate::open_enum::open_enum;
use crate::payload::{TOMBSTONE, json_value};
use crate::progress::ProgressInfo;
use crate::runs::RunStatus;
use crate::steps::StepInfo;
use crate::text::time_text;

/// An event, as it is read from a topic.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EventInfo {
    /// The event's partition, which is 0 unless another broker stores the topic.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub partition: u32,
    pub offset: u64,
    pub id: String,
    /// The event's type.
    #[serde(rename = "type")]
    pub kind: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The publisher's wall clock, RFC 3339.
    pub time: String,
    /// The payload, if it is JSON that services can decode and has no other content type. Otherwise `null`.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Value>))]
    pub data: Option<Box<RawValue>>,
    /// The payload in base64, unless `data` written on one line reproduces its exact bytes. JSON that contains line
    /// breaks or is surrounded by whitespace therefore has both fields.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_base64: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<(String, String)>,
}

impl EventInfo {
    /// Converts a stored event.
    pub fn new(position: impl Into<EventPosition>, event: &Event) -> Self {
        let payload = event.payload();
        let headers = headers::parse(event.headers()).unwrap_or_default();
        let data = json_value(payload, &headers).map(RawValue::to_owned);
        let is_exact = data.as_ref().is_some_and(|data| data.get().len() == payload.len())
            && !payload.contains(&b'\n')
            && !payload.contains(&b'\r');
        let data_base64 = (!is_exact).then(|| STANDARD.encode(payload));
        let headers = headers.into_iter();
        let EventPosition { partition, offset } = position.into();
        Self {
            partition,
            offset: offset.get(),
            id: event.id().to_owned(),
            kind: event.kind().to_owned(),
            key: (!event.key().is_empty())
                .then(|| String::from_utf8_lossy(event.key()).into_owned()),
            time: time_text(event.time_ms),
            data,
            data_base64,
            headers: headers.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
        }
    }

    /// The payload as it was published. It is empty if `data_base64` is invalid, which no node sends.
    pub fn payload(&self) -> Vec<u8> {
        match &self.data_base64 {
            Some(encoded) => STANDARD.decode(encoded).unwrap_or_default(),
            None => self.data.as_deref().map_or("null", RawValue::get).into(),
        }
    }

    /// Whether the event has no payload, and deletes its key.
    pub fn is_tombstone(&self) -> bool {
        self.data_base64.as_deref() == Some("")
            && self.headers.iter().any(|(name, _)| name == TOMBSTONE)
    }

    /// Partition and offset together.
    pub const fn position(&self) -> EventPosition {
        EventPosition::new(self.partition, self.offset)
    }
}

/// A topic and a position in it, written as `users@4711`, or `users@3:4711` for partition 3 at a broker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct EventRef {
    pub topic: String,
    #[serde(default, deserialize_with = "null_as_default")]
    pub partition: u32,
    pub offset: u64,
}

impl EventRef {
    pub fn new(topic: &str, partition: u32, offset: u64) -> Self {
        Self { topic: topic.to_owned(), partition, offset }
    }

    pub const fn position(&self) -> EventPosition {
        EventPosition::new(self.partition, self.offset)
    }
}

impl FromStr for EventRef {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (topic, offset) = text.split_once('@').ok_or("expected TOPIC@OFFSET")?;
        let EventPosition { partition, offset } =
            offset.parse().map_err(|_| format!("{offset:?} is not an offset"))?;
        if topic.is_empty() {
            return Err("expected TOPIC@OFFSET".to_owned());
        }
        Ok(Self::new(topic, partition, offset.get()))
    }
}

impl fmt::Display for EventRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.topic, self.position())
    }
}

/// Selects a page of events. `before`, `key`, `type` and `text` turn it into a search, backward from the newest event.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PageQuery {
    pub from: Option<u64>,
    /// The cluster that issued the offset. Returns 409 if a restore has rolled back its events.
    pub cluster: Option<String>,
    /// The page size. The default is 100.
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 10000))]
    pub limit: Option<usize>,
    pub before: Option<u64>,
    pub key: Option<String>,
    #[serde(rename = "type")]
    pub kind: Option<String>,
    pub text: Option<String>,
}

/// A page of a topic's events. Search results are sorted newest first.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EventPage {
    pub topic: String,
    pub events: Vec<EventInfo>,
    /// The value of `from` for the next page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<u64>,
    /// The value of `cluster` for the next page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// In a search, the value of `before` for the next page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub searched_to: Option<u64>,
}

impl PageQuery {
    /// Reads at most `limit` events from this offset on.
    pub fn forwards(from: u64, limit: usize) -> Self {
        Self { from: Some(from), limit: Some(limit), ..Self::default() }
    }
}

/// An event that is appended to its topic later.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ScheduledEventInfo {
    /// When the event is due, in cluster time, RFC 3339.
    pub deliver_at: String,
    pub topic: String,
    pub id: String,
    /// The event's type.
    #[serde(rename = "type")]
    pub kind: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The payload, if it is JSON that services can decode. Otherwise `null`.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Value>))]
    pub data: Option<Box<RawValue>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_base64: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<(String, String)>,
}

/// Selects the next scheduled events.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ScheduledQuery {
    pub topic: Option<String>,
    pub limit: Option<usize>,
}

/// Scheduled events, soonest first.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ScheduledList {
    pub events: Vec<ScheduledEventInfo>,
    /// How many more events there are.
    pub more: u64,
}

/// Selects among scheduled events with the same ID.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CancelQuery {
    pub topic: Option<String>,
    pub source: Option<String>,
}

/// Result of cancelling scheduled events.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CancelInfo {
    /// `cancelled`, or `outbox_behind` if no stored event has the ID but an outbox may.
    pub outcome: CancellationOutcome,
    /// Number of stored events.
    pub cancelled: u64,
    /// Whether an outbox is paused, failing or behind, so matching rows in it were not cancelled. Repeat the
    /// cancellation once it has caught up.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_outbox_behind: bool,
}

/// A failed event that will be retried. It blocks later events with the same key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RetryingEventInfo {
    pub topic: String,
    /// The event's partition, which is 0 unless another broker stores the topic.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub partition: u32,
    pub offset: u64,
    /// The event ID. Set only for topics at a broker, whose events cannot be read by offset.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    pub failed_attempts: u32,
    /// How many `failed_attempts` do not count against the retry policy, because the handler asked to wait, a circuit
    /// breaker was open, or the node or instance may have been at fault.
    pub uncounted_attempts: u32,
    /// Earliest time of the next attempt, in cluster time, RFC 3339; `null` while it is paused.
    pub next_attempt_at: Option<String>,
    /// The latest error message.
    pub message: String,
}

/// A service's failed events that will be retried.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RetryingList {
    pub events: Vec<RetryingEventInfo>,
    /// How many more events there are.
    pub more: usize,
}

/// The events to retry now. Exactly one of `all` and `events` is required.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RetryRequest {
    #[serde(default, deserialize_with = "null_as_default")]
    pub events: Vec<EventRef>,
    #[serde(default, deserialize_with = "null_as_default")]
    pub all: bool,
}

/// Result of retrying events now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RetryInfo {
    /// Number of events.
    pub retried: u32,
}

/// Options for a delivery history.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct HistoryQuery {
    /// `false` omits `caused_by` and `emitted`, which require searching other topics.
    pub related: Option<bool>,
}

/// Options for an ID search and the delivery history that it returns.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct IdQuery {
    pub topic: Option<String>,
    /// `false` omits `caused_by` and `emitted`, which require searching other topics.
    pub related: Option<bool>,
}

/// Delivery history of an event: where it is stored and how each service handled it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DeliveryHistoryInfo {
    pub topic: String,
    pub event: EventInfo,
    /// When the log stored the event, RFC 3339. Its `time` is the time that the publisher chose.
    pub stored_at: String,
    /// The credential that published the event over HTTP, or else the program.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub published_by: Option<String>,
    /// The event whose handler emitted this event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub caused_by: Option<RelatedEventInfo>,
    /// The event's state in each service that subscribes to the topic.
    pub services: Vec<ServiceDeliveryInfo>,
    /// What the history cannot show, and why. Empty if the history is complete.
    pub note: String,
}

/// An event that was caused by the inspected event, or that caused it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RelatedEventInfo {
    pub topic: String,
    /// The event's partition, which is 0 unless another broker stores the topic.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub partition: u32,
    pub offset: u64,
    pub id: String,
    /// The event's type.
    #[serde(rename = "type")]
    pub kind: String,
    /// The event's time, RFC 3339.
    pub time: String,
    /// The service that emitted the later of the two events.
    pub service: String,
}

/// How one service handled an event.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ServiceDeliveryInfo {
    pub service: String,
    /// The service's name without a broadcast suffix: `users` for `users.n1`.
    pub base_service: String,
    pub state: DeliveryState,
    /// How a `settled` event was settled; `None` in other states.
    pub settled_as: Option<SettledAs>,
    /// The status of the workflow run that a handled event started, as long as that run is retained.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run_status: Option<RunStatus>,
    /// The number of failed attempts, as recorded in the log.
    pub failed_attempts: u32,
    /// How many `failed_attempts` do not count against the retry policy, because the handler asked to wait, a circuit
    /// breaker was open, or the node or instance may have been at fault.
    pub uncounted_attempts: u32,
    /// A dead letter's error message.
    pub error: Option<String>,
    /// Earliest time of the next attempt, if one is scheduled.
    pub next_attempt_at: Option<String>,
    /// Why an unsettled event is not running.
    pub waits_for: Option<WaitInfo>,
    /// Attempts that this process remembers, oldest first.
    pub attempt_history: Vec<AttemptInfo>,
    /// The events that its handler emitted.
    pub emitted: Vec<RelatedEventInfo>,
    /// Events that its handler emitted but that were not stored, as far as this process remembers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub duplicates: Vec<DuplicateInfo>,
    /// The instance or node that is handling a `running` event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<String>,
    /// The current attempt's number, starting at 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attempt: Option<u32>,
    /// When the running attempt started, in milliseconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since_ms: Option<u64>,
    /// How long that attempt has been running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub duration_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<ProgressInfo>,
    /// The name of the running step.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub step: Option<String>,
    /// The wall time when that step started, if its instance reported it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub step_started_ms: Option<u64>,
    /// The recorded steps, which chains omit. Once the event is handled, steps are kept only for recent events, and
    /// without their results.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<StepInfo>,
    /// Whether the event was cancelled and is still compensating. Absent if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_cancelling: bool,
    /// When the event was cancelled, RFC 3339.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cancelled_at: Option<String>,
    /// The credential that cancelled the event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cancelled_by: Option<String>,
}

open_enum! {
    /// An event's state in a service.
    pub enum DeliveryState {
        /// It is waiting, and no attempt has failed.
        Pending = "pending",
        Retrying = "retrying",
        /// It waits until an operator retries it.
        Paused = "paused",
        Settled = "settled",
        /// It is a dead letter.
        Dead = "dead",
        /// It was a dead letter, and is being redelivered.
        Redriven = "redriven",
        NotSubscribed = "not_subscribed",
        /// Its handler is running.
        Running = "running",
    }
}

/// An emitted event that was dropped as a duplicate, because its service had already emitted that ID to the topic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DuplicateInfo {
    pub topic: String,
    pub id: String,
}

open_enum! {
    /// How a service settled an event. This comes from replicated state, so it survives failovers and restarts.
    pub enum SettledAs {
        /// A handler finished it.
        Handled = "handled",
        /// A handler chose to skip it, or a seek skipped it after it had failed.
        Skipped = "skipped",
        /// The service had no handler for its type.
        Ignored = "ignored",
        /// It became a dead letter, which has since been removed.
        DeadLettered = "dead_lettered",
        Cancelled = "cancelled",
        /// The service started after it, or a seek passed it.
        NeverDelivered = "never_delivered",
        /// The service no longer remembers this outcome.
        Unknown = "unknown",
        /// Its key belongs to another cell, which knows its outcome.
        OtherCell = "other_cell",
    }
}

/// One attempt, as this process remembers it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AttemptInfo {
    /// When it ended, RFC 3339.
    pub at: String,
    /// The attempt number, starting at 1.
    pub attempt: u32,
    /// The node that ran the handler.
    pub node: String,
    /// The worker's number.
    pub worker: u32,
    /// The handler's run time, in microseconds.
    pub duration_us: u64,
    pub outcome: AttemptOutcome,
    /// The error message.
    pub message: Option<String>,
}

open_enum! {
    /// The outcome of an attempt.
    pub enum AttemptOutcome {
        Done = "done",
        /// The handler chose to skip the event.
        Skipped = "skipped",
        /// The service has no handler for its type.
        Ignored = "ignored",
        Failed = "failed",
        /// It failed, and the event was dead-lettered.
        Dead = "dead",
        /// The handler ran, but its result does not count, for example after a cancellation. No attempt was used.
        Interrupted = "interrupted",
    }
}

/// Responses omit partition 0.
pub const fn is_zero(partition: &u32) -> bool {
    *partition == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_read_back_as_shown() {
        for text in ["orders.eu@12", "orders@3:12"] {
            assert_eq!(text.parse::<EventRef>().unwrap().to_string(), text);
        }
        for bad in ["users", "users@", "@3", "users@x", "users@-1"] {
            assert!(bad.parse::<EventRef>().is_err(), "{bad}");
        }
    }
}
