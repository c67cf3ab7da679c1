//! Activations and turns, with which a client in any language runs a workflow's function.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::asks::AnswerOutcome;
use crate::fields::{is_false, null_as_default};
use crate::runs::{OperationKind, OperationState};
use crate::steps::NewStep;

/// Asks the client to call a run's function from its top, and to report a `turn` with its ack.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ActivationInfo {
    /// The run's ID.
    pub run: String,
    /// The type of its start event, which names the function.
    pub workflow: String,
    /// The function's argument.
    #[cfg_attr(feature = "openapi", schema(value_type = serde_json::Value))]
    pub input: Box<RawValue>,
    /// Replaces the event's `key_prefix` in the idempotency keys of steps.
    pub key_prefix: String,
    /// The idempotency keys that a restart has fixed, by step name. These steps never count as new.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub step_keys: BTreeMap<String, String>,
    /// Whether the node has opened the event's steps and found none, so that the client need not open them.
    #[serde(default, skip_serializing_if = "is_false")]
    pub steps_opened: bool,
    /// The cluster's time, in milliseconds since 1970.
    pub now_ms: u64,
    /// The wait at which the run stopped last. The function must reach it before any new effect. If it is a sleep or
    /// an ask that has ended, it is also among the last records.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait: Option<OpenWaitInfo>,
    /// The further branches of the `select` or `join` at which it stopped. Reaching any branch counts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_waits: Vec<OpenWaitInfo>,
    /// The names of the asks that have lost a `select`, and have yet to be answered or awaited again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub losing_asks: Vec<String>,
    /// Whether the run was asked to cancel, and its function has yet to see that.
    #[serde(default, skip_serializing_if = "is_false")]
    pub cancelling: bool,
    /// The finished operations, oldest first.
    pub records: Vec<RecordInfo>,
    /// Present if there are more records. Read that page before calling the function.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_records: Option<String>,
    /// The signals that the run may receive, oldest first. They include the leased event, if it is one.
    pub signals: Vec<SignalInfo>,
    /// Present if there are more signals. Read that page if none so far matches a `receive`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_signals: Option<String>,
}

/// The wait at which a run has stopped.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct OpenWaitInfo {
    pub name: String,
    pub kind: OperationKind,
    /// Its deadline, in milliseconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until_ms: Option<u64>,
    /// Whether it is a `receive` that times out now, unless a signal matches.
    #[serde(default, skip_serializing_if = "is_false")]
    pub timed_out: bool,
}

/// A finished operation, which a replay finds by its name.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = JournalRecord))]
pub struct RecordInfo {
    pub name: String,
    pub kind: OperationKind,
    /// `succeeded`, `failed`, `timed_out` or `cancelled`.
    pub state: OperationState,
    /// The result of a step or a `once`, a signal's payload, or the name of a `select`'s winner. Absent for `null`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub value: Option<Box<RawValue>>,
    /// Why a step failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// How each of an ask's requests has ended. Absent if the ask was cancelled before it was sent.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub answers: Vec<RecordedAnswerInfo>,
    /// A received signal's type.
    #[serde(rename = "type", default, skip_serializing_if = "Option::is_none")]
    pub event_type: Option<String>,
    /// Present if a received signal's publisher waits for a reply.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ticket: Option<String>,
    /// A step's input hash. For an ask, the first 16 hex digits of the SHA-256 hash of its keys, joined by line feeds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub input_hash: Option<String>,
    /// Whether a step that did not succeed may have taken effect.
    #[serde(default, skip_serializing_if = "is_false")]
    pub outcome_unknown: bool,
    /// Whether it is a failed step that the function abandoned, and never saw fail.
    #[serde(default, skip_serializing_if = "is_false")]
    pub abandoned: bool,
    /// For an abandoned step: how long it had run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub duration_ms: Option<u64>,
}

/// How one request of a workflow's ask has ended.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RecordedAnswerInfo {
    pub outcome: AnswerOutcome,
    /// Absent for `null`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub reply: Option<Box<RawValue>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// A signal that a `receive` may take.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SignalInfo {
    /// Names the signal in this activation's turn.
    pub place: String,
    #[serde(rename = "type")]
    pub kind: String,
    #[cfg_attr(feature = "openapi", schema(value_type = serde_json::Value))]
    pub data: Box<RawValue>,
    /// When it was sent, in milliseconds since 1970.
    pub sent_ms: u64,
    /// Whether it arrived during an earlier run. Only a `receive` with a filter may take it.
    #[serde(default, skip_serializing_if = "is_false")]
    pub leftover: bool,
    /// Present if its publisher waits for a reply.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ticket: Option<String>,
}

/// Selects a further page of a leased event's activation.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ActivationPageRequest {
    /// The leased event's `token`.
    pub token: String,
    /// The activation's `next_records` or `next_signals`, or the previous page's `next`.
    pub page: String,
}

/// More of an activation's records, or of its signals.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ActivationPage {
    pub records: Vec<RecordInfo>,
    pub signals: Vec<SignalInfo>,
    /// Present if more of the same kind may follow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// What a workflow's function has done beyond the records of its activation.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = Turn))]
#[serde(deny_unknown_fields)]
pub struct TurnRequest {
    /// The operations that it has finished, in the order in which they finished.
    #[serde(default, deserialize_with = "null_as_default")]
    pub records: Vec<NewRecord>,
    /// Copies of the steps that this attempt has recorded. They are optional, and save the node a read.
    #[serde(default, deserialize_with = "null_as_default")]
    pub steps: Vec<NewStep>,
    /// A finished step that the client has not recorded. The node responds once it has committed the step or the ack.
    pub last_step: Option<NewStep>,
    /// Its replies to received signals.
    #[serde(default, deserialize_with = "null_as_default")]
    pub replies: Vec<SignalReplyRequest>,
    /// Whether it has seen the run's cancellation.
    #[serde(default, deserialize_with = "null_as_default")]
    pub cancellation_raised: bool,
    pub ending: TurnEnding,
    /// Only with `waiting`.
    pub wait: Option<NewWaitRequest>,
    /// The further unfinished branches of a `select` or `join`: at most 63. The run wakes when any branch ends.
    #[serde(default, deserialize_with = "null_as_default")]
    pub other_waits: Vec<NewWaitRequest>,
    /// With `completed`, the run's result: at most 64 KiB. With `continued`, its next input. The default is `null`.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub value: Option<Box<RawValue>>,
    /// With `failed` or `cancelled`: the reason.
    pub error: Option<String>,
}

/// Where a workflow's function has stopped. `continued` restarts it with a new input and without records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum TurnEnding {
    Waiting,
    Completed,
    Failed,
    Cancelled,
    Continued,
}

/// The kind of an operation in a turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum NewOperationKind {
    Step,
    Once,
    Sleep,
    Receive,
    Ask,
    Select,
}

/// A newly finished operation. A step needs only its name, because it is already recorded. A wait needs one of `signal`,
/// `timed_out` and `cancelled`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct NewRecord {
    /// It must be unique within the run.
    pub name: String,
    pub kind: NewOperationKind,
    /// The result of a `once`, or the name of a `select`'s winner. The default is `null`.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub value: Option<Box<RawValue>>,
    /// How many of the ack's `emit` belong to this `once`. Their IDs then derive from the run and its name.
    #[serde(default, deserialize_with = "null_as_default")]
    pub n_emitted: u32,
    /// How many of the ack's `asks` belong to this `once`.
    #[serde(default, deserialize_with = "null_as_default")]
    pub n_asks: u32,
    /// The unfinished waits of a `select` that has a winner. They begin now, unless they have begun before.
    #[serde(default, deserialize_with = "null_as_default")]
    pub losers: Vec<NewWaitRequest>,
    /// The `place` of the signal that a `receive` has taken.
    pub signal: Option<String>,
    /// Whether the open `receive` has timed out.
    #[serde(default, deserialize_with = "null_as_default")]
    pub timed_out: bool,
    /// Whether the wait or `select` has raised the run's cancellation.
    #[serde(default, deserialize_with = "null_as_default")]
    pub cancelled: bool,
}

/// The reply to a received signal.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct SignalReplyRequest {
    /// The signal's `ticket`.
    pub ticket: String,
    /// Any JSON of at most 64 KiB. The default is `null`.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub reply: Option<Box<RawValue>>,
}

/// The unfinished wait at which a function has stopped. If the run is waiting there already, it keeps its deadline, and
/// an ask is not sent again.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = NewWait))]
#[serde(deny_unknown_fields)]
pub struct NewWaitRequest {
    pub name: String,
    /// `sleep`, `receive` or `ask`.
    pub kind: NewOperationKind,
    /// The length of a sleep, or a timeout. An ask's default and maximum is 90 days.
    pub timeout_ms: Option<u64>,
    /// Instead of `timeout_ms`, for a sleep or a `receive`: the deadline, in milliseconds since 1970.
    pub until_ms: Option<u64>,
    /// The event types that it receives, or the request types that it asks.
    #[serde(default, deserialize_with = "null_as_default")]
    pub types: Vec<String>,
    /// Whether a signal matches already, so that the run should continue right after this commit.
    #[serde(default, deserialize_with = "null_as_default")]
    pub ready: bool,
    /// The service that it asks.
    pub service: Option<String>,
    /// The keys of an ask's requests, in order. A request without a key has an empty one.
    #[serde(default, deserialize_with = "null_as_default")]
    pub keys: Vec<String>,
    /// The requests of a new ask.
    #[serde(default, deserialize_with = "null_as_default")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<crate::asks::AskedEvent>))]
    pub requests: Vec<Box<RawValue>>,
    /// Whether the ask cancels its requests. It stays open until they have all ended.
    #[serde(default, deserialize_with = "null_as_default")]
    pub cancel_requests: bool,
}
