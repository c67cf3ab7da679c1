//! The reply of a handler: one more records section among the events that it has emitted.
//!
//! So a reply takes the way of these events, and is committed with the ack or not at all. The section has
//! [`FLAG_REPLY`](super::records::FLAG_REPLY), the topic of the request, and the offset of the request as its
//! sequence. Its only event has the key of the request, and the reply as its payload.

use std::sync::Arc;

use bytes::Bytes;
use thiserror::Error;

use super::records::{Event, RECORDS_HEADER_BYTES, Records, RecordsBuilder};
use crate::event::NewEvent;
use crate::id::{ProducerId, Sequence};
use crate::limits::REPLY_BYTES_MAX;
use crate::offset::{Offset, TopicOffset};

/// A reply cannot be stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("reply of {n_bytes} bytes exceeds {REPLY_BYTES_MAX} bytes")]
pub struct ReplyTooLarge {
    pub n_bytes: usize,
}

/// Whether the publisher of an event has asked this group for a reply. Other replies need not be encoded.
pub fn is_wanted(event: &Event, group: &str) -> bool {
    event.reply_address().is_some_and(|address| address.group == group)
}

/// Encodes the reply to the request at this position.
///
/// # Errors
/// If `json` exceeds [`REPLY_BYTES_MAX`].
pub fn section(
    request: &Event,
    TopicOffset { topic, offset }: TopicOffset,
    json: &[u8],
) -> Result<Bytes, ReplyTooLarge> {
    if json.len() > REPLY_BYTES_MAX {
        return Err(ReplyTooLarge { n_bytes: json.len() });
    }
    let reply = NewEvent { headers: &[], payload: json, ..request.as_new() };
    let mut records = RecordsBuilder::with_capacity(RECORDS_HEADER_BYTES + reply.encoded_bytes());
    records.push(&reply);
    records.mark_reply();
    Ok(records.finish(topic, ProducerId::NONE, Sequence::new(offset.get())))
}

/// The offset of the request, and the text of the reply. `None` unless the section is a valid reply.
pub fn parse(records: &Records) -> Option<(Offset, Arc<str>)> {
    if !records.is_reply() || records.n_events != 1 || records.check().is_err() {
        return None;
    }
    let event = records.events().next()?.ok()?;
    let json = str::from_utf8(event.payload()).ok().filter(|it| it.len() <= REPLY_BYTES_MAX)?;
    Some((Offset::new(records.sequence.get()), json.into()))
}
