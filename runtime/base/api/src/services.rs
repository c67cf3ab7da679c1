//! Services of one node: supervisors with their workers and tasks.

use serde::{Deserialize, Serialize};

use crate::events::is_zero;

/// A service on one node: a supervisor and its children.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct ServiceInfo {
    pub group: String,
    pub node: String,
    /// The state: `starting`, `running`, `restarting`, `draining` or `stopped`.
    pub state: String,
    /// Time in this state, in milliseconds.
    pub since_ms: u64,
    /// Why it cannot start, keeps restarting a worker or task, or has stopped.
    pub reason: Option<String>,
    /// Number of workers, whether they run or not.
    pub workers: u32,
    /// Which children restart together: `one_for_one`, `one_for_all` or `rest_for_one`.
    pub strategy: String,
    /// Restarts of all children since the node started.
    pub restarts: u64,
    /// Workers whose handler is running.
    pub busy: u32,
    /// Tasks and workers, in start order. If there are more than 64 workers, these are the 64 that
    /// stand out most: workers that are blocked, do not run, have crashed, or have run their event
    /// longest.
    pub children: Vec<ChildInfo>,
    /// Workers that `children` leaves out.
    pub omitted: u32,
}

/// A worker or a task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ChildInfo {
    /// The name of the child: `worker 3`, or `task` and its name.
    pub name: String,
    /// When it is restarted: `permanent`, `transient` or `temporary`.
    pub restart: String,
    /// The state: `restarting`, `running`, `stopping` or `stopped`.
    pub state: String,
    /// Time in this state, in milliseconds.
    pub since_ms: u64,
    /// The number of restarts since the node started.
    pub restarts: u64,
    /// Why it last crashed.
    pub last_reason: Option<String>,
    /// Events that were delivered to it and have no outcome yet.
    pub in_flight: u64,
    /// The event that its handler is processing.
    pub running: Option<RunningInfo>,
    /// How long its handler has been blocking its thread, in milliseconds.
    pub blocked_ms: Option<u64>,
}

/// An event that a handler is processing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RunningInfo {
    pub topic: String,
    /// The partition of the event, which is 0 unless another broker stores the topic.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub partition: u32,
    pub offset: u64,
    pub id: String,
    /// The event's type.
    #[serde(rename = "type")]
    pub kind: String,
    /// Number of this attempt, from 1.
    pub attempt: u32,
    /// Run time so far, in milliseconds.
    pub running_ms: u64,
}

/// Result of restarting a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RestartInfo {
    pub service: String,
    /// Nodes and instances that restart it.
    pub nodes: Vec<String>,
}
