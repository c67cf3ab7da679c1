//! Chains: events, with the events that have led to them and the events that they have led to.

use serde::{Deserialize, Serialize};

use crate::events::{ServiceDeliveryInfo, is_zero};

/// An event's chain, or the chains of all events with one key.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ChainInfo {
    /// Up to 100 events in the chain. Each event is followed by the events that it caused. Otherwise they are in log
    /// order.
    pub events: Vec<ChainEventInfo>,
    /// One sentence for each reason why events may be missing. Empty if the chain is complete.
    pub gaps: Vec<String>,
}

/// One event of a chain.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ChainEventInfo {
    pub topic: String,
    /// The event's partition, which is 0 unless another broker stores the topic.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub partition: u32,
    pub offset: u64,
    pub id: String,
    /// The event's type.
    #[serde(rename = "type")]
    pub kind: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// When the log stored the event, RFC 3339.
    pub stored_at: String,
    /// The credential that published the event over HTTP, or else the program.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub published_by: Option<String>,
    /// The timer's name, if the event is a fired timer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timer: Option<String>,
    /// Timers that the event's handlers set and that have not fired yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pending_timers: Vec<PendingTimerInfo>,
    /// Present if the event's publisher waits for a service to reply.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<ChainRequestInfo>,
    /// Present if the event delivers an ask's answers. Its cause is the event whose handler sent the ask.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub answers: Option<ChainAnswersInfo>,
    /// The event whose handler emitted this event or set this timer, if the chain includes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<CauseInfo>,
    /// The event's state in each service that subscribes to the topic. `emitted` is always empty here.
    pub services: Vec<ServiceDeliveryInfo>,
}

/// Details of a chain event that is a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ChainRequestInfo {
    /// The service that is asked.
    pub service: String,
    /// When the request's ticket expires, RFC 3339. Set only while the request is waiting for a reply to that ticket.
    pub ticket_expires_at: Option<String>,
}

/// The answers that a chain event delivers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ChainAnswersInfo {
    /// The type of the ask's first request.
    pub request_type: String,
    /// The number of requests in the ask.
    pub requests: u32,
    /// Whether the ask ended by reaching its deadline.
    pub timed_out: bool,
    /// The number of answers in the event, if they arrived after the deadline. Otherwise 0.
    pub late: u32,
}

/// A pending timer that will continue a chain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PendingTimerInfo {
    pub service: String,
    pub name: String,
    /// When it fires, RFC 3339.
    pub due_at: String,
}

/// The cause of an event in a chain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CauseInfo {
    /// The cause's index in the chain's events. It is always lower than this event's index.
    pub index: usize,
    /// The service whose handler emitted the event, or set the timer.
    pub service: String,
    /// How long after its cause the event was stored, in milliseconds.
    pub after_ms: u64,
}

/// Selects a chain by `id` with or without `topic`, by `key`, or by `topic` and `offset`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ChainQuery {
    pub id: Option<String>,
    pub key: Option<String>,
    pub topic: Option<String>,
    pub offset: Option<u64>,
}
