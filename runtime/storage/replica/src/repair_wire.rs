//! Repair messages: a node asks a peer for a good copy of corrupted data. Any node answers, also without a leader.
//!
//! ```text
//!   all       version u8 · kind u8 · variant u8 · 0 u8 · id u64
//!   request   events:  topic u32 · first offset u64 · end offset u64 · applied u64
//!             entries: first index u64 · end index u64
//!             rows:    the key at which the page starts
//!             checkpoint: index u64 · position u64
//!   reply     no copy: nothing
//!             entries: next index u64 · coverage u8 · is running u8 · is learner u8 · last index u64
//!                      · last term u64 · { index u64 · term u64 · kind u8 · length u32 · data } (to the end)
//!             rows:    an exported page
//!             checkpoint: index u64 · size of the file u64 · bytes
//!             events:  an archive file
//! ```
//!
//! A reply has the id of its request.

use std::ops::Range;

use bytes::{BufMut, Bytes};
use tidings_types::id::TopicId;
use tidings_types::layout::{ByteReader, Malformed};
use tidings_types::offset::{LogIndex, Offset};

use crate::entries_copy::EntriesCopy;
use crate::wire::{VERSION, take_count};

const REQUEST: u8 = 40;
const REPLY: u8 = 41;

const NO_COPY: u8 = 0;
const EVENTS: u8 = 1;
const ENTRIES: u8 = 2;
const ROWS: u8 = 4;
const CHECKPOINT: u8 = 5;

/// A message between a node that repairs its files and one of its peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RepairMessage {
    Request(RepairRequest),
    Reply(RepairReply),
}

/// A request for a good copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepairRequest {
    pub(crate) id: u64,
    pub(crate) wanted: Wanted,
}

/// The reply to the request with the same id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepairReply {
    pub(crate) id: u64,
    pub(crate) answer: Answer,
}

/// The data that a request asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Wanted {
    /// The intact entries in this range, as many as fit into a reply.
    Entries(Range<LogIndex>),
    /// The first of these events that the peer can read.
    Events {
        topic: TopicId,
        events: Range<Offset>,
        /// The entry that the peer must have applied: the last erasure whose events the sender cannot identify any more.
        applied_min: LogIndex,
    },
    /// The current rows from this key on, as far as the peer can read them.
    Rows { start: Bytes },
    /// A part of the file of a checkpoint. For the first part, the peer chooses its oldest intact checkpoint from
    /// `index` on.
    Checkpoint { index: LogIndex, at: u64 },
}

/// The content of a reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    /// The peer lacks the data, or its own copy is corrupted.
    NoCopy,
    Entries(EntriesCopy),
    /// An archive file with some of the wanted events.
    Events(Bytes),
    /// An encoded [`tidings_store::ExportedPage`].
    Rows(Bytes),
    /// The wanted part of a checkpoint whose file has `total` bytes.
    Checkpoint {
        index: LogIndex,
        total: u64,
        bytes: Bytes,
    },
}

impl Answer {
    /// The size of the copy, by which the rate of repairs is limited.
    pub(crate) fn n_bytes(&self) -> usize {
        match self {
            Self::NoCopy => 0,
            Self::Entries(copy) => copy.n_bytes(),
            Self::Events(file) => file.len(),
            Self::Rows(bytes) | Self::Checkpoint { bytes, .. } => bytes.len(),
        }
    }
}

/// Whether this is a repair message, valid or not.
pub(crate) fn is_repair_message(bytes: &[u8]) -> bool {
    bytes.get(1).is_some_and(|kind| (REQUEST..=REPLY).contains(kind))
}

pub(crate) fn encode(message: &RepairMessage) -> Bytes {
    let header = |kind: u8, variant: u8, id: u64| {
        let mut bytes = vec![VERSION, kind, variant, 0];
        bytes.put_u64_le(id);
        bytes
    };
    let bytes = match message {
        RepairMessage::Request(RepairRequest { id, wanted }) => match wanted {
            Wanted::Entries(range) => {
                let mut bytes = header(REQUEST, ENTRIES, *id);
                bytes.put_u64_le(range.start.get());
                bytes.put_u64_le(range.end.get());
                bytes
            }
            Wanted::Events { topic, events, applied_min } => {
                let mut bytes = header(REQUEST, EVENTS, *id);
                bytes.put_u32_le(topic.get());
                bytes.put_u64_le(events.start.get());
                bytes.put_u64_le(events.end.get());
                bytes.put_u64_le(applied_min.get());
                bytes
            }
            Wanted::Rows { start } => [&header(REQUEST, ROWS, *id), &start[..]].concat(),
            Wanted::Checkpoint { index, at } => {
                let mut bytes = header(REQUEST, CHECKPOINT, *id);
                bytes.put_u64_le(index.get());
                bytes.put_u64_le(*at);
                bytes
            }
        },
        RepairMessage::Reply(RepairReply { id, answer }) => match answer {
            Answer::NoCopy => header(REPLY, NO_COPY, *id),
            Answer::Entries(copy) => {
                let mut bytes = header(REPLY, ENTRIES, *id);
                copy.encode(&mut bytes);
                bytes
            }
            Answer::Events(file) => {
                let mut bytes = header(REPLY, EVENTS, *id);
                bytes.put_slice(file);
                bytes
            }
            Answer::Rows(page) => [&header(REPLY, ROWS, *id), &page[..]].concat(),
            Answer::Checkpoint { index, total, bytes: part } => {
                let mut bytes = header(REPLY, CHECKPOINT, *id);
                bytes.put_u64_le(index.get());
                bytes.put_u64_le(*total);
                bytes.put_slice(part);
                bytes
            }
        },
    };
    bytes.into()
}

pub(crate) fn decode(bytes: Bytes) -> Result<RepairMessage, Malformed> {
    let mut reader = ByteReader::new("repair message", bytes);
    if reader.u8()? != VERSION {
        return Err(reader.malformed("unknown version"));
    }
    let kind = reader.u8()?;
    let variant = reader.u8()?;
    reader.u8()?;
    let id = reader.u64()?;
    let message = match kind {
        REQUEST => {
            RepairMessage::Request(RepairRequest { id, wanted: take_wanted(&mut reader, variant)? })
        }
        REPLY => {
            RepairMessage::Reply(RepairReply { id, answer: take_answer(&mut reader, variant)? })
        }
        _ => return Err(reader.malformed("unknown kind")),
    };
    reader.end()?;
    Ok(message)
}

fn take_wanted(reader: &mut ByteReader, variant: u8) -> Result<Wanted, Malformed> {
    match variant {
        ENTRIES => Ok(Wanted::Entries(
            LogIndex::new(take_count(reader)?)..LogIndex::new(take_count(reader)?),
        )),
        EVENTS => Ok(Wanted::Events {
            topic: TopicId::new(reader.u32()?),
            events: Offset::new(reader.u64()?)..Offset::new(reader.u64()?),
            applied_min: LogIndex::new(reader.u64()?),
        }),
        ROWS => Ok(Wanted::Rows { start: reader.bytes(reader.n_left())? }),
        CHECKPOINT => {
            Ok(Wanted::Checkpoint { index: LogIndex::new(reader.u64()?), at: reader.u64()? })
        }
        _ => Err(reader.malformed("unknown kind of request")),
    }
}

fn take_answer(reader: &mut ByteReader, variant: u8) -> Result<Answer, Malformed> {
    match variant {
        NO_COPY => Ok(Answer::NoCopy),
        ENTRIES => EntriesCopy::take(reader).map(Answer::Entries),
        EVENTS => Ok(Answer::Events(reader.bytes(reader.n_left())?)),
        ROWS => Ok(Answer::Rows(reader.bytes(reader.n_left())?)),
        CHECKPOINT => Ok(Answer::Checkpoint {
            index: LogIndex::new(reader.u64()?),
            total: reader.u64()?,
            bytes: reader.bytes(reader.n_left())?,
        }),
        _ => Err(reader.malformed("unknown kind of reply")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_have_their_golden_bytes() {
        let request = |wanted| RepairMessage::Request(RepairRequest { id: 7, wanted });
        let reply = |answer| RepairMessage::Reply(RepairReply { id: 7, answer });
        let events = Offset::new(5)..Offset::new(9);
        for (message, golden) in [
            (
                request(Wanted::Events {
                    topic: TopicId::new(3),
                    events,
                    applied_min: LogIndex::new(4),
                }),
                &b"\x01\x28\x01\0\x07\0\0\0\0\0\0\0\x03\0\0\0\x05\0\0\0\0\0\0\0\x09\0\0\0\0\0\0\0\
                   \x04\0\0\0\0\0\0\0"[..],
            ),
            (reply(Answer::NoCopy), b"\x01\x29\0\0\x07\0\0\0\0\0\0\0"),
            (reply(Answer::Events("abc".into())), b"\x01\x29\x01\0\x07\0\0\0\0\0\0\0abc"),
            (request(Wanted::Rows { start: "k".into() }), b"\x01\x28\x04\0\x07\0\0\0\0\0\0\0k"),
            (reply(Answer::Rows("abc".into())), b"\x01\x29\x04\0\x07\0\0\0\0\0\0\0abc"),
            (
                request(Wanted::Checkpoint { index: LogIndex::new(3), at: 5 }),
                b"\x01\x28\x05\0\x07\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0",
            ),
            (
                reply(Answer::Checkpoint {
                    index: LogIndex::new(3),
                    total: 9,
                    bytes: "abc".into(),
                }),
                b"\x01\x29\x05\0\x07\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x09\0\0\0\0\0\0\0abc",
            ),
        ] {
            let bytes = encode(&message);
            assert_eq!(bytes, golden);
            assert!(is_repair_message(&bytes));
            assert_eq!(decode(bytes), Ok(message));
        }
    }
}
