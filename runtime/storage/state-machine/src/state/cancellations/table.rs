//! The cancellations of a group: which events publishers may cancel, and which events were cancelled last.
//!
//! A cancelled event is settled like any other. Its record only answers a repeated request, and shows operators what has
//! happened. So the oldest records can be dropped.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tidings_types::erasure::ErasureScope;
use tidings_types::filter::{EventFilter, EventFilters};
use tidings_types::key::key_hash;
use tidings_types::layout::cancellation::CancelledTimer;
use tidings_types::limits::{
    ALL_CANCELLED_TIMERS_MAX, ALL_TYPES_MAX, GROUP_CANCELLATIONS_MAX, GROUPS_MAX,
    KEPT_CANCELLATION_BYTES_MAX, KEY_BYTES_MAX, TIMER_NAME_BYTES_MAX,
};
use tidings_types::name::CredentialName;
use tidings_types::offset::TopicOffset;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// The encoded size of a record or a timer besides its texts, rounded up.
const FIXED_BYTES: usize = 64;
/// The encoded size of the [`Cancellations`] of all groups.
pub(crate) const ALL_CANCELLATIONS_BYTES_MAX: usize = KEPT_CANCELLATION_BYTES_MAX
    + ALL_CANCELLED_TIMERS_MAX * (FIXED_BYTES + KEY_BYTES_MAX + TIMER_NAME_BYTES_MAX)
    + ALL_TYPES_MAX * size_of::<u64>()
    + GROUPS_MAX * FIXED_BYTES;

/// The record of a cancelled event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cancellation {
    pub event: TopicOffset,
    /// Wall time in milliseconds since 1970.
    pub cancelled_ms: u64,
    /// The credential of the caller, if it had one.
    pub by: Option<CredentialName>,
    pub key_hash: u64,
    /// Whether it only remembers the caller until the event, or a request of its asks, is settled as cancelled.
    pub(crate) is_pending: bool,
}

/// The handlers of a group, as far as they decide whether a publisher may cancel an event.
#[derive(Clone, Debug)]
pub struct CancellableHandlers {
    handled: Arc<EventFilters>,
    cancellable: EventFilters,
}

/// The part of a group that concerns cancellations.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cancellations {
    /// The newest record comes first.
    latest: VecDeque<Arc<Cancellation>>,
    n_bytes: usize,
    /// The hashes of the filters whose handlers are cancellable.
    cancellable: BTreeSet<u64>,
    /// The cancelled timers, each until a transaction of its key has written a row without it.
    pub(crate) timers: Vec<CancelledTimer>,
}

impl CancellableHandlers {
    /// Whether the handler of an event is cancellable; `None` if no handler takes the event.
    pub fn allow(&self, topic: &str, event_type: &str) -> Option<bool> {
        let filter = self.handled.find(topic, event_type)?;
        Some(self.cancellable.position(filter).is_some())
    }

    /// Whether any cancellable handler takes events from this topic.
    pub fn read(&self, topic: &str) -> bool {
        self.cancellable.iter().any(|filter| filter.topic.includes(topic))
    }
}

impl Cancellation {
    fn n_bytes(&self) -> usize {
        let name_bytes = self.by.as_ref().map_or(0, |name| name.as_str().len());
        FIXED_BYTES + name_bytes
    }
}

impl Cancellations {
    /// The records of settled events, the newest first.
    pub(crate) fn latest(&self) -> impl Iterator<Item = &Cancellation> {
        self.latest.iter().map(Arc::as_ref).filter(|it| !it.is_pending)
    }

    /// The records of cancellations that have not taken effect. Their events may have succeeded instead.
    pub(crate) fn pending(&self) -> impl Iterator<Item = &Cancellation> {
        self.latest.iter().map(Arc::as_ref).filter(|it| it.is_pending)
    }

    /// Removes the pending record of an event, and returns its caller.
    pub(crate) fn take_pending(&mut self, event: TopicOffset) -> Option<CredentialName> {
        let idx = self.latest.iter().position(|it| it.is_pending && it.event == event)?;
        let record = self.latest.remove(idx)?;
        self.n_bytes = self.n_bytes.saturating_sub(record.n_bytes());
        record.by.clone()
    }

    /// The size of the records.
    pub(crate) const fn n_bytes(&self) -> usize {
        self.n_bytes
    }

    pub(crate) fn add(&mut self, cancellation: Cancellation) {
        if self.latest.len() >= GROUP_CANCELLATIONS_MAX {
            self.drop_oldest();
        }
        self.n_bytes += cancellation.n_bytes();
        self.latest.push_front(Arc::new(cancellation));
    }

    /// Drops the oldest records until the others fit into `bytes_max`.
    pub(crate) fn shrink_to(&mut self, bytes_max: usize) {
        while self.n_bytes > bytes_max {
            self.drop_oldest();
        }
    }

    /// Spares pending records while they fill less than half of the list. Some never complete, so they need a limit too.
    fn drop_oldest(&mut self) {
        let dropped = match self.latest.iter().rposition(|it| !it.is_pending) {
            Some(idx) if idx >= self.latest.len() / 2 => self.latest.remove(idx),
            _ => self.latest.pop_back(),
        };
        self.n_bytes = dropped.map_or(0, |it| self.n_bytes.saturating_sub(it.n_bytes()));
    }

    /// Drops the records that are selected.
    pub(crate) fn forget(&mut self, is_selected: impl Fn(&Cancellation) -> bool) {
        self.latest.retain(|it| !is_selected(it));
        self.n_bytes = self.latest.iter().map(|it| it.n_bytes()).sum();
    }

    /// Whether it has no record and no timer.
    pub(crate) fn is_empty(&self) -> bool {
        self.latest.is_empty() && self.timers.is_empty()
    }

    /// Drops the records and the timers of erased keys.
    pub(crate) fn erase(&mut self, scope: &ErasureScope) {
        let is_erased = |topic, hash| scope.has_topic(topic) && scope.has_key_hash(hash);
        self.forget(|it| is_erased(it.event.topic, it.key_hash));
        self.timers.retain(|it| !is_erased(it.topic, key_hash(&it.key, "")));
    }

    pub(crate) fn is_cancellable(&self, filter: &EventFilter) -> bool {
        self.cancellable.contains(&filter_hash(filter))
    }

    pub(crate) fn set_cancellable(&mut self, filter: &EventFilter, is_cancellable: bool) {
        if is_cancellable {
            self.cancellable.insert(filter_hash(filter));
        } else {
            self.cancellable.remove(&filter_hash(filter));
        }
    }

    pub(crate) fn n_cancellable(&self) -> usize {
        self.cancellable.len()
    }

    /// Forgets the cancellable filters that are not among the filters of the group.
    pub(crate) fn keep_cancellable(&mut self, filters: &EventFilters) {
        let known: BTreeSet<_> = filters.iter().map(filter_hash).collect();
        self.cancellable.retain(|hash| known.contains(hash));
    }

    /// The handlers of a group with these filters.
    pub(crate) fn handlers(&self, filters: &Arc<EventFilters>) -> CancellableHandlers {
        let cancellable = filters.select(|filter| self.is_cancellable(filter));
        CancellableHandlers { handled: Arc::clone(filters), cancellable }
    }
}

pub(crate) fn filter_hash(filter: &EventFilter) -> u64 {
    xxh3_64_with_seed(filter.kind().as_bytes(), xxh3_64(filter.topic.as_str().as_bytes()))
}
