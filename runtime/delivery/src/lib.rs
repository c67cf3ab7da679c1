//! The pure cores of delivery: producer, dispatcher, group member and worker batches.
//!
//! Each core is a struct without I/O, tasks or a clock. Its `step` takes an input and the time, and
//! returns the actions to carry out. `tidings-process` connects the cores; a node and the simulator
//! drive them.

// In reading order; each module uses only the modules above it.
pub mod error;

pub mod retry;

pub mod restart;

pub mod supervision;

pub mod producer;

pub mod declaration;

pub mod backlog;

pub mod worker_batches;

pub mod message;

pub mod member;

pub mod failure_detector;

pub mod dispatcher;
