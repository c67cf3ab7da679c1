//! Claims: an HTTP client keeps its running events when it reconnects, at any node.
//!
//! ```text
//!   new host:   Claim ─▶                             binds the old token ─▶ EndClaims
//!   old host:            gives the event up
//!   leader:              holds the key ─▶ delivers the event, or rejects the claim with EndClaims
//! ```
//!
//! A claim that is missing from the replicated state before its event arrives was rejected.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::id::{ProcessId, WorkerId};
use crate::key::key_hash;
use crate::name::CredentialName;
use crate::offset::{GroupEpoch, TopicOffset};

/// Identifies the process that runs a handler, whichever node it is connected to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClientKey(u64);

/// States that a client still has an attempt of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    pub event: TopicOffset,
    pub key_hash: u64,
    /// The [hash](crate::layout::row::row_hash) of the row that the handler saw, if the old host knows it. Only the
    /// new host checks it.
    pub row_hash: Option<u64>,
    /// The attempt's number when it was first delivered.
    pub attempt: u32,
    /// The group's epoch at that delivery.
    pub epoch: GroupEpoch,
    pub client: ClientKey,
    /// The hosted instance that makes the claim. It must be a member of the group.
    pub instance: ProcessId,
    pub kind: ClaimKind,
}

/// What the claiming instance wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClaimKind {
    /// The client is connected to it now, so it needs the event.
    Take,
    /// Its node is draining, so the event and its key wait for the client's next instance. A seek or a cancellation
    /// does not end the wait, because the handler may still be running.
    Keep,
    /// Its node has gone silent, so the key waits this long for the client's next instance. Unlike `Keep`, it does not
    /// prove that the instance still had the event. Since cluster version 2.
    Hold { seconds: u8 },
}

/// The attempts that, according to the log, no other client can have taken over.
///
/// Deliveries are not replicated, so this is all that a new leader knows about its predecessors' deliveries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UntakenAttempts {
    /// Each client's attempts that were delivered in this epoch or later.
    pub since: BTreeMap<ClientKey, GroupEpoch>,
    /// The claimed events that their previous instance has [kept](ClaimKind::Keep).
    pub kept: BTreeSet<TopicOffset>,
}

impl ClientKey {
    /// The key of an HTTP client with this hash of its ID. An operator has no credential.
    pub fn new(credential: Option<&CredentialName>, id: u64) -> Self {
        Self(key_hash(&[], &format!("{id} {}", credential.map_or("", CredentialName::as_str))))
    }

    /// The key of a member that declares no client, such as a Rust instance.
    pub fn of_process(process: ProcessId) -> Self {
        Self(key_hash(&[], &format!("{}/{}", process.node.get(), process.incarnation.get())))
    }

    pub const fn get(self) -> u64 {
        self.0
    }
}

impl WorkerId {
    /// The lowest ID of a [spare worker](Self::is_spare).
    pub const FIRST_SPARE: Self = Self::new(1 << 16);

    /// Whether the worker takes only claimed events. Their handlers are already running, so they must not wait for an
    /// ordinary worker.
    pub const fn is_spare(self) -> bool {
        self.get() >= Self::FIRST_SPARE.get()
    }
}
