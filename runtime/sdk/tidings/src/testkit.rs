//! Runs services in a test.
//!
//! - `TestNode` is a whole node in the process of the test, with a disk in memory and a paused clock. It needs the
//!   feature `server`.
//! - [`TestServer`] starts the binary `tidings`, and runs the services as an instance. It is for programs without that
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
