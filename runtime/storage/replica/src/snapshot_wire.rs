//! Snapshot messages: parts of a snapshot, its retained events, the rows of the store, and the replies of the follower.
//!
//! ```text
//!    0 version u8   1 kind u8   2 flags u8   3 0 u8   4 from u32   8 to u32   12 shard u32
//!   16 term u64    24 index u64   32 snapshot's term u64   40 at u64
//!   48 a part:     size of the whole u64 · acknowledged u64 · bytes to the end
//!      a request:  topic u32 · first offset u64 · end offset u64
//!      events:     an archive file
//!      a request for rows:  the start of a page
//!      rows:       a page
//! ```
//!
//! A snapshot is a checkpoint file of the leader. Its own digest covers all of it, so the parts
//! have no digest. The follower then requests the events that the checkpoint retains, and the
//! rows of the store.

use std::ops::Range;

use bytes::{BufMut, Bytes, BytesMut};
use tidings_types::id::{NodeId, TopicId};
use tidings_types::layout::{ByteReader, Malformed};
use tidings_types::limits::CHECKPOINT_BYTES_MAX;
use tidings_types::offset::{EntryId, LogIndex, Offset, Term};

use crate::wire::{COUNT_MAX, FLAG_VOTER, SHARD, VERSION};

/// Bytes of the file in one message. Few in tests, so that a small state takes many messages.
pub(crate) const PART_BYTES_MAX: usize = if cfg!(test) { 1024 } else { 256 * 1024 };
/// Bytes of events in one message, unless a single section is larger.
pub(crate) const EVENTS_BYTES_MAX: usize = if cfg!(test) { 32 * 1024 } else { 1024 * 1024 };
/// Bytes of rows in one message, besides its last row.
pub(crate) const ROW_PAGE_BYTES_MAX: usize = if cfg!(test) { 1024 } else { 1024 * 1024 };
/// Maximum size of the file: the state, the membership and the local part of the leader.
pub(crate) const SNAPSHOT_BYTES_MAX: u64 = CHECKPOINT_BYTES_MAX as u64 + 32 * 1024 * 1024;

const PART: u8 = 10;
const RECEIVED: u8 = 11;
const REFUSED: u8 = 12;
const REQUEST: u8 = 13;
const EVENTS: u8 = 14;
const ROWS_REQUEST: u8 = 15;
const ROWS: u8 = 16;
const HEADER_BYTES: usize = 48;

/// A message about a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SnapshotMessage {
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
    /// The leader's term.
    pub(crate) term: u64,
    /// Index and term of the snapshot.
    pub(crate) position: EntryId,
    /// Start of the part. In a reply, the bytes that the follower has received.
    pub(crate) at: u64,
    pub(crate) payload: SnapshotPayload,
}

/// The content of a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SnapshotPayload {
    /// From the leader: some bytes of the file, or none to ask for the progress.
    Part {
        total: u64,
        /// The last entry that the receiver has acknowledged.
        acked: u64,
        bytes: Bytes,
        /// Whether the leader counts the receiver as a voter.
        is_voter: bool,
    },
    /// From the follower: it has everything before `at`.
    Received,
    /// From the follower: the snapshot is invalid.
    Refused,
    /// From the follower: it has the whole file, and needs events or rows.
    Request(Wanted),
    /// From the leader: an archive file with requested events.
    Events(Bytes),
    /// From the leader: an encoded page with requested rows.
    Rows(Bytes),
}

/// The data that a follower requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Wanted {
    /// The first of these events.
    Events { topic: TopicId, events: Range<Offset> },
    /// The page of the store that starts at this key.
    Rows { start: Bytes },
}

/// Whether this is a snapshot message, valid or not.
pub(crate) fn is_snapshot_message(bytes: &[u8]) -> bool {
    bytes.get(1).is_some_and(|kind| (PART..=ROWS).contains(kind))
}

pub(crate) fn encode(message: &SnapshotMessage) -> Bytes {
    let (kind, flags) = match message.payload {
        SnapshotPayload::Part { is_voter: true, .. } => (PART, FLAG_VOTER),
        SnapshotPayload::Part { .. } => (PART, 0),
        SnapshotPayload::Received => (RECEIVED, 0),
        SnapshotPayload::Refused => (REFUSED, 0),
        SnapshotPayload::Request(Wanted::Events { .. }) => (REQUEST, 0),
        SnapshotPayload::Request(Wanted::Rows { .. }) => (ROWS_REQUEST, 0),
        SnapshotPayload::Events(_) => (EVENTS, 0),
        SnapshotPayload::Rows(_) => (ROWS, 0),
    };
    let mut bytes = BytesMut::with_capacity(HEADER_BYTES);
    bytes.put_slice(&[VERSION, kind, flags, 0]);
    bytes.put_u32_le(message.from.get());
    bytes.put_u32_le(message.to.get());
    bytes.put_u32_le(SHARD);
    bytes.put_u64_le(message.term);
    bytes.put_u64_le(message.position.index.get());
    bytes.put_u64_le(message.position.term.get());
    bytes.put_u64_le(message.at);
    match &message.payload {
        SnapshotPayload::Part { total, acked, bytes: part, .. } => {
            bytes.put_u64_le(*total);
            bytes.put_u64_le(*acked);
            bytes.put_slice(part);
        }
        SnapshotPayload::Request(Wanted::Events { topic, events }) => {
            bytes.put_u32_le(topic.get());
            bytes.put_u64_le(events.start.get());
            bytes.put_u64_le(events.end.get());
        }
        SnapshotPayload::Request(Wanted::Rows { start: rest })
        | SnapshotPayload::Events(rest)
        | SnapshotPayload::Rows(rest) => bytes.put_slice(rest),
        SnapshotPayload::Received | SnapshotPayload::Refused => {}
    }
    bytes.freeze()
}

pub(crate) fn decode(bytes: Bytes) -> Result<SnapshotMessage, Malformed> {
    let mut reader = ByteReader::new("snapshot message", bytes);
    if reader.u8()? != VERSION {
        return Err(reader.malformed("unknown version"));
    }
    let kind = reader.u8()?;
    let flags = reader.u8()?;
    reader.u8()?;
    let from = NodeId::new(reader.u32()?);
    let to = NodeId::new(reader.u32()?);
    if reader.u32()? != SHARD {
        return Err(reader.malformed("unknown shard"));
    }
    let term = reader.u64()?;
    let position = EntryId { index: LogIndex::new(reader.u64()?), term: Term::new(reader.u64()?) };
    let at = reader.u64()?;
    let is_counted = |count: u64| (1..=COUNT_MAX).contains(&count);
    if !is_counted(position.term.get()) || !is_counted(position.index.get()) || term > COUNT_MAX {
        return Err(reader.malformed("number out of range"));
    }
    if term < position.term.get() {
        return Err(reader.malformed("the snapshot is from a later term"));
    }
    let payload = match kind {
        PART => take_part(&mut reader, at, flags & FLAG_VOTER != 0)?,
        RECEIVED => SnapshotPayload::Received,
        REFUSED => SnapshotPayload::Refused,
        REQUEST => {
            let topic = TopicId::new(reader.u32()?);
            let events = Offset::new(reader.u64()?)..Offset::new(reader.u64()?);
            SnapshotPayload::Request(Wanted::Events { topic, events })
        }
        ROWS_REQUEST => {
            SnapshotPayload::Request(Wanted::Rows { start: reader.bytes(reader.n_left())? })
        }
        ROWS => SnapshotPayload::Rows(reader.bytes(reader.n_left())?),
        EVENTS => SnapshotPayload::Events(reader.bytes(reader.n_left())?),
        _ => return Err(reader.malformed("unknown kind")),
    };
    reader.end()?;
    if from.get() == 0 || to.get() == 0 {
        return Err(reader.malformed("there is no node 0"));
    }
    Ok(SnapshotMessage { from, to, term, position, at, payload })
}

fn take_part(
    reader: &mut ByteReader,
    at: u64,
    is_voter: bool,
) -> Result<SnapshotPayload, Malformed> {
    let total = reader.u64()?;
    let acked = reader.u64()?;
    let n_bytes = reader.n_left();
    if !(1..=SNAPSHOT_BYTES_MAX).contains(&total) {
        return Err(reader.malformed("the snapshot is empty or too large"));
    }
    if n_bytes > PART_BYTES_MAX || at > total || total - at < n_bytes as u64 {
        return Err(reader.malformed("the part exceeds its snapshot"));
    }
    Ok(SnapshotPayload::Part { total, acked, bytes: reader.bytes(n_bytes)?, is_voter })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn part() -> SnapshotMessage {
        let bytes = Bytes::from_static(b"abc");
        SnapshotMessage {
            from: NodeId::new(1),
            to: NodeId::new(2),
            term: 7,
            position: EntryId { index: LogIndex::new(9), term: Term::new(5) },
            at: 4,
            payload: SnapshotPayload::Part { total: 8, acked: 3, bytes, is_voter: true },
        }
    }

    #[test]
    fn messages_have_their_golden_bytes() {
        let mut golden = b"\x01\x0a\x04\0\x01\0\0\0\x02\0\0\0\0\0\0\0".to_vec();
        for count in [7_u64, 9, 5, 4, 8, 3] {
            golden.extend(count.to_le_bytes());
        }
        golden.extend(b"abc");
        assert_eq!(encode(&part()), golden);
        assert_eq!(decode(golden.into()), Ok(part()));
        for (payload, kind) in [(SnapshotPayload::Received, 11), (SnapshotPayload::Refused, 12)] {
            let reply = SnapshotMessage { payload, ..part() };
            let bytes = encode(&reply);
            assert_eq!((bytes.len(), bytes[1], bytes[2]), (HEADER_BYTES, kind, 0));
            assert!(is_snapshot_message(&bytes));
            assert_eq!(decode(bytes), Ok(reply));
        }
        let topic = TopicId::new(3);
        let start = Offset::new(4);
        let request =
            SnapshotPayload::Request(Wanted::Events { topic, events: start..start.next() });
        for payload in [
            request,
            SnapshotPayload::Events("abc".into()),
            SnapshotPayload::Request(Wanted::Rows { start: "abc".into() }),
            SnapshotPayload::Rows("abc".into()),
        ] {
            let message = SnapshotMessage { payload, ..part() };
            assert!(is_snapshot_message(&encode(&message)));
            assert_eq!(decode(encode(&message)), Ok(message));
        }
    }

    /// A peer must not make this replica keep more than the maximum size of a snapshot, or read
    /// past its end.
    #[test]
    fn impossible_parts_are_refused() {
        let refused = |change: fn(&mut SnapshotMessage)| {
            let mut message = part();
            change(&mut message);
            decode(encode(&message)).unwrap_err().why
        };
        let total = |m: &mut SnapshotMessage, total| {
            m.payload =
                SnapshotPayload::Part { total, acked: 0, bytes: Bytes::new(), is_voter: false };
        };
        assert_eq!(refused(|m| m.at = 6), "the part exceeds its snapshot");
        assert_eq!(refused(|m| m.at = u64::MAX), "the part exceeds its snapshot");
        assert_eq!(refused(|m| m.term = 4), "the snapshot is from a later term");
        assert_eq!(refused(|m| m.position.index = LogIndex::ZERO), "number out of range");
        assert_eq!(refused(|m| m.from = NodeId::new(0)), "there is no node 0");
        let mut message = part();
        total(&mut message, SNAPSHOT_BYTES_MAX + 1);
        assert!(decode(encode(&message)).is_err());
        total(&mut message, 0);
        assert!(decode(encode(&message)).is_err());
    }

    proptest! {
        #[test]
        fn decoding_never_panics(bytes in any::<Vec<u8>>(), at in 0_usize..60, byte: u8) {
            let _ = decode(bytes.into());
            let mut bytes = encode(&part()).to_vec();
            let at = at % bytes.len();
            bytes[at] = byte;
            let _ = decode(bytes.into());
        }
    }
}
