//! The bank workload: transfers between accounts that a stateful service keeps.
//!
//! This process publishes the transfers and follows the topic. At the end it replays that topic, and compares
//! the result with the accounts on every node.

// In dependency order: each module uses only the modules above it.
mod account;

pub mod books;

pub mod audit;

pub mod service;

mod transfers;

mod auditor;

mod cells;

mod restore;

pub mod moves;

pub mod run;
