//! The supervision tree: supervisors with their workers, tasks and actors.

use serde::{Deserialize, Serialize};

use crate::events::is_zero;
use crate::open_enum::open_enum;

/// A service on one node or instance: a supervisor and its children.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct SupervisorInfo {
    pub service: String,
    pub node: String,
    /// `unreachable` if its node or instance does not respond. Its children are then unknown.
    pub state: WorkersState,
    /// Time in this state, in milliseconds.
    pub since_ms: u64,
    /// Why it cannot start, keeps restarting a worker or task, or has stopped.
    pub reason: Option<String>,
    /// Number of workers, whether running or not.
    pub workers: u32,
    pub strategy: RestartStrategy,
    /// Restarts of all children since the node started.
    pub restarts: u64,
    /// Workers whose handler is running.
    pub busy: u32,
    /// Actors, tasks and workers, in start order. With more than 64 workers, only the 64 most notable are listed: those
    /// that are blocked, are not running, have crashed, or have been on their event longest. An instance lists only the
    /// workers that have crashed or have been on their event longest.
    pub children: Vec<ChildInfo>,
    /// The number of workers omitted from `children`.
    pub omitted: u32,
}

open_enum! {
    /// The state of a service in one node or instance.
    pub enum SupervisorState {
        /// It has not joined its service yet.
        Starting = "starting",
        Running = "running",
        /// Its handlers block their threads.
        Blocked = "blocked",
        /// A child keeps crashing, and no worker stays up.
        Restarting = "restarting",
        /// It is finishing its in-flight events.
        Draining = "draining",
        /// It has given up, or its service was deleted.
        Stopped = "stopped",
    }
}

open_enum! {
    /// The state of a service in one node or instance, or the state of that process if it is not up.
    pub enum WorkersState {
        Starting = "starting",
        Running = "running",
        Blocked = "blocked",
        Restarting = "restarting",
        Draining = "draining",
        Stopped = "stopped",
        /// There is no link to the node.
        Unreachable = "unreachable",
        /// The node does not respond.
        NotResponding = "not_responding",
        /// The instance has no link to the leader.
        Lost = "lost",
    }
}

/// Each state of a service is a state of its workers.
impl From<&SupervisorState> for WorkersState {
    fn from(state: &SupervisorState) -> Self {
        state.as_str().into()
    }
}

open_enum! {
    /// Which of a service's children restart together.
    pub enum RestartStrategy {
        OneForOne = "one_for_one",
        OneForAll = "one_for_all",
        RestForOne = "rest_for_one",
    }
}

/// A worker, a task or an actor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ChildInfo {
    /// The child's name: `worker 3`, or `task` or `actor` followed by its name.
    pub name: String,
    pub restart: RestartPolicy,
    pub state: ChildState,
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

impl ChildInfo {
    /// Whether it runs handlers.
    pub fn is_worker(&self) -> bool {
        !self.name.starts_with("task ") && !self.name.starts_with("actor ")
    }
}

open_enum! {
    /// When a child is restarted.
    pub enum RestartPolicy {
        /// Whenever it exits.
        Permanent = "permanent",
        /// Only after a crash.
        Transient = "transient",
        /// Never.
        Temporary = "temporary",
    }
}

open_enum! {
    /// The state of a worker or a task.
    pub enum ChildState {
        Restarting = "restarting",
        Running = "running",
        Stopping = "stopping",
        Stopped = "stopped",
    }
}

/// An event that a handler is processing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RunningInfo {
    pub topic: String,
    /// The event's partition, which is 0 unless another broker stores the topic.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub partition: u32,
    pub offset: u64,
    pub id: String,
    /// The event's type.
    #[serde(rename = "type")]
    pub kind: String,
    /// The attempt number, starting at 1.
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
