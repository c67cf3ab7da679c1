//! Node settings, for a program that sets some of them in code.
//!
//! ```no_run
//! # fn main() -> tidings::Result<()> {
//! let mut config = tidings::config::from_env()?;
//! config.http.port = 8080;
//! let node = tidings::Node::with(config);
//! # Ok(())
//! # }
//! ```
//!
//! Set bridges, outboxes and webhooks in the configuration file or in variables.

use tidings_config::load::{Options, load};

use crate::error::Result;

pub use tidings_config::config::{
    BrokerConfig, CellConfig, ClusterConfig, Config, ConnectionConfig, DeliveryConfig, HttpConfig,
    InstancesConfig, LogConfig, LogFormat, NodeConfig, ReplicaConfig, RetentionConfig, Secret,
    TimeoutProfile,
};
pub use tidings_types::id::NodeId;

/// Reads the `TIDINGS_*` variables, and the file that `TIDINGS_CONFIG` names.
///
/// # Errors
/// If a setting is unknown or invalid.
pub fn from_env() -> Result<Config> {
    Ok(load(Options::default())?.config)
}
