//! Runs one plan and checks its history.

use std::cell::RefCell;
use std::panic::{self, AssertUnwindSafe};

use tidings_checker::history::Line;
use tidings_checker::verdict::check;

use crate::plan::Plan;
use crate::simulation::Simulation;
use crate::stats::Stats;

thread_local! {
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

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

/// A violation that a run has shown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunFailure {
    /// The failed check: an invariant such as `I3`, `panic` or `simulator`.
    pub what: String,
    /// The details.
    pub witness: String,
}

/// Makes panics part of the report instead of printing them. Must be called once per process.
pub fn keep_panics() {
    panic::set_hook(Box::new(|info| {
        let text = info.to_string();
        PANIC.with_borrow_mut(|panic| *panic = Some(text));
    }));
}

/// Runs a plan and checks its history.
pub fn run(plan: Plan) -> RunReport {
    let mut sim = Simulation::new(plan);
    let result = panic::catch_unwind(AssertUnwindSafe(|| sim.run()));
    let end = sim.simulation_end();
    let history = end.record.into_lines();
    let mut stats = end.stats;
    stats.lines = history.len() as u64;
    let panicked = result.err().map(|_| {
        let text = PANIC.with_borrow_mut(Option::take);
        RunFailure { what: "panic".to_owned(), witness: text.unwrap_or_default() }
    });
    let broken = end.broken.map(|witness| RunFailure { what: "simulator".to_owned(), witness });
    let violation = panicked.or(broken);
    let violation = violation.or_else(|| if end.may_fork { None } else { check_history(&history) });
    let hash = end.trace.hash();
    RunReport { stats, history, hash, trace: end.trace.into_text(), violation }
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
