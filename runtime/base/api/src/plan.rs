//! The plan of a consumer over HTTP. Its options have the meanings and the defaults of a Rust service's plan.

use std::collections::BTreeSet;
use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};

use crate::fields::null_as_default;

/// How a service wants its events.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PlanRequest {
    /// Asks for ordered runs instead of single events, with at most this many open runs.
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 1024))]
    pub workers: Option<u64>,
    /// The handlers of the service. They replace `topics` and `types`. Their topics are created if necessary.
    #[serde(default, deserialize_with = "null_as_default")]
    pub handlers: Vec<HandlerRequest>,
    /// The default retry policy of all handlers.
    pub retry: Option<RetryPolicyRequest>,
    /// The event types that the service acknowledges without a handler, on purpose.
    #[serde(default, deserialize_with = "null_as_default")]
    pub ignore: BTreeSet<String>,
    /// Where a new service starts. The default is `earliest`.
    pub from: Option<StartPosition>,
    /// Whether each client has a service of its own, and so gets every event. It needs `client`.
    #[serde(default, deserialize_with = "null_as_default")]
    pub broadcast: bool,
    /// The headers that emitted events inherit, beside the trace context and `correlationid`.
    #[serde(default, deserialize_with = "null_as_default")]
    pub propagate: Vec<String>,
    /// The limit of the whole service.
    pub limit: Option<LimitRequest>,
    /// The limit of each tenant.
    pub limit_per_key_prefix: Option<TenantLimitRequest>,
    /// The runs for handlers with `batch`.
    pub batch: Option<BatchingRequest>,
    /// Makes the service stateful. New states are stored with this version, and states of a newer version wait.
    pub state_version: Option<u32>,
}

/// The events of one handler, and the policy for its failures.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct HandlerRequest {
    /// A topic, or a pattern such as `orders.*`. Handlers of timers and answers have none.
    pub topic: Option<String>,
    /// The event type that the handler gets. Without a type, it gets all events of its topics that no other handler
    /// takes.
    #[serde(rename = "type")]
    pub kind: Option<String>,
    /// Declares a cron schedule, whose ticks the handler gets. It replaces `topic` and `type`.
    pub schedule: Option<HandlerScheduleRequest>,
    pub retry: Option<RetryPolicyRequest>,
    /// How long after its first failure an event may be kept waiting with `delay_ms`.
    pub wait_limit_ms: Option<u64>,
    /// The action after the last attempt. The default is `dead_letter`, but `pause_key` for a stateful service's timers,
    /// answers, and events that have started a step.
    pub on_max_attempts: Option<LastResort>,
    /// Whether an event comes once more, with `given_up`, before it becomes a dead letter.
    #[serde(default, deserialize_with = "null_as_default")]
    pub on_dead_letter: bool,
    /// Whether the handler takes several events in one call. It needs `workers`.
    #[serde(default, deserialize_with = "null_as_default")]
    pub batch: bool,
    /// How long the connected client may send no heartbeats while this handler has an event, for example because native
    /// code holds Python's GIL. It counts from the client's last request, and needs `workers`.
    #[cfg_attr(feature = "openapi", schema(maximum = 86400000))]
    pub max_silence_ms: Option<u64>,
    /// How urgent the events of the handler are, `normal` by default.
    pub priority: Option<HandlerPriority>,
    /// Whether a credential that may publish its events may also cancel them. Operators always may.
    #[serde(
        default,
        deserialize_with = "null_as_default",
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub cancellable: bool,
    /// Makes its events start workflow runs. It needs `topic` and `type`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub workflow: Option<HandlerWorkflowRequest>,
}

/// A workflow. Its plan also needs `state_version`, and handlers for `tidings.workflow.timer.v1`,
/// `tidings.answers.tidings.workflow.v1` and each signal.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct HandlerWorkflowRequest {
    /// The signals that its runs can receive.
    #[serde(default, deserialize_with = "null_as_default")]
    pub receives: Vec<SignalTypeRequest>,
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

/// A cron schedule of a service. Its ticks have the type `tidings.tick.NAME.v1`, and the data `name`, `due` and `due_ms`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct HandlerScheduleRequest {
    /// The name of the schedule: lower-case letters, digits, `_` and `-`.
    pub name: String,
    /// The cron expression: minute, hour, day, month and weekday, such as `0 2 * * *`.
    pub cron: String,
    /// The time zone: a name of the IANA database, such as `Europe/Berlin`. The default is `UTC`.
    pub zone: Option<String>,
}

/// How often and when a failed event is retried. The limit of the back-off doubles from `first_ms` to `last_ms`, and
/// each delay is random below its limit.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RetryPolicyRequest {
    pub first_ms: Option<u64>,
    pub last_ms: Option<u64>,
    /// The most attempts, including the first attempt. The default is 20, and a day of retries for timers, answers,
    /// and events that have started a step.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u32>, minimum = 1))]
    pub attempts: Option<NonZeroU32>,
}

/// A limit across all members of a service. It has one rate at most.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct LimitRequest {
    /// Handler calls that run at the same time.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u32>, minimum = 1))]
    pub concurrency: Option<NonZeroU32>,
    /// Attempts that start in a second.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u32>, minimum = 1))]
    pub per_second: Option<NonZeroU32>,
    /// Attempts that start in a minute.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u32>, minimum = 1))]
    pub per_minute: Option<NonZeroU32>,
    /// Attempts that start in an hour.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u32>, minimum = 1))]
    pub per_hour: Option<NonZeroU32>,
}

/// A limit that applies to each tenant separately. It has one rate at most.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct TenantLimitRequest {
    /// The tenant of an event is its key up to this character.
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

/// The size of a batch, and how long events wait for more events while their batch is not full.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct BatchingRequest {
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 256))]
    pub size: u64,
    #[serde(default, deserialize_with = "null_as_default")]
    pub wait_ms: u64,
}

/// The priority of a handler. While events of two priorities wait, each step up gets four times as many workers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum HandlerPriority {
    Low,
    Normal,
    High,
}

/// The first event of a new service: the earliest retained event, or the next new event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum StartPosition {
    Earliest,
    Latest,
}

/// The action after the last attempt, and for an event that is undecodable or whose result cannot be stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum LastResort {
    DeadLetter,
    PauseKey,
}
