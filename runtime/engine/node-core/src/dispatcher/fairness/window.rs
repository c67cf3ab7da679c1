//! Window: how many events of a group may be at its members or uncommitted.
//!
//! On a busy machine, a larger window only makes each event wait behind more others, until its memory has left the
//! processor's cache. So the window covers what the workers hold, and what is under way at the current rate during the
//! fastest round trip from a delivery to its commit. A queue lengthens most round trips but not the fastest one. A slow
//! link or disk lengthens them all, and then the window grows by half in each period until it no longer limits the rate.

use tidings_types::limits::{GROUP_IN_FLIGHT_EVENTS_MAX, READ_AHEAD_EVENTS};

/// The shortest time over which the rate is measured.
const PERIOD_MS_MIN: u64 = 100;
/// The round trips that a period has at least, because batches end in bursts.
const PERIOD_ROUND_TRIPS_MIN: u64 = 4;

/// The window of one group. Its times are in cluster time.
#[derive(Debug, Default)]
pub(crate) struct Window {
    n_events_min: usize,
    /// The events that were under way in the last period, with some headroom.
    n_under_way: usize,
    period: Option<Period>,
}

#[derive(Debug)]
struct Period {
    start_ms: u64,
    n_events: u64,
    fastest_ms: u64,
}

impl Window {
    pub(crate) fn n_events(&self) -> usize {
        self.n_under_way.max(self.n_events_min).min(GROUP_IN_FLIGHT_EVENTS_MAX)
    }

    /// The events that the scan reads before a worker is free for them.
    pub(crate) fn n_read_ahead(&self) -> usize {
        (self.n_events() / 4).clamp(READ_AHEAD_EVENTS / 4, READ_AHEAD_EVENTS)
    }

    /// Sets the least size, given the events that occupy all workers at once. It leaves room for their commits.
    pub(crate) fn set_least(&mut self, n_events_min: usize, n_at_workers: usize) {
        self.n_events_min = n_events_min.max(n_at_workers + n_at_workers / 4);
    }

    /// Notes that the outcomes of a batch that was sent at `sent_ms` are committed.
    pub(crate) fn batch_ended(&mut self, n_events: usize, sent_ms: u64, now_ms: u64) {
        let fastest_ms = now_ms.saturating_sub(sent_ms);
        let period =
            self.period.get_or_insert(Period { start_ms: now_ms, n_events: 0, fastest_ms });
        period.fastest_ms = period.fastest_ms.min(fastest_ms);
        let elapsed_ms = now_ms.saturating_sub(period.start_ms);
        if elapsed_ms >= PERIOD_MS_MIN.max(PERIOD_ROUND_TRIPS_MIN * period.fastest_ms) {
            self.n_under_way = (period.n_events * period.fastest_ms * 3 / 2 / elapsed_ms) as usize;
            *period = Period { start_ms: now_ms, n_events: 0, fastest_ms };
        }
        period.n_events += n_events as u64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends a full window in each round trip for ten seconds, and returns the last size.
    fn settled_size(round_trip_ms: u64, fastest_ms: u64) -> usize {
        let mut window = Window::default();
        window.set_least(4_096, 0);
        for now_ms in (round_trip_ms..10_000).step_by(round_trip_ms as usize) {
            let n_events = window.n_events();
            window.batch_ended(1, now_ms - fastest_ms, now_ms);
            window.batch_ended(n_events - 1, now_ms - round_trip_ms, now_ms);
        }
        window.n_events()
    }

    #[test]
    fn a_slow_link_opens_the_window() {
        assert_eq!(settled_size(10, 9), GROUP_IN_FLIGHT_EVENTS_MAX);
        assert_eq!(settled_size(200, 190), GROUP_IN_FLIGHT_EVENTS_MAX);
    }

    #[test]
    fn a_queue_does_not_open_the_window() {
        assert_eq!(settled_size(40, 15), 4_096);
    }

    #[test]
    fn every_worker_can_be_busy() {
        let mut window = Window::default();
        window.set_least(4_096, 8_000);
        assert_eq!(window.n_events(), 10_000);
    }
}
