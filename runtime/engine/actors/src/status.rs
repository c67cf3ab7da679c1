//! How a process and its services are. The actors write it, and probes and reports read it without asking them.

pub mod blockage;
pub mod bridge;
pub mod condition;
pub mod decode_failures;
pub mod failure;
pub mod flushes;
pub mod read_models;
pub mod registry;
pub mod retries;
pub mod summary;
pub(crate) mod timeout_streaks;
