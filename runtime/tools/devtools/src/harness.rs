//! Test harness of `tidings verify`: runs nodes under load, injects faults, records a history.
//!
//! This process publishes and records. Each node or instance is a child process whose services write
//! every handling to a socket of this process, so the record survives every crash.
//! `tests/accept` uses the load for its own tests.

// In dependency order: each module uses only the modules above it.
pub mod payload;

pub mod key_class;

pub mod handler_script;

pub mod database;

pub mod workload;

pub mod schedule;

pub mod load;

pub mod network;

mod cpu_probe;

mod recorder;

mod in_flight;

mod handlers;

mod program_events;

mod journal;

pub mod services;

pub mod publish;

pub mod user_command;

pub mod nemesis;

mod inspect;

pub mod broker;

mod breaker;

mod outboxes;

pub mod run;

pub mod bank;

pub mod jobs;

/// Why a node did not give the answer that the harness needs.
type NoAnswer = Box<dyn std::error::Error + Send + Sync>;
