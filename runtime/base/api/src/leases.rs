//! Leases, with which consumers in any language get events and report their outcomes.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tidings_types::name::TopicName;
use tidings_types::offset::Offset;

use crate::events::EventInfo;
use crate::fields::null_as_default;

/// The events that a consumer asks for.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct LeaseRequest {
    /// All topics that the group reads.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>, min_items = 1))]
    pub topics: BTreeSet<String>,
    /// The event types that the client handles or skips on purpose. They must include all types that the group
    /// remembers. A type can arrive in any of the topics, so choose the handler of an event by its `topic` and its
    /// `type` together.
    #[serde(default, deserialize_with = "null_as_default")]
    pub types: BTreeSet<String>,
    /// The most events in the lease. The default is 1.
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 32))]
    pub max_events: Option<u64>,
    /// How long the request waits for an event. The default is 20000.
    #[cfg_attr(feature = "openapi", schema(maximum = 30000))]
    pub wait_ms: Option<u64>,
    /// How long the lease lasts without a report. The default is 30000.
    #[cfg_attr(feature = "openapi", schema(minimum = 1000, maximum = 3600000))]
    pub lease_ms: Option<u64>,
}

/// No two events have the same key. Without events there is no lease.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(bound = ""))]
pub struct LeaseInfo<E = Box<RawValue>> {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_in_ms: Option<u64>,
    // A node writes `LeasedEventInfo`. A client keeps the text, because serde cannot read a flattened `RawValue`.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<LeasedEventInfo>))]
    pub events: Vec<E>,
}

/// An event of a lease.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LeasedEventInfo<'a> {
    pub topic: &'a str,
    /// Counts from 1.
    pub attempt: u32,
    #[serde(flatten)]
    pub event: EventInfo,
}

/// The outcomes of some or all events of a lease.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = Report))]
#[serde(deny_unknown_fields)]
pub struct ReportRequest {
    /// An empty list is a heartbeat.
    #[serde(default, deserialize_with = "null_as_default")]
    pub outcomes: Vec<ReportedOutcome>,
}

/// The outcome of one event.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = Outcome))]
#[serde(deny_unknown_fields)]
pub struct ReportedOutcome {
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub topic: TopicName,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub offset: Offset,
    pub outcome: OutcomeKind,
    /// The reason that operators see.
    pub error: Option<String>,
    /// Only with `retry`, which then uses no attempt.
    #[cfg_attr(feature = "openapi", schema(maximum = 86400000))]
    pub delay_ms: Option<u64>,
    /// Only with `ack`. The events are stored in one transaction with it.
    #[serde(default, deserialize_with = "null_as_default")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<EmittedEvent>))]
    pub emit: Vec<Box<RawValue>>,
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
}

/// A new event, which also names its topic. Its `id` is by default a UUID that derives from the handled event. An
/// id of your own is stored once within ten minutes for each group.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EmittedEvent {
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub topic: TopicName,
}

/// A lease after a report.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LeaseStateInfo {
    /// The number of events without an outcome. With 0, the lease has ended.
    pub open: usize,
    pub expires_in_ms: u64,
    /// The emitted types that no group handles. Absent if there are none.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub warnings: BTreeSet<String>,
}
