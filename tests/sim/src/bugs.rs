//! Plants each bug in turn and runs seeds until one of them finds it.

use std::fmt;

use tidings_types::bugs::{Bug, plant};

use crate::crash;
use crate::seed_sweep::sweep;

/// The seed that found a bug, the number of runs until then, and the failed check.
pub type CaughtBySeed = (u64, u64, String);

/// The tools that found a planted bug.
#[derive(Clone, Debug)]
pub struct Caught {
    pub bug: Bug,
    /// For each number of replicas, the seed that found the bug.
    pub by_seeds: Vec<(usize, Option<CaughtBySeed>)>,
    /// Number of runs until crash enumeration found it.
    pub by_crashes: Option<u64>,
    /// Number of replicas and seed of runs that fail without the bug, too. The hunt ended there.
    pub others: Vec<(usize, u64)>,
}

impl Caught {
    /// Whether anything found the bug.
    pub fn is_caught(&self) -> bool {
        self.by_crashes.is_some() || self.by_seeds.iter().any(|(_, caught)| caught.is_some())
    }
}

/// Plants a bug and runs at most `n_seeds` seeds for each number of replicas. Crash enumeration is
/// slow if it finds nothing, so it runs only on request or if the seeds find nothing.
pub fn hunt(bug: Bug, n_seeds: u64, n_threads: usize, has_crashes: bool) -> Caught {
    let (mut by_seeds, mut others) = (Vec::new(), Vec::new());
    for n_nodes in [1, 3] {
        plant(Some(bug));
        let summary = sweep(n_nodes, 0..n_seeds, n_threads, false);
        plant(None);
        let is_other =
            |(seed, _): &mut (u64, _)| sweep(n_nodes, *seed..*seed + 1, 1, false).failure.is_some();
        let mut failure = summary.failure;
        others.extend(failure.take_if(is_other).map(|(seed, _)| (n_nodes, seed)));
        let caught = failure.map(|(seed, failure)| (seed, summary.stats.runs, failure.what));
        by_seeds.push((n_nodes, caught));
    }
    let mut caught = Caught { bug, by_seeds, by_crashes: None, others };
    if has_crashes || !caught.is_caught() {
        caught.by_crashes = crash::catches(bug);
    }
    caught
}

impl fmt::Display for Caught {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "| {} |", self.bug.name())?;
        for (_, caught) in &self.by_seeds {
            match caught {
                Some((seed, runs, what)) => {
                    write!(f, " {what} after {runs} seeds (seed {seed}) |")?;
                }
                None => write!(f, " – |")?,
            }
        }
        match self.by_crashes {
            Some(runs) => write!(f, " after {runs} runs |")?,
            None => write!(f, " – |")?,
        }
        self.others.iter().try_for_each(|(n_nodes, seed)| {
            write!(f, " SEED {seed} OF {n_nodes} NODES FAILS WITHOUT THE BUG |")
        })
    }
}
