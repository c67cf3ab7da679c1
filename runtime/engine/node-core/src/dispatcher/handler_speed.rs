//! Handler speed: how long the handlers of a member take, and how much work the member should hold.
//!
//! A batch holds about a millisecond of work. So fast handlers get many events per message, and slow
//! handlers get one event per worker and keep no event from another member.

use std::time::Duration;

use tidings_types::limits::{
    BATCH_WORK, DELIVERY_EVENTS_DEFAULT, PREFETCH_BATCHES_MAX, PREFETCH_WORK, RETURN_AFTER,
};

/// Moving averages over the latest batches of one member. Times are cut off at [`RETURN_AFTER`], so
/// that one very slow event is soon forgotten.
#[derive(Clone, Copy, Debug)]
pub(super) struct HandlerSpeed {
    event_time: Duration,
    batch_time: Duration,
}

impl Default for HandlerSpeed {
    /// The speed of a new member. Handlers count as slow until they have shown otherwise.
    fn default() -> Self {
        Self { event_time: RETURN_AFTER, batch_time: RETURN_AFTER }
    }
}

impl HandlerSpeed {
    pub(super) fn batch_ended(&mut self, n_events: usize, duration: Duration) {
        let Some(event_time) = duration.checked_div(n_events as u32) else { return };
        self.event_time = (self.event_time + event_time.min(RETURN_AFTER)) / 2;
        self.batch_time = (self.batch_time + duration.min(RETURN_AFTER)) / 2;
    }

    /// Notes that a batch has returned events. If it has not run at all, the machine may only be busy; then small
    /// batches would make that worse.
    pub(super) fn batch_returned(&mut self, has_run: bool) {
        self.batch_time = RETURN_AFTER;
        if has_run {
            self.event_time = RETURN_AFTER;
        }
    }

    /// Events in the next batch.
    pub(super) fn batch_size(self) -> usize {
        self.n_events_in(BATCH_WORK)
    }

    /// Events of one key in the next batch of a stateful group. The key waits for a commit after each batch, so
    /// it gets as many events as can safely start before the batch returns them.
    pub(super) fn run_size(self) -> usize {
        self.n_events_in(RETURN_AFTER / 2)
    }

    fn n_events_in(self, work: Duration) -> usize {
        let n_events = work.as_nanos() / self.event_time.as_nanos().max(1);
        n_events.clamp(1, DELIVERY_EVENTS_DEFAULT as u128) as usize
    }

    /// Batches that may wait at the member, so that its workers need not wait for the leader.
    pub(super) fn n_prefetched(self, n_workers: usize) -> usize {
        // A batch that waits for long would be returned.
        if 2 * self.batch_time > RETURN_AFTER {
            return 0;
        }
        let work_ns = PREFETCH_WORK.as_nanos() * n_workers as u128;
        let n_batches = work_ns / self.batch_time.as_nanos().max(1);
        n_batches.min((PREFETCH_BATCHES_MAX * n_workers) as u128) as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settled_at(event_time: Duration) -> (usize, usize) {
        let mut speed = HandlerSpeed::default();
        for _ in 0..40 {
            speed.batch_ended(speed.batch_size(), event_time * speed.batch_size() as u32);
        }
        (speed.batch_size(), speed.n_prefetched(8))
    }

    #[test]
    fn only_a_slow_handler_makes_batches_small() {
        let mut speed = HandlerSpeed::default();
        (0..40).for_each(|_| speed.batch_ended(64, Duration::from_micros(64)));
        speed.batch_returned(false);
        assert_eq!((speed.batch_size(), speed.n_prefetched(8)), (64, 0));
        speed.batch_returned(true);
        assert_eq!(speed.batch_size(), 1);
    }

    #[test]
    fn fast_handlers_get_much_and_slow_handlers_one_event_each() {
        assert_eq!(settled_at(Duration::from_micros(1)), (64, 24));
        assert_eq!(settled_at(Duration::from_micros(100)), (10, 16));
        assert_eq!(settled_at(Duration::from_millis(5)), (1, 3));
        assert_eq!(settled_at(Duration::from_millis(200)), (1, 0));
    }
}
