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
    /// The time after the `asked_ms` of the event at which the request expires. The cluster waits at most 90 days.
    pub within_ms: u64,
    /// At most 8 further services that may answer. The service of the handler always may.
    #[serde(default, deserialize_with = "null_as_default")]
    pub services: Vec<String>,
}

/// The reply to the request of a ticket.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct TicketReplyRequest {
    /// The `ticket` of a leased event, to which `.` and the deadline in milliseconds since 1970 may be appended.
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
    /// The answers have the type `tidings.answers.TYPE`. The default is the first request's type.
    #[serde(rename = "type")]
    pub kind: Option<String>,
    /// The time after which missing answers count as timeouts. The cluster waits at most 90 days.
    pub timeout_ms: u64,
    /// Any JSON of at most 64 KiB, which returns with the answers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub context: Option<Box<RawValue>>,
    /// Instead of `context`: returns the JSON value `null` with the answers.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "is_false")]
    pub context_is_null: bool,
    /// The number of events in `emit` that precede its requests; by default all of them.
    pub n_emitted_before: Option<usize>,
    #[serde(default, deserialize_with = "null_as_default")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<AskedEvent>))]
    pub requests: Vec<Box<RawValue>>,
}

/// A request of an ask: a new event, which also names its topic and the service that answers. Its id derives from the
/// handled event, and it cannot be published later.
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

/// Selects a page of the answers of one event.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AnswerPageQuery {
    /// The `next` of the previous page. The default is the first page.
    #[serde(default)]
    pub from: u32,
    /// For an event with late answers: `late.start` of its data.
    pub late_from: Option<u32>,
    /// For an event with late answers: `late.end` of its data.
    pub late_to: Option<u32>,
}

/// Consecutive answers of one event: in the order of the requests, and late answers in the order of their arrival.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AnswerPage {
    /// The context of the ask. Absent if it has none, and on all pages but the first.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub context: Option<Box<RawValue>>,
    pub items: Vec<AnswerInfo>,
    /// The `from` of the next page. `None` on the last page.
    #[cfg_attr(feature = "openapi", schema(required = true))]
    pub next: Option<u32>,
}

/// One request of an ask, with its outcome. An erased request has only `index` and `outcome`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AnswerInfo {
    /// The place of the request in its ask, from 0.
    pub index: u32,
    /// The service that was asked.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    /// The key of the request, which is empty if it has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The payload of the request, if it is JSON.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub data: Option<Box<RawValue>>,
    /// The payload of the request in base64, unless it is JSON.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_base64: Option<String>,
    pub outcome: AnswerOutcome,
    /// The reply of the handler: any JSON value, also `null`. Absent unless the outcome is `replied`.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub reply: Option<Box<RawValue>>,
    /// The reason for the outcomes `dead_letter`, `failed` and `unavailable`, if it is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

open_enum! {
    /// How one request of an ask has ended.
    pub enum AnswerOutcome {
        /// A handler has replied, and `reply` has its reply.
        Replied = "replied",
        /// The service has settled the request without a reply.
        NoReply = "no_reply",
        /// The service has given the request up, and `error` says why.
        DeadLetter = "dead_letter",
        /// The work that the request started, such as a workflow run, failed. `error` says why.
        Failed = "failed",
        /// The handler has taken a ticket, and no handler has answered it before its deadline.
        Expired = "expired",
        /// The request was cancelled before the service had settled it.
        Cancelled = "cancelled",
        /// The cluster cannot tell the answer, for example because the service has left the topic.
        Unavailable = "unavailable",
        /// The ask has ended first. The answer follows as a late one.
        Timeout = "timeout",
        /// The key of the request was erased.
        Erased = "erased",
    }
}

/// An ask of a key that still waits for answers, in time or late.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct AskInfo {
    pub id: u64,
    /// The type of its first request.
    pub request_type: String,
    /// The id of the event whose handler has asked.
    pub caused_by: String,
    /// The number of its requests.
    pub requests: u32,
    /// The number of the requests that have an answer.
    pub answered: u32,
    /// When its missing answers count as timeouts, RFC 3339.
    pub deadline: String,
    /// Whether the event with its answers is stored. Further answers are late.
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
