//! Connections from [`instances`] to the nodes, and between the nodes of a cluster.
//!
//! The feature `cluster` adds the parts that only a node needs: the links between nodes, certificates, and the
//! server side of TLS for instances.

// In reading order; each module uses only the modules above it.
mod body;

mod event;

pub mod log_limit;

mod socket;

mod tls;

pub mod instances;

#[cfg(feature = "cluster")]
pub mod cluster;

pub use body::Body;
pub use event::LinkEvent;
pub use socket::bind_socket;
