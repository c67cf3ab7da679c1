//! Which keys and tenants of a service wait, and why.

use serde::{Deserialize, Serialize};
use tidings_types::filter::EventFilter;

use crate::open_enum::open_enum;
use crate::text::printable;

/// A service's unsettled events that the leader has read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct BacklogInfo {
    /// The number to autoscale on: the service's lag, read or not, minus the events that more workers could not start.
    /// It is 0 while the service is paused, and at least 1 while any event will need a worker later.
    pub runnable: u64,
    /// Number of these events.
    pub events: u64,
    /// The reading limit: the leader stops reading while this many events are unsettled.
    pub events_max: u64,
    /// Whether the leader has stopped reading because of the reading limit.
    pub is_full: bool,
    /// Events that the leader has not read yet. It falls while a new leader scans the log.
    pub unread: u64,
    /// Bytes of the events that are in the leader's memory.
    pub payload_bytes: u64,
    /// No new event starts while `payload_bytes` is at this limit.
    pub payload_bytes_max: u64,
    /// Workers that accept events, on all nodes.
    pub workers: u32,
    /// How many `workers` are handling an event.
    pub busy_workers: u32,
    /// Waiting events by reason, largest count first.
    pub reasons: Vec<WaitingCountInfo>,
    /// The ten keys with the most waiting events, largest count first.
    pub keys: Vec<WaitingKeyInfo>,
    /// The ten tenants with the most events held back by their tenant limit, largest count first.
    pub tenants: Vec<WaitingTenantInfo>,
    /// The circuit breakers that are open.
    pub circuit_breakers: Vec<CircuitBreakerInfo>,
    /// The nodes and instances that fail while others succeed, or that are removed repeatedly.
    pub unhealthy_members: Vec<UnhealthyMemberInfo>,
    /// The events being handled. They count as lag, but not as waiting.
    pub running: u64,
}

open_enum! {
    /// Why a key's next event cannot start.
    pub enum WaitReason {
        /// An earlier event with the same key is running, or its outcome is not committed yet.
        EarlierEvent = "earlier_event",
        /// An operator paused the service. Only for single events.
        Paused = "paused",
        /// No instance of the service is accepting events. Only for single events.
        NoInstance = "no_instance",
        /// The service is emitting faster than its credential's publish rate allows. Only for single events.
        PublishRate = "publish_rate",
        /// The leader has not read the event, because of the reading limit. Only for single events.
        ReadingLimit = "reading_limit",
        /// An outcome or change for the key is not committed yet. Only for single events.
        Commit = "commit",
        /// A handler for the key is still running in an instance that is reconnecting. Only for single events.
        Claim = "claim",
        /// All workers that can handle the event are busy. A backlog also reports this reason while its service is
        /// paused.
        FreeWorker = "free_worker",
        /// The handler takes batches, and the next batch has reached neither its size nor its wait time.
        FullBatch = "full_batch",
        /// The service has reached the limit that its author set.
        ServiceLimit = "service_limit",
        /// The key's tenant has reached the limit that the service's author set.
        TenantLimit = "tenant_limit",
        /// The event failed and is still backing off.
        Retry = "retry",
        /// The event exhausted its attempts, and its key is paused until an operator retries it.
        Operator = "operator",
        /// The retry is due, but the event type's circuit breaker is open.
        CircuitBreaker = "circuit_breaker",
        /// Some version of the service declared the event type, but no running node or instance accepts it.
        NoHandler = "no_handler",
        /// The event is to be dead-lettered, but the dead-letter quota is full.
        DeadLetterQuota = "dead_letter_quota",
        /// The event would grow its key's state, and the service has reached its state limit or disk quota.
        StateLimit = "state_limit",
        /// The event may be a poison event: a process crashed while handling it. It is waiting for its turn among such
        /// events.
        PoisonEvent = "poison_event",
        /// The event is being reread from the log, or is waiting for memory to be read into.
        Read = "read",
    }
}

/// Why events are waiting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct WaitInfo {
    pub reason: WaitReason,
    /// The event type, if the reason is `circuit_breaker` or `no_handler`.
    #[serde(rename = "type", default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    /// For `no_handler`, that handler's topic or pattern. A catch-all has the type `*`. For a single event's
    /// `earlier_event`, the topic of the first event with its key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub topic: Option<String>,
    /// The partition of that earlier event, unless it is 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partition: Option<u32>,
    /// The offset of that earlier event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offset: Option<u64>,
    /// The human-readable reason, phrased to follow "waits for".
    pub text: String,
}

/// The keys that are waiting for the same reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct WaitingCountInfo {
    pub waits_for: WaitInfo,
    pub keys: u64,
    /// All waiting events of these keys.
    pub events: u64,
}

/// A key with waiting events.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct WaitingKeyInfo {
    /// The start of the key, or the event ID if the event has no key. It can contain any character.
    pub key: String,
    pub events: u64,
    /// Why the key's oldest event is waiting.
    pub waits_for: WaitInfo,
    /// The topic of that event.
    pub topic: String,
    /// The event's offset; `None` if another broker stores the topic.
    pub offset: Option<u64>,
}

/// A tenant whose events are held back by its limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct WaitingTenantInfo {
    /// The start of the key prefix; empty for events without a key. It can contain any character.
    pub tenant: String,
    pub keys: u64,
    pub events: u64,
    /// The tenant's keys that are assigned to a worker.
    pub running: u32,
}

/// An open circuit breaker. It holds back the retries of one event type.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CircuitBreakerInfo {
    #[serde(rename = "type")]
    pub kind: String,
    /// The latest error message.
    pub last_error: String,
    /// When it opened, RFC 3339.
    pub since: String,
}

/// A node or instance that is unhealthy for this service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UnhealthyMemberInfo {
    /// The name of the node or the instance, such as `i2`.
    pub node: String,
    /// Up to ten event types that fail there but succeed elsewhere. It receives only probe events of these types.
    pub failing: Vec<CircuitBreakerInfo>,
    /// How many times it was removed for being unresponsive, with less than ten minutes between removals. It is 0 until
    /// the third removal.
    pub removals: u32,
}

impl WaitInfo {
    /// A reason with its words. `kind` is the event type of the reasons that have one.
    pub fn new(reason: WaitReason, kind: Option<&str>) -> Self {
        let shown = printable(kind.unwrap_or("its type"));
        let text = match reason {
            WaitReason::EarlierEvent => "an earlier event of the same key",
            WaitReason::Paused => "an operator to resume the service",
            WaitReason::NoInstance => "an instance of the service that takes events",
            WaitReason::PublishRate => "the publish rate of the service's credential",
            WaitReason::ReadingLimit => {
                "earlier events of the service, which is at its reading limit"
            }
            WaitReason::Commit => "a commit of the log",
            WaitReason::Claim => {
                "the instance that has kept its handler running while a node restarts"
            }
            WaitReason::FreeWorker => "a free worker",
            WaitReason::FullBatch => "more events for their batch",
            WaitReason::ServiceLimit => "the limit of the service",
            WaitReason::TenantLimit => "the limit of the tenant",
            WaitReason::Retry => "the end of a retry delay",
            WaitReason::Operator => "an operator to retry a failed event",
            WaitReason::CircuitBreaker => &format!("the circuit breaker of {shown}"),
            WaitReason::NoHandler => &format!("an instance that handles {shown}"),
            WaitReason::DeadLetterQuota => "capacity for a dead letter",
            WaitReason::StateLimit => "capacity for a larger state",
            WaitReason::PoisonEvent => {
                "a turn to run alone with all nodes up, after a process crashed"
            }
            WaitReason::Read => "a read from the log",
            WaitReason::Other(_) => "something that only a newer version knows",
        };
        let kind = kind.map(str::to_owned);
        Self { reason, kind, topic: None, partition: None, offset: None, text: text.to_owned() }
    }

    /// The reason that no running process has the handler with this filter.
    pub fn no_handler(filter: &EventFilter) -> Self {
        let kind = Some(filter.kind().to_owned());
        let topic = Some(filter.topic.to_string());
        Self { kind, topic, ..Self::new(WaitReason::NoHandler, Some(&filter.to_string())) }
    }
}

impl BacklogInfo {
    /// The counts of one reason. Some reasons have one count for each event type.
    pub fn waiting_for(&self, reason: WaitReason) -> impl Iterator<Item = &WaitingCountInfo> {
        self.reasons.iter().filter(move |count| count.waits_for.reason == reason)
    }
}
