//! The workload of jobs: each event is a job of 100 steps, and each step calls a stand-in bank.
//!
//! The bank writes each call into a ledger. At the end, the calls are compared with the results that the jobs have got,
//! and with the times of the faults.

// In dependency order: each module uses only the modules above it.
pub mod ledger;

pub mod audit;

pub mod service;

pub mod run;
