//! The state of one service, as nodes and instances report it.

use serde::{Deserialize, Serialize};
use tidings_api::{BlockedHandlerInfo, ServiceState, UndecodableInfo};
use tidings_types::filter::EventFilters;

/// The service of a group in one process.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceSummary {
    pub state: ServiceState,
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
}
