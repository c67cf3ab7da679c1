//! Consumer services: their positions, their workers, and the results of changing them.

use serde::{Deserialize, Serialize};

use crate::backlog::BacklogInfo;
use crate::fields::null_as_default;
use crate::open_enum::open_enum;
use crate::runs::{RunCounts, UnreceivedSignalsInfo};
use crate::side_effects::SideEffectInfo;
use crate::state::KeyedStateInfo;
use crate::supervisors::{SupervisorState, WorkersState};

/// A service: its subscriptions, backlog and instances.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct ServiceInfo {
    pub name: String,
    /// The name without a broadcast service's process suffix: `users` for `users.n1`.
    pub base_service: String,
    /// For a broadcast service, the process that this entry belongs to: a node (`n1`), an instance (`i7`), or an
    /// instance's data directory (`d` and 16 digits).
    pub node: Option<String>,
    pub state: ServiceState,
    /// Whether it is running and has the `failing` problem.
    pub is_failing: bool,
    /// Why the service is paused, restarting or stopped.
    pub reason: Option<String>,
    /// In a pause or resume response, the affected cells. Absent if the cluster is not a cell.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cells: Vec<u16>,
    /// The cause of a pause.
    pub paused_by: Option<PausedBy>,
    /// When the service was paused, stopped or began to fail, RFC 3339.
    pub state_since: Option<String>,
    /// First attempts that have failed since the last success.
    pub consecutive_failures: u32,
    /// The error of an event that is waiting because a system that its handler depends on is down.
    pub unavailable: Option<String>,
    /// The error message of an event that is being retried.
    pub last_error: Option<String>,
    /// Requests to this service whose handlers took a ticket that is still unanswered.
    pub open_tickets: u64,
    /// Nodes and instances that run its workers.
    pub members: Vec<String>,
    /// Workers on all nodes and instances.
    pub workers: u32,
    pub workers_by_node: Vec<NodeWorkersInfo>,
    /// Restarts of its workers and tasks since their nodes started.
    pub restarts: u64,
    /// Unsettled events across all subscriptions.
    pub lag: u64,
    /// Age of the oldest unsettled event, by its publisher's clock.
    pub oldest_unsettled_ms: u64,
    /// Age of the oldest waiting event, excluding events queued behind a long job with the same key. Set only while a
    /// long job reports progress or records steps, because `oldest_unsettled_ms` is then that job's age.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oldest_waiting_ms: Option<u64>,
    /// Events handled per second, over about 10 s, as the leader counts them.
    pub handled_per_second: f64,
    /// The rate of events that a handler skipped, counted like `handled_per_second`.
    pub skipped_per_second: f64,
    /// The rate of events whose type has no handler, counted like `handled_per_second`. They are excluded from all
    /// other handler statistics.
    pub ignored_per_second: f64,
    /// Run time of recent successful attempts; `None` if there were none.
    pub handler_ms: Option<HandlerMsInfo>,
    /// Failed events that will be retried.
    pub retrying: u64,
    /// The events among `retrying` that are paused until an operator retries them. Their keys are
    /// blocked.
    pub paused_events: u64,
    pub dead_letters: u64,
    /// Quota bytes used by its dead letters and redriven events.
    pub dead_letter_bytes: u64,
    /// Its dead-letter quota, in bytes. Once the quota is full, failing events block their keys.
    pub dead_letter_bytes_max: u64,
    /// Redriven events that are not settled yet.
    pub redriven: u64,
    pub subscriptions: Vec<SubscriptionInfo>,
    /// Its topic patterns, such as `orders.*`. The topics that currently match are listed among the subscriptions.
    pub patterns: Vec<String>,
    /// The topics that its patterns can reach; `None` unless it has patterns.
    pub pattern_scope: Option<PatternScopeInfo>,
    /// Which keys and tenants are waiting, and why. `None` while the leader is unreachable.
    pub backlog: Option<BacklogInfo>,
    /// The event types that any version of the service has handled. Their events wait while no running node handles or
    /// ignores them.
    pub types: Vec<EventTypeInfo>,
    /// The totals of its keyed state; `None` unless the service is stateful.
    pub keyed_state: Option<KeyedStateInfo>,
    /// Its workflow runs. Absent unless it has workflows or runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub runs: Option<RunCounts>,
    /// Present if a signal has reached no run in the last day.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unreceived_signals: Option<UnreceivedSignalsInfo>,
}

open_enum! {
    /// A service's state. Unless the service is paused, this is the state of its healthiest supervisor.
    pub enum ServiceState {
        Starting = "starting",
        Running = "running",
        Blocked = "blocked",
        Restarting = "restarting",
        Draining = "draining",
        Stopped = "stopped",
        Paused = "paused",
        /// No live node or instance runs the service.
        NotRunning = "not_running",
    }
}

/// Every supervisor state is also a service state.
impl From<&SupervisorState> for ServiceState {
    fn from(state: &SupervisorState) -> Self {
        state.as_str().into()
    }
}

open_enum! {
    /// What paused a service.
    pub enum PausedBy {
        Operator = "operator",
        /// The leader cannot read its events.
        ReadError = "read_error",
    }
}

/// Which topics a service's patterns can reach.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PatternScopeInfo {
    /// The valid credentials that the service has started with.
    pub credentials: Vec<String>,
    /// The parts of the patterns that all of these credentials allow.
    pub allowed: Vec<String>,
    /// Allowed topics that the service does not read, because it reached a subscription limit or quota.
    pub topics_without_capacity: u64,
    /// The matching topics that it does not read, because only some of the credentials allow them.
    pub topics_disputed: u64,
}

/// An event type that a service remembers for a topic or a pattern.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EventTypeInfo {
    /// The topic name, or a pattern.
    pub topic: String,
    /// The event type, or `*` for a catch-all.
    #[serde(rename = "type")]
    pub kind: String,
    /// The running nodes that have a handler for the type.
    pub handled_by: Vec<String>,
    /// The running nodes that deliberately acknowledge the type without a handler.
    pub ignored_by: Vec<String>,
}

/// Result of forgetting an event type.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ForgetInfo {
    pub service: String,
    /// The topics and patterns for which the type is forgotten.
    pub topics: Vec<String>,
    #[serde(rename = "type")]
    pub kind: String,
    /// Keys whose next event has this type, as far as the leader has read.
    pub waiting_keys: u64,
    /// The waiting events of these keys. Only the events of this type are acknowledged unhandled.
    pub waiting_events: u64,
    /// All of the service's unsettled events, including those that the leader has not read.
    pub lag: u64,
    /// Everything else that the command discards.
    pub also_discards: Vec<SideEffectInfo>,
    /// Whether this was a dry run, which changed nothing.
    pub dry_run: bool,
}

/// A service's workers on one node or instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodeWorkersInfo {
    /// The name of the node or the instance, such as `n2` or `i7`.
    pub node: String,
    /// An instance's program version. `None` for a node.
    pub version: Option<String>,
    pub state: WorkersState,
    pub workers: u32,
    /// The number of `workers` that are not stopped or about to restart.
    pub running: u32,
    /// How many `running` workers are handling an event, as the leader counts them.
    pub busy: u32,
    /// The handler that has blocked its thread longest, if the service is `blocked` there or the
    /// handler has exceeded its timeout.
    pub blocked_by: Option<BlockedHandlerInfo>,
    /// The event types whose last five or more events the service failed to decode on that node.
    pub undecodable: Vec<UndecodableInfo>,
    /// How long a broadcast service has been catching up. Meanwhile, the other services in its process receive no
    /// events. Absent once it has caught up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub catching_up_ms: Option<u64>,
}

/// A handler that blocks its thread, so that no timeout can stop it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BlockedHandlerInfo {
    /// The worker's name, such as `worker 3`.
    pub worker: String,
    /// The event, as `TOPIC@OFFSET`.
    pub event: String,
    /// When it began to block, RFC 3339.
    pub since: String,
}

/// Consecutive events of one type that a service could not decode.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UndecodableInfo {
    #[serde(rename = "type")]
    pub kind: String,
    /// Number of events.
    pub events: u64,
    /// Why the last event could not be decoded.
    pub last_error: String,
    /// When the first event failed, RFC 3339.
    pub since: String,
}

/// Percentiles of durations, in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HandlerMsInfo {
    pub p50: f64,
    pub p99: f64,
}

/// A service's durable position on one topic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SubscriptionInfo {
    pub topic: String,
    /// The first unsettled offset. `null` if another broker stores the topic: each partition has its own.
    pub ack_floor: Option<u64>,
    /// The topic's next offset. `null` if another broker stores the topic.
    pub end: Option<u64>,
    /// Number of unsettled events.
    pub lag: u64,
    /// Failed events that will be retried.
    pub retrying: u64,
    /// Events that retention, compaction or an erasure removed before the service reached them.
    pub missing: u64,
    /// During a replay, previously handled events below this offset emit nothing. Otherwise absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silent_until: Option<u64>,
}

/// Result of a seek: a service's new position on a topic and the effects of the move.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SeekInfo {
    pub topic: String,
    /// The first unsettled offset before the seek.
    pub from: u64,
    /// The next offset to be delivered.
    pub to: u64,
    /// Settled events that are redelivered.
    pub redelivers: u64,
    /// Events from `to` on that were acknowledged before. They emit nothing, unless their type had no handler then.
    pub silent: u64,
    /// Cancelled events, which stay cancelled and are not delivered.
    pub cancelled: u64,
    /// Events so old that the service has forgotten whether they were cancelled. They are delivered.
    pub forgotten: u64,
    /// Unsettled events that are skipped.
    pub skips: u64,
    /// Events from `to` on that are not delivered, because they were compacted or erased.
    pub missing: u64,
    /// Dead letters that are discarded, because their events are redelivered.
    pub discards_dead_letters: u64,
    /// Everything else that the command discards.
    pub also_discards: Vec<SideEffectInfo>,
    /// Whether this was a dry run, which changed nothing.
    pub dry_run: bool,
    /// The cell that received the request, which `from` and `to` refer to. Absent if the cluster is not a cell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cell: Option<u16>,
    /// The affected cells. Event and dead-letter counts are summed across them. Absent if the seek applied only to the
    /// cell that received it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cells: Vec<u16>,
}

/// Where a service is paused or resumed.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PauseRequest {
    /// Applies only to the cell that receives the request.
    #[serde(default, deserialize_with = "null_as_default")]
    pub this_cell: bool,
}

/// A service's new position on a topic.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct SeekRequest {
    pub topic: String,
    pub to: SeekPosition,
    /// Lets a stateful service seek backward, so that events are applied to its state a second time.
    #[serde(default, deserialize_with = "null_as_default")]
    pub keep_state: bool,
    /// Lets previously handled events emit again. Otherwise their emitted events are dropped.
    #[serde(default, deserialize_with = "null_as_default")]
    pub emit_again: bool,
    /// Applies only to the cell that receives the request. A seek to an offset never affects other cells.
    #[serde(default, deserialize_with = "null_as_default")]
    pub this_cell: bool,
    /// Validates the request without changing anything.
    #[serde(default, deserialize_with = "null_as_default")]
    pub dry_run: bool,
}

/// The target of a seek: an offset, `start`, `end`, a time or an age. `missed` delivers only the events that the service
/// passed over before it had their handler, and applies only to the cell that receives the request.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(untagged)]
pub enum SeekPosition {
    Offset(u64),
    Word(String),
}

/// A service's new limits. Omitted limits are left unchanged.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ServiceLimits {
    /// The keyed state limit: a size such as `10GiB`, or `default` to apply only the disk quota.
    pub state_bytes: Option<String>,
    /// The dead-letter quota: a size, or `default` for 4 GiB.
    pub dead_letter_bytes: Option<String>,
}

/// The event type that a service forgets.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ForgetRequest {
    /// The topic name or pattern, as the service shows it. Required if the service has the type in several topics.
    pub topic: Option<String>,
    /// The event type, or `*` for a catch-all.
    #[serde(rename = "type")]
    pub kind: String,
    /// Validates the request without changing anything.
    #[serde(default, deserialize_with = "null_as_default")]
    pub dry_run: bool,
}

/// A service's new name.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RenameRequest {
    /// A name that no other service uses, or used before a rename.
    pub name: String,
}

/// Options for removing a service.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RemoveServiceQuery {
    /// Allows removing a stateful service, along with all its state.
    #[serde(default)]
    pub delete_state: bool,
    /// Validates the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// A removed service, as it was before.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RemovedServiceInfo {
    #[serde(flatten)]
    pub service: ServiceInfo,
    /// Everything else that the command discards.
    pub also_discards: Vec<SideEffectInfo>,
}

/// A removed subscription, as it was before.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RemovedSubscriptionInfo {
    #[serde(flatten)]
    pub subscription: SubscriptionInfo,
    /// Everything else that the command discards.
    pub also_discards: Vec<SideEffectInfo>,
}
