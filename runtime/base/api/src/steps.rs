//! Steps: the results that handlers record, and the requests with which consumers open and record them.

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tidings_types::name::TopicName;
use tidings_types::offset::Offset;
use tidings_types::step::{Step, StepResult};

use crate::fields::present;

/// A recorded step of an event.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StepInfo {
    /// The name, which is unique among the steps of an event: 1 to 128 bytes.
    pub name: String,
    /// The first 16 hex digits of SHA-256 of the step's input as canonical JSON, if it has an input.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub input_hash: Option<String>,
    /// The value of a step that has succeeded: any JSON of at most 256 KiB, including `null`.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub result: Option<Box<RawValue>>,
    /// The text of a step that has failed for good.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// When its call has started, in milliseconds since 1970.
    pub started_ms: u64,
    pub duration_ms: u64,
    /// The attempt that has recorded it, counted from 1.
    pub attempt: u32,
}

impl StepInfo {
    /// A step with its result.
    pub fn new(step: &Step) -> Self {
        let input_hash = step.input_hash.map(|hash| format!("{hash:016x}"));
        let info = Self { input_hash, ..Self::without_result(step) };
        match &step.result {
            StepResult::Value(json) => Self { result: serde_json::from_slice(json).ok(), ..info },
            StepResult::Failed(text) => Self { error: Some(text.clone()), ..info },
        }
    }

    /// Only the name, the times and the attempt of a step.
    pub fn without_result(step: &Step) -> Self {
        Self {
            name: step.name.clone(),
            input_hash: None,
            result: None,
            error: None,
            started_ms: step.started_ms,
            duration_ms: step.duration_ms,
            attempt: step.attempt,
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
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub topic: TopicName,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub offset: Offset,
}

/// The recorded steps of a leased event.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct OpenStepsInfo {
    /// The idempotency key of a step is the first 32 hex digits of SHA-256 of this text, a line feed and its name.
    pub key_prefix: String,
    /// The steps, oldest first.
    pub steps: Vec<StepInfo>,
}

/// A step that the handler of a leased event has run.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RecordStepRequest {
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub topic: TopicName,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub offset: Offset,
    pub step: NewStep,
}

/// A step to record. It succeeded unless it has an `error`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct NewStep {
    /// The name, which is unique among the steps of an event: 1 to 128 bytes.
    pub name: String,
    /// The first 16 hex digits of SHA-256 of the step's input as canonical JSON, if it has an input.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub input_hash: Option<String>,
    /// The value of a step that has succeeded: any JSON of at most 256 KiB. The default is `null`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub result: Option<Box<RawValue>>,
    /// The text of a step that has failed for good.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// When its call has started, in milliseconds since 1970.
    pub started_ms: u64,
    pub duration_ms: u64,
}

/// The result of recording a step.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RecordedStepInfo {
    /// The step that counts, if its name had another record already. Absent if the step of the request counts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub step: Option<StepInfo>,
}

/// What happens to the steps of a dead letter whose payload is replaced. With `keep`, a redrive gets their results. With
/// `discard`, it makes their calls again, with new idempotency keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum StepsChoice {
    Keep,
    Discard,
}
