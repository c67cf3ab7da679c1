//! Consumers over HTTP: clients outside the process lease the events of a group, and report their outcomes.
//!
//! ```text
//!   client ── lease ──▶ hosted instance ── "I have free workers" ──▶ leader
//!          ◀─ events ──  at any node    ◀────────── Deliver ────────
//!          ── report ─▶                 ─────────── Report ────────▶
//! ```
//!
//! The node that gets a client's request hosts an instance for it, and that instance joins the group as an ordinary
//! member. So order, routing, retries, limits, state and changes of the leader work as for a Rust service.
//!
//! Each leased event has a [`Token`]. A client that reconnects presents its tokens, and its newest host
//! [claims](tidings_types::claim) the events that nobody else has taken.

mod attempts;
mod claims;
mod client_worker;
mod demand;
mod doorbell;
mod error;
mod hosted_instance;
mod joining;
mod lease;
mod lease_table;
mod leases;
mod notice;
mod plan;
mod presence;
mod request;
mod resize;
mod rules;
mod run;
mod service;
mod service_task;
mod spare_workers;
mod steps;
mod subscriber;
mod subscription;
mod token;

pub use crate::http_consumers::attempts::{Attempts, NamedToken};
pub use crate::http_consumers::demand::WORKERS_MAX;
pub use crate::http_consumers::error::{LeaseError, WAITING_REQUESTS_MAX};
pub use crate::http_consumers::hosted_instance::ClientIdentity;
pub use crate::http_consumers::leases::Leases;
pub use crate::http_consumers::notice::{Notice, Notifier};
pub use crate::http_consumers::plan::{Plan, PlannedHandler};
pub use crate::http_consumers::request::{
    Ack, Consumer, EventOutcome, Grant, GrantGuard, HOLDING_MAX, Holding, Hosting, LeaseCall,
    LeaseTerms, LeasedEvent, Outcome, Receipt, RunningHandler,
};
pub use crate::http_consumers::subscriber::Pulse;
pub use crate::http_consumers::subscription::Subscription;
pub use crate::http_consumers::token::Token;
