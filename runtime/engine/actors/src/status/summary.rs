//! The state of one service, as nodes and instances report it.

use serde::{Deserialize, Serialize};
use tidings_api::{
    BlockedHandlerInfo, ChildInfo, ProgressInfo, RestartStrategy, SupervisorState, UndecodableInfo,
};
use tidings_types::filter::EventFilters;
use tidings_types::offset::TopicOffset;

/// The most calls that the summary of a service describes.
pub const SUMMARY_CALLS_MAX: usize = 512;
/// The most children that a service's summary describes.
pub const SUMMARY_CHILDREN_MAX: usize = 64;

/// The service of a group in one process.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceSummary {
    pub state: SupervisorState,
    /// Why it cannot start, keeps restarting a worker or task, or has stopped.
    pub reason: Option<String>,
    /// Wall time since which it is in this state.
    pub since_ms: u64,
    pub workers: u32,
    pub running: u32,
    pub restarts: u64,
    /// The events that it has a handler for; `None` if it takes all.
    pub handled: Option<EventFilters>,
    /// The events that it acknowledges without a handler, on purpose.
    pub ignored: EventFilters,
    /// As in [`NodeWorkersInfo`](tidings_api::NodeWorkersInfo).
    pub blocked_by: Option<BlockedHandlerInfo>,
    /// For how long a broadcast service has been catching up; `None` if it is current.
    pub catching_up_ms: Option<u64>,
    pub undecodable: Vec<UndecodableInfo>,
    /// The calls that have run longest, the longest first. Brief calls without progress are left out.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub calls: Vec<CallSummary>,
    pub strategy: RestartStrategy,
    /// An instance's actors, tasks and crashed workers, without their current events. Nodes are asked for theirs instead.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub children: Vec<ChildInfo>,
}

/// An event whose handler runs.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CallSummary {
    pub event: TopicOffset,
    /// The name of the worker, such as `worker 3`.
    pub worker: String,
    pub attempt: u32,
    /// Wall time of its start.
    pub since_ms: u64,
    /// Wall time at which its progress or its step has last changed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub active_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub progress: Option<ProgressInfo>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub step: Option<String>,
    /// Wall time at which that step has started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub step_started_ms: Option<u64>,
}
