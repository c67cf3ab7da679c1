//! The actors of a node: publish, replicate, deliver, handle, ack.
//!
//! Decisions are made in the crates below; the actors move messages. `actors.rs` draws their supervision tree.
//! [`lifecycle`] starts a node or an instance, [`handle::NodeHandle`] gives access to it, and
//! [`service::ServiceSpec`] describes a service.
//!
//! The `README.md` of this crate explains threads, links, instances and shares.

// Each module uses only the modules before it.
pub mod error;

pub mod time;

pub mod telemetry;

mod messages;

pub mod shared;

pub mod handle;

pub mod service;

mod monitors;

mod actors;

pub mod http_consumers;

pub mod lifecycle;

#[cfg(any(test, feature = "testkit"))]
pub mod testkit;
