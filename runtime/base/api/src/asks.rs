//! Tickets and asks: the parts of an ack that reply later or ask other keys, and the answers that return.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tidings_types::answer::Answer;
use tidings_types::ask::{AnswerItem, AnswersPage, AskedRequest};
use tidings_types::layout::reply::ReplyBody;
use tidings_types::name::{GroupName, TopicName};

use crate::fields::{is_false, null_as_default, present};
use crate::open_enum::open_enum;
use crate::payload::json_text;

/// Keeps the handled request open, so that a later handler can answer its ticket.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ReplyLaterRequest {
    /// How long after the event's `asked_ms` the request expires. The cluster waits at most 90 days.
    pub within_ms: u64,
    /// Up to 8 other services that may answer. The handler's own service always may.
    #[serde(default, deserialize_with = "null_as_default")]
    pub services: Vec<String>,
}

/// A reply to the request that a ticket identifies.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct TicketReplyRequest {
    /// A leased event's `ticket`, optionally followed by `.` and the deadline in milliseconds since 1970.
    pub ticket: String,
    /// Any JSON of at most 64 KiB. The default is `null`.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub reply: Option<Box<RawValue>>,
    /// Instead of `reply`: tells the caller that its work failed or was cancelled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<ReplyFailure>,
}

/// Tells a caller that its work ended without a result.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ReplyFailure {
    pub outcome: FailureOutcome,
    /// The reason for `failed`, truncated to 512 bytes. It is ignored for `cancelled`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// The outcome that the caller sees.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum FailureOutcome {
    Failed,
    Cancelled,
}

impl From<&ReplyFailure> for ReplyBody {
    fn from(failure: &ReplyFailure) -> Self {
        match failure.outcome {
            FailureOutcome::Failed => Self::Failed(
                failure.error.as_deref().unwrap_or("the handler gave no reason").into(),
            ),
            FailureOutcome::Cancelled => Self::Cancelled,
        }
    }
}

/// Requests whose answers return to the key of the handled event, as one event.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AskRequest {
    /// The answers arrive with the type `tidings.answers.TYPE`. The default is the first request's type.
    #[serde(rename = "type")]
    pub kind: Option<String>,
    /// The time after which missing answers count as timeouts. The cluster waits at most 90 days.
    pub timeout_ms: u64,
    /// Any JSON of at most 64 KiB, returned with the answers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub context: Option<Box<RawValue>>,
    /// Instead of `context`: returns the JSON value `null` with the answers.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "is_false")]
    pub context_is_null: bool,
    /// How many events in `emit` precede the ask's requests. The default is all of them.
    pub n_emitted_before: Option<usize>,
    #[serde(default, deserialize_with = "null_as_default")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<AskedEvent>))]
    pub requests: Vec<Box<RawValue>>,
}

/// One request in an ask: a new event that also names its topic and the service that should answer. Its ID is derived
/// from the handled event, and it cannot be scheduled for later.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AskedEvent {
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub service: GroupName,
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub topic: TopicName,
    #[serde(rename = "type")]
    pub kind: String,
}

/// Selects a page of one event's answers.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AnswerPageQuery {
    /// The `next` of the previous page. The default is the first page.
    #[serde(default)]
    pub from: u32,
    /// For an event with late answers: `late.start` from its data.
    pub late_from: Option<u32>,
    /// For an event with late answers: `late.end` from its data.
    pub late_to: Option<u32>,
}

/// A page of one event's answers, in request order. Late answers are in arrival order.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AnswerPage {
    /// The ask's context, on the first page only. Absent if the ask has none.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub context: Option<Box<RawValue>>,
    pub items: Vec<AnswerInfo>,
    /// The `from` of the next page. `None` on the last page.
    #[cfg_attr(feature = "openapi", schema(required = true))]
    pub next: Option<u32>,
}

/// One request in an ask, with its outcome. An erased request has only `index` and `outcome`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AnswerInfo {
    /// The request's zero-based position in the ask.
    pub index: u32,
    /// The service that was asked.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    /// The request's key, or empty if it has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The request's payload, if it is JSON.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub data: Option<Box<RawValue>>,
    /// The request's payload in base64, if it is not JSON.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_base64: Option<String>,
    pub outcome: AnswerOutcome,
    /// The handler's reply: any JSON value, including `null`. Absent unless the outcome is `replied`.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub reply: Option<Box<RawValue>>,
    /// The reason for the outcomes `dead_letter`, `failed` and `unavailable`, if it is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

open_enum! {
    /// The outcome of one request in an ask.
    pub enum AnswerOutcome {
        /// A handler replied, and `reply` contains the value.
        Replied = "replied",
        /// The service settled the request without replying.
        NoReply = "no_reply",
        /// The service dead-lettered the request. `error` says why.
        DeadLetter = "dead_letter",
        /// The work that the request started, such as a workflow run, failed. `error` says why.
        Failed = "failed",
        /// The handler took a ticket, and no handler answered it before the deadline.
        Expired = "expired",
        /// The request was cancelled before the service settled it.
        Cancelled = "cancelled",
        /// The answer is unavailable, for example because the service unsubscribed from the topic.
        Unavailable = "unavailable",
        /// The ask ended first. The answer follows as a late answer.
        Timeout = "timeout",
        /// The request's key was erased.
        Erased = "erased",
    }
}

/// A key's ask that is still waiting for answers, whether on time or late.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct AskInfo {
    pub id: u64,
    /// The type of its first request.
    pub request_type: String,
    /// The ID of the event whose handler sent the ask.
    pub caused_by: String,
    /// The number of requests in the ask.
    pub requests: u32,
    /// The number of answered requests.
    pub answered: u32,
    /// When missing answers time out, RFC 3339.
    pub deadline: String,
    /// Whether the answers event is already stored. Any answers after that are late.
    pub has_ended: bool,
    /// The services that have not answered all their requests.
    pub waits_for: Vec<String>,
}

impl From<AnswersPage> for AnswerPage {
    fn from(AnswersPage { context, items, next }: AnswersPage) -> Self {
        let items = items.into_iter().map(AnswerInfo::from).collect();
        Self { context: serde_json::from_slice(&context).ok(), items, next }
    }
}

impl From<AnswerItem> for AnswerInfo {
    fn from(AnswerItem { idx, request, answer }: AnswerItem) -> Self {
        let Some(AskedRequest { group, kind, key, payload }) = request else {
            return Self { index: idx, outcome: AnswerOutcome::Erased, ..Self::default() };
        };
        let (outcome, reply, error) = match answer {
            Some(Answer::Replied(text)) => match serde_json::from_str(&text) {
                Ok(reply) => (AnswerOutcome::Replied, Some(reply), None),
                Err(_) => {
                    let error = "the reply of the handler is not JSON".to_owned();
                    (AnswerOutcome::Unavailable, None, Some(error))
                }
            },
            Some(Answer::NoReply) => (AnswerOutcome::NoReply, None, None),
            Some(Answer::DeadLetter(why)) => {
                (AnswerOutcome::DeadLetter, None, Some(why.to_string()))
            }
            Some(Answer::Unavailable) => (AnswerOutcome::Unavailable, None, None),
            Some(Answer::Failed(why)) => (AnswerOutcome::Failed, None, Some(why.to_string())),
            Some(Answer::Expired) => (AnswerOutcome::Expired, None, None),
            Some(Answer::Cancelled) => (AnswerOutcome::Cancelled, None, None),
            None => (AnswerOutcome::Timeout, None, None),
        };
        let data: Option<Box<RawValue>> =
            json_text(&payload, &[]).and_then(|text| serde_json::from_str(text).ok());
        Self {
            index: idx,
            service: Some(group),
            kind: Some(kind),
            key: Some(String::from_utf8_lossy(&key).into_owned()),
            data_base64: data.is_none().then(|| STANDARD.encode(&payload)),
            data,
            outcome,
            reply,
            error,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The bytes of a faulty instance must not break the page of another service.
    #[test]
    fn only_json_is_passed_through_and_an_erased_request_shows_nothing() {
        let request = AskedRequest {
            group: "stock".to_owned(),
            kind: "a.v1".to_owned(),
            key: "k".into(),
            payload: "1,2".into(),
        };
        let items = vec![
            AnswerItem {
                idx: 0,
                request: Some(request),
                answer: Some(Answer::Replied("{".into())),
            },
            AnswerItem { idx: 1, request: None, answer: Some(Answer::Unavailable) },
        ];
        let page = AnswerPage::from(AnswersPage { items, ..AnswersPage::default() });
        let faulty = json!({
            "index": 0, "service": "stock", "type": "a.v1", "key": "k", "data_base64": "MSwy",
            "outcome": "unavailable", "error": "the reply of the handler is not JSON",
        });
        let erased = json!({"index": 1, "outcome": "erased"});
        assert_eq!(json!(page), json!({"items": [faulty, erased], "next": null}));
    }
}
