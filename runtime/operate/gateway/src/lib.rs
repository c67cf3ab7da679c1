//! The HTTP API of a node: publish, read, inspect, probes and metrics.
//!
//! The status of a publish is a promise: 201 means durably stored; other statuses mean not stored,
//! except 504 and 500, after which the events may be stored. All errors are problems (RFC 9457)
//! with a stable code, including the errors for missing routes and for panics.
//!
//! The server below it is `tidings-http`, which instances use too.

// In dependency order: each module uses only the modules above it.
pub mod limits;

pub mod problem;

mod body;

mod payload;

mod event_request;

mod identity;

mod redact;

mod caller;

mod event_check;

mod memory_pool;
mod node_urls;
mod page;

mod time_spec;

mod params;

mod consumer;
mod emit;

mod changes;

mod live;

mod ui;

mod ui_failover;

mod forward;

mod api;

mod answered_by;

mod response_memory;
mod routes;

mod local_accounts;

mod access;
mod availability;

mod audit;

mod socket;

mod request_handler;

pub mod serve;

#[cfg(feature = "fuzz")]
#[doc(hidden)]
pub mod fuzz;
