//! Why there is no connection to a peer.

use std::io;
use std::time::Duration;

use crate::cluster::hello::Refusal;
use crate::cluster::tls::explain;

/// Completes a sentence that names the peer: "no link to n2: …".
#[derive(Debug, thiserror::Error)]
pub(crate) enum Problem {
    /// The peer, or its machine, is not running. All other problems need an operator.
    #[error("cannot connect: {0}")]
    Unreachable(io::Error),
    #[error("no response within {0:?}")]
    TimedOut(Duration),
    #[error("{}", explain(.0))]
    Handshake(io::Error),
    #[error("{0}")]
    Refused(Refusal),
    #[error("peer refuses this node: {0}")]
    RefusedByPeer(String),
    #[error("partitioned by a chaos test; `tidings chaos heal` ends that")]
    Partitioned,
}

impl Problem {
    /// Whether the other side went away without a reason.
    pub(crate) fn is_disconnect(&self) -> bool {
        use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
        let kinds = [BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof];
        matches!(self, Self::Handshake(error) if kinds.contains(&error.kind()))
    }
}

impl From<Refusal> for Problem {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}
