//! Workflow runs: their list, their timelines and their results. Times are milliseconds since 1970.

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::backlog::WaitInfo;
use crate::fields::{is_false, null_as_default, present};
use crate::open_enum::open_enum;
use crate::progress::ProgressInfo;

open_enum! {
    /// Where a workflow run stands. `completed`, `failed` and `cancelled` are final.
    pub enum RunStatus {
        /// It has not started: it is waiting for its service to run, or for its key's earlier events or runs.
        Queued = "queued",
        /// Its function is running, or is about to once a worker is free.
        Running = "running",
        /// It is sleeping, or waiting for a signal or replies, and holds no worker.
        Waiting = "waiting",
        /// Its latest attempt failed, and it will be retried.
        Retrying = "retrying",
        /// It cannot continue until an operator resumes or cancels it, or until a deploy brings code that fits it.
        Paused = "paused",
        /// It was asked to cancel, and may be compensating.
        Cancelling = "cancelling",
        Completed = "completed",
        Failed = "failed",
        Cancelled = "cancelled",
    }
}

impl RunStatus {
    /// Whether the status is final.
    pub const fn is_finished(&self) -> bool {
        matches!(self, Self::Completed | Self::Failed | Self::Cancelled)
    }
}

open_enum! {
    /// The kind of a workflow operation.
    pub enum OperationKind {
        Step = "step",
        /// A state change, an emitted event or a reply to a signal.
        Once = "once",
        Sleep = "sleep",
        Receive = "receive",
        Ask = "ask",
        /// A race. Its value is the winner's name.
        Select = "select",
    }
}

open_enum! {
    /// Where a workflow operation stands.
    pub enum OperationState {
        Succeeded = "succeeded",
        Failed = "failed",
        /// A `receive` got no signal in time.
        TimedOut = "timed_out",
        Cancelled = "cancelled",
        Running = "running",
        /// A step's latest call failed.
        Retrying = "retrying",
        /// The run is suspended here.
        Waiting = "waiting",
        /// The wait is over, and its outcome commits with the run's next wait.
        Woken = "woken",
    }
}

/// A service's stored runs. A run is stored at its first wait or its end; until then, its start event counts as lag.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RunCounts {
    /// Runs that have begun and not finished.
    pub open: u64,
    /// Runs that wait for another run of their key.
    pub queued: u64,
    /// Failed runs that are still kept, and were not restarted.
    pub failed: u64,
    /// Finished runs that are still kept, including the failed ones.
    pub finished: u64,
}

/// A service's recent signals that no run has received. The count ends once a day passes without one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UnreceivedSignalsInfo {
    pub signals: u64,
    /// The latest such signal, or the event that ended its run, as `topic@offset`.
    pub last_event: String,
}

/// Selects a page of runs.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RunPageQuery {
    /// Only these statuses, separated by commas. `open` stands for all that are not final.
    pub status: Option<String>,
    /// Only the runs of the workflow with this start event type.
    pub workflow: Option<String>,
    /// Only keys with this prefix.
    #[serde(default)]
    pub prefix: String,
    /// Only this key.
    pub key: Option<String>,
    /// The `cursor` of the previous page.
    #[serde(default)]
    pub cursor: String,
    /// The page size. The default is 100.
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 1000))]
    pub limit: Option<usize>,
}

/// A page of runs, sorted by key.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RunPage {
    /// Each request searches a limited number of keys, so a page can be short or empty before the last one.
    pub runs: Vec<RunInfo>,
    /// The counts for the whole service, whatever the filters.
    pub counts: RunCounts,
    /// The service's workflows.
    pub workflows: Vec<WorkflowInfo>,
    /// Whether the service has too many unhandled events or dead letters to search them all. The list may then lack runs
    /// that have not begun, and show a woken or paused run as waiting.
    #[serde(default, skip_serializing_if = "is_false")]
    pub is_partial: bool,
    /// The node's time.
    pub now_ms: u64,
    /// The cell's number, if the cluster is a cell. The list then contains only that cell's keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cell: Option<u16>,
    /// The cursor for the next page. `None` on the last page.
    pub cursor: Option<String>,
}

/// A workflow that a service declares.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct WorkflowInfo {
    /// The start event's type.
    pub workflow: String,
    /// The start event's topic.
    pub topic: String,
    pub receives: Vec<SignalTypeInfo>,
}

/// An event type that a workflow receives.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SignalTypeInfo {
    pub topic: String,
    #[serde(rename = "type")]
    pub kind: String,
}

/// One execution of a workflow.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RunInfo {
    /// The key, with invalid UTF-8 replaced.
    pub key: String,
    /// The start event's ID.
    pub id: String,
    /// The start event's type.
    pub workflow: String,
    /// The start event's topic.
    pub topic: String,
    pub status: RunStatus,
    pub started_ms: u64,
    /// When it began to wait, was woken, or finished.
    pub since_ms: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub finished_ms: Option<u64>,
    /// The operation at which it is suspended. Absent once it has been woken.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait: Option<RunWaitInfo>,
    /// The further unfinished branches of the `select` or `join` at which it is suspended.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_waits: Vec<RunWaitInfo>,
    /// For a queued run, the ID of its key's open run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub behind: Option<String>,
    /// The event that starts or wakes it, or that blocks its key, until that event is handled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub event: Option<RunEventInfo>,
    /// Why it is retrying, paused, failed or cancelled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// What a suspended run waits for.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RunWaitInfo {
    pub name: String,
    pub kind: OperationKind,
    pub started_ms: u64,
    /// The end of a sleep, or the timeout.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until_ms: Option<u64>,
    /// The event types that it is waiting to receive, or the request types that it sent.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub types: Vec<String>,
    /// The service that it asked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
}

/// An event that must be handled before a run can continue.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RunEventInfo {
    pub topic: String,
    pub offset: u64,
    #[serde(rename = "type")]
    pub kind: String,
    /// Whether it is a dead letter. Resuming the run redrives it.
    #[serde(default, skip_serializing_if = "is_false")]
    pub is_dead: bool,
    pub failed_attempts: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_at_ms: Option<u64>,
    /// The instance or node that is handling it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<String>,
    /// The step that is running, or whose failure holds up the run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub step: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<ProgressInfo>,
    /// Why no handler is running it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waits_for: Option<WaitInfo>,
}

/// Names a run.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RunSelector {
    pub key: String,
    /// The start event's ID. The default is the key's current run, or else the one that finished last.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
}

/// A run with its timeline.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RunDetail {
    pub run: RunInfo,
    /// The node's time.
    pub now_ms: u64,
    /// To signal only this run, publish an event with its key, and with this value in the header `workflowrun`.
    pub token: String,
    /// How many times it has called `continue_as_new`, which starts a new timeline.
    pub generation: u64,
    /// The start event's payload, or the argument of the latest `continue_as_new`. Absent above 256 KiB.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub input: Option<Box<RawValue>>,
    /// A completed run's return value. Absent for `null`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub result: Option<Box<RawValue>>,
    /// Its operations, oldest first, including its open wait and its unfinished steps.
    pub timeline: Vec<OperationInfo>,
    /// How many earlier operations are omitted. A timeline shows the latest 1,000 from before the run's last wait.
    pub omitted_operations: u64,
    /// The oldest 100 signals that are waiting for a `receive`.
    pub signals: Vec<BufferedSignalInfo>,
    /// The signals that were dropped at its end, because it had not received them.
    #[serde(default)]
    pub unreceived_signals: u64,
    /// The ID of the run that has restarted it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restarted_as: Option<String>,
    /// The signal types that its workflow accepts.
    pub receives: Vec<SignalTypeInfo>,
}

/// An entry in a run's timeline.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct OperationInfo {
    pub name: String,
    pub kind: OperationKind,
    pub state: OperationState,
    pub started_ms: u64,
    /// How long it took, or has taken so far.
    pub duration_ms: u64,
    /// The result of a step or a `once`, a signal's payload, or an ask's answers. Absent for `null`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub value: Option<Box<RawValue>>,
    /// The size of an omitted value. A timeline shows its latest 256 KiB of values.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub omitted_bytes: Option<u64>,
    /// A step's final or latest failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// A received signal's type.
    #[serde(rename = "type", default, skip_serializing_if = "Option::is_none")]
    pub event_type: Option<String>,
    /// Whether a step that did not succeed may have taken effect.
    #[serde(default, skip_serializing_if = "is_false")]
    pub outcome_unknown: bool,
}

/// A signal that no `receive` has taken yet.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BufferedSignalInfo {
    pub topic: String,
    pub offset: u64,
    pub id: String,
    #[serde(rename = "type")]
    pub kind: String,
    pub arrived_ms: u64,
    /// Its payload. A run shows the first 256 KiB of its signals' payloads.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub data: Option<Box<RawValue>>,
}

/// The result of resuming a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ResumedRunInfo {
    pub id: String,
    /// Whether its event was retried or redriven. Otherwise nothing has changed.
    pub resumed: bool,
    /// Its status before the request.
    pub status: RunStatus,
}

/// Starts a new run with a finished run's input and some of its records.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RestartRunRequest {
    pub key: String,
    /// The finished run's ID. The default is the key's latest run, unless that has completed.
    pub id: Option<String>,
    /// The name of the first operation to run again. Give exactly one of `from`, `from_start` and `from_end`.
    pub from: Option<String>,
    /// Keeps no record.
    #[serde(default, deserialize_with = "null_as_default")]
    pub from_start: bool,
    /// Keeps every record.
    #[serde(default, deserialize_with = "null_as_default")]
    pub from_end: bool,
    /// Restarts a run although it may have compensated for a failure or a cancellation.
    #[serde(default, deserialize_with = "null_as_default")]
    pub force: bool,
    /// Changes nothing.
    #[serde(default, deserialize_with = "null_as_default")]
    pub dry_run: bool,
}

/// What a restart does.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RestartedRunInfo {
    /// The finished run's ID.
    pub id: String,
    /// The new run's ID. Absent in a dry run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub new_id: Option<String>,
    /// How many operations the new run replays.
    pub kept: u64,
    /// The first 1,000 operations that happen again, oldest first and without values. A step keeps its idempotency key
    /// only if its outcome is unknown, and a received signal is buffered again.
    pub repeated: Vec<OperationInfo>,
    /// How many further operations happen again.
    pub omitted: u64,
    /// In a dry run: why the restart needs `force`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub needs_force: Option<String>,
}

/// Names the run whose result a caller wants.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RunResultQuery {
    pub key: String,
    /// The start event's ID.
    pub id: String,
    /// How long to wait for the run to finish. The default is 0, and values are capped at 30,000.
    pub wait_ms: Option<u64>,
}

/// A run's status, with its outcome if it has finished.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RunResultInfo {
    pub status: RunStatus,
    /// A completed run's return value. Absent for `null`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub result: Option<Box<RawValue>>,
    /// Why it failed or was cancelled. Callers that may read the service's state also see why it is retrying or paused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}
