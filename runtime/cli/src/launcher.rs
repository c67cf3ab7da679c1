//! Starts and controls the nodes of a cluster on this machine.
//!
//! ```text
//! .tidings/cluster/cluster.toml            program and ports
//!                  ca.crt, ca.key          certificate authority
//!                  n1/node.toml            settings of the node
//!                     ca.crt, tls.crt, tls.key
//!                     log.txt, data/
//! ```
//!
//! No process watches the nodes. A node runs if it holds the lock of its data directory, which also
//! has its process id; so a signal never reaches another process.

// In dependency order: each module uses only the modules above it.
pub(crate) mod certificates;

pub(crate) mod ports;

pub(crate) mod temporary;

pub(crate) mod node_lock;

pub(crate) mod lone_node;

pub(crate) mod node;

pub(crate) mod cluster;

pub(crate) mod readiness;
