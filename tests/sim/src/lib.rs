//! Simulates whole clusters with faults, in one thread and in virtual time.
//!
//! A seed determines everything: load, faults and timing. The decisions are made by the product's
//! own code. Clock, disks, network, processes and operators are simulated. The recorded history is
//! verified by the same checker as the history of real processes.

// Each module uses only the modules above it.
mod rng;

mod trace;

mod record;

mod stats;

mod disk;

mod net;

mod fault;

mod workload;

mod payload;

mod remains;

mod plan;

mod credentials;

mod check;

mod workers;

mod links;

mod event_queue;

mod process;

mod node;

mod simulation;

mod run;

mod seed_sweep;

pub mod results;

pub mod crash;

#[cfg(test)]
mod run_test;

pub use plan::Plan;
pub use run::{RunFailure, RunReport, keep_panics, run};
pub use seed_sweep::{Summary, sweep};
pub use stats::Stats;
