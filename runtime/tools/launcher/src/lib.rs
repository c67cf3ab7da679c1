//! Starts and controls nodes and service instances on this machine.
//!
//! [`temporary`] nodes are child [processes](process) that end with their owner. Tests, benchmarks and
//! `tidings verify` use them.
//!
//! The nodes of a [`cluster`] outlive the command that starts them, as with `tidings up`. No process
//! watches them. Such a node runs if it holds the lock of its data directory, which also has its
//! process id; so a signal never reaches another process.
//!
//! A [`project`] lists programs, and a [`deployment`] runs their instances on such a cluster. Nodes and
//! instances are both [daemons](daemon).
//!
//! ```text
//! .tidings/cluster/cluster.toml            program and ports
//!                  ca.crt, ca.key          certificate authority
//!                  n1/node.toml            settings of the node
//!                     ca.crt, tls.crt, tls.key
//!                     log.txt, data/
//!                  credentials/billing     secret of a service
//!                  instances/billing.2/    start.json, log.txt, data/
//! ```

// In dependency order: each module uses only the modules above it.
pub mod name;

pub mod error;

mod files;

pub mod certificates;

pub mod ports;

pub mod node_lock;

pub mod process_tree;

pub mod process;

pub mod hook;

pub mod temporary;

pub mod ready_check;

pub mod daemon;

mod secrets;

pub mod project;

pub mod credentials;

pub mod instance;

pub mod lone_node;

pub mod node;

pub mod cell;

pub mod cluster;

pub mod readiness;

pub mod deployment;
