//! Leases, with which consumers in any language get events and report their outcomes.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tidings_types::name::TopicName;

use crate::asks::{AnswerPage, AskRequest, ReplyFailure, ReplyLaterRequest, TicketReplyRequest};
use crate::dead_letters::DeadLetterReason;
use crate::entries::MapChangeRequest;
use crate::events::EventInfo;
use crate::fields::{is_false, null_as_default};
use crate::plan::PlanRequest;
use crate::work::ReportedRunning;

/// The events that a consumer asks for.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct LeaseRequest {
    /// Topics, or patterns such as `orders.*`. They are required unless the plan has `handlers`.
    #[serde(default, deserialize_with = "null_as_default")]
    pub topics: BTreeSet<String>,
    /// The event types that the client gets. Without types it gets all events. A type can arrive in any of the
    /// topics, so choose the handler of an event by its `topic` and its `type` together.
    #[serde(default, deserialize_with = "null_as_default")]
    pub types: BTreeSet<String>,
    pub client: Option<ClientRequest>,
    pub plan: Option<PlanRequest>,
    /// The part of the service that keeps crashing, if there is one. Operators see it until a request comes without it.
    pub crash: Option<CrashRequest>,
    /// The most events in the lease. The default is 1. With 0, the request only keeps the client connected.
    #[cfg_attr(feature = "openapi", schema(maximum = 256))]
    pub max_events: Option<u64>,
    /// How long the request waits for an event. The default is 20000.
    #[cfg_attr(feature = "openapi", schema(maximum = 30000))]
    pub wait_ms: Option<u64>,
    /// How long the lease lasts without a report. The default is 30000.
    #[cfg_attr(feature = "openapi", schema(minimum = 1000, maximum = 3600000))]
    pub lease_ms: Option<u64>,
    /// All of this service's tokens that the client holds: unstarted, running, or with an unconfirmed outcome. The node
    /// reclaims their events, and releases the client's other events. It needs `plan.workers` and `sequence`.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "Vec::is_empty")]
    pub holding: Vec<String>,
    /// A number that grows with each of the client's requests for this service. A request replaces those with lower
    /// numbers, and its `holding` counts even if it is empty. It needs `plan.workers`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sequence: Option<u64>,
}

/// The process that asks. Operators see it as an instance.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ClientRequest {
    /// The id of the client, which is random for each process: 1 to 64 letters, digits, `_` and `-`.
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
    /// All services in the process. The instance is ready once it has asked for events of all of them.
    #[serde(default, deserialize_with = "null_as_default")]
    pub services: BTreeSet<String>,
    /// How long the process waits for its handlers when it stops. `tidings restart` gives it that time.
    pub drain_timeout_ms: Option<u64>,
}

/// A part of a service that keeps crashing, such as its connection to a database or a background task.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CrashRequest {
    pub reason: String,
    /// Whether the service can handle no events. The request then returns at once, and the instance is not ready.
    #[serde(default, deserialize_with = "null_as_default")]
    pub is_down: bool,
}

/// A step of a client's graceful stop.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct StopClientRequest {
    pub state: ClientState,
}

/// The state of a client that is stopping. A client that is `draining` gets no more events. When it has `stopped`, its
/// open events return at no cost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum ClientState {
    Draining,
    Stopped,
}

/// The events that a consumer has been granted. Only the events of one run can have the same key. Without events there
/// is no lease.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(bound = ""))]
pub struct LeaseInfo<E = Box<RawValue>> {
    /// The instance of the client, such as `i7`.
    pub instance: String,
    /// The service whose events these are. For a broadcast service, the name includes the client's suffix.
    pub service: String,
    /// The wall time of the cluster, in milliseconds since 1970.
    pub now_ms: u64,
    /// Whether a broadcast service still has events from before its start, or from a time in which its client was
    /// away. Meanwhile the client should not ask for the events of its other services.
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

/// An event of a lease.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LeasedEventInfo<'a> {
    /// Identifies this attempt in reports and steps, at any node. It is opaque and URL-safe.
    pub token: String,
    pub topic: &'a str,
    /// The number of the attempt, counted from 1.
    pub attempt: u32,
    /// A fencing number for external systems, which grows whenever the event may have moved to another process.
    pub fence: u64,
    /// The run to which the event belongs, only with `plan.workers`. The events of a run are adjacent, and must be
    /// handled one after the other.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub run: Option<u32>,
    /// The state of the key. In a stateful service, the first event of each key has it. Later events see the state of the
    /// last ack.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state: Option<LeasedStateInfo>,
    /// The reason why the event becomes a dead letter, if it does. An ack can emit events together with it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub given_up: Option<GivenUpInfo>,
    /// The name with which the service was created, if it was renamed since. Workflows derive idempotency keys from it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub original_service: Option<String>,
    /// Whether the publisher has asked this service for a reply. Absent if it is false; a reply is then dropped.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub wants_reply: bool,
    /// With `wants_reply`: the ticket with which a later handler answers, if the ack has `reply_later`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ticket: Option<String>,
    /// With `wants_reply`: when the request was sent, in milliseconds since 1970. The deadline of its ticket counts from
    /// here.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub asked_ms: Option<u64>,
    /// The first page of the answers for which the event stands. If an event with answers lacks it, the client reads
    /// that page itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub answers: Option<AnswerPage>,
    /// Whether earlier attempts have recorded steps. Absent if it is false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_steps: bool,
    /// Whether an ordinary failure would use the last attempt, so that the event becomes a dead letter or pauses its
    /// key. Absent if it is false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_last_attempt: bool,
    #[serde(flatten)]
    pub event: EventInfo,
}

/// The state of the key of a leased event.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LeasedStateInfo {
    /// At most the `state_version` of the plan.
    pub version: u32,
    /// Absent if the key has no state.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub value: Option<Box<RawValue>>,
    /// The entry `run` of the map `tidings.run` at this revision: the key's open workflow run. The node may omit it,
    /// and the client then reads the entry.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub open_run: Option<Box<RawValue>>,
    /// Identifies the entries of the key, for reads by its handlers. Absent if the key has no entries.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision: Option<String>,
    /// The number of entries in each map that has some. Absent if the key has no entries.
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
    /// The finished attempts. A token's first outcome counts, so a report can be repeated.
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
    /// The `token` of the leased event.
    pub token: String,
    pub outcome: OutcomeKind,
    /// The reason that operators see.
    pub error: Option<String>,
    /// The stack trace of a failure. It is kept only if the event becomes a dead letter; beyond 16 KiB, without its middle.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trace: Option<String>,
    /// Only with `retry`: the delay before the next attempt. Such a retry uses no attempt.
    #[cfg_attr(feature = "openapi", schema(maximum = 86400000))]
    pub delay_ms: Option<u64>,
    /// Only with `ack`: the events that the handler emits. They are stored in one transaction with the ack.
    #[serde(default, deserialize_with = "null_as_default")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<EmittedEvent>))]
    pub emit: Vec<Box<RawValue>>,
    /// Only with `ack`: the answer for a caller that waits with `reply_from`.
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
    /// Only with `ack`: replies to open requests. The first reply to a ticket counts.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "Vec::is_empty")]
    pub ticket_replies: Vec<TicketReplyRequest>,
    /// Only with `ack`: the asks of a stateful handler.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "Vec::is_empty")]
    pub asks: Vec<AskRequest>,
    /// Only with `ack`, in a stateful service: events that the key buffered earlier, and now gives up.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "Vec::is_empty")]
    pub dead_letters: Vec<NewDeadLetter>,
    /// Only with `ack` or `checkpoint`: changes the entries of the key, by the name of their map.
    #[serde(
        default,
        deserialize_with = "null_as_default",
        skip_serializing_if = "BTreeMap::is_empty"
    )]
    pub maps: BTreeMap<String, MapChangeRequest>,
    /// Only with `ack`: the new state of the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub state: Option<Box<RawValue>>,
    /// Instead of `state`: stores the JSON value `null` as the state.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "is_false")]
    pub state_is_null: bool,
    /// Only with `ack`: deletes the state, and the earlier timers and entries of the key.
    #[serde(default, deserialize_with = "null_as_default")]
    pub delete_state: bool,
    /// Only with `ack`: sets timers by name, in milliseconds from now.
    #[serde(default, deserialize_with = "null_as_default")]
    pub timers: BTreeMap<String, u64>,
    /// Only with `ack`: cancels these timers. None of them may be in `timers`.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "Vec::is_empty")]
    pub cancel_timers: Vec<String>,
    /// Only with `ack`: deletes the state, the timers and the entries after this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expire_in_ms: Option<u64>,
    /// Only with `ack`, and not with `expire_in_ms`: cancels the key's expiry.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "is_false")]
    pub cancel_expiry: bool,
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
            state: None,
            state_is_null: false,
            delete_state: false,
            timers: BTreeMap::new(),
            cancel_timers: Vec::new(),
            expire_in_ms: None,
            cancel_expiry: false,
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
            || self.state_is_null
            || self.delete_state
            || !self.timers.is_empty()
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
    }
}

/// How an attempt has ended.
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
    /// The data does not fit the handler. The event becomes a dead letter at once, or pauses its key with `pause_key`.
    /// A tombstone is skipped.
    Undecodable,
    /// The state, an emitted event or the reply of the handler cannot be stored. The event becomes a dead letter at
    /// once, or pauses its key with `pause_key`.
    Unstorable,
    /// The key waits for a version that can read its state.
    UnreadableState,
    /// A system that the handler needs is down. The event waits without a limit, and uses no attempt.
    Unavailable,
    /// A step with a retry policy of its own waits for `delay_ms`. This uses no attempt, and has no wait limit.
    StepRetry,
    /// The handler did not handle a step's final failure. A stateful key pauses by default, and any other event becomes
    /// a dead letter.
    StepFailed,
    /// The node had no capacity for a step. The event waits without a limit, and uses no attempt.
    NoCapacity,
    /// Stores `maps`, and redelivers the event without using an attempt. Use it for more entries than fit into one ack.
    Checkpoint,
    /// The event was not started, and loses no attempt.
    Release,
    /// The handler goes on after its timeout. The event stays open until another outcome follows, so that its retry
    /// cannot run at the same time. Meanwhile the client gets a further run. It needs `plan.workers`.
    Overdue,
}

/// A new event, which also names its topic. Its `id` is by default a UUID that derives from the handled event. An
/// id of your own is stored once within ten minutes for each service.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EmittedEvent {
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub topic: TopicName,
}

/// An event that becomes a dead letter with an ack, under the acked event's key. It is listed in the topic
/// `tidings.timers.SERVICE`, and a redrive delivers it from there to the handler of its type.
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
    /// The emitted types that no service handles, and the dropped replies to tickets. Absent if there are none.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub warnings: BTreeSet<String>,
    /// With `plan.workers`: the acks that have become failed attempts. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub refused: Vec<RefusedAckInfo>,
    /// The tokens of cancelled events. Interrupt their handlers, and report `release` when these have ended.
    /// Absent if there are none.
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
