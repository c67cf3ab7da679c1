//! What a destructive command discards besides its main target.

use serde::{Deserialize, Serialize};

use crate::open_enum::open_enum;

/// One kind of data that a command discards, or would discard in a dry run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SideEffectInfo {
    pub kind: SideEffectKind,
    /// Never 0.
    pub count: u64,
}

open_enum! {
    /// A kind of data that a command discards.
    pub enum SideEffectKind {
        /// Counted once for each service that never receives the event.
        UnhandledEvents = "unhandled_events",
        MapEntries = "map_entries",
        Timers = "timers",
        /// Asks that are open, or whose answers are still stored.
        Asks = "asks",
        /// Requests and tickets whose callers never get a reply.
        OpenRequests = "open_requests",
        /// Events that lose their recorded steps, without compensation.
        UnfinishedJobs = "unfinished_jobs",
        ScheduledEvents = "scheduled_events",
        Schedules = "schedules",
        Schemas = "schemas",
        /// The history in timer topics, which a reset replays.
        FiredTimers = "fired_timers",
    }
}
