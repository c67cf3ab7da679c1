//! Ids, events, binary layouts, limits and interfaces shared by all crates of tidings.
//!
//! This crate has no actors, async runtime, clock or I/O. [`layout`] defines all persisted and
//! transmitted bytes, [`sync`] the data structures shared between threads.

// In reading order; each module uses only the modules above it.
pub mod limits;

pub mod workflow;

pub mod id;

pub mod offset;

pub mod version;
pub mod watch;

pub mod name;

pub mod cell;

pub mod credential;

pub mod attachment;

pub mod cron;

pub mod schema;

pub mod retention;

pub mod disk_quota;

pub mod fair_quota;

pub mod memory_scale;

pub mod retry;

pub mod stack_trace;

pub mod priority;
pub mod quota;

pub mod backoff;

pub mod buffer;

pub mod seam;

pub mod codec;

pub mod key;

pub mod runs;

pub mod event;

pub mod filter;

pub mod duplicate;

pub mod store;

pub mod data_kind;

pub mod ticket;

pub mod answer;

pub mod ask;

pub mod step;

pub mod claim;

pub mod layout;

pub mod ownership;

pub mod leader_request;

pub mod erasure;

pub mod timer;

pub mod derived_id;

pub mod rounds;

pub mod effect;

pub mod sync;
