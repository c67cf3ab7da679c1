//! The ideal of a benchmark with slow handlers: a runtime that never keeps a worker waiting.

use std::time::Duration;

use serde::Serialize;
use tidings_command::output::count;

/// The work that one group had to do.
#[derive(Clone, Copy, Debug)]
pub(super) struct Work {
    pub(super) n_events: u64,
    /// Events of the hottest key.
    pub(super) n_hottest: u64,
    /// The number of workers on all nodes.
    pub(super) n_workers: u64,
    /// The handler time that was asked for.
    pub(super) nominal: Duration,
    /// The mean time that handlers took. It is longer than the requested time, because timers are
    /// late.
    pub(super) measured: Duration,
}

/// A run compared with the ideal.
#[derive(Debug, Serialize)]
pub(super) struct Ideal {
    handler_time_ms: f64,
    measured_handler_time_ms: f64,
    /// The larger of all handler time divided by the workers, and the hottest key's handler time.
    ideal_s: f64,
    /// The limit of the ideal rate: `workers` or `hottest key`.
    ideal_limited_by: &'static str,
    ideal_events_per_s: f64,
    /// The speed of the run relative to the ideal, from 0 to 1.
    share_of_ideal: f64,
    /// The same if handlers had taken exactly the time that was asked for.
    share_of_nominal_ideal: f64,
}

impl Ideal {
    /// Compares a run with its ideal. `wall` is the time that the run took.
    pub(super) fn new(work: Work, wall: Duration) -> Self {
        let n_per_worker = work.n_events as f64 / work.n_workers as f64;
        let n_in_sequence = n_per_worker.max(work.n_hottest as f64);
        let ideal_s = n_in_sequence * work.measured.as_secs_f64();
        Self {
            handler_time_ms: work.nominal.as_secs_f64() * 1e3,
            measured_handler_time_ms: work.measured.as_secs_f64() * 1e3,
            ideal_s,
            ideal_limited_by: if n_per_worker < n_in_sequence { "hottest key" } else { "workers" },
            ideal_events_per_s: work.n_events as f64 / ideal_s.max(1e-9),
            share_of_ideal: ideal_s / wall.as_secs_f64(),
            share_of_nominal_ideal: n_in_sequence * work.nominal.div_duration_f64(wall),
        }
    }

    /// The comparison as two indented lines.
    pub(super) fn text(&self) -> String {
        format!(
            "  {:.1} % of the ideal: {} events/s in {:.2} s, limited by the {}\n  handlers took \
             {:.2} ms instead of {:.2} ms; by the latter it is {:.1} % of the ideal",
            self.share_of_ideal * 100.0,
            count(self.ideal_events_per_s.round() as u64),
            self.ideal_s,
            self.ideal_limited_by,
            self.measured_handler_time_ms,
            self.handler_time_ms,
            self.share_of_nominal_ideal * 100.0,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ideal_is_limited_by_the_workers_or_by_the_hottest_key() {
        let [nominal, measured] = [10, 11].map(Duration::from_millis);
        let text = |n_hottest| {
            let work = Work { n_events: 800, n_hottest, n_workers: 8, nominal, measured };
            Ideal::new(work, Duration::from_millis(4_400)).text()
        };
        assert_eq!(
            text(50),
            "  25.0 % of the ideal: 727 events/s in 1.10 s, limited by the workers\n  \
             handlers took 11.00 ms instead of 10.00 ms; by the latter it is 22.7 % of the ideal"
        );
        let hot = "  50.0 % of the ideal: 364 events/s in 2.20 s, limited by the hottest key";
        assert_eq!(text(200).lines().next(), Some(hot));
    }
}
