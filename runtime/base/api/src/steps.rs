//! Steps: the results that handlers record, and the requests with which consumers open and record them.

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tidings_types::step::{Step, StepResult};

use crate::fields::{is_false, null_as_default, present};
use crate::open_enum::open_enum;

open_enum! {
    /// Where a step stands. `succeeded`, `failed` and `cancelled` are final.
    pub enum StepState {
        Succeeded = "succeeded",
        /// Its call failed fatally, or its retry policy is exhausted.
        Failed = "failed",
        /// Its event was cancelled first.
        Cancelled = "cancelled",
        /// A call has started, and its outcome is not recorded.
        Running = "running",
        /// Its latest call failed, and will be retried.
        Retrying = "retrying",
    }
}

/// A recorded step of an event.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StepInfo {
    /// The step's name, unique within its event: 1 to 128 bytes.
    pub name: String,
    /// The first 16 hex digits of the SHA-256 hash of the step's input as canonical JSON, if it has an input.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub input_hash: Option<String>,
    /// A successful step's result: any JSON of at most 1 MiB, including `null`.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub result: Option<Box<RawValue>>,
    /// The error message of its final or latest failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Present if `result` is omitted or `error` is truncated: their full size in bytes. A job shows its latest 8 MiB
    /// of results, or 64 KiB in a list of dead letters. Handlers always get whole results.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub omitted_bytes: Option<u64>,
    /// When its latest call started, in milliseconds since 1970.
    pub started_ms: u64,
    pub duration_ms: u64,
    /// The attempt that recorded it, starting at 1.
    pub attempt: u32,
    pub state: StepState,
    /// The number of its latest recorded call, from 1.
    pub calls: u32,
    /// The failed calls that count against the step's retry policy.
    #[serde(default)]
    pub failures: u32,
    /// Whether a call timed out or was interrupted, so that it may have taken effect.
    #[serde(default, skip_serializing_if = "is_false")]
    pub outcome_unknown: bool,
    /// When a call first failed, in milliseconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failing_since_ms: Option<u64>,
    /// The earliest time for the next call of a `retrying` step that has its own backoff.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_at_ms: Option<u64>,
    /// Whether another step started after the handler saw this failure. A redrive then keeps the failure.
    #[serde(default, skip_serializing_if = "is_false")]
    pub handled: bool,
    /// Whether it is a failed step that the handler abandoned, and never saw fail.
    #[serde(default, skip_serializing_if = "is_false")]
    pub abandoned: bool,
}

impl StepInfo {
    /// A step with its result.
    pub fn new(step: &Step) -> Self {
        let input_hash = step.input_hash.map(|hash| format!("{hash:016x}"));
        let info = Self { input_hash, ..Self::without_result(step) };
        match &step.result {
            StepResult::Value(json) => Self { result: serde_json::from_slice(json).ok(), ..info },
            other => Self { error: other.error().map(str::to_owned), ..info },
        }
    }

    /// A step without its input hash, result and error text.
    pub fn without_result(step: &Step) -> Self {
        Self {
            name: step.name.clone(),
            input_hash: None,
            result: None,
            error: None,
            omitted_bytes: None,
            started_ms: step.started_ms,
            duration_ms: step.duration_ms,
            attempt: step.attempt,
            state: match step.result {
                StepResult::Value(_) => StepState::Succeeded,
                StepResult::Failed(_) => StepState::Failed,
                StepResult::Cancelled => StepState::Cancelled,
                StepResult::Running { .. } => StepState::Running,
                StepResult::Retrying(_) => StepState::Retrying,
            },
            calls: step.history.n_calls,
            failures: step.history.n_failures,
            outcome_unknown: step.history.is_outcome_unknown,
            failing_since_ms: step.history.failing_since_ms,
            retry_at_ms: step.history.retry_at_ms,
            handled: step.history.is_handled,
            abandoned: step.is_abandoned(),
        }
    }
}

impl From<&Step> for StepInfo {
    fn from(step: &Step) -> Self {
        Self::new(step)
    }
}

/// The leased event whose handler is about to run its first step.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct OpenStepsRequest {
    /// The leased event's `token`.
    pub token: String,
    /// The `next_step` of the previous page. The default is the first page.
    #[serde(default, deserialize_with = "null_as_default")]
    pub from_step: u16,
}

/// A leased event's recorded steps.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct OpenStepsInfo {
    /// A step's idempotency key is the first 32 hex digits of the SHA-256 hash of this prefix, a line feed and the
    /// step's name.
    pub key_prefix: String,
    /// One page of the steps, oldest first: about 1 MiB, and at least one step if any remain.
    pub steps: Vec<StepInfo>,
    /// Present if there are more steps. Repeat the request with this value as `from_step` before running any step.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_step: Option<u16>,
    /// The cluster's time in milliseconds since 1970, for `retry_at_ms` and `failing_since_ms`.
    pub now_ms: u64,
    /// Whether the event is being cancelled. The next unfinished step is then recorded as `cancelled`, unless the
    /// handler has seen a failure.
    #[serde(default, skip_serializing_if = "is_false")]
    pub cancelling: bool,
}

/// A step that a leased event's handler ran.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RecordStepRequest {
    /// The leased event's `token`.
    pub token: String,
    pub step: NewStep,
}

/// A step to record. It replaces an earlier `running` or `retrying` record with its name.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct NewStep {
    /// The step's name, unique within its event: 1 to 128 bytes.
    pub name: String,
    /// The first 16 hex digits of the SHA-256 hash of the step's input as canonical JSON, if it has an input.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub input_hash: Option<String>,
    /// A successful step's result: any JSON of at most 1 MiB. The default is `null`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub result: Option<Box<RawValue>>,
    /// The error message of its final or latest failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// When its latest call started, in milliseconds since 1970.
    pub started_ms: u64,
    pub duration_ms: u64,
    /// The default is `failed` if there is an `error`, and otherwise `succeeded`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<StepState>,
    /// The number of this call: one more than in the step's earlier record, or 1 if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub calls: Option<u32>,
    /// The failed calls that count against the step's retry policy.
    #[serde(default, deserialize_with = "null_as_default")]
    pub failures: u32,
    /// Whether a call timed out or was interrupted, so that it may have taken effect.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "is_false")]
    pub outcome_unknown: bool,
    /// When a call first failed, in milliseconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failing_since_ms: Option<u64>,
    /// The earliest time for the next call of a `retrying` step that has its own backoff.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_at_ms: Option<u64>,
    /// Set this for a `running` step if the handler has seen a failure. It marks all recorded failures as `handled`.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "is_false")]
    pub after_failure: bool,
    /// Instead of `result`, `error` and `state`: the handler has abandoned the step, which must never be called again.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "is_false")]
    pub abandoned: bool,
}

/// The result of recording a step.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RecordedStepInfo {
    /// The record that takes precedence, if one with this name already existed. Absent if the request's step takes
    /// effect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub step: Option<StepInfo>,
}

/// What happens to a dead letter's steps when its payload is replaced. With `keep`, a redrive reuses their results.
/// With `discard`, it runs them again, with new idempotency keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum StepsChoice {
    Keep,
    Discard,
}
