//! The hand-over of leases: a client over HTTP keeps its running events while the node of its leases restarts.
//!
//! ```text
//!   old node:   HandOver ─▶ ends the leases
//!   leader:                 holds their keys ─▶ delivers the events to the client's next instance
//!   next node:                                  grants them ─▶ first report ─▶ EndHandOver
//! ```
//!
//! Only [`EndHandOver`](crate::layout::command::Command::EndHandOver) ends a hand-over. A seek or a cancellation does
//! not, because the handler may still run, and no later event of its key may start beside it.

use serde::{Deserialize, Serialize};

use crate::id::WorkerId;
use crate::key::key_hash;
use crate::name::CredentialName;
use crate::offset::TopicOffset;

/// A client over HTTP at whichever node hosts it: a hash of its credential and its id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientKey(u64);

/// An event whose handler may still run at a client, although its lease has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandedOverEvent {
    pub event: TopicOffset,
    pub key_hash: u64,
    /// The [hash](crate::layout::row::row_hash) of the row that the handler has seen. `None` in a group without state,
    /// and if the row depends on an outcome that the client has not reported.
    pub row_hash: Option<u64>,
    pub client: ClientKey,
    /// The number of the lease that has ended.
    pub lease: u64,
}

/// What a client does with the handler of an event that returns to it after a hand-over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Resumption {
    /// The handler goes on, and its outcome counts.
    Continue,
    /// The handler has seen an outdated row, so it starts again.
    Restart,
}

impl ClientKey {
    /// The key of a client with this hash of its id. An operator has no credential.
    pub fn new(credential: Option<&CredentialName>, id: u64) -> Self {
        Self(key_hash(&[], &format!("{id} {}", credential.map_or("", CredentialName::as_str))))
    }
}

impl WorkerId {
    /// The lowest id of a [spare worker](Self::is_spare).
    pub const FIRST_SPARE: Self = Self::new(1 << 16);

    /// Whether the worker takes only events that were handed over. Their handlers run already, so they must not wait for
    /// an ordinary worker. The leader does not know of spare workers.
    pub const fn is_spare(self) -> bool {
        self.get() >= Self::FIRST_SPARE.get()
    }
}
