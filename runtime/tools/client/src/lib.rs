//! Talks to nodes over HTTP.
//!
//! A [`Connection`] sends each request once, to one node, and returns any response. A [`NodeClient`]
//! builds on it: it decodes JSON, and asks the next node of a cluster when that is safe. Their
//! [`ClientError`] tells a request that was certainly not sent from a request whose outcome is
//! unknown.
//!
//! Both send the typed requests of [`tidings_api::routes`]: `client.call(ShowGroup::request("mail"))`.

// In dependency order: each module uses only the modules above it.
mod error;

mod tls;

mod connection;

mod publish;

mod node_client;

mod ask;

pub use ask::StoredRequest;
pub use connection::{Connection, Response};
pub use error::ClientError;
pub use node_client::NodeClient;
pub use publish::PublishOutcome;
pub use tidings_api::{JSON, NDJSON, Problem, segment};
