//! A node: the process that stores events, leads or follows, and serves instances and clients.
//!
//! It runs the actors of `tidings-actors`, with a PubSub actor that also drives a replica. Decisions are made in
//! `tidings-node-core`. [`lifecycle`] starts a node, and [`handle::NodeHandle`] gives access to it.
//!
//! The `README.md` of this crate explains threads, links, instances and quotas.

// Each module uses only the modules before it.
pub mod error;

pub mod observer;

mod metrics;

mod machine;

pub mod test_mode;

pub mod credentials;

pub mod schemas;

mod bridges;

mod cell;

mod old_readers;

mod watched_keys;

pub mod replica;

pub mod storage;

pub mod runs;

pub mod peers;

pub mod instances;

pub mod handle;

pub mod service;

mod pubsub;
mod waiters;

pub mod http_consumers;

pub mod lifecycle;

#[cfg(any(test, feature = "testkit"))]
pub mod testkit;
