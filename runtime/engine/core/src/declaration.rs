//! Declaration: a member's description, for the leader, of the service that it runs.
//!
//! Members of one group can run different versions of their service, so each member has its own
//! declaration. The leader keeps declarations in memory only: members repeat them in each session.

use std::num::NonZeroU32;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tidings_types::cron::DeclaredSchedules;
use tidings_types::filter::EventFilters;
use tidings_types::hand_over::ClientKey;
use tidings_types::limits::DELIVERY_EVENTS_DEFAULT;
use tidings_types::timer::EXPIRY_TYPE;

/// The event types and limits of one member's service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Declaration {
    /// The events that the service has a handler for. `None` if it handles every event, as a
    /// bridge does.
    pub handled: Option<EventFilters>,
    /// The events that the service acknowledges without a handler, on purpose.
    pub ignored: EventFilters,
    /// The client of a hosted instance, if it can resume events that were handed over.
    pub client: Option<ClientKey>,
    /// The events whose handler takes several events in one call.
    pub batched: EventFilters,
    /// Size and wait of the batches for these handlers.
    pub batching: Batching,
    /// The limit of the whole group.
    pub limit: Limit,
    /// The limit of each tenant.
    pub tenant_limit: Option<TenantLimit>,
    /// Its cron schedules. `handled` has the types of their ticks.
    pub schedules: DeclaredSchedules,
}

/// How batches are formed for handlers that take several events in one call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batching {
    /// Maximum number of events, from 1 to
    /// [`DELIVERY_EVENTS_MAX`](tidings_types::limits::DELIVERY_EVENTS_MAX).
    pub size: usize,
    /// How long events wait for more events while their batch is not full.
    pub wait: Duration,
}

/// A limit across all members of a group. The default limits nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limit {
    /// Handler calls that run at the same time.
    pub concurrency: Option<NonZeroU32>,
    /// Attempts that start in a second. Each event of a batch counts.
    pub per_second: Option<NonZeroU32>,
}

/// A limit that applies to each tenant separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenantLimit {
    /// The tenant of an event is its key up to the first occurrence of this character, or its whole
    /// key if the character does not occur. Events without a key share one tenant.
    pub separator: char,
    pub limit: Limit,
}

impl Default for Batching {
    fn default() -> Self {
        Self { size: DELIVERY_EVENTS_DEFAULT, wait: Duration::ZERO }
    }
}

impl Declaration {
    /// Whether a handler of the service gets an event. An ignored type reaches no catch-all.
    pub fn handles(&self, topic: &str, event_type: &str) -> bool {
        let Some(handled) = &self.handled else { return true };
        let filter = handled.find(topic, event_type);
        filter.is_some_and(|it| it.event_type.is_some() || !self.ignored.matches(topic, event_type))
    }

    /// Whether the service keeps state per key.
    pub fn is_stateful(&self) -> bool {
        self.handled.as_ref().is_some_and(|it| !it.with_type(Some(EXPIRY_TYPE)).is_empty())
    }

    /// Whether a batch that starts with this event is formed for a handler of batches. A service
    /// that has such a handler and takes every event, or does not handle this event, gets such a
    /// batch too.
    pub fn is_batched(&self, topic: &str, event_type: &str) -> bool {
        let filter = || self.handled.as_ref()?.find(topic, event_type);
        !self.batched.is_empty() && filter().is_none_or(|it| self.batched.position(it).is_some())
    }

    /// The filters of the events that the service handles, ignores, and takes in batches.
    pub fn filter_sets(&self) -> impl Iterator<Item = &EventFilters> {
        self.handled.iter().chain([&self.ignored, &self.batched])
    }
}

impl Limit {
    /// The lower concurrency and the lower rate of two limits.
    #[must_use]
    pub fn strictest(self, other: Self) -> Self {
        let lower = |a: Option<NonZeroU32>, b: Option<NonZeroU32>| a.into_iter().chain(b).min();
        Self {
            concurrency: lower(self.concurrency, other.concurrency),
            per_second: lower(self.per_second, other.per_second),
        }
    }
}
