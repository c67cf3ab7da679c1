//! What all parts of a run share: the clock, chance, the present faults, the trace and the verdict.

use std::sync::Arc;
use std::time::Duration;

use tidings_types::seam::millis;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::cells::plan::{Faults, Plan};
use crate::cells::stats::CellStats;
use crate::failure::RunFailure;
use crate::rng::SimRng;
use crate::trace::Trace;

/// The wall time at which a run begins, in milliseconds since 1970.
const START_MS: u64 = 1_800_000_000_000;
/// The most requests of links within one millisecond. A loop that never waits would stop the paused clock for good.
const REQUESTS_PER_MS_MAX: u64 = 20_000;

pub(super) struct Env {
    pub(super) plan: Plan,
    pub(super) faults: Faults,
    pub(super) rng: SimRng,
    pub(super) stats: CellStats,
    pub(super) trace: Trace,
    pub(super) violation: Option<RunFailure>,
    /// Is notified when the run is over.
    pub(super) end: Arc<Notify>,
    start: Instant,
    last_request_ms: u64,
    n_requests: u64,
}

impl Env {
    pub(super) fn new(seed: u64, mut trace: Trace) -> Self {
        let mut rng = SimRng::new(seed);
        let plan = Plan::random(&mut rng);
        trace.line(0, || format!("{plan:?}"));
        Self {
            plan,
            faults: Faults::default(),
            rng,
            stats: CellStats::default(),
            trace,
            violation: None,
            end: Arc::default(),
            start: Instant::now(),
            last_request_ms: 0,
            n_requests: 0,
        }
    }

    /// The time since the start, which is also the cluster time of all cells.
    pub(super) fn now_ms(&self) -> u64 {
        millis(self.start.elapsed())
    }

    pub(super) fn wall_ms(&self) -> u64 {
        START_MS + self.now_ms()
    }

    pub(super) fn instant(&self, at_ms: u64) -> Instant {
        self.start + Duration::from_millis(at_ms)
    }

    /// A random time within these bounds.
    pub(super) fn time(&mut self, low_ms: u64, high_ms: u64) -> Duration {
        Duration::from_millis(self.rng.between(low_ms, high_ms))
    }

    /// Adds a step to the trace.
    pub(super) fn note(&mut self, line: impl FnOnce() -> String) {
        let now_ms = self.now_ms();
        self.trace.note(now_ms);
        self.trace.line(now_ms * 1_000, line);
    }

    /// Counts a request of a link to its cluster or to the broker.
    pub(super) fn count_request(&mut self) {
        let now_ms = self.now_ms();
        self.n_requests = if now_ms == self.last_request_ms { self.n_requests + 1 } else { 0 };
        self.last_request_ms = now_ms;
        assert!(self.n_requests < REQUESTS_PER_MS_MAX, "a link repeats requests without a pause");
    }

    pub(super) fn violate(&mut self, invariant: &str, witness: String) {
        self.fail(RunFailure { what: invariant.to_owned(), witness });
    }

    /// Ends the run. The first failure counts.
    pub(super) fn fail(&mut self, failure: RunFailure) {
        self.note(|| format!("{failure:?}"));
        self.violation.get_or_insert(failure);
        self.end.notify_one();
    }
}
