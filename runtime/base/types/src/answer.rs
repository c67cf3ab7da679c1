//! The answer to a request, and the hash by which its caller finds it.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

/// How a request has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// The handler has succeeded, and has replied with this JSON.
    Replied(Arc<str>),
    /// The event was settled without a reply.
    NoReply,
    /// The event became a dead letter with this error.
    DeadLetter(Arc<str>),
    /// The cluster has no request of this caller for the event. It was forgotten or erased, or somebody else has published it.
    Unavailable,
    /// The handler has taken a ticket, and nobody has answered it before its deadline.
    Expired,
    /// The event was cancelled before the group had settled it.
    Cancelled,
}

/// The hash of the id of a request. A position alone does not identify a request, because a restored cluster, a
/// topic that was created again, and another cell use the same offsets for other events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdHash(u64);

impl IdHash {
    pub fn of(id: &str) -> Self {
        Self(xxh3_64(id.as_bytes()))
    }

    pub const fn get(self) -> u64 {
        self.0
    }
}
