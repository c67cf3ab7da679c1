//! Runs many seeds in several threads, until all are done or one fails.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use tidings_types::seam::{Rng, SplitMix};

use crate::plan::Plan;
use crate::run::{RunFailure, run};
use crate::stats::Stats;

/// Result of many runs.
#[derive(Debug, Default)]
pub struct Summary {
    /// Sums over all runs.
    pub stats: Stats,
    /// A failed run: its seed and the violation.
    pub failure: Option<(u64, RunFailure)>,
    /// One hash over all runs. It does not depend on the number of threads.
    pub hash: u64,
    /// Real time that the runs took.
    pub duration: Duration,
}

impl Summary {
    /// Runs per second.
    pub fn rate(&self) -> f64 {
        self.stats.runs as f64 / self.duration.as_secs_f64().max(1e-9)
    }
}

/// Runs those of the seeds whose plan for `n_nodes` replicas is chosen, with a progress bar.
pub fn sweep(
    n_nodes: usize,
    seeds: Range<u64>,
    n_threads: usize,
    is_chosen: impl Fn(&Plan) -> bool + Sync,
) -> Summary {
    let n_seeds = seeds.end.saturating_sub(seeds.start);
    let bar = ProgressBar::new(n_seeds);
    let style = "{bar:30} {pos}/{len} seeds · {per_sec} · {eta} left";
    bar.set_style(ProgressStyle::with_template(style).expect("the template is fixed"));
    let summary = Mutex::new(Summary::default());
    let next = AtomicU64::new(seeds.start);
    let is_over = AtomicBool::new(false);
    let work = || {
        while !is_over.load(Ordering::Relaxed) {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds.end {
                return;
            }
            let plan = Plan::random(n_nodes, seed);
            if !is_chosen(&plan) {
                bar.inc(1);
                continue;
            }
            let report = run(plan);
            // A panic in another thread cannot leave the counts half-changed.
            let mut summary = summary.lock().unwrap_or_else(PoisonError::into_inner);
            summary.stats += report.stats;
            // The sum does not depend on the order in which threads finish.
            summary.hash = summary.hash.wrapping_add(SplitMix::new(seed ^ report.hash).next_u64());
            if let Some(failure) = report.violation {
                is_over.store(true, Ordering::Relaxed);
                // Keeps the lowest seed, so that the result depends less on the threads.
                if summary.failure.as_ref().is_none_or(|(known, _)| seed < *known) {
                    summary.failure = Some((seed, failure));
                }
            }
            drop(summary);
            bar.inc(1);
        }
    };
    thread::scope(|scope| {
        for _ in 0..n_threads {
            scope.spawn(work);
        }
    });
    let duration = bar.elapsed();
    bar.finish_and_clear();
    Summary { duration, ..summary.into_inner().unwrap_or_else(PoisonError::into_inner) }
}
