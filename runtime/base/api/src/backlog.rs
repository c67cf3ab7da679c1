//! Which keys and tenants of a service wait, and why.

use serde::{Deserialize, Serialize};
use tidings_types::filter::EventFilter;

use crate::open_enum::open_enum;
use crate::text::printable;

/// The events of a service that the leader has read and that are not settled.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct BacklogInfo {
    /// The number for autoscalers: the service's lag, read or not, without the events that more workers cannot
    /// start. It is 0 while the service is paused, and at least 1 while some event needs a worker later.
    pub runnable: u64,
    /// Number of these events.
    pub events: u64,
    /// The reading limit: the leader reads no further event while this many are unsettled.
    pub events_max: u64,
    /// Whether the leader has stopped reading because of the reading limit.
    pub is_full: bool,
    /// Events that the leader has not read yet. It falls while a new leader scans the log.
    pub unread: u64,
    /// Bytes of the events that are in the leader's memory.
    pub payload_bytes: u64,
    /// No further event starts while `payload_bytes` is at this limit.
    pub payload_bytes_max: u64,
    /// Workers that take events, on all nodes.
    pub workers: u32,
    /// The number of `workers` that have an event.
    pub busy_workers: u32,
    /// The waiting events by reason, the most events first.
    pub reasons: Vec<WaitingCountInfo>,
    /// The ten keys with the most waiting events, the most events first.
    pub keys: Vec<WaitingKeyInfo>,
    /// The ten tenants with the most events that wait for the tenant's limit, the most events first.
    pub tenants: Vec<WaitingTenantInfo>,
    /// The circuit breakers that are open.
    pub circuit_breakers: Vec<CircuitBreakerInfo>,
    /// The members that fail while other members succeed, or that are removed again and again.
    pub unhealthy_members: Vec<UnhealthyMemberInfo>,
    /// The events whose handlers run. They are part of the lag, and do not wait.
    pub running: u64,
}

open_enum! {
    /// Why the next event of a key does not start.
    pub enum WaitReason {
        /// An earlier event of the key is running, or its outcome is not committed yet.
        EarlierEvent = "earlier_event",
        /// An operator has paused the service. Only for single events.
        Paused = "paused",
        /// No instance of the service takes events. Only for single events.
        NoInstance = "no_instance",
        /// The service emits faster than its credential may publish. Only for single events.
        PublishRate = "publish_rate",
        /// The leader has not read the event, because of the reading limit. Only for single events.
        ReadingLimit = "reading_limit",
        /// An outcome or a change of the key is not committed yet. Only for single events.
        Commit = "commit",
        /// A handler of the key is still running in an instance that is reconnecting. Only for single events.
        Claim = "claim",
        /// All workers that can handle the event are busy. A backlog also has this reason while its service is paused.
        FreeWorker = "free_worker",
        /// The handler takes batches, and neither the size nor the wait of the next batch is reached.
        FullBatch = "full_batch",
        /// The service has reached the limit that its author set.
        ServiceLimit = "service_limit",
        /// The tenant of the key has reached the limit that the author set.
        TenantLimit = "tenant_limit",
        /// The event has failed, and its back-off has not ended.
        Retry = "retry",
        /// The event has used up its attempts, and its key is paused until an operator retries it.
        Operator = "operator",
        /// The retry is due, but the circuit breaker of the event type is open.
        CircuitBreaker = "circuit_breaker",
        /// A version of the service has declared the event type, and no running member accepts it.
        NoHandler = "no_handler",
        /// The event becomes a dead letter, and the quota of dead letters is used up.
        DeadLetterQuota = "dead_letter_quota",
        /// The event makes the state of its key larger, and the service has reached its limit or its disk quota.
        StateLimit = "state_limit",
        /// The event is a possible poison event: a process crashed while it handled the event. It waits
        /// for its turn among such events.
        PoisonEvent = "poison_event",
        /// The event is read from the log again, or waits for free memory to be read.
        Read = "read",
    }
}

/// The reason why events wait.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct WaitInfo {
    pub reason: WaitReason,
    /// The event type, if the reason is `circuit_breaker` or `no_handler`.
    #[serde(rename = "type", default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    /// For `no_handler`, the topic or the pattern of that handler. The type of a catch-all is `*`. For the
    /// `earlier_event` of a single event, the topic of the first event of its key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub topic: Option<String>,
    /// The partition of that earlier event, unless it is 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partition: Option<u32>,
    /// The offset of that earlier event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offset: Option<u64>,
    /// The reason for people: the words that follow "waits for".
    pub text: String,
}

/// The keys that wait for one reason.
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
    /// The start of the key, or the id of an event without a key. It can contain any character.
    pub key: String,
    pub events: u64,
    /// The reason why the oldest event of the key waits.
    pub waits_for: WaitInfo,
    /// The topic of that event.
    pub topic: String,
    /// The event's offset; `None` if another broker stores the topic.
    pub offset: Option<u64>,
}

/// A tenant whose events wait for its limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct WaitingTenantInfo {
    /// The start of the key prefix; empty for events without a key. It can contain any character.
    pub tenant: String,
    pub keys: u64,
    pub events: u64,
    /// Keys of the tenant that are at a worker.
    pub running: u32,
}

/// An open circuit breaker. It holds back the retries of one event type.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CircuitBreakerInfo {
    #[serde(rename = "type")]
    pub kind: String,
    /// Text of the latest failure.
    pub last_error: String,
    /// When it opened, RFC 3339.
    pub since: String,
}

/// A node or an instance that does not serve its service well.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UnhealthyMemberInfo {
    /// The name of the node or the instance, such as `i2`.
    pub node: String,
    /// The event types that fail there and succeed elsewhere, ten at most. It gets only probes of them.
    pub failing: Vec<CircuitBreakerInfo>,
    /// How often it was removed for its silence, with less than ten minutes between two removals. It is 0 before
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
