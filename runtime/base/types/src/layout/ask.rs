//! An ask: the requests of one handler call whose answers return to its key as one event.
//!
//! The requests are ordinary emitted events, whose [reply addresses](super::headers::ReplyAddress) name their ask. The
//! ask itself is one more records section, with [`FLAG_ASK`](super::records::FLAG_ASK) and no topic. It comes before the
//! events of its call. Its only event has the id, the type, the key and the headers that the event with the answers
//! will have. Its time is the deadline, and its payload is:
//!
//! ```text
//!   number u16 · n_requests u32 · origin topic u32 (0: none) · origin offset u64 · priority u8
//!   · context len u32 · context · queued requests up to the end, in runs:
//!     topic u32 · group len u8 · group · type len u8 · type · n u32
//!     (key len u16 · key · headers len u16 · headers · payload len u32 · payload) …
//! ```
//!
//! An event takes about 200 bytes besides its payload, so the events of a large ask would not fit into a transaction.
//! Its last requests are *queued* instead: they travel in the ask without ids and inherited headers, and the leader
//! appends them in chunks after the commit.

use bytes::{BufMut, Bytes};

use super::byte_reader::{ByteReader, Malformed};
use super::records::{Event, RECORDS_HEADER_BYTES, Records, RecordsBuilder};
use crate::ask::{EndedAsk, is_answers_type};
use crate::event::NewEvent;
use crate::id::{ProducerId, Sequence, TopicId};
use crate::limits::ASK_CONTEXT_BYTES_MAX;
use crate::name::GroupName;
use crate::offset::{Offset, TopicOffset};
use crate::priority::Priority;

/// An ask that a handler makes.
#[derive(Clone, Copy, Debug)]
pub struct NewAsk<'a> {
    /// Its number among the asks of its call, from 1.
    pub number: u16,
    /// The number of its requests. An ask without requests ends at once.
    pub n_requests: u32,
    /// The wall time at which the missing answers count as timeouts, in milliseconds since 1970.
    pub deadline_ms: u64,
    /// The event whose cancellation reaches this ask: the asking event, or the origin of the ask whose answers it has.
    pub origin: Option<TopicOffset>,
    /// The priority of the asking event, for the queued requests.
    pub priority: Priority,
    /// The JSON that returns with the answers, of at most [`ASK_CONTEXT_BYTES_MAX`]; empty if there is none.
    pub context: &'a [u8],
    /// The id of the event with the answers.
    pub id: &'a str,
    /// The [type](crate::ask::answers_type) of the event with the answers.
    pub kind: &'a str,
    /// The key that asks.
    pub key: &'a [u8],
    /// The encoded headers of the event with the answers, as for an event that the call emits.
    pub headers: &'a [u8],
    /// The last of its requests. They count in `n_requests`.
    pub queued: &'a [QueuedRequests],
}

/// Consecutive requests of an ask that have the same group, topic and type, and are appended after the commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueuedRequests {
    pub topic: TopicId,
    pub group: GroupName,
    pub kind: String,
    pub requests: Vec<QueuedRequest>,
}

/// The parts of a queued request that its author has chosen. Its event also gets the headers of its ask.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueuedRequest {
    pub key: Bytes,
    /// Its own encoded headers.
    pub headers: Bytes,
    pub payload: Bytes,
}

/// A parsed ask. Its fields are those of [`NewAsk`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ask {
    pub number: u16,
    pub n_requests: u32,
    pub deadline_ms: u64,
    pub origin: Option<TopicOffset>,
    pub priority: Priority,
    pub context: Bytes,
    /// Has the id, the type, the key and the headers of the event with the answers.
    pub event: Event,
    pub queued: Vec<QueuedRequests>,
}

impl NewAsk<'_> {
    /// Encodes an ask that keeps the limits of events and of a transaction.
    pub fn section(&self) -> Bytes {
        let Self {
            number,
            n_requests,
            deadline_ms,
            origin,
            priority,
            context,
            id,
            kind,
            key,
            headers,
            queued,
        } = *self;
        let mut payload = Vec::new();
        payload.put_u16_le(number);
        payload.put_u32_le(n_requests);
        payload.put_u32_le(origin.map_or(0, |it| it.topic.get()));
        payload.put_u64_le(origin.map_or(0, |it| it.offset.get()));
        payload.put_u8(priority.to_byte());
        payload.put_u32_le(length(context.len()));
        payload.put_slice(context);
        queued.iter().for_each(|run| run.put(&mut payload));
        let event = NewEvent { id, kind, key, time_ms: deadline_ms, headers, payload: &payload };
        let mut records =
            RecordsBuilder::with_capacity(RECORDS_HEADER_BYTES + event.encoded_bytes());
        records.push(&event);
        records.mark_ask();
        records.finish(TopicId::new(0), ProducerId::NONE, Sequence::new(0))
    }
}

impl Ask {
    /// The ask in a section. `None` unless the section is a valid ask. The parts of queued requests are not checked.
    pub fn parse(records: &Records) -> Option<Self> {
        if !records.is_ask() || records.n_events != 1 || records.check().is_err() {
            return None;
        }
        let ask = Self::read(records.events().next()?.ok()?).ok()?;
        let is_valid = ask.number > 0
            && ask.n_queued() <= ask.n_requests as usize
            && ask.context.len() <= ASK_CONTEXT_BYTES_MAX
            && is_answers_type(ask.event.kind())
            && ask.event.as_new().check().is_ok()
            && !ask.event.is_forged()
            && ask.event.reply_address().is_none();
        is_valid.then_some(ask)
    }

    /// The number of its queued requests.
    pub fn n_queued(&self) -> usize {
        self.queued.iter().map(|run| run.requests.len()).sum()
    }

    fn read(event: Event) -> Result<Self, Malformed> {
        let mut reader = ByteReader::new("ask", event.payload_bytes());
        let number = reader.u16()?;
        let n_requests = reader.u32()?;
        let origin = TopicOffset::new(TopicId::new(reader.u32()?), Offset::new(reader.u64()?));
        let origin = (origin.topic.get() > 0).then_some(origin);
        let priority = Priority::from_byte(reader.u8()?);
        let context = reader.length_prefixed()?;
        let mut queued = Vec::new();
        while reader.n_left() > 0 {
            queued.push(QueuedRequests::read(&mut reader)?);
        }
        Ok(Self {
            number,
            n_requests,
            deadline_ms: event.time_ms,
            origin,
            priority,
            context,
            event,
            queued,
        })
    }
}

impl QueuedRequest {
    /// Its size in its ask.
    pub fn n_bytes(&self) -> usize {
        8 + self.key.len() + self.headers.len() + self.payload.len()
    }
}

impl QueuedRequests {
    fn put(&self, bytes: &mut Vec<u8>) {
        bytes.put_u32_le(self.topic.get());
        for name in [self.group.as_str(), &self.kind] {
            bytes.put_u8(length(name.len()));
            bytes.put_slice(name.as_bytes());
        }
        bytes.put_u32_le(length(self.requests.len()));
        for QueuedRequest { key, headers, payload } in &self.requests {
            for part in [key, headers] {
                bytes.put_u16_le(length(part.len()));
                bytes.put_slice(part);
            }
            bytes.put_u32_le(length(payload.len()));
            bytes.put_slice(payload);
        }
    }

    fn read(reader: &mut ByteReader) -> Result<Self, Malformed> {
        let topic = TopicId::new(reader.u32()?);
        let group = GroupName::new(read_name(reader)?);
        let group = group.map_err(|_| reader.malformed("a service has an invalid name"))?;
        let kind = read_name(reader)?;
        let mut requests = Vec::new();
        for _ in 0..reader.u32()? {
            let key = read_short(reader)?;
            let headers = read_short(reader)?;
            requests.push(QueuedRequest { key, headers, payload: reader.length_prefixed()? });
        }
        Ok(Self { topic, group, kind, requests })
    }
}

fn length<T: TryFrom<usize>>(n: usize) -> T {
    T::try_from(n).ok().expect("the limits of events keep each length within its field")
}

fn read_short(reader: &mut ByteReader) -> Result<Bytes, Malformed> {
    let n_bytes = reader.u16()?;
    reader.bytes(n_bytes.into())
}

fn read_name(reader: &mut ByteReader) -> Result<String, Malformed> {
    let n_bytes = reader.u8()?;
    let name = String::from_utf8(reader.bytes(n_bytes.into())?.into());
    name.map_err(|_| reader.malformed("a name is not UTF-8"))
}

/// The origin of the asks that the handler of this event makes. So a cancellation finds any round of asks.
pub fn origin_of(event: &Event, position: TopicOffset) -> Option<TopicOffset> {
    if !is_answers_type(event.kind()) {
        return Some(position);
    }
    serde_json::from_slice::<EndedAsk>(event.payload()).ok()?.origin
}
