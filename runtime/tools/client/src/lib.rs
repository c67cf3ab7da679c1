//! Talks to nodes over HTTP.
//!
//! A [`Connection`] sends each request once, to one node, and returns any response. A [`NodeClient`]
//! builds on it: it decodes JSON, and asks the next node of a cluster when that is safe. Their
//! [`ClientError`] tells a request that was certainly not sent from a request whose outcome is
//! unknown.

// In dependency order: each module uses only the modules above it.
mod error;

mod tls;

mod connection;

mod publish;

mod node_client;

mod credentials;

pub use connection::{Connection, JSON, NDJSON, Response};
pub use error::{ClientError, Problem};
pub use node_client::{NodeClient, segment};
pub use publish::PublishOutcome;
