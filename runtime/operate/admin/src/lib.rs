//! The queries and commands of operators, for the HTTP API and for tests.
//!
//! [`Admin`] is the entry. Its methods are in one module for each thing that operators work with, and
//! their results are the plain types of `tidings-api`. It uses a node only through
//! [`NodeHandle`](tidings_node::handle::NodeHandle), and a [`Recorder`] observes the node for it. No
//! event passes through this crate on its way to a handler.
//!
//! The `README.md` of this crate explains how the views of the nodes become one status.

mod admin;
pub mod error;

// The methods of `Admin`.
mod audit;
mod bridges;
mod cells;
mod cluster;
mod credentials;
mod dead_letters;
mod erasures;
mod events;
mod gauges;
mod groups;
mod keyed_state;
mod lost_events;
mod schedules;
mod schemas;
mod services;
mod status;
mod topics;
mod work;

// The parts that these methods share.
mod backlog;
mod cell_facts;
mod cell_rpcs;
mod erasure_jobs;
mod history;
mod lock;
mod metrics;
mod node_rpcs;
mod problems;
mod recorder;
mod seek_terms;
mod view;

pub use admin::{Admin, NodeInternals};
pub use cell_rpcs::ScheduledSelection;
pub use cells::changes::CellScope;
pub use dead_letters::bulk::{BulkAction, BulkCursor, BulkStep};
pub use dead_letters::list::DeadLetterPage;
pub use dead_letters::selection::{DeadLetterFilter, DeadLetterSelection};
pub use events::chain::ChainOf;
pub use events::search::EventFilter;
pub use groups::GroupRemoval;
pub use groups::retrying::RetrySelection;
pub use keyed_state::{AwaitedEvent, StateQuery};
pub use recorder::Recorder;
pub use seek_terms::{CellSeek, SeekOptions, SeekTo};

#[cfg(test)]
mod blocked_test;

#[cfg(test)]
mod node_test;

#[cfg(test)]
mod status_test;

#[cfg(test)]
mod scope_test;
