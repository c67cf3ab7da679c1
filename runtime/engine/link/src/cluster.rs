//! The links between the nodes of a cluster.
//!
//! A node sees the other nodes only through a [`Carrier`]. [`Links`] is the real carrier: ractor_cluster over TLS
//! connections of our own. There is no mode without certificates; [`certs`] makes them.
//!
//! Two nodes are linked in these steps, which take 2 s at most:
//!
//! 1. The node with the larger id connects. In TLS, each side proves its name.
//! 2. Both say hello: versions, cluster, which start of the node, timeouts, a token for this link, and
//!    the addresses of all nodes that they know.
//! 3. The node that accepts ends an older link to the same peer, then answers.
//! 4. ractor_cluster starts a session and tells each side the other's PubSub actor.
//! 5. Both sides send `Up`. The link is up when both have received it.
//!
//! A link ends when nothing arrives for 1 s, when 32 MiB are unconfirmed, or when the node closes
//! it. Then the steps are repeated. Messages keep their order; at the end of a link, the last
//! messages may be lost.

// In reading order; each module uses only the modules above it.
pub mod certs;

mod carrier;

mod options;

pub mod remote;

mod frame;

mod hello;

mod link;

mod tls;

mod credentials;

mod problem;

mod peer;

mod connection;

mod peers;

mod session;

pub mod partition;

mod network;

mod dial;

mod keeper;

mod accept;

mod links;

pub use carrier::{Carrier, CertificateStatus, LinkInfo};
pub use links::Links;
pub use options::{LinkError, LinkOptions};
