//! The signals that the actors give to the outside: metrics, spans, and calls of an observer.

pub mod metrics;
pub mod observer;
pub mod spans;
mod traceparent;
