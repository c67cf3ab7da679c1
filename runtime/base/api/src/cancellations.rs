//! Cancellations of the events that a service has not settled.

use serde::{Deserialize, Serialize};

use crate::open_enum::open_enum;

/// The events to cancel: one event by `topic` with `offset` or `id`, or the events and workflow runs of a `key`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CancellationRequest {
    /// Optional with `key`, where it limits the request to this topic.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub topic: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offset: Option<u64>,
    /// If several events in the topic have this ID, selects the newest.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// Selects all stored, unsettled events with this key, and its open and queued runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// With `key`: cancels only the workflow run with this ID.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub run: Option<String>,
    /// With `key`: cancels only the runs and requests whose `workflowparent` header contains this token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub parent: Option<String>,
    /// The event that the calling handler is handling, which is spared. With it, the call never has an operator's rights.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub except: Option<EventPlace>,
    /// Ends runs, and events with steps, without running their compensation. Only the service's operators may set it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub force: Option<bool>,
}

/// An event's position in the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EventPlace {
    pub topic: String,
    pub offset: u64,
}

/// The result of a cancellation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CancelledInfo {
    pub outcome: CancellationOutcome,
    /// The number of cancelled events, including the cancelling ones.
    pub cancelled: u64,
    /// Whether an instance was holding one of these events. Its handler may have done part of its work.
    pub was_running: bool,
    /// How many of the key's events and open ask requests keep running because they are not cancellable.
    pub refused: u64,
    /// How many of the `refused` requests were sent to other cells. Cancel those by their own keys.
    #[serde(default, skip_serializing_if = "is_zero_count")]
    pub in_other_cells: u64,
    /// The number of cancelling events and requests that already have a failed step. If the handler caught that
    /// failure, its later steps may be a compensation, so they all run unless an operator forces the cancellation.
    #[serde(default, skip_serializing_if = "is_zero_count")]
    pub may_continue: u64,
    /// Whether an outbox is paused, failing or behind, so matching rows in it were not cancelled. Repeat the
    /// cancellation once it has caught up.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_outbox_behind: bool,
}

open_enum! {
    /// Whether a cancellation arrived in time.
    pub enum CancellationOutcome {
        /// No more handler results are committed for these events.
        Cancelled = "cancelled",
        /// A workflow run, or an event or request with steps, stays open while its handler compensates. If that handler
        /// succeeds instead, its result is committed.
        Cancelling = "cancelling",
        /// Nothing was cancelled: the event was handled or is a dead letter, or the key has no event to cancel.
        TooLate = "too_late",
        /// Nothing was cancelled, and the event may still be in an outbox that is paused, failing or behind. Such an
        /// event will run unless you cancel it again after it is published.
        OutboxBehind = "outbox_behind",
    }
}

const fn is_zero_count(count: &u64) -> bool {
    *count == 0
}
