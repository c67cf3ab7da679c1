//! The event that tells a key that its [ask](crate::layout::ask) has ended, and the answers that it stands for.
//!
//! The leader appends it to the [timer topic](crate::name::GroupName::timer_topic) of the asking group, where it is
//! ordered and retried like any event of its key. It has no requests and no replies. These wait in the store, so an
//! ask can be larger than an event, and the erasure of an asked key finds its data.

use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::answer::Answer;
use crate::offset::TopicOffset;

/// Begins the type of each event with answers.
pub const ANSWERS_TYPE_PREFIX: &str = "tidings.answers.";

/// The type of the event with the answers to an ask whose first request has this type, such as
/// `tidings.answers.stock.reserve.v1`.
pub fn answers_type(request_type: &str) -> String {
    format!("{ANSWERS_TYPE_PREFIX}{request_type}")
}

/// Whether events of this type stand for answers.
pub fn is_answers_type(kind: &str) -> bool {
    kind.starts_with(ANSWERS_TYPE_PREFIX)
}

/// The payload of an event with answers, as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndedAsk {
    /// The key that has asked, with invalid UTF-8 replaced.
    pub key: String,
    /// The id of the ask, which no other ask of this cluster has.
    pub ask: u64,
    /// The number of its requests.
    pub requests: u32,
    /// Whether its deadline has ended it.
    pub timed_out: bool,
    /// Present if the event has only answers that came after the deadline: their numbers in the order of arrival.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub late: Option<Range<u32>>,
    /// The [origin](crate::layout::ask::NewAsk::origin) of the ask, if a cancellation could reach it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<TopicOffset>,
}

/// The answers for which one event stands.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnswersRef {
    /// As in [`EndedAsk`].
    pub ask: u64,
    /// As in [`EndedAsk`].
    pub late: Option<Range<u32>>,
}

/// Selects a page of the answers of one event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnswersQuery {
    /// As in [`EndedAsk`].
    pub ask: u64,
    /// As in [`EndedAsk`].
    pub late: Option<Range<u32>>,
    /// The `next` of the previous page; 0 for the first page.
    pub from: u32,
}

/// Consecutive answers of one event: in the order of the requests, and late answers in the order of their arrival.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnswersPage {
    /// The JSON that the asker has attached. It is empty if there is none, and on all pages but the first.
    pub context: Bytes,
    pub items: Vec<AnswerItem>,
    /// The `from` of the next page; `None` on the last page.
    pub next: Option<u32>,
}

/// One request of an ask, with its outcome.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnswerItem {
    /// The place of the request in its ask, from 0.
    pub idx: u32,
    /// The request; `None` if its key was erased, which makes the answer [`Answer::Unavailable`].
    pub request: Option<AskedRequest>,
    /// `None` if the deadline came first. The answer then follows as a late one.
    pub answer: Option<Answer>,
}

/// The copy of a request that its ask keeps.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AskedRequest {
    /// The group that was asked.
    pub group: String,
    /// The type of the event.
    pub kind: String,
    pub key: Bytes,
    pub payload: Bytes,
}
