//! The signals that the actors give to the outside: metrics, spans and incidents.

pub mod handler_journal;
pub mod incidents;
pub mod metrics;
pub mod spans;
mod traceparent;
