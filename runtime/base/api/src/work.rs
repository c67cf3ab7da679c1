//! The work of a service: the events that run, wait, have failed or are done.

use serde::{Deserialize, Serialize};

use crate::backlog::WaitInfo;
use crate::events::{DeliveryState, SettledAs, is_zero};
use crate::open_enum::open_enum;
use crate::progress::ProgressInfo;
use crate::runs::RunStatus;
use crate::steps::StepInfo;

/// Selects the work of a service.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct WorkQuery {
    /// Only this part of the work. Without it, the list has all four parts, one after the other.
    pub state: Option<WorkPart>,
    /// The most events of each part. The default is 50.
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 500))]
    pub limit: Option<usize>,
}

/// A part of the work of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum WorkPart {
    /// The events whose handlers run, the longest first.
    Running,
    /// The events that neither run nor have failed, the oldest first.
    Waiting,
    /// The events that wait for a retry, and then the dead letters.
    Failed,
    /// The events that were handled or cancelled recently, the newest first.
    Done,
}

/// The work of a service.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct WorkList {
    pub counts: WorkCounts,
    pub items: Vec<WorkInfo>,
}

/// The number of events in each part of the work, listed or not. No event counts twice.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct WorkCounts {
    pub running: u64,
    pub waiting: u64,
    /// The events that wait for a retry, and the dead letters.
    pub failed: u64,
}

/// One event in the work of a service. A field is absent if its value is not known.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct WorkInfo {
    pub topic: String,
    /// The partition of the event, which is 0 unless another broker stores the topic.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub partition: u32,
    pub offset: u64,
    pub id: String,
    /// The event's type.
    #[serde(rename = "type")]
    pub kind: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The timer's name, if the event is a fired timer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timer: Option<String>,
    pub state: WorkState,
    /// The instance or the node of the running attempt, or else of the last attempt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<String>,
    /// The number of that attempt, from 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attempt: Option<u32>,
    /// When that attempt started, in milliseconds since 1970. For a waiting event, when it was stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since_ms: Option<u64>,
    /// How long that attempt has run. For a waiting event, how long it has waited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub duration_ms: Option<u64>,
    /// The exact run time of an attempt that has ended, in microseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub duration_us: Option<u64>,
    /// When the last attempt ended, or the event was cancelled or became a dead letter, in milliseconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<ProgressInfo>,
    /// The name of the step that runs now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub step: Option<String>,
    /// The last 20 recorded steps, without their results.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<StepInfo>,
    /// The number of all recorded steps.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub recorded_steps: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waits_for: Option<WaitInfo>,
    /// Text of the last error.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

open_enum! {
    /// The state of an event in the work of a service.
    pub enum WorkState {
        Running = "running",
        Waiting = "waiting",
        /// An attempt has failed, and another one follows.
        Retrying = "retrying",
        /// It is a dead letter.
        Dead = "dead",
        Cancelled = "cancelled",
        /// A handler has finished or skipped it.
        Done = "done",
    }
}

/// An unfinished attempt.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = RunningEvent))]
#[serde(deny_unknown_fields)]
pub struct ReportedRunning {
    /// The `token` of the leased event.
    pub token: String,
    /// How long its handler has run. Omit it if the handler has not started.
    pub for_ms: Option<u64>,
    pub progress: Option<ProgressInfo>,
    /// The name of the newest step that runs.
    pub step: Option<String>,
    /// The start of that step, like `started_ms` in its record.
    pub step_started_ms: Option<u64>,
}

/// Selects events of a topic.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ResultsQuery {
    /// At most 200 offsets, separated by commas.
    pub offsets: Option<String>,
}

/// The result of one event in each service that subscribes to its topic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EventResultsInfo {
    pub offset: u64,
    pub services: Vec<ServiceResultInfo>,
}

/// The result of an event in one service, as in its delivery history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ServiceResultInfo {
    pub service: String,
    /// The service's name without a broadcast suffix: `users` for `users.n1`.
    pub base_service: String,
    pub state: DeliveryState,
    /// How a `settled` event was settled; `None` in other states.
    pub settled_as: Option<SettledAs>,
    /// The status of the workflow run that a handled event has started, while that run is kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run_status: Option<RunStatus>,
}
