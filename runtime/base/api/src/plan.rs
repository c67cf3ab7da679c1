//! The plan of a consumer over HTTP. Its options have the meanings and the defaults of a Rust service's plan.

use std::collections::BTreeSet;
use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};

use crate::fields::null_as_default;

/// A service's delivery options.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PlanRequest {
    /// Requests ordered runs instead of single events, with at most this many runs open.
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 1024))]
    pub workers: Option<u64>,
    /// The service's handlers. They replace `topics` and `types`. Their topics are created if necessary.
    #[serde(default, deserialize_with = "null_as_default")]
    pub handlers: Vec<HandlerRequest>,
    /// The default retry policy for all handlers.
    pub retry: Option<RetryPolicyRequest>,
    /// Event types that the service deliberately acknowledges without a handler.
    #[serde(default, deserialize_with = "null_as_default")]
    pub ignore: BTreeSet<String>,
    /// Where a new service starts. Without it, the service starts at the earliest retained event, but a stateful or
    /// broadcast service is rejected if retention has deleted earlier events.
    pub from: Option<StartPosition>,
    /// Whether each client gets its own copy of the service, and so receives every event. Requires `client`.
    #[serde(default, deserialize_with = "null_as_default")]
    pub broadcast: bool,
    /// The headers that emitted events inherit, in addition to the trace context and `correlationid`.
    #[serde(default, deserialize_with = "null_as_default")]
    pub propagate: Vec<String>,
    /// The service-wide limit.
    pub limit: Option<LimitRequest>,
    /// The per-tenant limit.
    pub limit_per_key_prefix: Option<TenantLimitRequest>,
    /// Batching options for handlers with `batch`.
    pub batch: Option<BatchingRequest>,
    /// Makes the service stateful. New state is stored with this version, and keys whose state has a newer version
    /// wait.
    pub state_version: Option<u32>,
}

/// The events that one handler receives, and its failure policy.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct HandlerRequest {
    /// A topic, or a pattern such as `orders.*`. Timer and answer handlers have none.
    pub topic: Option<String>,
    /// The event type to handle. Without a type, the handler receives all events on its topics that no other handler
    /// matches.
    #[serde(rename = "type")]
    pub kind: Option<String>,
    /// Declares a cron schedule whose ticks the handler receives. It replaces `topic` and `type`.
    pub schedule: Option<HandlerScheduleRequest>,
    pub retry: Option<RetryPolicyRequest>,
    /// How long after its first failure an event may be kept waiting with `delay_ms`.
    pub wait_limit_ms: Option<u64>,
    /// What to do after the last attempt. The default is `pause_key` in a stateful service, and otherwise
    /// `dead_letter`.
    pub on_max_attempts: Option<LastResort>,
    /// Whether an event is delivered one last time, with `given_up`, before it becomes a dead letter.
    #[serde(default, deserialize_with = "null_as_default")]
    pub on_dead_letter: bool,
    /// Whether the handler takes several events in one call. Requires `workers`.
    #[serde(default, deserialize_with = "null_as_default")]
    pub batch: bool,
    /// How long a connected client may go without heartbeats while this handler holds an event, for example because
    /// native code holds Python's GIL. It is measured from the client's last request, and requires `workers`.
    #[cfg_attr(feature = "openapi", schema(maximum = 86400000))]
    pub max_silence_ms: Option<u64>,
    /// The priority of the handler's events. The default is `normal`.
    pub priority: Option<HandlerPriority>,
    /// Whether a credential that may publish its events may also cancel them. Operators always may.
    #[serde(
        default,
        deserialize_with = "null_as_default",
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub cancellable: bool,
    /// Makes its events start workflow runs. Requires `topic` and `type`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub workflow: Option<HandlerWorkflowRequest>,
}

/// A workflow. Its plan also needs `state_version`. The node stores its runs, and adds the handlers for their signals,
/// timers and answers. A plan that has its own handler for `tidings.workflow.timer.v1` stores the runs itself.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct HandlerWorkflowRequest {
    /// The signals that its runs can receive.
    #[serde(default, deserialize_with = "null_as_default")]
    pub receives: Vec<SignalTypeRequest>,
    /// Whether a start is skipped instead of queued while its key has an open run.
    #[serde(
        default,
        deserialize_with = "null_as_default",
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub skip_if_running: bool,
    /// How long a finished run keeps its ID, result and timeline. The default is a day.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(minimum = 600000, maximum = 31536000000_u64))]
    pub keep_for_ms: Option<u64>,
    /// How long a failed run stays visible, if that is longer. The default is a week.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(minimum = 600000, maximum = 31536000000_u64))]
    pub keep_failed_for_ms: Option<u64>,
}

/// The topic and type of a workflow's signal.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct SignalTypeRequest {
    pub topic: String,
    #[serde(rename = "type")]
    pub kind: String,
}

/// A service's cron schedule. Its ticks have the type `tidings.tick.NAME.v1`, and the data fields `name`, `due` and
/// `due_ms`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct HandlerScheduleRequest {
    /// The schedule's name: lowercase letters, digits, `_` and `-`.
    pub name: String,
    /// The cron expression: minute, hour, day, month and weekday, such as `0 2 * * *`.
    pub cron: String,
    /// An IANA time zone, such as `Europe/Berlin`. The default is `UTC`.
    pub zone: Option<String>,
}

/// How often and when a failed event is retried. The backoff cap doubles from `first_ms` up to `last_ms`, and each
/// delay is a random value below the current cap.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RetryPolicyRequest {
    pub first_ms: Option<u64>,
    pub last_ms: Option<u64>,
    /// The maximum number of attempts, including the first. By default, an event is retried for a day, or until it has
    /// timed out 20 times in a row. A broadcast service's default is 20 attempts.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u32>, minimum = 1))]
    pub attempts: Option<NonZeroU32>,
}

/// A limit across all nodes and instances that run a service. At most one rate may be set.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct LimitRequest {
    /// The maximum number of concurrent handler calls.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u32>, minimum = 1))]
    pub concurrency: Option<NonZeroU32>,
    /// The maximum number of attempts started per second.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u32>, minimum = 1))]
    pub per_second: Option<NonZeroU32>,
    /// The maximum number of attempts started per minute.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u32>, minimum = 1))]
    pub per_minute: Option<NonZeroU32>,
    /// The maximum number of attempts started per hour.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u32>, minimum = 1))]
    pub per_hour: Option<NonZeroU32>,
}

/// A limit that applies to each tenant separately. At most one rate may be set.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct TenantLimitRequest {
    /// An event's tenant is the part of its key before this character.
    pub separator: char,
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u32>, minimum = 1))]
    pub concurrency: Option<NonZeroU32>,
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u32>, minimum = 1))]
    pub per_second: Option<NonZeroU32>,
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u32>, minimum = 1))]
    pub per_minute: Option<NonZeroU32>,
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u32>, minimum = 1))]
    pub per_hour: Option<NonZeroU32>,
}

/// The batch size, and how long to wait for a batch to fill.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct BatchingRequest {
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 256))]
    pub size: u64,
    #[serde(default, deserialize_with = "null_as_default")]
    pub wait_ms: u64,
}

/// A handler's priority. When events of different priorities are waiting, each level gets four times as many workers as
/// the one below it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum HandlerPriority {
    Low,
    Normal,
    High,
}

/// Where a new service starts: at the earliest retained event, or at the next new event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum StartPosition {
    Earliest,
    Latest,
}

/// What to do after the last attempt, or when an event is undecodable or its result cannot be stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum LastResort {
    DeadLetter,
    PauseKey,
}
