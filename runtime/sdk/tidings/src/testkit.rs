//! Runs services in a test.
//!
//! - `TestNode` is a whole node inside the test process, with an in-memory disk and a paused clock. It needs the
//!   `server` feature.
//! - [`TestServer`] starts the `tidings` binary, and runs the services as an instance. It is for programs without that
//!   feature.

mod builder;

mod caller;

mod child_node;

mod server;

#[cfg(feature = "server")]
mod node;

#[cfg(feature = "validate")]
mod schema;

pub use crate::step_probe::{FailStep, TestStep};
pub use builder::TestBuilder;
#[cfg(feature = "server")]
pub use node::{StoppedNode, TestCluster, TestCredential, TestInstance, TestNode, TestNodeBuilder};
#[cfg(feature = "validate")]
pub use schema::{check_consumer_schema, check_schema};
pub use server::{TestServer, TestServerBuilder};
pub use tidings_api::DeadLetterReason;
