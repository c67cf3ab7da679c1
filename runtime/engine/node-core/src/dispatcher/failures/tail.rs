//! Tails: tells a few bad events at the end of a batch from an outage.
//!
//! Failing events outlast the healthy ones around them, so no success follows their retries. That looks like an
//! outage to a [circuit breaker](super::breaker), which would hold them back forever.

use std::collections::BTreeMap;

use tidings_types::id::{TopicId, TypeHash};
use tidings_types::limits::{BREAKER_TAIL_EVENTS_MAX, GROUP_TYPES_MAX};

/// The successes that it takes for each event in a tail. One lucky success must not make a small backlog a tail.
const SUCCESSES_PER_TAIL_EVENT: u64 = 4;

/// Where a failed event stands in relation to its type's successes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FailurePlace {
    /// It arrived before the last success, and only a few events remain.
    Tail,
    /// It arrived before the last success, and many events remain.
    Backlog,
    /// Nothing has succeeded since it arrived, or its handler reports that a system is down.
    Outage,
}

/// The successes of each event type in one group and one term.
#[derive(Debug, Default)]
pub(crate) struct Successes(BTreeMap<(TopicId, TypeHash), TypeSuccesses>);

#[derive(Debug, Default)]
struct TypeSuccesses {
    n_events: u64,
    /// The order of the group's newest event at the time of the last success.
    newest_order: u64,
}

impl Successes {
    pub(crate) fn add(&mut self, topic: TopicId, kind: TypeHash, n_events: u64, newest_order: u64) {
        // Publishers choose the types that a catch-all handler sees.
        if self.0.len() > GROUP_TYPES_MAX {
            self.0.clear();
        }
        let successes = self.0.entry((topic, kind)).or_default();
        successes.n_events += n_events;
        successes.newest_order = newest_order;
    }

    /// The place of the event with this order, while its group has `n_unfinished` events left.
    pub(crate) fn place_of(
        &self,
        topic: TopicId,
        kind: TypeHash,
        order: u64,
        n_unfinished: u64,
    ) -> FailurePlace {
        let Some(successes) = self.0.get(&(topic, kind)).filter(|it| order <= it.newest_order)
        else {
            return FailurePlace::Outage;
        };
        let n_tail_max = BREAKER_TAIL_EVENTS_MAX.min(successes.n_events / SUCCESSES_PER_TAIL_EVENT);
        if n_unfinished <= n_tail_max { FailurePlace::Tail } else { FailurePlace::Backlog }
    }
}
