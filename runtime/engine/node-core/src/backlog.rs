//! Backlog: which events of a group wait at the leader, and why. For operators.

use serde::{Deserialize, Serialize};
use tidings_types::filter::EventFilter;
use tidings_types::id::{NodeId, TopicId};
use tidings_types::offset::{Offset, TopicOffset};

/// The maximum number of keys in [`Backlog::keys`], and of tenants in [`Backlog::tenants`].
pub const BACKLOG_NAMES_MAX: usize = 10;

/// The events of one group that the leader has read and that are not settled.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backlog {
    /// Number of these events.
    pub n_events: u64,
    /// The group's limit of tracked events. The leader reads no further event while `n_events` is at this limit.
    pub n_events_max: u64,
    /// Events that the leader has not read yet. After a change of leader, this number falls to show
    /// the progress of the scan.
    pub n_unread: u64,
    /// Bytes of the events that are in memory.
    pub payload_bytes: u64,
    /// The group's limit of payloads in memory. No further event starts while `payload_bytes` is at this limit.
    pub payload_bytes_max: u64,
    /// The members that take events.
    pub members: Vec<MemberLoad>,
    /// The waiting events by reason, the most events first.
    pub reasons: Vec<WaitingCount>,
    /// The keys with the most waiting events, the most events first.
    pub keys: Vec<WaitingKey>,
    /// The tenants with the most events that wait for the tenant's limit, the most events first.
    pub tenants: Vec<WaitingTenant>,
    /// The circuit breakers that are open.
    pub breakers: Vec<OpenBreaker>,
    /// The members that fail while other members succeed, or that are removed again and again.
    pub unhealthy_members: Vec<UnhealthyMember>,
    /// The events whose handlers run.
    pub n_running: u64,
    /// About the oldest event that waits for something other than an event of its key.
    pub oldest_queued: Option<TopicOffset>,
}

/// Why the next event of a key does not start.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum WaitReason {
    /// An earlier event of the key is running, or its outcome is not committed yet.
    EarlierEvent,
    /// All workers that can handle the event are busy, or delivery to the group is paused.
    FreeWorker,
    /// The handler takes batches, and neither the size nor the wait of the next batch is reached.
    FullBatch,
    /// The group has reached the limit that its author set.
    ServiceLimit,
    /// The tenant of the key has reached the limit that the author set.
    TenantLimit,
    /// The event has failed, and its back-off has not ended.
    Retry,
    /// The event has used up its attempts, and its key is paused until an operator retries it.
    Operator,
    /// The retry is due, but the circuit breaker of this event type is open.
    CircuitBreaker { event_type: String },
    /// A version of the service has declared this event type, and no running member accepts it.
    NoHandler(EventFilter),
    /// The event becomes a dead letter, and the quota of dead letters is used up.
    DeadLetterQuota,
    /// The event makes the state of its key larger, and the group has reached its limit or its disk quota.
    StateLimit,
    /// The event is a possible poison event: a process crashed while it handled the event. It waits
    /// for its turn among such events, or for a node to restart.
    PoisonEvent,
    /// The event is read from the log again, or waits for free memory to be read.
    Read,
}

/// The keys that wait for one reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitingCount {
    pub reason: WaitReason,
    pub n_keys: u64,
    /// The waiting events of these keys.
    pub n_events: u64,
}

/// A key with waiting events.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitingKey {
    /// The start of the key, or the id of an event without a key.
    pub key: String,
    pub n_events: u64,
    pub reason: WaitReason,
    /// The topic of the key's oldest event.
    pub topic: TopicId,
    /// The offset of the key's oldest event.
    pub offset: Offset,
}

/// A tenant whose events wait for its limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitingTenant {
    /// The start of the key prefix.
    pub tenant: String,
    pub n_keys: u64,
    pub n_events: u64,
    /// Keys of the tenant that are at a worker.
    pub n_running: u32,
}

/// The workers of one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberLoad {
    pub node: NodeId,
    pub n_workers: u32,
    pub n_busy: u32,
}

/// A member that needs the attention of an operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnhealthyMember {
    pub node: NodeId,
    /// The event types of which it gets only probes; ten at most.
    pub ejections: Vec<OpenBreaker>,
    /// How often it was removed for its silence, with less than ten minutes between two removals. 0 before the
    /// third removal.
    pub n_removals: u32,
}

/// An open circuit breaker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenBreaker {
    pub event_type: String,
    /// Text of the latest failure.
    pub last_error: String,
    /// Wall time at which it opened, in milliseconds since 1970.
    pub since_ms: u64,
}
