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

/// An event to publish. `topic`, `offset` and `partition` are ignored, so that it can be sent as it was read.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = NewEvent))]
#[serde(deny_unknown_fields)]
pub struct EventBody<'a> {
    /// The id of the event, a UUIDv7 by default. An id of your own is stored once within ten minutes.
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub id: Option<Text<'a>>,
    #[serde(rename = "type", borrow)]
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub kind: Text<'a>,
    /// The key of the event. Events with the same key are handled in order.
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub key: Option<Text<'a>>,
    /// The time of the event, RFC 3339.
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub time: Option<Text<'a>>,
    /// A time, or a delay such as `10m`, at which the event is appended to its topic.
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

/// Makes the publish of one event a request, which waits for the reply of a handler.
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
    /// The id of the event. After a restore, another request can have its offset.
    pub id: String,
    /// How long to wait: at most 30,000 ms, and 5,000 ms by default.
    pub wait_ms: Option<u64>,
}

open_enum! {
    /// How the wait for a reply has ended. The event is stored in every case.
    pub enum RequestOutcome {
        /// The handler has succeeded, and `reply` has its reply.
        Replied = "replied",
        /// The service has settled the event without a reply.
        NoReply = "no_reply",
        /// The service has given the event up, and `error` says why.
        DeadLetter = "dead_letter",
        /// The work that the request started, such as a workflow run, failed. `error` says why.
        Failed = "failed",
        /// The handler has taken a ticket, and no handler has answered it before its deadline.
        Expired = "expired",
        /// The event was cancelled before the service had settled it.
        Cancelled = "cancelled",
        /// The request has no answer yet. Wait again by its offset and its id.
        Pending = "pending",
        /// The answer is no longer kept, or the first event with this id was no request of this caller to this service.
        Unavailable = "unavailable",
    }
}

/// The result of a publish. One event has `id`, and `offset` or `deliver_at`. Several events have `count`, and
/// `first_offset` unless they are scheduled.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PublishedInfo {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    pub topic: String,
    #[serde(flatten)]
    pub result: EventResult,
    /// The offset of the first event, or of its original.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first_offset: Option<u64>,
    /// The events of the request, including duplicates.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub count: Option<u64>,
    /// The result of each event. Absent unless the request has a duplicate.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub events: Vec<EventResult>,
    /// The types that no service handles. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The outcome of the request; absent unless the request has `reply_from`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outcome: Option<RequestOutcome>,
    /// The reply of the handler: any JSON value, also `null`. Absent unless the outcome is `replied`.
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
    /// The topic had this id already, and `offset` or `deliver_at` belongs to the original. Absent if it is false.
    #[serde(rename = "duplicate", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_duplicate: bool,
}

/// The names and values of the headers of an event. A list, because a name can repeat and the order is kept.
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

/// A text that borrows from the body unless it has escapes. (`Option<Cow<str>>` always copies.)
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
