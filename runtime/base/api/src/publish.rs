//! An event as it is published, and the response. The text of an event borrows from the request.

use std::borrow::Cow;
use std::fmt;

use serde::de::value::SeqAccessDeserializer;
use serde::de::{IgnoredAny, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

use crate::events::is_zero;
use crate::fields::present;
use crate::open_enum::open_enum;

/// An event to publish. `topic`, `offset` and `partition` are ignored, so you can republish an event exactly as you
/// read it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = NewEvent))]
#[serde(deny_unknown_fields)]
pub struct EventBody<'a> {
    /// The event ID, a UUIDv7 by default. If you set your own, a retry with it is deduplicated for ten
    /// minutes.
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub id: Option<Text<'a>>,
    #[serde(rename = "type", borrow)]
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub kind: Text<'a>,
    /// The event's key. Events with the same key are handled in order.
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub key: Option<Text<'a>>,
    /// The event's time, RFC 3339.
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub time: Option<Text<'a>>,
    /// When to append the event to its topic: a time, or a delay such as `10m`.
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub deliver_at: Option<Text<'a>>,
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Vec<(String, String)>>))]
    pub headers: Option<HeaderPairs<'a>>,
    /// The payload, which is any JSON value. Without this field and `data_base64`, the payload is `null`.
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Value>))]
    pub data: Option<&'a RawValue>,
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub data_base64: Option<Text<'a>>,
    #[serde(default, skip_serializing)]
    pub topic: IgnoredAny,
    #[serde(default, skip_serializing)]
    pub offset: IgnoredAny,
    #[serde(default, skip_serializing)]
    pub partition: IgnoredAny,
}

/// Turns a single-event publish into a request that waits for a handler's reply.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PublishQuery {
    /// The service whose handler replies. It must read the topic.
    pub reply_from: Option<String>,
    /// How long to wait once the event is stored: at most 30,000 ms, and 5,000 ms by default.
    pub wait_ms: Option<u64>,
}

/// Identifies a stored request, together with its topic and its offset.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ReplyQuery {
    /// The service that was asked.
    pub reply_from: String,
    /// The event ID. It is needed because a different request can have the same offset after a restore.
    pub id: String,
    /// How long to wait: at most 30,000 ms, and 5,000 ms by default.
    pub wait_ms: Option<u64>,
}

open_enum! {
    /// The outcome of waiting for a reply. The event is stored in every case.
    pub enum RequestOutcome {
        /// The handler succeeded, and `reply` contains its reply.
        Replied = "replied",
        /// The service settled the event without replying.
        NoReply = "no_reply",
        /// The service dead-lettered the event. `error` says why.
        DeadLetter = "dead_letter",
        /// The work that the request started, such as a workflow run, failed. `error` says why.
        Failed = "failed",
        /// The handler took a ticket, and no handler answered it before the deadline.
        Expired = "expired",
        /// The event was cancelled before the service settled it.
        Cancelled = "cancelled",
        /// There is no reply yet. Wait again, using the request's offset and ID.
        Pending = "pending",
        /// The reply is no longer retained, or the first event with this ID was not a request from this caller to this
        /// service.
        Unavailable = "unavailable",
    }
}

/// The result of a publish. A single event returns `id`, and either `offset` or `deliver_at`. A batch returns `count`,
/// and `first_offset` unless the events are scheduled.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PublishedInfo {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    pub topic: String,
    #[serde(flatten)]
    pub result: EventResult,
    /// The first event's offset, or the original's offset if it is a duplicate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first_offset: Option<u64>,
    /// The number of events in the request, including duplicates.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub count: Option<u64>,
    /// Each event's result. Absent unless the request contains a duplicate.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub events: Vec<EventResult>,
    /// Warnings about types that no service handles. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The request's outcome. Absent unless `reply_from` was set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outcome: Option<RequestOutcome>,
    /// The handler's reply: any JSON value, including `null`. Absent unless the outcome is `replied`.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Value>))]
    pub reply: Option<Box<RawValue>>,
    /// The reason for the outcomes `dead_letter`, `failed` and `unavailable`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// The result of one published event, which has either an offset or a time.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EventResult {
    #[serde(default, skip_serializing_if = "is_zero")]
    pub partition: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offset: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deliver_at: Option<String>,
    /// Whether the topic already had this ID, in which case `offset` or `deliver_at` refers to the original. Absent if
    /// false.
    #[serde(rename = "duplicate", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_duplicate: bool,
}

/// An event's header names and values. It is a list, because names can repeat and their order is preserved.
#[derive(Clone, Debug, Default, Serialize)]
pub struct HeaderPairs<'a>(pub Vec<(Text<'a>, Text<'a>)>);

impl<'de: 'a, 'a> Deserialize<'de> for HeaderPairs<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(Self::default())
    }
}

impl<'de: 'a, 'a> Visitor<'de> for HeaderPairs<'a> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(r#"headers as a list of pairs, such as [["tenant","acme"]]"#)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, pairs: A) -> Result<Self, A::Error> {
        Vec::deserialize(SeqAccessDeserializer::new(pairs)).map(Self)
    }
}

/// A string that borrows from the body unless it contains escapes. (`Option<Cow<str>>` always copies.)
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Text<'a>(pub Cow<'a, str>);

impl<'de: 'a, 'a> Deserialize<'de> for Text<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_str(TextVisitor)
    }
}

struct TextVisitor;

impl<'de> Visitor<'de> for TextVisitor {
    type Value = Text<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_borrowed_str<E>(self, text: &'de str) -> Result<Self::Value, E> {
        Ok(Text(Cow::Borrowed(text)))
    }

    fn visit_str<E>(self, text: &str) -> Result<Self::Value, E> {
        Ok(Text(Cow::Owned(text.to_owned())))
    }
}
