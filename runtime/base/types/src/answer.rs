//! The answer to a request, the hash by which its caller finds it, and its row in the store.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::codec;
use crate::id::GroupId;
use crate::store::Table;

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
    /// The event, or the workflow run that it started, was cancelled.
    Cancelled,
    /// The service handled the request and reported this error, as a failed workflow run does.
    Failed(Arc<str>),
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

/// Where a kept answer is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AnswerSource {
    /// The answer carries no text, so it needs no row.
    Known(Answer),
    Row(AnswerRow),
}

/// The address of a reply, or of an error text, in [`Table::Replies`].
///
/// The key is `batch u64 · slot u16`, big-endian, and the value is the encoded [`Answer`]. Batch numbers count up, so
/// new rows land at the table's end and old rows leave by range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnswerRow {
    pub group: GroupId,
    pub batch: u64,
    pub slot: u16,
}

impl AnswerRow {
    pub const fn table(self) -> Table {
        Table::Replies(self.group)
    }

    pub fn key(self) -> Bytes {
        [&self.batch.to_be_bytes()[..], &self.slot.to_be_bytes()].concat().into()
    }

    /// Decodes a row's value. The answer is unavailable if its row has expired, was dropped or was erased.
    pub fn decode(value: Option<&[u8]>) -> Answer {
        value.and_then(|value| codec::decode(value).ok()).unwrap_or(Answer::Unavailable)
    }
}
