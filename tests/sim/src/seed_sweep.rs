//! Runs many seeds in several threads, until all are done or one fails.

use std::ops::{AddAssign, Range};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use parking_lot::Mutex;
use tidings_types::seam::{Rng, SplitMix};

use crate::failure::RunFailure;

/// What a sweep needs to know of one run.
pub(crate) struct SeedResult<S> {
    pub(crate) stats: S,
    pub(crate) hash: u64,
    pub(crate) violation: Option<RunFailure>,
}

/// Result of many runs.
#[derive(Debug, Default)]
pub struct Summary<S> {
    pub n_runs: u64,
    /// Sums over all runs.
    pub stats: S,
    /// A failed run: its seed and the violation.
    pub failure: Option<(u64, RunFailure)>,
    /// One hash over all runs. It does not depend on the number of threads.
    pub hash: u64,
    /// Real time that the runs took.
    pub duration: Duration,
}

impl<S> Summary<S> {
    /// Runs per second.
    pub fn rate(&self) -> f64 {
        self.n_runs as f64 / self.duration.as_secs_f64().max(1e-9)
    }
}

/// Runs seeds with a progress bar. `run` returns `None` for a seed that it skips.
pub(crate) fn sweep_with<S: AddAssign + Default + Send>(
    seeds: Range<u64>,
    n_threads: usize,
    run: impl Fn(u64) -> Option<SeedResult<S>> + Sync,
) -> Summary<S> {
    let n_seeds = seeds.end.saturating_sub(seeds.start);
    let bar = ProgressBar::new(n_seeds);
    let style = "{bar:30} {pos}/{len} seeds · {per_sec} · {eta} left";
    bar.set_style(ProgressStyle::with_template(style).expect("the template is fixed"));
    let summary = Mutex::new(Summary::<S>::default());
    let next = AtomicU64::new(seeds.start);
    let is_over = AtomicBool::new(false);
    let work = || {
        while !is_over.load(Ordering::Relaxed) {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds.end {
                return;
            }
            let Some(report) = run(seed) else {
                bar.inc(1);
                continue;
            };
            // A panic in another thread cannot leave the counts half-changed.
            let mut summary = summary.lock();
            summary.n_runs += 1;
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
    Summary { duration, ..summary.into_inner() }
}
