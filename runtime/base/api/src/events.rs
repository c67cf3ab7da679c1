//! Events, dead letters, and the history of an event in each group.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tidings_types::layout::headers;
use tidings_types::layout::records::Event;
use tidings_types::offset::EventPosition;

use crate::backlog::WaitInfo;
use crate::json;
use crate::text::time_text;

/// An event, as it is read from a topic.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct EventInfo {
    /// 0 unless another broker stores the topic.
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
    /// The payload, if it is JSON that consumers can decode; `null` otherwise.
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
        let text = str::from_utf8(payload).ok().filter(|text| json::check(text).is_ok());
        let data = text.and_then(|text| RawValue::from_string(text.to_owned()).ok());
        let is_exact = data.as_ref().is_some_and(|data| data.get().len() == payload.len())
            && !payload.contains(&b'\n')
            && !payload.contains(&b'\r');
        let data_base64 = (!is_exact).then(|| STANDARD.encode(payload));
        let headers = headers::parse(event.headers()).unwrap_or_default().into_iter();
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

    /// Partition and offset together.
    pub const fn position(&self) -> EventPosition {
        EventPosition::new(self.partition, self.offset)
    }
}

/// An event that is appended to its topic later.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ScheduledEventInfo {
    /// RFC 3339, by the time on which the nodes agree.
    pub deliver_at: String,
    pub topic: String,
    pub id: String,
    /// The event's type.
    #[serde(rename = "type")]
    pub kind: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// As in [`EventInfo`].
    pub data: Option<Box<RawValue>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_base64: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<(String, String)>,
}

/// Result of cancelling scheduled events.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CancelInfo {
    /// Number of events.
    pub cancelled: u32,
}

/// A dead letter: an event that a group stopped retrying.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DeadLetterInfo {
    pub group: String,
    pub topic: String,
    /// `fatal`, `attempts_exhausted`, `undecodable`, `operator`, `process_crashed`, `waited_too_long` or `wrong_topic`.
    pub reason: String,
    /// Text of the last error.
    pub message: String,
    /// Number of failed attempts.
    pub attempts: u32,
    /// When it became a dead letter, RFC 3339.
    pub dead_at: String,
    /// The event, with the payload that a redrive delivers.
    pub event: EventInfo,
    /// The event as published, if an operator has edited the payload.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub original: Option<EventInfo>,
    /// Attempts that this process remembers, oldest first; empty in lists.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub attempt_history: Vec<AttemptInfo>,
}

/// One page of dead letters.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DeadLetterList {
    pub dead_letters: Vec<DeadLetterInfo>,
    /// Number of matching dead letters after this page, as far as they were counted.
    pub more: usize,
    /// Not all dead letters were read, so there may be more matches than `more`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_uncounted: bool,
    /// In a list of one group that may have another page: the `after` of that page, as `TOPIC@OFFSET`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// A failed event with another attempt to come. It blocks later events of its key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetryingEventInfo {
    pub topic: String,
    /// 0 unless another broker stores the topic.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub partition: u32,
    pub offset: u64,
    /// Set only for topics at a broker, whose events cannot be read by offset.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    pub failed_attempts: u32,
    /// The number of `failed_attempts` that do not count against the retry policy, because the
    /// handler asked to wait, a circuit breaker was open, or the member may have been at fault.
    #[serde(default)]
    pub uncounted_attempts: u32,
    /// Earliest time of the next attempt, in cluster time, RFC 3339; `null` while it is paused.
    pub next_attempt_at: Option<String>,
    /// Text of the last error.
    pub message: String,
}

/// Result of discarding dead letters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiscardInfo {
    /// Number of dead letters.
    pub discarded: u32,
    /// Only counted; nothing was changed.
    #[serde(default)]
    pub dry_run: bool,
    /// Set if the work is not complete: repeat the request with this `cursor`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cursor: Option<String>,
}

/// Result of redriving dead letters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RedriveInfo {
    /// Number of dead letters.
    pub redriven: u32,
    /// Only counted; nothing was changed.
    #[serde(default)]
    pub dry_run: bool,
    /// Set if the work is not complete: repeat the request with this `cursor`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cursor: Option<String>,
}

/// Result of retrying events now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetryInfo {
    /// Number of events.
    pub retried: u32,
}

/// Delivery history of an event: where it is stored and how each group handled it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DeliveryHistoryInfo {
    pub topic: String,
    pub event: EventInfo,
    /// When the log stored the event, RFC 3339. Its `time` is the time that the publisher chose.
    pub stored_at: String,
    /// The event whose handler emitted this event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub caused_by: Option<RelatedEventInfo>,
    /// One for each group that subscribes to the topic.
    pub groups: Vec<GroupDeliveryInfo>,
    /// The facts that the history cannot show, and why.
    pub note: String,
}

/// An event that was caused by the inspected event, or that caused it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelatedEventInfo {
    pub topic: String,
    /// 0 unless another broker stores the topic.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub partition: u32,
    pub offset: u64,
    pub id: String,
    /// The event's type.
    #[serde(rename = "type")]
    pub kind: String,
    /// RFC 3339.
    pub time: String,
    /// The service that emitted the later of the two events.
    pub service: String,
}

/// How one group handled an event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupDeliveryInfo {
    pub group: String,
    pub service: String,
    /// `pending`, `retrying`, `paused`, `settled`, `dead`, `redriven` or `not_subscribed`.
    pub state: String,
    /// How a `settled` event was settled; `None` in other states.
    #[serde(default)]
    pub settled_as: Option<SettledAs>,
    /// As recorded in the log.
    pub failed_attempts: u32,
    /// The number of `failed_attempts` that do not count against the retry policy, because the
    /// handler asked to wait, a circuit breaker was open, or the member may have been at fault.
    #[serde(default)]
    pub uncounted_attempts: u32,
    /// Error text of a dead letter.
    #[serde(default)]
    pub error: Option<String>,
    /// Earliest time of the next attempt, if one is scheduled.
    pub next_attempt_at: Option<String>,
    /// The reason why an unsettled event waits, if the backlog of the group shows that.
    #[serde(default)]
    pub waits_for: Option<WaitInfo>,
    /// Attempts that this process remembers, oldest first.
    pub attempt_history: Vec<AttemptInfo>,
    /// The events that its handler emitted.
    #[serde(default)]
    pub emitted: Vec<RelatedEventInfo>,
    /// The events that its handler emitted and that were not stored, as far as this process remembers them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub duplicates: Vec<DuplicateInfo>,
}

/// An emitted event that was dropped, because its group had emitted that id to the topic before.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DuplicateInfo {
    pub topic: String,
    pub id: String,
}

/// How a group settled an event. The log only records that it did; the rest comes from the attempts
/// that the leader remembers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SettledAs {
    /// A handler finished it.
    Handled,
    /// A handler ran and chose to skip it.
    Skipped,
    /// The group had no handler for its type.
    Ignored,
    /// No attempt is remembered, and the program that runs the group now has no handler for its type.
    ProbablyIgnored,
    /// No successful attempt is remembered. It may also have been discarded, or passed by a seek.
    Unknown,
}

/// One attempt, as this process remembers it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttemptInfo {
    /// When it ended, RFC 3339.
    pub at: String,
    /// The number of the attempt, counted from 1.
    pub attempt: u32,
    /// The node that ran the handler.
    #[serde(default)]
    pub node: String,
    /// Number of the worker.
    pub worker: u32,
    /// Run time of the handler, in microseconds.
    pub duration_us: u64,
    /// `done`, `skipped`, `ignored`, `failed` or `dead`.
    pub outcome: String,
    /// Text of the error.
    pub message: Option<String>,
}

/// Responses omit partition 0.
pub const fn is_zero(partition: &u32) -> bool {
    *partition == 0
}
