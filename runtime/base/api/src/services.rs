//! Consumer services: their positions, their workers, and the results of changing them.

use serde::{Deserialize, Serialize};

use crate::backlog::BacklogInfo;
use crate::fields::null_as_default;
use crate::open_enum::open_enum;
use crate::runs::RunCounts;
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
    /// The process that this entry of a broadcast service belongs to: a node (`n1`), an instance (`i7`), or the data directory of
    /// an instance (`d` and 16 digits).
    pub node: Option<String>,
    pub state: ServiceState,
    /// Whether it runs, and has the problem `failing`.
    pub is_failing: bool,
    /// Why the service is paused, restarting or stopped.
    pub reason: Option<String>,
    /// In the response to a pause or a resumption, the cells that it has covered. Absent if the cluster is no cell.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cells: Vec<u16>,
    /// The cause of a pause.
    pub paused_by: Option<PausedBy>,
    /// When the service was paused, stopped or began to fail, RFC 3339.
    pub state_since: Option<String>,
    /// First attempts that have failed since the last success.
    pub consecutive_failures: u32,
    /// The error of an event that waits because a system that its handler needs is down.
    pub unavailable: Option<String>,
    /// Error text of an event that is retrying.
    pub last_error: Option<String>,
    /// Requests to this service whose handlers have taken a ticket that nobody has answered yet.
    pub open_tickets: u64,
    /// Nodes and instances that run its workers.
    pub members: Vec<String>,
    /// Workers on all nodes and instances.
    pub workers: u32,
    pub workers_by_node: Vec<NodeWorkersInfo>,
    /// Restarts of its workers and tasks since their nodes started.
    pub restarts: u64,
    /// Unsettled events of all subscriptions.
    pub lag: u64,
    /// Age of the oldest unsettled event, by its publisher's clock.
    pub oldest_unsettled_ms: u64,
    /// Age of the oldest event that waits, apart from the events behind a long job of their key. It is set only while a
    /// long job reports progress or records steps, because `oldest_unsettled_ms` is then the age of that job.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oldest_waiting_ms: Option<u64>,
    /// Events that a handler finished, over about 10 s, as the leader counts them.
    pub handled_per_second: f64,
    /// The rate of events that a handler skipped, counted like `handled_per_second`.
    pub skipped_per_second: f64,
    /// The rate of events of types without a handler, counted like `handled_per_second`. They are not part of any other
    /// figure of handlers.
    pub ignored_per_second: f64,
    /// Run time of recent successful attempts; `None` if there were none.
    pub handler_ms: Option<HandlerMsInfo>,
    /// Failed events with another attempt to come.
    pub retrying: u64,
    /// The events among `retrying` that are paused until an operator retries them. Their keys are
    /// blocked.
    pub paused_events: u64,
    pub dead_letters: u64,
    /// The bytes of the quota that its dead letters and redriven events hold.
    pub dead_letter_bytes: u64,
    /// The quota of its dead letters, in bytes. When it is used up, further failing events block their keys.
    pub dead_letter_bytes_max: u64,
    /// Redriven events that are not settled yet.
    pub redriven: u64,
    pub subscriptions: Vec<SubscriptionInfo>,
    /// Its topic patterns, such as `orders.*`. Their present topics are among the subscriptions.
    pub patterns: Vec<String>,
    /// The topics that its patterns can reach; `None` unless it has patterns.
    pub pattern_scope: Option<PatternScopeInfo>,
    /// Which keys and tenants wait, and why. `None` while the leader cannot be asked.
    pub backlog: Option<BacklogInfo>,
    /// The event types that a version of its service has handled. Their events wait while no running
    /// node handles or ignores them.
    pub types: Vec<EventTypeInfo>,
    /// The totals of its keyed state; `None` unless the service is stateful.
    pub keyed_state: Option<KeyedStateInfo>,
    /// Its workflow runs. Absent unless it has workflows or runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub runs: Option<RunCounts>,
}

open_enum! {
    /// The state of a service. Unless it is paused, this is the state of its healthiest supervisor.
    pub enum ServiceState {
        Starting = "starting",
        Running = "running",
        Blocked = "blocked",
        Restarting = "restarting",
        Draining = "draining",
        Stopped = "stopped",
        Paused = "paused",
        /// No node or instance that is up has its service.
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
    /// The cause of the pause of a service.
    pub enum PausedBy {
        Operator = "operator",
        /// The leader cannot read its events.
        ReadError = "read_error",
    }
}

/// How far the topic patterns of a service reach.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PatternScopeInfo {
    /// The valid credentials with which its service has started.
    pub credentials: Vec<String>,
    /// The parts of the patterns that all of these credentials allow.
    pub allowed: Vec<String>,
    /// The allowed topics that the service does not read, because of a limit or a quota of subscriptions.
    pub topics_without_capacity: u64,
    /// The matching topics that it does not read, because only some of the credentials allow them.
    pub topics_disputed: u64,
}

/// An event type that a service remembers for a topic or a pattern.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EventTypeInfo {
    /// The name of the topic, or a pattern.
    pub topic: String,
    /// The event type, or `*` for a catch-all.
    #[serde(rename = "type")]
    pub kind: String,
    /// The running nodes that have a handler for the type.
    pub handled_by: Vec<String>,
    /// The running nodes that acknowledge the type without a handler, on purpose.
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
    /// All unsettled events of the service, including events that the leader has not read.
    pub lag: u64,
    /// Everything else that the command discards.
    pub also_discards: Vec<SideEffectInfo>,
    /// Only counted; nothing was changed.
    pub dry_run: bool,
}

/// The workers of a service on one node or instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodeWorkersInfo {
    /// The name of the node or the instance, such as `n2` or `i7`.
    pub node: String,
    /// The version of the program of an instance; `None` for a node.
    pub version: Option<String>,
    pub state: WorkersState,
    pub workers: u32,
    /// The number of `workers` that are not stopped or about to restart.
    pub running: u32,
    /// The number of `running` workers that have an event, as the leader counts them.
    pub busy: u32,
    /// The handler that has blocked its thread longest, if the service is `blocked` there or the
    /// handler has exceeded its timeout.
    pub blocked_by: Option<BlockedHandlerInfo>,
    /// The event types for which the service on that node has failed to decode the last five or
    /// more events.
    pub undecodable: Vec<UndecodableInfo>,
    /// For how long a broadcast service has been catching up. Meanwhile, the other services of its process take no
    /// events. Absent if it has caught up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub catching_up_ms: Option<u64>,
}

/// A handler that blocks its thread, so that no timeout can stop it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BlockedHandlerInfo {
    /// Such as `worker 3`.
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
    /// Failed events with another attempt to come.
    pub retrying: u64,
    /// Events that retention, compaction or an erasure had removed before the service reached them.
    pub missing: u64,
    /// During a replay, the offset below which events that were handled before emit nothing. Otherwise absent.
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
    /// Only computed; nothing was changed.
    pub dry_run: bool,
    /// The asked cell, to which `from` and `to` belong. Absent if the cluster is no cell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cell: Option<u16>,
    /// The cells that it has covered. The numbers of events and dead letters are their sums. Absent if it was meant
    /// only for the asked cell.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cells: Vec<u16>,
}

/// Where a service is paused or resumed.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PauseRequest {
    /// Only in the asked cell.
    #[serde(default, deserialize_with = "null_as_default")]
    pub this_cell: bool,
}

/// The new position of a service on a topic.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct SeekRequest {
    pub topic: String,
    pub to: SeekPosition,
    /// Lets a stateful service move backwards: events change its state a second time.
    #[serde(default, deserialize_with = "null_as_default")]
    pub keep_state: bool,
    /// Lets events that were handled before emit again. Otherwise their emitted events are left out.
    #[serde(default, deserialize_with = "null_as_default")]
    pub emit_again: bool,
    /// Only in the asked cell. A seek to an offset never covers other cells.
    #[serde(default, deserialize_with = "null_as_default")]
    pub this_cell: bool,
    /// Only checks, and changes nothing.
    #[serde(default, deserialize_with = "null_as_default")]
    pub dry_run: bool,
}

/// The target of a seek: an offset, `start`, `end`, a time or an age.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(untagged)]
pub enum SeekPosition {
    Offset(u64),
    Word(String),
}

/// New limits of a service. Limits that are missing stay as they are.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ServiceLimits {
    /// The limit of the keyed state: a size such as `10GiB`, or `default` for only the disk quota.
    pub state_bytes: Option<String>,
    /// The quota of dead letters: a size, or `default` for 4 GiB.
    pub dead_letter_bytes: Option<String>,
}

/// The event type that a service forgets.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ForgetRequest {
    /// The name of the topic or the pattern, as the service shows it. Without it, the type is forgotten for all topics.
    pub topic: Option<String>,
    /// The event type, or `*` for a catch-all.
    #[serde(rename = "type")]
    pub kind: String,
    /// Only checks, and changes nothing.
    #[serde(default, deserialize_with = "null_as_default")]
    pub dry_run: bool,
}

/// The new name of a service.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RenameRequest {
    /// A name that no other service has, or has had before a rename.
    pub name: String,
}

/// The terms on which a service is removed.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RemoveServiceQuery {
    /// Allows the removal of a stateful service, with all its state.
    #[serde(default)]
    pub delete_state: bool,
    /// Only checks, and changes nothing.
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
