//! Limits the time for which a process keeps a partition that another process waits for. No I/O.
//!
//! Keys run ahead of each other, but the next owner starts at one position. So the events below the
//! highest started event must be finished, or the next owner repeats the events after them. Meanwhile no
//! newer event of the partition starts, so the wait has to end.

use std::time::{Duration, Instant};

/// The time without a finished event after which a hand-over is abandoned, as during the back-off of a retry.
const STALL_MAX: Duration = Duration::from_secs(5);
/// The longest time of a hand-over. Kafka excludes a member from a rebalance after `max.poll.interval.ms`, which is 30
/// s.
const DURATION_MAX: Duration = Duration::from_secs(25);

/// The hand-over of one or several partitions.
#[derive(Debug)]
pub(crate) struct HandOver {
    deadline: Instant,
    n_unfinished: usize,
    /// The last time at which the number of unfinished events fell.
    progressed: Instant,
}

impl HandOver {
    /// Begins a hand-over. It ends shortly before `drain_timeout`, so that a process which shuts down can still release
    /// its partitions.
    pub(crate) fn begin(now: Instant, drain_timeout: Duration) -> Self {
        let deadline = now + DURATION_MAX.min(drain_timeout / 10 * 9);
        Self { deadline, n_unfinished: usize::MAX, progressed: now }
    }

    /// The hand-over with further partitions, and with the same deadline.
    #[cfg(feature = "kafka")]
    pub(crate) const fn include_more(self) -> Self {
        Self { n_unfinished: usize::MAX, ..self }
    }

    /// Whether the partitions must be released although this many events are unfinished.
    pub(crate) fn is_overdue(&mut self, n_unfinished: usize, now: Instant) -> bool {
        if n_unfinished < self.n_unfinished {
            self.n_unfinished = n_unfinished;
            self.progressed = now;
        }
        now >= self.deadline.min(self.progressed + STALL_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first second at which a hand-over is overdue.
    fn ends_after(drain_timeout_s: u64, n_unfinished: impl Fn(usize) -> usize) -> Option<usize> {
        let began = Instant::now();
        let mut hand_over = HandOver::begin(began, Duration::from_secs(drain_timeout_s));
        let at = |second| began + Duration::from_secs(second as u64);
        (0..100).find(|&second| hand_over.is_overdue(n_unfinished(second), at(second)))
    }

    #[test]
    fn lasts_while_events_are_finished_but_not_beyond_the_drain_timeout() {
        let steady = |second| 1_000 - second;
        assert_eq!(ends_after(20, steady), Some(18));
        assert_eq!(ends_after(600, steady), Some(25));
    }

    #[test]
    fn ends_when_no_event_is_finished_any_more() {
        assert_eq!(ends_after(20, |_| 1), Some(5));
        assert_eq!(ends_after(20, |second| 10 - second.min(3)), Some(8));
    }
}
