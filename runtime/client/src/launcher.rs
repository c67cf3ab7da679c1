//! Starts and controls nodes on this machine.
//!
//! [`temporary`] nodes are child [processes](process) that end with their owner. Tests, benchmarks and
//! `tidings verify` use them.
//!
//! The nodes of a [`cluster`] outlive the command that starts them, as with `tidings up`. No process
//! watches them. Such a node runs if it holds the lock of its data directory, which also has its
//! process id; so a signal never reaches another process.
//!
//! ```text
//! .tidings/cluster/cluster.toml            program and ports
//!                  ca.crt, ca.key          certificate authority
//!                  n1/node.toml            settings of the node
//!                     ca.crt, tls.crt, tls.key
//!                     log.txt, data/
//! ```

// In dependency order: each module uses only the modules above it.
pub mod error;

mod files;

pub mod certificates;

pub mod ports;

pub mod process;

pub mod temporary;

pub mod project;

pub mod credentials;

pub mod node_lock;

pub mod lone_node;

pub mod node;

pub mod cluster;

pub mod readiness;
