//! The work of a service: the events that run, wait, have failed or are done.

use serde::{Deserialize, Serialize};

use crate::backlog::WaitInfo;
use crate::events::{DeliveryState, SettledAs, is_zero};
use crate::open_enum::open_enum;
use crate::progress::ProgressInfo;
use crate::runs::RunStatus;
use crate::steps::StepInfo;

/// Selects which of a service's events to list.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct WorkQuery {
    /// Only events in this category. By default, the list contains all four categories, one after another.
    pub state: Option<WorkPart>,
    /// The maximum number of events per category. The default is 50.
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 500))]
    pub limit: Option<usize>,
}

/// A category in a service's work list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum WorkPart {
    /// Events being handled, longest-running first.
    Running,
    /// Events that are neither running nor failed, oldest first.
    Waiting,
    /// Events waiting for a retry, followed by dead letters.
    Failed,
    /// Recently handled or cancelled events, newest first.
    Done,
}

/// A service's running, waiting, failed and completed events.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct WorkList {
    pub counts: WorkCounts,
    pub items: Vec<WorkInfo>,
}

/// The number of events in each category, listed or not. No event is counted twice.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct WorkCounts {
    pub running: u64,
    pub waiting: u64,
    /// Events waiting for a retry, plus dead letters.
    pub failed: u64,
}

/// One event in a service's work list. Fields with unknown values are absent.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct WorkInfo {
    pub topic: String,
    /// The event's partition, which is 0 unless another broker stores the topic.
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
    /// The instance or node of the current attempt, or else of the last one.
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
    /// The exact run time of a finished attempt, in microseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub duration_us: Option<u64>,
    /// When the last attempt ended, or the event was cancelled or became a dead letter, in milliseconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<ProgressInfo>,
    /// The name of the running step.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub step: Option<String>,
    /// The last 20 recorded steps, without their results.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<StepInfo>,
    /// The total number of recorded steps.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub recorded_steps: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waits_for: Option<WaitInfo>,
    /// The latest error message.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

open_enum! {
    /// An event's state in a service's work list.
    pub enum WorkState {
        Running = "running",
        Waiting = "waiting",
        /// An attempt failed, and the event will be retried.
        Retrying = "retrying",
        /// It is a dead letter.
        Dead = "dead",
        Cancelled = "cancelled",
        /// A handler finished or skipped it.
        Done = "done",
    }
}

/// An unfinished attempt.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = RunningEvent))]
#[serde(deny_unknown_fields)]
pub struct ReportedRunning {
    /// The leased event's `token`.
    pub token: String,
    /// How long its handler has run. Omit it if the handler has not started.
    pub for_ms: Option<u64>,
    pub progress: Option<ProgressInfo>,
    /// The name of the most recently started step that is still running.
    pub step: Option<String>,
    /// When that step started, like `started_ms` in its record.
    pub step_started_ms: Option<u64>,
}

/// Selects events in a topic.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ResultsQuery {
    /// At most 200 offsets, separated by commas.
    pub offsets: Option<String>,
}

/// One event's result in each service that subscribes to its topic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EventResultsInfo {
    pub offset: u64,
    pub services: Vec<ServiceResultInfo>,
}

/// An event's result in one service, as in its delivery history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ServiceResultInfo {
    pub service: String,
    /// The service's name without a broadcast suffix: `users` for `users.n1`.
    pub base_service: String,
    pub state: DeliveryState,
    /// How a `settled` event was settled; `None` in other states.
    pub settled_as: Option<SettledAs>,
    /// The status of the workflow run that a handled event started, as long as that run is retained.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run_status: Option<RunStatus>,
}
