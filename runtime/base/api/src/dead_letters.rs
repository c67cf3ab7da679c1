//! Dead letters, and the requests that select and change them.

use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tidings_types::layout::dead_letter::DeadReason;

use crate::events::{AttemptInfo, EventInfo, EventRef};
use crate::fields::{is_false, null_as_default};
use crate::open_enum::open_enum;
use crate::steps::{StepInfo, StepsChoice};

/// A dead letter: an event that a service stopped retrying.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DeadLetterInfo {
    pub service: String,
    pub topic: String,
    pub reason: DeadLetterReason,
    /// The latest error message.
    pub message: String,
    /// The last attempt's stack trace, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trace: Option<String>,
    /// Number of failed attempts.
    pub attempts: u32,
    /// When it became a dead letter, RFC 3339.
    pub dead_at: String,
    /// The event, with the payload that a redrive delivers.
    pub event: EventInfo,
    /// The event as published, if an operator edited the payload.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub original: Option<EventInfo>,
    /// Attempts that this process remembers, oldest first; empty in lists.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub attempt_history: Vec<AttemptInfo>,
    /// The recorded steps, oldest first. A redrive does not repeat their calls.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<StepInfo>,
}

open_enum! {
    /// Why an event became a dead letter.
    pub enum DeadLetterReason {
        Fatal = "fatal",
        AttemptsExhausted = "attempts_exhausted",
        Undecodable = "undecodable",
        Operator = "operator",
        ProcessCrashed = "process_crashed",
        WaitedTooLong = "waited_too_long",
        WrongTopic = "wrong_topic",
        Unstorable = "unstorable",
    }
}

impl From<DeadReason> for DeadLetterReason {
    fn from(reason: DeadReason) -> Self {
        reason.as_str().into()
    }
}

/// One page of dead letters.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DeadLetterList {
    pub dead_letters: Vec<DeadLetterInfo>,
    /// Number of matching dead letters after this page, as far as they were counted.
    pub more: usize,
    /// Whether some dead letters were not read, so that there may be more matches than `more`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_uncounted: bool,
    /// When listing one service: the `after` value for the next page, as `TOPIC@OFFSET`, if there may be one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// Result of discarding dead letters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DiscardInfo {
    /// Number of dead letters.
    pub discarded: u32,
    /// Whether this was a dry run, which changed nothing.
    pub dry_run: bool,
    /// Set if the work is not complete: repeat the request with this `cursor`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cursor: Option<String>,
}

/// Result of redriving dead letters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RedriveInfo {
    /// Number of dead letters.
    pub redriven: u32,
    /// Whether this was a dry run, which changed nothing.
    pub dry_run: bool,
    /// Set if the work is not complete: repeat the request with this `cursor`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cursor: Option<String>,
}

/// Selects a page of dead letters.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct DeadLetterQuery {
    pub service: Option<String>,
    pub topic: Option<String>,
    #[serde(rename = "type")]
    pub kind: Option<String>,
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub reason: Option<DeadLetterReason>,
    /// Text that the message must contain.
    pub error: Option<String>,
    /// Only events dead-lettered at or after this time: RFC 3339, or an age such as `10m`.
    pub since: Option<String>,
    /// Only events dead-lettered before this time: RFC 3339, or an age such as `10m`.
    pub until: Option<String>,
    /// Continues one service's list after this dead letter: `TOPIC@OFFSET`.
    pub after: Option<String>,
    /// The page size, from 1 to 1,000. The default is 1,000, and values outside the range are clamped.
    pub limit: Option<usize>,
}

/// The conditions that a dead letter must meet to be selected.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct DeadLetterConditions {
    pub topic: Option<String>,
    #[serde(rename = "type")]
    pub kind: Option<String>,
    pub reason: Option<DeadLetterReason>,
    /// Text that the message must contain.
    pub error: Option<String>,
    /// Only events dead-lettered at or after this time: RFC 3339, or an age such as `10m`.
    pub since: Option<String>,
    /// Only events dead-lettered before this time: RFC 3339, or an age such as `10m`.
    pub until: Option<String>,
}

/// The dead letters to redrive or discard. Exactly one of `all`, `events` and `where` is required.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = DeadLetterSelection))]
#[serde(deny_unknown_fields)]
pub struct SelectionRequest {
    #[serde(default, deserialize_with = "null_as_default")]
    pub events: Vec<EventRef>,
    #[serde(default, deserialize_with = "null_as_default")]
    pub all: bool,
    #[serde(rename = "where")]
    pub conditions: Option<DeadLetterConditions>,
    /// Validates the request without changing anything.
    #[serde(default, deserialize_with = "null_as_default")]
    pub dry_run: bool,
    /// The `cursor` of the previous response.
    pub cursor: Option<String>,
    /// The maximum number of dead letters that this request processes.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u32>, minimum = 1))]
    pub limit: Option<NonZeroU32>,
}

/// A dead letter's replacement payload: any JSON, or any bytes.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct NewPayload {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Value>))]
    pub data: Option<Box<RawValue>>,
    /// Instead of `data`: replaces the payload with the JSON value `null`.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "is_false")]
    pub data_is_null: bool,
    pub data_base64: Option<String>,
    /// Required if the dead letter has steps.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub steps: Option<StepsChoice>,
}

/// An event that an operator wants to dead-letter.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct DeadLetterRequest {
    pub topic: String,
    #[serde(default, deserialize_with = "null_as_default")]
    pub partition: u32,
    pub offset: u64,
    pub reason: String,
}
