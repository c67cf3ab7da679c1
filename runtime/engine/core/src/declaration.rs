//! Declaration: a member's description, for the leader, of the service that it runs.
//!
//! Members of one group can run different versions of their service, so each member has its own
//! declaration. The leader keeps declarations in memory only: members repeat them in each session.

use std::num::NonZeroU32;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tidings_types::claim::ClientKey;
use tidings_types::cron::DeclaredSchedules;
use tidings_types::filter::{EventFilter, EventFilters};
use tidings_types::limits::DELIVERY_EVENTS_DEFAULT;
pub use tidings_types::priority::Priority;
use tidings_types::timer::EXPIRY_TYPE;
use tidings_types::workflow::DeclaredWorkflow;

/// The state version travels as an ignored type: this prefix and the number. So processes of all releases can
/// exchange declarations.
const STATE_VERSION_PREFIX: &str = "tidings.state.v";

/// The event types and limits of one member's service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Declaration {
    /// The events that the service has a handler for. `None` if it handles every event, as a
    /// bridge does.
    pub handled: Option<EventFilters>,
    /// The events that the service acknowledges without a handler, on purpose, and its
    /// [state version](Self::state_version).
    pub ignored: EventFilters,
    /// The client of a hosted instance, if it can claim its running events.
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
    /// The events whose handler has the priority [`Priority::High`].
    pub high: EventFilters,
    /// The events whose handler has the priority [`Priority::Low`].
    pub low: EventFilters,
    /// The events that their publishers may cancel. Each filter is one of `handled`.
    pub cancellable: EventFilters,
    /// Its workflows. Each of their filters is one of `handled`.
    pub workflows: Vec<DeclaredWorkflow>,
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
    /// How often attempts start. Each event of a batch counts.
    pub rate: Option<Rate>,
}

/// A number of attempts in a period.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rate {
    pub n_attempts: NonZeroU32,
    pub period: Period,
}

/// The period of a [`Rate`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Period {
    Second,
    Minute,
    Hour,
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

    /// Adds the newest version of keyed state that the service can read, if that is known.
    #[must_use]
    pub fn with_state_version(mut self, version: Option<u32>) -> Self {
        if let Some(version) = version {
            let marker = EventFilter::of_type(&format!("{STATE_VERSION_PREFIX}{version}"));
            self.ignored = self.ignored.iter().cloned().chain([marker]).collect();
        }
        self
    }

    /// The newest version of keyed state that the service can read. `None` if its library does not tell.
    pub fn state_version(&self) -> Option<u32> {
        self.ignored.iter().find_map(state_version_in)
    }

    /// The events that the service's author has listed as ignored.
    pub fn ignored_by_author(&self) -> EventFilters {
        self.ignored.select(|filter| state_version_in(filter).is_none())
    }

    /// Whether a batch that starts with this event is formed for a handler of batches. A service
    /// that has such a handler and takes every event, or does not handle this event, gets such a
    /// batch too.
    pub fn is_batched(&self, topic: &str, event_type: &str) -> bool {
        let filter = || self.handled.as_ref()?.find(topic, event_type);
        !self.batched.is_empty() && filter().is_none_or(|it| self.batched.position(it).is_some())
    }

    /// The priority of the handler that gets an event. `None` if no handler gets it.
    pub fn priority(&self, topic: &str, event_type: &str) -> Option<Priority> {
        let Some(handled) = &self.handled else { return Some(Priority::Normal) };
        let filter = handled.find(topic, event_type)?;
        if filter.event_type.is_none() && self.ignored.matches(topic, event_type) {
            None
        } else if self.high.position(filter).is_some() {
            Some(Priority::High)
        } else if self.low.position(filter).is_some() {
            Some(Priority::Low)
        } else {
            Some(Priority::Normal)
        }
    }

    /// Whether a handler has another priority than the normal one.
    pub fn has_priorities(&self) -> bool {
        !self.high.is_empty() || !self.low.is_empty()
    }

    /// All sets of filters in the declaration.
    pub fn filter_sets(&self) -> impl Iterator<Item = &EventFilters> {
        self.handled.iter().chain([&self.ignored, &self.batched, &self.high, &self.low])
    }
}

fn state_version_in(filter: &EventFilter) -> Option<u32> {
    filter.kind().strip_prefix(STATE_VERSION_PREFIX)?.parse().ok()
}

impl Limit {
    /// The lower concurrency and the lower rate of two limits.
    #[must_use]
    pub fn strictest(self, other: Self) -> Self {
        let rates = self.rate.into_iter().chain(other.rate);
        Self {
            concurrency: self.concurrency.into_iter().chain(other.concurrency).min(),
            // Of two equal rates, the one with the shorter period allows smaller bursts.
            rate: rates.min_by_key(|it| (it.n_per_hour(), it.period.seconds())),
        }
    }
}

impl Rate {
    /// The rate of this many attempts in a period. `None` if their number is zero.
    pub fn new(n_attempts: u32, period: Period) -> Option<Self> {
        Some(Self { n_attempts: NonZeroU32::new(n_attempts)?, period })
    }

    fn n_per_hour(self) -> u64 {
        u64::from(self.n_attempts.get()) * (Period::Hour.seconds() / self.period.seconds())
    }
}

impl Period {
    pub const fn seconds(self) -> u64 {
        match self {
            Self::Second => 1,
            Self::Minute => 60,
            Self::Hour => 3_600,
        }
    }
}

#[cfg(test)]
mod tests {
    use tidings_types::filter::EventFilter;

    use super::*;

    #[test]
    fn the_strictest_rate_is_the_lowest_in_any_unit() {
        let limit = |n, period| Limit { concurrency: None, rate: Rate::new(n, period) };
        let strictest = limit(100, Period::Hour);
        for other in [limit(1, Period::Second), limit(2, Period::Minute), Limit::default()] {
            assert_eq!(other.strictest(strictest), strictest);
            assert_eq!(strictest.strictest(other), strictest);
        }
    }

    #[test]
    fn an_event_has_the_priority_of_its_own_handler() {
        let filters = |kinds: &[&str]| -> EventFilters {
            kinds.iter().map(|kind| EventFilter::of_type(kind)).collect()
        };
        let declaration = Declaration {
            handled: Some(filters(&["reset.v1", "welcome.v1", "*"])),
            ignored: filters(&["old.v1"]),
            high: filters(&["reset.v1"]),
            low: filters(&["*"]),
            ..Declaration::default()
        };
        assert_eq!(declaration.priority("mail", "reset.v1"), Some(Priority::High));
        assert_eq!(declaration.priority("mail", "welcome.v1"), Some(Priority::Normal));
        assert_eq!(declaration.priority("mail", "other.v1"), Some(Priority::Low));
        assert_eq!(declaration.priority("mail", "old.v1"), None);
    }
}
