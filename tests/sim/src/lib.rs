//! Simulates whole clusters with faults, in one thread and in virtual time.
//!
//! A seed determines everything: load, faults and timing. The decisions are made by the product's
//! own code. Clock, disks, network, processes and operators are simulated. The recorded history is
//! verified by the same checker as the history of real processes.

// Each module uses only the modules above it.
mod rng;

mod trace;

mod record;

mod counts;

mod stats;

mod failure;

mod seed_sweep;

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

pub mod crash;

pub mod cells;

#[cfg(test)]
mod run_test;

pub use failure::{RunFailure, keep_panics};
pub use plan::Plan;
pub use run::{RunReport, run, sweep};
pub use seed_sweep::Summary;
pub use stats::Stats;
