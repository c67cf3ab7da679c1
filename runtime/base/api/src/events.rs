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
    /// The partition of the event, which is 0 unless another broker stores the topic.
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
    /// The payload, if it is JSON that consumers can decode and has no other content type; `null` otherwise.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Value>))]
    pub data: Option<Box<RawValue>>,
    /// The payload in base64, unless `data` on one line has exactly its bytes. So JSON with line
    /// breaks in it, or with white space around it, has both fields.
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

/// A topic and a position in it. As text it is `users@4711`, or `users@3:4711` in partition 3 at a broker.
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

/// Selects a page of events. `before`, `key`, `type` and `text` make it a search, from the newest event back.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PageQuery {
    pub from: Option<u64>,
    /// The cluster that has given out the offset. 409 if a restore has undone its events.
    pub cluster: Option<String>,
    /// The most events on the page. The default is 100.
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 10000))]
    pub limit: Option<usize>,
    pub before: Option<u64>,
    pub key: Option<String>,
    #[serde(rename = "type")]
    pub kind: Option<String>,
    pub text: Option<String>,
}

/// A page of the events of a topic. In a search, the newest event comes first.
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
    /// When the event is due, RFC 3339, by the time on which the nodes agree.
    pub deliver_at: String,
    pub topic: String,
    pub id: String,
    /// The event's type.
    #[serde(rename = "type")]
    pub kind: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The payload, if it is JSON that consumers can decode; `null` otherwise.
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

/// Scheduled events, the next event first.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ScheduledList {
    pub events: Vec<ScheduledEventInfo>,
    /// The number of further events.
    pub more: u64,
}

/// Selects among scheduled events with the same id.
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

/// A failed event with another attempt to come. It blocks later events of its key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RetryingEventInfo {
    pub topic: String,
    /// The partition of the event, which is 0 unless another broker stores the topic.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub partition: u32,
    pub offset: u64,
    /// The id of the event. Set only for topics at a broker, whose events cannot be read by offset.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    pub failed_attempts: u32,
    /// The number of `failed_attempts` that do not count against the retry policy, because the
    /// handler asked to wait, a circuit breaker was open, or the member may have been at fault.
    pub uncounted_attempts: u32,
    /// Earliest time of the next attempt, in cluster time, RFC 3339; `null` while it is paused.
    pub next_attempt_at: Option<String>,
    /// Text of the last error.
    pub message: String,
}

/// The failed events of a service that have another attempt to come.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RetryingList {
    pub events: Vec<RetryingEventInfo>,
    /// The number of further events.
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

/// The extent of a delivery history.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct HistoryQuery {
    /// `false` leaves out `caused_by` and `emitted`, which need a search in other topics.
    pub related: Option<bool>,
}

/// The extent of the search for an id, and of the delivery history.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct IdQuery {
    pub topic: Option<String>,
    /// `false` leaves out `caused_by` and `emitted`, which need a search in other topics.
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
    /// The credential, or else the program, that has published the event over HTTP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub published_by: Option<String>,
    /// The event whose handler emitted this event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub caused_by: Option<RelatedEventInfo>,
    /// The state of the event in each service that subscribes to the topic.
    pub services: Vec<ServiceDeliveryInfo>,
    /// The facts that the history cannot show, and why. It is empty if the history is complete.
    pub note: String,
}

/// An event that was caused by the inspected event, or that caused it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RelatedEventInfo {
    pub topic: String,
    /// The partition of the event, which is 0 unless another broker stores the topic.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub partition: u32,
    pub offset: u64,
    pub id: String,
    /// The event's type.
    #[serde(rename = "type")]
    pub kind: String,
    /// The time of the event, RFC 3339.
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
    /// The status of the workflow run that a handled event has started, while that run is kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run_status: Option<RunStatus>,
    /// The number of failed attempts, as recorded in the log.
    pub failed_attempts: u32,
    /// The number of `failed_attempts` that do not count against the retry policy, because the
    /// handler asked to wait, a circuit breaker was open, or the member may have been at fault.
    pub uncounted_attempts: u32,
    /// Error text of a dead letter.
    pub error: Option<String>,
    /// Earliest time of the next attempt, if one is scheduled.
    pub next_attempt_at: Option<String>,
    /// The reason why an unsettled event does not run.
    pub waits_for: Option<WaitInfo>,
    /// Attempts that this process remembers, oldest first.
    pub attempt_history: Vec<AttemptInfo>,
    /// The events that its handler emitted.
    pub emitted: Vec<RelatedEventInfo>,
    /// The events that its handler emitted and that were not stored, as far as this process remembers them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub duplicates: Vec<DuplicateInfo>,
    /// The instance or the node where a `running` event runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<String>,
    /// The number of the running attempt, from 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attempt: Option<u32>,
    /// When the running attempt started, in milliseconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since_ms: Option<u64>,
    /// For how long that attempt has run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub duration_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<ProgressInfo>,
    /// The name of the step that runs now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub step: Option<String>,
    /// The wall time at which that step has started, if its instance has said so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub step_started_ms: Option<u64>,
    /// The recorded steps; a chain leaves them out. Once the event is handled they have no results, and only recent
    /// events have them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<StepInfo>,
    /// Whether the event was cancelled, and its compensation is unfinished. Absent if it is false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_cancelling: bool,
    /// When the event was cancelled, RFC 3339.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cancelled_at: Option<String>,
    /// The credential that has cancelled the event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cancelled_by: Option<String>,
}

open_enum! {
    /// The state of an event in a service.
    pub enum DeliveryState {
        /// It waits, and no attempt has failed.
        Pending = "pending",
        Retrying = "retrying",
        /// It waits until an operator retries it.
        Paused = "paused",
        Settled = "settled",
        /// It is a dead letter.
        Dead = "dead",
        /// It was a dead letter, and is delivered again.
        Redriven = "redriven",
        NotSubscribed = "not_subscribed",
        /// Its handler runs.
        Running = "running",
    }
}

/// An emitted event that was dropped, because its service had emitted that id to the topic before.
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
    /// The number of the attempt, counted from 1.
    pub attempt: u32,
    /// The node that ran the handler.
    pub node: String,
    /// Number of the worker.
    pub worker: u32,
    /// Run time of the handler, in microseconds.
    pub duration_us: u64,
    pub outcome: AttemptOutcome,
    /// Text of the error.
    pub message: Option<String>,
}

open_enum! {
    /// How an attempt has ended.
    pub enum AttemptOutcome {
        Done = "done",
        /// The handler chose to skip the event.
        Skipped = "skipped",
        /// The service has no handler for its type.
        Ignored = "ignored",
        Failed = "failed",
        /// It has failed, and the event is given up.
        Dead = "dead",
        /// The handler has run, but has no result that counts, as after a cancellation. It has used no attempt.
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
