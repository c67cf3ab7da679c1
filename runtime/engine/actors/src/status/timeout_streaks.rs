//! Counts how many attempts of an event have timed out in a row.
//!
//! The log records how often an event has failed, but not how. Without this count, one timeout after five minutes of
//! errors would end the event's retries, and a dependency that recovers often answers slowly at first.
//!
//! Each process notes the attempt at which it first saw the event time out, so attempts in other processes count too.
//! A streak that is forgotten, by a restart or at the limit, starts again. That only adds attempts.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tidings_core::worker_batches::Delivery;
use tidings_types::offset::TopicOffset;

/// The most events whose streaks are kept. Successes don't remove them, so that a healthy event takes no lock.
const EVENTS_MAX: usize = 32_768;

/// For each event whose latest failure in this process was a timeout, the counted attempt that began the streak. All
/// workers of a service share it.
#[derive(Debug, Default)]
pub struct TimeoutStreaks(Mutex<BTreeMap<TopicOffset, u32>>);

impl TimeoutStreaks {
    /// The length of the event's streak if this delivery times out.
    pub(crate) fn length_with(&self, delivery: &Delivery) -> u32 {
        let first = self.0.lock().get(&delivery.address()).copied();
        first.map_or(0, |first| delivery.n_counted().saturating_sub(first)) + 1
    }

    /// Notes that this delivery has timed out, and returns the length of the event's streak.
    pub(crate) fn extend(&self, delivery: &Delivery) -> u32 {
        let n_counted = delivery.n_counted();
        let mut streaks = self.0.lock();
        if streaks.len() >= EVENTS_MAX && !streaks.contains_key(&delivery.address()) {
            streaks.pop_first();
        }
        let first = streaks.entry(delivery.address()).or_insert(n_counted);
        // A finished step or a redrive makes the attempts count from 1 again.
        *first = n_counted.min(*first);
        n_counted - *first + 1
    }

    /// Notes that this delivery has failed in another way.
    pub(crate) fn end(&self, delivery: &Delivery) {
        self.0.lock().remove(&delivery.address());
    }
}
