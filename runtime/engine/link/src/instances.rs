//! Connections between a service instance and the nodes.
//!
//! ractor_cluster treats every peer as an equal, and instances are not. So they have a port of their own,
//! with TLS 1.3 and frames that carry nothing but bytes. An instance dials every node, and no other instance.
//!
//! ```text
//!   instance                                     node
//!     │ ◀──────────── versions, Greeting ───────── │   which node of which cluster
//!     │ ── version, Hello ───────────────────────▶ │   credential, proof, nonce
//!     │ ◀──────────── Admission or Refusal ─────── │   the node's proof, the instance's id
//!     │ ◀──────────── messages, keep-alives ─────▶ │
//! ```
//!
//! No certificate has to be issued or renewed. Both sides prove that they know the credential as in SCRAM
//! (RFC 5802), and the proofs are bound to the TLS connection by its exported key (RFC 9266). So the secret
//! is never sent, and a party in the middle can use neither proof.

// In reading order.
mod secret;

mod connection;

mod tls;

#[cfg(feature = "cluster")]
mod acceptor;

mod handshake;

#[cfg(feature = "cluster")]
pub use acceptor::Acceptor;
pub use connection::{Connection, End, Outbound, Sender, channel};
pub use handshake::{
    Admission, Applicant, Greeting, HandshakeError, Refusal, apply, read_greeting,
};
pub use secret::{BadSecret, Secret};
pub use tls::dial;
