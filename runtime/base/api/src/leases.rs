//! Leases, with which consumers in any language get events and report their outcomes.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tidings_types::name::TopicName;

use crate::activations::{ActivationInfo, TurnRequest};
use crate::asks::{AnswerPage, AskRequest, ReplyFailure, ReplyLaterRequest, TicketReplyRequest};
use crate::dead_letters::DeadLetterReason;
use crate::entries::MapChangeRequest;
use crate::events::EventInfo;
use crate::fields::{is_false, null_as_default};
use crate::history::AppendRequest;
use crate::plan::PlanRequest;
use crate::work::ReportedRunning;

/// A client's request for events.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct LeaseRequest {
    /// Topics, or patterns such as `orders.*`. They are required unless the plan has `handlers`.
    #[serde(default, deserialize_with = "null_as_default")]
    pub topics: BTreeSet<String>,
    /// The event types to receive. The default is all types. A type can arrive on any of the topics, so dispatch events
    /// on both `topic` and `type`.
    #[serde(default, deserialize_with = "null_as_default")]
    pub types: BTreeSet<String>,
    pub client: Option<ClientRequest>,
    pub plan: Option<PlanRequest>,
    /// The part of the service that keeps crashing, if any. Operators see it until a request omits it.
    pub crash: Option<CrashRequest>,
    /// The maximum number of events in the lease. The default is 1. With 0, the request only keeps the client
    /// connected.
    #[cfg_attr(feature = "openapi", schema(maximum = 256))]
    pub max_events: Option<u64>,
    /// How long the request waits for an event. The default is 20000.
    #[cfg_attr(feature = "openapi", schema(maximum = 30000))]
    pub wait_ms: Option<u64>,
    /// How long the lease lasts without a report. The default is 30000.
    #[cfg_attr(feature = "openapi", schema(minimum = 1000, maximum = 3600000))]
    pub lease_ms: Option<u64>,
    /// All tokens that the client holds for this service: unstarted, running, or with an unconfirmed outcome. The node
    /// reclaims their events, and releases the client's other events. Requires `plan.workers` and `sequence`.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "Vec::is_empty")]
    pub holding: Vec<String>,
    /// A number that increases with each of the client's requests for this service. A request supersedes those with
    /// lower numbers, and its `holding` applies even if empty. Requires `plan.workers`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sequence: Option<u64>,
}

/// The requesting process. Operators see it as an instance.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ClientRequest {
    /// The client ID, chosen at random for each process: 1 to 64 letters, digits, `_` and `-`.
    pub id: String,
    #[serde(default, deserialize_with = "null_as_default")]
    pub program: String,
    #[serde(default, deserialize_with = "null_as_default")]
    pub version: String,
    /// The name of its machine or pod.
    #[serde(default, deserialize_with = "null_as_default")]
    pub host: String,
    #[serde(default, deserialize_with = "null_as_default")]
    pub pid: u32,
    /// All services in the process. The instance is ready once it has requested events for all of them.
    #[serde(default, deserialize_with = "null_as_default")]
    pub services: BTreeSet<String>,
    /// How long the process waits for its handlers at shutdown. `tidings restart` allows it that much time.
    pub drain_timeout_ms: Option<u64>,
}

/// A part of a service that keeps crashing, such as its database connection or a background task.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CrashRequest {
    pub reason: String,
    /// Whether the service is unable to handle any events. The request then returns immediately, and the instance is
    /// not ready.
    #[serde(default, deserialize_with = "null_as_default")]
    pub is_down: bool,
}

/// A stage in a client's graceful shutdown.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct StopClientRequest {
    pub state: ClientState,
}

/// The state of a client that is shutting down. A `draining` client receives no more events. Once it has `stopped`, its
/// open events are released without using an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum ClientState {
    Draining,
    Stopped,
}

/// The events leased to a client. Two events share a key only if they are in the same run. A response without events
/// holds no lease.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(bound = ""))]
pub struct LeaseInfo<E = Box<RawValue>> {
    /// The client's instance ID, such as `i7`.
    pub instance: String,
    /// The service that the events belong to. For a broadcast service, the name includes the client's suffix.
    pub service: String,
    /// The cluster's wall time, in milliseconds since 1970.
    pub now_ms: u64,
    /// Whether a broadcast service is still catching up on events from before it started, or from while its client was
    /// away. Until it has caught up, the client should not request events for its other services.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_catching_up: bool,
    /// How long the lease lasts without a report. Absent if there are no events.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_in_ms: Option<u64>,
    // A node writes `LeasedEventInfo`. A client keeps the text, because serde cannot read a flattened `RawValue`.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<LeasedEventInfo>))]
    pub events: Vec<E>,
    /// The stale tokens in `holding`. Interrupt their handlers. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fenced: Vec<String>,
}

/// A leased event.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LeasedEventInfo<'a> {
    /// Identifies this attempt in reports and steps, at any node. It is opaque and URL-safe.
    pub token: String,
    pub topic: &'a str,
    /// The attempt number, starting at 1.
    pub attempt: u32,
    /// A fencing token for external systems. It increases whenever the event may have moved to another process.
    pub fence: u64,
    /// The run that the event belongs to. Only with `plan.workers`. A run's events are adjacent, and must be handled
    /// sequentially.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub run: Option<u32>,
    /// The key's state. In a stateful service, it comes with each key's first event. Later events use the state from
    /// the last ack.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state: Option<LeasedStateInfo>,
    /// Why the event is being dead-lettered, if it is. An ack can emit events along with the dead letter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub given_up: Option<GivenUpInfo>,
    /// The service's original name, if it has been renamed. Workflows derive idempotency keys from it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub original_service: Option<String>,
    /// For a workflow's start event: who may read the run's result. Store it as the run's `caller`. It is empty for
    /// operators, whose requests may join any run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub caller: Option<String>,
    /// Whether the publisher asked this service for a reply. Absent if false, in which case any reply is dropped.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub wants_reply: bool,
    /// With `wants_reply`: the reply token that a later handler uses to answer, if the ack sets `reply_later`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ticket: Option<String>,
    /// With `wants_reply`: when the request was sent, in milliseconds since 1970. The ticket's deadline is relative to
    /// this time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub asked_ms: Option<u64>,
    /// For a stateful service: when the event was stored, in milliseconds since 1970. If it is absent, the client asks
    /// `GET /v1/services/{service}/stored-time`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stored_ms: Option<u64>,
    /// The first page of the answers that the event delivers. If an answers event lacks it, the client fetches that
    /// page itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub answers: Option<AnswerPage>,
    /// Present if the event wakes a workflow run, or begins one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub activation: Option<ActivationInfo>,
    /// Whether earlier attempts recorded steps. Absent if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_steps: bool,
    /// Whether an ordinary failure would use the last attempt, so that the event is dead-lettered or pauses its key.
    /// Absent if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_last_attempt: bool,
    /// For a stateful service: present if a bridge has taken the key from a message, and nothing has confirmed it. If
    /// the event's type has a key field, run the handler only if both are equal. Otherwise run it only for `producer`
    /// (a Kafka key or `partitionkey`), and not for `address` (a subject or routing key). If it must not run, report
    /// `undecodable`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unchecked_key: Option<&'a str>,
    #[serde(flatten)]
    pub event: EventInfo,
}

/// The state of a leased event's key.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LeasedStateInfo {
    /// At most the plan's `state_version`.
    pub version: u32,
    /// Absent if the key has no state.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub value: Option<Box<RawValue>>,
    /// The `run` entry in the `tidings.run` map at this revision: the key's open workflow run. If the node omits it,
    /// the client reads the entry.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub open_run: Option<Box<RawValue>>,
    /// The revision of the key's entries, which its handlers pass when reading them. Absent if the key has no entries.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision: Option<String>,
    /// The number of entries in each non-empty map. Absent if the key has no entries.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub maps: BTreeMap<String, u64>,
    /// The key's pending `tidings.cancel:TOKEN` and `tidings.terminate:TOKEN` timers. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cancellations: Vec<String>,
}

/// Why an event becomes a dead letter.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct GivenUpInfo {
    pub reason: DeadLetterReason,
    pub error: String,
}

/// Outcomes and heartbeats. A report extends the lease of each token that it names, and of the events granted with it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = Report))]
#[serde(deny_unknown_fields)]
pub struct ReportRequest {
    /// The finished attempts. Only a token's first outcome counts, so a report is safe to retry.
    #[serde(default, deserialize_with = "null_as_default")]
    pub outcomes: Vec<ReportedOutcome>,
    /// The unfinished attempts. A report with only these is a heartbeat.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "Vec::is_empty")]
    pub running: Vec<ReportedRunning>,
}

/// The outcome of one event.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = Outcome))]
#[serde(deny_unknown_fields)]
pub struct ReportedOutcome {
    /// The leased event's `token`.
    pub token: String,
    pub outcome: OutcomeKind,
    /// The reason that operators see.
    pub error: Option<String>,
    /// The failure's stack trace. It is kept only if the event becomes a dead letter. Above 16 KiB, the middle is cut
    /// out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trace: Option<String>,
    /// Only with `retry`: the delay before the next attempt. Such a retry does not use an attempt.
    #[cfg_attr(feature = "openapi", schema(maximum = 86400000))]
    pub delay_ms: Option<u64>,
    /// Only with `ack`: the events that the handler emits. They are stored in one transaction with the ack.
    #[serde(default, deserialize_with = "null_as_default")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<EmittedEvent>))]
    pub emit: Vec<Box<RawValue>>,
    /// Only with `ack`: the reply for a caller that is waiting with `reply_from`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub reply: Option<Box<RawValue>>,
    /// Instead of `reply`: replies with the JSON value `null`.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "is_false")]
    pub reply_is_null: bool,
    /// Instead of `reply`: tells the caller that its work failed or was cancelled. The event is still acked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reply_failure: Option<ReplyFailure>,
    /// Only with `ack`, and not with `reply`: keeps the request open for a reply to its ticket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reply_later: Option<ReplyLaterRequest>,
    /// Only with `ack`: replies to open requests. The first reply to a ticket wins.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "Vec::is_empty")]
    pub ticket_replies: Vec<TicketReplyRequest>,
    /// Only with `ack`: the asks of a stateful handler.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "Vec::is_empty")]
    pub asks: Vec<AskRequest>,
    /// Only with `ack`, in a stateful service: events that the key buffered earlier and now dead-letters.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "Vec::is_empty")]
    pub dead_letters: Vec<NewDeadLetter>,
    /// Only with `ack` or `checkpoint`: changes to the key's entries, by map name.
    #[serde(
        default,
        deserialize_with = "null_as_default",
        skip_serializing_if = "BTreeMap::is_empty"
    )]
    pub maps: BTreeMap<String, MapChangeRequest>,
    /// Only with `ack`: changes for the key's history. With `delete_state`, they begin a new history.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<Box<AppendRequest>>,
    /// Only with `ack`: delivers the event to this service again under this key, with the type `tidings.keyed.TYPE`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_to_key: Option<String>,
    /// Only with `ack`: the key's new state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub state: Option<Box<RawValue>>,
    /// Instead of `state`: stores the JSON value `null` as the state.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "is_false")]
    pub state_is_null: bool,
    /// Only with `ack`: deletes the key's state, and its earlier timers and entries.
    #[serde(default, deserialize_with = "null_as_default")]
    pub delete_state: bool,
    /// Only with `ack`: sets timers by name, in milliseconds from now.
    #[serde(default, deserialize_with = "null_as_default")]
    pub timers: BTreeMap<String, u64>,
    /// Only with `ack`: sets timers by name, in milliseconds since 1970. A time in the past is due at once.
    #[serde(
        default,
        deserialize_with = "null_as_default",
        skip_serializing_if = "BTreeMap::is_empty"
    )]
    pub timers_at: BTreeMap<String, u64>,
    /// Only with `ack`: cancels these timers. None of them may be in `timers` or `timers_at`.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "Vec::is_empty")]
    pub cancel_timers: Vec<String>,
    /// Only with `ack`: deletes the key's state, timers and entries after this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expire_in_ms: Option<u64>,
    /// Only with `ack`, and not with `expire_in_ms`: cancels the key's expiry.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "is_false")]
    pub cancel_expiry: bool,
    /// Only with `ack`, and required if the event has an `activation`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub turn: Option<Box<TurnRequest>>,
    /// How long the handler ran. Fast handlers get longer runs.
    pub duration_us: Option<u64>,
    /// The recorded steps that a successful handler did not reach. Operators see a warning.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "Vec::is_empty")]
    pub unreached_steps: Vec<String>,
    /// Whether a successful handler never opened its recorded steps. Operators see a warning.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "is_false")]
    pub steps_unopened: bool,
}

impl ReportedOutcome {
    /// An outcome without further fields.
    pub const fn new(token: String, outcome: OutcomeKind) -> Self {
        Self {
            token,
            outcome,
            error: None,
            trace: None,
            delay_ms: None,
            emit: Vec::new(),
            reply: None,
            reply_is_null: false,
            reply_failure: None,
            reply_later: None,
            ticket_replies: Vec::new(),
            asks: Vec::new(),
            dead_letters: Vec::new(),
            maps: BTreeMap::new(),
            history: None,
            copy_to_key: None,
            state: None,
            state_is_null: false,
            delete_state: false,
            timers: BTreeMap::new(),
            timers_at: BTreeMap::new(),
            cancel_timers: Vec::new(),
            expire_in_ms: None,
            cancel_expiry: false,
            turn: None,
            duration_us: None,
            unreached_steps: Vec::new(),
            steps_unopened: false,
        }
    }

    /// Whether it changes the state, the timers or the entries of its key.
    pub fn changes_state(&self) -> bool {
        self.changes_row() || !self.maps.is_empty()
    }

    fn changes_row(&self) -> bool {
        self.state.is_some()
            || self.history.is_some()
            || self.state_is_null
            || self.delete_state
            || !self.timers.is_empty()
            || !self.timers_at.is_empty()
            || !self.cancel_timers.is_empty()
            || self.expire_in_ms.is_some()
            || self.cancel_expiry
    }

    /// Whether it has a field that only an ack can have.
    pub fn has_effects(&self) -> bool {
        self.changes_row()
            || (!self.maps.is_empty() && self.outcome != OutcomeKind::Checkpoint)
            || !self.emit.is_empty()
            || self.reply.is_some()
            || self.reply_is_null
            || self.reply_failure.is_some()
            || self.reply_later.is_some()
            || !self.ticket_replies.is_empty()
            || !self.asks.is_empty()
            || !self.dead_letters.is_empty()
            || self.turn.is_some()
            || self.copy_to_key.is_some()
    }
}

/// The outcome of an attempt.
#[derive(Clone, Debug, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum OutcomeKind {
    Ack,
    Retry,
    DeadLetter,
    Skip,
    /// A failed attempt whose handler took too long.
    Timeout,
    /// The handler cannot decode the data. The event immediately pauses its key or is dead-lettered, as
    /// `on_max_attempts` says. A tombstone is skipped.
    Undecodable,
    /// The handler's state, emitted event or reply cannot be stored. The event immediately pauses its key or is
    /// dead-lettered, as `on_max_attempts` says.
    Unstorable,
    /// The key waits for a version that can read its state.
    UnreadableState,
    /// A workflow's function does not fit its run, which is paused until some instance's code does.
    Diverged,
    /// A system that the handler depends on is down. The event waits indefinitely, without using an attempt.
    Unavailable,
    /// A step with its own retry policy waits for `delay_ms`. This does not use an attempt, and no wait limit applies.
    StepRetry,
    /// The handler did not handle a step's final failure. A stateful key pauses by default, and any other event becomes
    /// a dead letter.
    StepFailed,
    /// The node had no capacity for a step. The event waits indefinitely, without using an attempt.
    NoCapacity,
    /// Stores `maps`, and redelivers the event without using an attempt. Use it for more entries than fit into one ack.
    Checkpoint,
    /// The event was not started, and does not use an attempt.
    Release,
    /// The handler is still running after its timeout. The event stays open until another outcome is reported, so that
    /// its retry cannot run concurrently. Meanwhile the client receives an extra run. Requires `plan.workers`.
    Overdue,
}

/// A new event that also names its topic. Its `id` defaults to a UUID derived from the handled event. If you set your
/// own, each service's events with that ID are deduplicated for ten minutes.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EmittedEvent {
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub topic: TopicName,
}

/// An event that an ack dead-letters, under the acked event's key. It is listed in the topic `tidings.timers.SERVICE`,
/// and a redrive delivers it from there to the handler for its type.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct NewDeadLetter {
    pub id: String,
    #[serde(rename = "type")]
    pub kind: String,
    /// The payload. The default is `null`.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub data: Option<Box<RawValue>>,
    #[serde(default, deserialize_with = "null_as_default")]
    pub headers: BTreeMap<String, String>,
    /// The reason that operators see, truncated to 512 bytes.
    pub error: String,
}

/// The response to a report.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ReportResultInfo {
    /// The cluster's wall time, in milliseconds since 1970.
    pub now_ms: u64,
    /// Warnings about emitted types that no service handles, and about dropped ticket replies. Absent if there are
    /// none.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub warnings: BTreeSet<String>,
    /// With `plan.workers`: the acks that were turned into failed attempts. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub refused: Vec<RefusedAckInfo>,
    /// The tokens of cancelled events. Interrupt their handlers, and report `release` once they have stopped. Absent if
    /// there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cancelled: Vec<String>,
    /// The report's stale tokens. Their outcomes were ignored; interrupt their handlers. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fenced: Vec<String>,
}

/// An ack that the node could not store.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RefusedAckInfo {
    pub token: String,
    pub detail: String,
}
