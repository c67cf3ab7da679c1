//! The HTTP API of a node: its [routes], and the types of their requests and responses.
//!
//! The gateway, the client and the OpenAPI document are all built from this crate, and the command line and Rust
//! programs report with its types. Scripts rely on them: fields are added and never renamed. After a change, also of
//! a doc comment, run `cargo openapi`. The crate depends on no part of a node, so that a client can use it alone.
//!
//! # Two versions at once
//!
//! Commands and nodes of neighbouring versions read each other's JSON, and nodes pass requests on to each other.
//!
//! - A request type denies unknown fields. A new field is optional and has `skip_serializing_if`, so that an older
//!   node refuses only the requests that use it. If the field is absent, its stored value must stay: an older command
//!   writes back only the fields that it knows.
//! - A response type ignores unknown fields. A new field has `#[serde(default)]`.
//! - In a response, a state, role, kind, reason or outcome is declared with `open_enum!`. Its variant `Other` keeps a
//!   value that only a newer version knows. The enums of requests have no such variant.
//!
//! The rules for responses also hold for the JSON that nodes and instances send each other.

mod activations;
mod asks;
mod audit;
mod backlog;
mod backup;
mod bridges;
mod cancellations;
mod cell_list;
mod cells;
mod chain;
mod cluster;
mod command_line;
mod credentials;
mod dead_letters;
mod endpoint;
mod entries;
mod erasures;
pub mod error_codes;
mod events;
mod fields;

mod frames;
mod history;
mod instances;
pub mod json;
mod leases;
mod open_enum;
#[cfg(feature = "openapi")]
mod openapi;
pub mod payload;
mod plan;
mod problem;
mod progress;
mod publish;
mod request;
pub mod routes;
mod runs;
mod schedules;
mod schemas;
mod services;
mod side_effects;
mod state;
mod steps;
mod supervisors;
mod test_mode;
mod text;
mod topics;
#[cfg(test)]
mod versions_test;
mod work;

pub use activations::*;
pub use asks::*;
pub use audit::*;
pub use backlog::*;
pub use backup::*;
pub use bridges::*;
pub use cancellations::*;
pub use cell_list::*;
pub use cells::*;
pub use chain::*;
pub use cluster::*;
pub use command_line::*;
pub use credentials::*;
pub use dead_letters::*;
pub use endpoint::{Endpoint, HasBody, Permission};
pub use entries::*;
pub use erasures::*;
pub use events::*;
pub use fields::*;
pub use frames::*;
pub use history::*;
pub use instances::*;
pub use leases::*;
pub use plan::*;
pub use problem::*;
pub use progress::*;
pub use publish::*;
pub use request::*;
pub use runs::*;
pub use schedules::*;
pub use schemas::*;
pub use services::*;
pub use side_effects::*;
pub use state::*;
pub use steps::*;
pub use supervisors::*;
pub use test_mode::*;
pub use text::*;
pub use topics::*;
pub use work::*;
