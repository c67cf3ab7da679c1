//! The actors that every process runs, and a whole service instance.
//!
//! Decisions are made in `tidings-core`; the actors move messages. [`actors`] draws their supervision tree.
//! [`service::ServiceSpec`] describes a service, [`process::ProcessHandle`] gives it access to its process, and
//! [`instance`] starts a process that stores no events. `tidings-node` builds a node from the same parts.
//!
//! The `README.md` of this crate explains what the two roles share, and where they differ.

// Each module uses only the modules before it.
pub mod error;

pub mod time;

pub mod telemetry;

pub mod delivery;

pub mod messages;

pub mod catalog;

pub mod status;

pub mod cluster;

pub mod publish;

pub mod process;

pub mod service;

mod monitors;

pub mod actors;

pub mod lifecycle;

pub mod instance;
