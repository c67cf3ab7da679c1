//! Simulates cells with a lossy broker, moves and restores.
//!
//! ```text
//!   clients ──▶ log of a cell ◀── host ◀── the real link ──▶ broker ◀──▶ other cells
//!                 │      ▲
//!                 ▼      │ outcomes
//!                dispatcher ──▶ handlers of a bank
//! ```
//!
//! The link and the state machine are the product's own code, on a runtime with one thread and paused time. Raft is
//! simulated elsewhere, so a cell is a single log. A run has rounds of load and faults, and after each round everything
//! must come to an end.

// Each module uses only the modules above it.
mod stats;

mod plan;

mod env;

mod cell_log;

mod ledger;

mod bank;

mod dispatcher;

mod channels;

mod cluster;

mod tasks;

mod world;

mod broker;

mod host;

mod nodes;

mod clients;

mod nemesis;

mod operator;

mod audit;

mod rounds;

#[cfg(test)]
mod seeds_test;

use std::ops::Range;

use tokio::runtime::Builder;

use crate::cells::env::Env;
pub use crate::cells::stats::CellStats;
use crate::cells::world::Sim;
use crate::seed_sweep::{SeedResult, Summary, sweep_with};
use crate::trace::Trace;

/// Runs seeds until one has a violation.
pub fn sweep(seeds: Range<u64>, n_threads: usize) -> Summary<CellStats> {
    sweep_with(seeds, n_threads, |seed| {
        let Env { stats, trace, violation, .. } = run(seed, Trace::new(false));
        Some(SeedResult { stats, hash: trace.hash(), violation })
    })
}

/// Runs a seed, and returns a line for each of its steps.
pub fn trace(seed: u64) -> String {
    run(seed, Trace::new(true)).trace.into_text()
}

fn run(seed: u64, trace: Trace) -> Env {
    let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
    let runtime = runtime.expect("a runtime without threads and files needs nothing");
    let sim = runtime.block_on(async {
        let sim = Sim::new(Env::new(seed, trace));
        sim.run_until_violation(rounds::run(sim.clone())).await;
        sim
    });
    sim.into_env()
}
