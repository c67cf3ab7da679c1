//! The queries and commands of operators, for the HTTP API and for tests.
//!
//! [`Admin`] is the entry. It returns a handle for each feature, as in `admin.topics().list()`.
//! Results are the plain types of `tidings-api`. It uses a node only through
//! [`NodeHandle`](tidings_node::handle::NodeHandle), and a [`Recorder`] observes the node for it. No
//! event passes through this crate on its way to a handler.
//!
//! The `README.md` of this crate explains how the views of the nodes become one status.

mod admin;
pub mod error;

// The features.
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
mod runs;
mod schedules;
mod schemas;
mod services;
mod status;
mod steps;
mod topics;
mod work;

// The parts that the features share.
mod cell_facts;
mod dry_run;
mod metrics;
mod problems;
mod recorder;
mod rpcs;
mod view;

pub use admin::{Admin, NodeInternals};
pub use bridges::Bridges;
pub use cells::Cells;
pub use cells::changes::CellScope;
pub use cluster::Cluster;
pub use credentials::Credentials;
pub use dead_letters::bulk::{BulkAction, BulkCursor, BulkStep};
pub use dead_letters::handle::DeadLetters;
pub use dead_letters::list::DeadLetterPage;
pub use dead_letters::selection::{DeadLetterFilter, DeadLetterSelection};
pub use erasures::Erasures;
pub use events::Events;
pub use events::chain::ChainOf;
pub use events::chain::handle::Chains;
pub use events::delivery_history::Deliveries;
pub use events::search::EventFilter;
pub use gauges::Gauges;
pub use groups::GroupRemoval;
pub use groups::Groups;
pub use groups::retrying::RetrySelection;
pub use groups::seek::Seeks;
pub use keyed_state::AwaitedEvent;
pub use keyed_state::KeyedStates;
pub use recorder::Recorder;
pub use rpcs::cells::ScheduledSelection;
pub use rpcs::cells::StateQuery;
pub use rpcs::seek_terms::{CellSeek, SeekOptions, SeekTo};
pub use runs::Runs;
pub use runs::list::{RunCursor, RunFilter};
pub use schedules::Schedules;
pub use schemas::Schemas;
pub use services::Services;
pub use status::Health;
pub use topics::Topics;
pub use work::handle::Work;

#[cfg(test)]
mod blocked_test;

#[cfg(test)]
mod node_test;

#[cfg(test)]
mod status_test;

#[cfg(test)]
mod scope_test;
