//! Runs one plan and checks its history.

use std::ops::Range;
use std::panic::{self, AssertUnwindSafe};

use tidings_checker::history::Line;
use tidings_checker::verdict::check;

use crate::failure::RunFailure;
use crate::plan::Plan;
use crate::seed_sweep::{SeedResult, Summary, sweep_with};
use crate::simulation::Simulation;
use crate::stats::Stats;

/// Result of a run.
#[derive(Debug)]
pub struct RunReport {
    /// Counts of the situations that occurred.
    pub stats: Stats,
    /// The recorded history.
    pub history: Vec<Line>,
    /// A hash of all events and their times.
    pub hash: u64,
    /// The trace, if it was requested.
    pub trace: String,
    /// The first violation.
    pub violation: Option<RunFailure>,
}

/// Runs a plan and checks its history.
pub fn run(plan: Plan) -> RunReport {
    let mut sim = Simulation::new(plan);
    let result = panic::catch_unwind(AssertUnwindSafe(|| sim.run()));
    let end = sim.simulation_end();
    let history = end.record.into_lines();
    let mut stats = end.stats;
    stats.lines = history.len() as u64;
    let panicked = result.err().map(|_| RunFailure::of_last_panic());
    let broken = end.broken.map(|witness| RunFailure { what: "simulator".to_owned(), witness });
    let violation = panicked.or(broken);
    let violation = violation.or_else(|| if end.may_fork { None } else { check_history(&history) });
    let hash = end.trace.hash();
    RunReport { stats, history, hash, trace: end.trace.into_text(), violation }
}

/// Runs those of the seeds whose plan for `n_nodes` replicas is chosen, with a progress bar.
pub fn sweep(
    n_nodes: usize,
    seeds: Range<u64>,
    n_threads: usize,
    is_chosen: impl Fn(&Plan) -> bool + Sync,
) -> Summary<Stats> {
    sweep_with(seeds, n_threads, |seed| {
        let plan = Some(Plan::random(n_nodes, seed)).filter(&is_chosen)?;
        let RunReport { stats, hash, violation, .. } = run(plan);
        Some(SeedResult { stats, hash, violation })
    })
}

fn check_history(history: &[Line]) -> Option<RunFailure> {
    let verdict = check(history);
    if verdict.is_valid() {
        return None;
    }
    let first = verdict.violations.first();
    let what = first.map_or("I20".to_owned(), |violation| format!("{:?}", violation.invariant));
    Some(RunFailure { what, witness: verdict.to_string() })
}
