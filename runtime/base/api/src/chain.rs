//! Chains: events, with the events that have led to them and the events that they have led to.

use serde::{Deserialize, Serialize};

use crate::events::{ServiceDeliveryInfo, is_zero};

/// The chain of an event, or the chains of the events with one key.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ChainInfo {
    /// The events of the chain, at most 100. Each event is followed by its consequences, and is otherwise in the order
    /// of the log.
    pub events: Vec<ChainEventInfo>,
    /// One sentence for each reason why events may be missing. Empty if the chain is complete.
    pub gaps: Vec<String>,
}

/// One event of a chain.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ChainEventInfo {
    pub topic: String,
    /// The partition of the event, which is 0 unless another broker stores the topic.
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
    /// The credential, or else the program, that has published the event over HTTP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub published_by: Option<String>,
    /// The name of the timer, if the event is a timer that has fired.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timer: Option<String>,
    /// The timers that handlers of the event have set, and that have not fired yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pending_timers: Vec<PendingTimerInfo>,
    /// Present if the publisher of the event waits for the answer of a service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<ChainRequestInfo>,
    /// Present if the event stands for the answers of an ask. Its cause is the event whose handler has asked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub answers: Option<ChainAnswersInfo>,
    /// The cause, if the chain has the event whose handler emitted this event, or set this timer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<CauseInfo>,
    /// The state of the event in each service that subscribes to the topic. Their `emitted` is empty.
    pub services: Vec<ServiceDeliveryInfo>,
}

/// The request that an event of a chain is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ChainRequestInfo {
    /// The service that is asked.
    pub service: String,
    /// Set while the request waits for a reply to its ticket: when that ticket expires, RFC 3339.
    pub ticket_expires_at: Option<String>,
}

/// The answers for which an event of a chain stands.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ChainAnswersInfo {
    /// The type of the first request of the ask.
    pub request_type: String,
    /// The number of its requests.
    pub requests: u32,
    /// Whether its deadline has ended the ask.
    pub timed_out: bool,
    /// The number of answers in the event, if they have come after the deadline. Otherwise 0.
    pub late: u32,
}

/// A timer with which a chain will continue.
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
    /// The index of the cause in the events of the chain. It is smaller than the index of the event.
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
