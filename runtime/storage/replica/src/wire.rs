//! Raft messages between replicas, laid out by hand: no protobuf is ever parsed from a peer.
//!
//! ```text
//!    0 version u8   1 kind u8   2 flags u8   3 disk u8   4 from u32   8 to u32   12 shard u32
//!   16 term u64    24 log term u64   32 index u64    40 commit u64   48 commit term u64
//!   56 hint u64    64 n_entries u32  68 disk, continued u32
//!   72 committed u64   80 its timeline u64   88 timeline of the index u64
//!   96 entries, each:
//!        kind u8 · 0 u8 · 0 u16 · len u32 · term u64 · body
//! ```
//!
//! Disk: the [`DiskHealth`] of the sender in the reply to a heartbeat. In a heartbeat, the [`SyncClass`] that a
//! majority of the voters reaches. Otherwise 0.
//!
//! Hint: in a refused append, where the follower's log ends. In an append and in a vote request,
//! the last entry that the receiver has acknowledged. In a heartbeat, its reply and a leadership
//! offer, when the leader sent it, in microseconds of its own clock. A heartbeat's index is the
//! last entry that its receiver has acknowledged.
//!
//! Indexes of entries are not sent: the first entry follows the message's index, and the other
//! entries follow it. A message that would make raft-rs panic is refused here if the message alone
//! shows it. `message_check` has the checks that need the state of the replica. Proposals,
//! snapshots, reads and local messages of raft-rs have no number, so a peer cannot send them.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use tidings_types::id::NodeId;
use tidings_types::layout::entry::{Checksum, EntryData};
use tidings_types::layout::{ByteReader, Malformed};
use tidings_types::limits::FRAME_BYTES_MAX;

use crate::membership::MembershipChange;

use crate::disk_health::DiskHealth;
use crate::disk_speed::SyncClass;

pub(crate) const VERSION: u8 = 1;
pub(crate) const SHARD: u32 = 0;
const HEADER_BYTES: usize = 96;
const ENTRY_HEADER_BYTES: usize = 16;
const FLAG_REJECT: u8 = 1;
const FLAG_TRANSFER: u8 = 2;
/// The flag that says that the leader counts the receiver as a voter.
pub(crate) const FLAG_VOTER: u8 = 4;
/// See [`Lineage::is_forked`].
const FLAG_FORKED: u8 = 32;
/// See [`Lineage::is_lone`].
const FLAG_LONE: u8 = 64;
/// Maximum of terms and indexes. Below it, counting up never overflows.
pub(crate) const COUNT_MAX: u64 = 1 << 62;

/// Message kinds by number. The numbers from 10 on belong to snapshots, recovery, wipes and repairs.
const KINDS: [(u8, MessageType); 9] = [
    (1, MessageType::MsgAppend),
    (2, MessageType::MsgAppendResponse),
    (3, MessageType::MsgRequestVote),
    (4, MessageType::MsgRequestVoteResponse),
    (5, MessageType::MsgRequestPreVote),
    (6, MessageType::MsgRequestPreVoteResponse),
    (7, MessageType::MsgHeartbeat),
    (8, MessageType::MsgHeartbeatResponse),
    (9, MessageType::MsgTimeoutNow),
];

/// A leader and the term that it leads, as raft-rs numbers them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Leadership {
    pub(crate) node: u64,
    pub(crate) term: u64,
}

/// A message's description of the history of its sender's log; see [`history`](crate::history). A
/// timeline is `None` if the sender does not know it, which is 0 on the wire.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Lineage {
    /// The last entry that the sender has committed.
    pub(crate) committed: u64,
    pub(crate) committed_timeline: Option<Checksum>,
    /// The timeline of the entry at the message's index.
    pub(crate) index_timeline: Option<Checksum>,
    /// From a leader: its log lacks the entry that the receiver has committed at the message's index.
    pub(crate) is_forked: bool,
    /// Whether the sender counts itself as the only voter.
    pub(crate) is_lone: bool,
}

/// Encodes a message. `None` for a kind that is never sent.
pub(crate) fn encode(message: &Message, lineage: &Lineage) -> Option<Bytes> {
    let (kind, _) = KINDS.into_iter().find(|&(_, kind)| kind == message.get_msg_type())?;
    let entries_bytes = |entry: &Entry| ENTRY_HEADER_BYTES + body(entry).len();
    let n_bytes = HEADER_BYTES + message.entries.iter().map(entries_bytes).sum::<usize>();
    let is_transfer = message.context == raft::CAMPAIGN_TRANSFER;
    let reject = if message.reject { FLAG_REJECT } else { 0 };
    let transfer = if is_transfer { FLAG_TRANSFER } else { 0 };

    let mut bytes = BytesMut::with_capacity(n_bytes);
    let voter = if is_to_voter(message) { FLAG_VOTER } else { 0 };
    let disk = match message.get_msg_type() {
        MessageType::MsgHeartbeat => majority_class(message).to_bits(),
        _ => disk_health(message).to_bits(),
    };
    let forked = if lineage.is_forked { FLAG_FORKED } else { 0 };
    let lone = if lineage.is_lone { FLAG_LONE } else { 0 };
    let hint = stamp(message).map_or(message.reject_hint, micros);
    bytes.put_slice(&[VERSION, kind, reject | transfer | voter | forked | lone, disk as u8]);
    bytes.put_u32_le(node_number(message.from));
    bytes.put_u32_le(node_number(message.to));
    bytes.put_u32_le(SHARD);
    bytes.put_u64_le(message.term);
    bytes.put_u64_le(message.log_term);
    bytes.put_u64_le(message.index);
    bytes.put_u64_le(message.commit);
    bytes.put_u64_le(message.commit_term);
    bytes.put_u64_le(hint);
    bytes.put_u32_le(u32::try_from(message.entries.len()).expect("a message is below 2 MiB"));
    bytes.put_u32_le((disk >> 8) as u32);
    bytes.put_u64_le(lineage.committed);
    for timeline in [lineage.committed_timeline, lineage.index_timeline] {
        bytes.put_u64_le(timeline.unwrap_or_default().get());
    }
    for entry in &message.entries {
        let body = body(entry);
        bytes.put_u8(kind_number(entry.get_entry_type()));
        bytes.put_bytes(0, 3);
        bytes.put_u32_le(u32::try_from(body.len()).expect("an entry is below 1.5 MiB"));
        bytes.put_u64_le(entry.term);
        bytes.put_slice(body);
    }
    assert!(bytes.len() <= FRAME_BYTES_MAX, "a message exceeds the size that peers accept");
    Some(bytes.freeze())
}

/// Decodes a message. Its entries share the memory of the message.
pub(crate) fn decode(bytes: Bytes) -> Result<(Message, Lineage), Malformed> {
    let is_too_long = bytes.len() > FRAME_BYTES_MAX;
    let mut reader = ByteReader::new("raft message", bytes);
    if is_too_long {
        return Err(reader.malformed("longer than a frame"));
    }
    let mut message = Message::default();
    if reader.u8()? != VERSION {
        return Err(reader.malformed("unknown version"));
    }
    let number = reader.u8()?;
    let kind = KINDS.into_iter().find(|&(kind, _)| kind == number);
    let (_, kind) = kind.ok_or(reader.malformed("unknown kind"))?;
    message.set_msg_type(kind);
    let flags = reader.u8()?;
    message.reject = flags & FLAG_REJECT != 0;
    if flags & FLAG_TRANSFER != 0 && kind == MessageType::MsgRequestVote {
        message.context = Bytes::from_static(raft::CAMPAIGN_TRANSFER);
    }
    let disk = u64::from(reader.u8()?);
    message.from = take_node(&mut reader)?;
    message.to = take_node(&mut reader)?;
    if reader.u32()? != SHARD {
        return Err(reader.malformed("unknown shard"));
    }
    message.term = take_count(&mut reader)?;
    message.log_term = take_count(&mut reader)?;
    message.index = take_count(&mut reader)?;
    message.commit = take_count(&mut reader)?;
    message.commit_term = take_count(&mut reader)?;
    let hint = take_count(&mut reader)?;
    match kind {
        _ if !is_stamped(kind) => message.reject_hint = hint,
        _ if hint == 0 => {}
        _ => put_stamp(&mut message, Duration::from_micros(hint)),
    }
    if flags & FLAG_VOTER != 0 && is_from_leader(kind) {
        put_voter(&mut message, true);
    }
    if message.term == 0 {
        return Err(reader.malformed("there is no term 0"));
    }
    if kind == MessageType::MsgAppend && (message.index == 0) != (message.log_term == 0) {
        return Err(reader.malformed("only the index before the first entry has no term"));
    }
    let n_entries = reader.u32()?;
    let disk = disk | u64::from(reader.u32()?) << 8;
    match kind {
        MessageType::MsgHeartbeat => put_majority_class(&mut message, SyncClass::of_bits(disk)),
        MessageType::MsgHeartbeatResponse => {
            put_disk_health(&mut message, DiskHealth::of_bits(disk))
        }
        _ => {}
    }
    let lineage = Lineage {
        committed: take_count(&mut reader)?,
        committed_timeline: take_timeline(&mut reader)?,
        index_timeline: take_timeline(&mut reader)?,
        is_forked: flags & FLAG_FORKED != 0,
        is_lone: flags & FLAG_LONE != 0,
    };
    take_entries(&mut reader, &mut message, n_entries)?;
    reader.end()?;
    Ok((message, lineage))
}

const fn is_stamped(kind: MessageType) -> bool {
    matches!(
        kind,
        MessageType::MsgHeartbeat | MessageType::MsgHeartbeatResponse | MessageType::MsgTimeoutNow
    )
}

/// Whether only a leader sends messages of this kind.
pub(crate) const fn is_from_leader(kind: MessageType) -> bool {
    matches!(kind, MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgTimeoutNow)
}

fn micros(stamp: Duration) -> u64 {
    u64::try_from(stamp.as_micros()).unwrap_or(COUNT_MAX).min(COUNT_MAX)
}

/// Adds the send time. raft-rs returns the context of a heartbeat in its reply.
pub(crate) fn put_stamp(message: &mut Message, sent: Duration) {
    message.context = Bytes::copy_from_slice(&micros(sent).to_le_bytes());
}

/// When the message was sent, or the heartbeat that it replies to.
pub(crate) fn stamp(message: &Message) -> Option<Duration> {
    let stamp = message.context.as_ref().try_into().ok().map(u64::from_le_bytes);
    stamp.filter(|_| is_stamped(message.get_msg_type())).map(Duration::from_micros)
}

/// Adds whether the receiver is a voter. raft-rs ignores the priority in these messages.
pub(crate) fn put_voter(message: &mut Message, is_voter: bool) {
    message.priority = message.priority & !1 | i64::from(is_voter);
}

/// Adds the class of the sync time that a majority of the voters reaches to a heartbeat.
pub(crate) fn put_majority_class(message: &mut Message, class: SyncClass) {
    message.priority = message.priority & 1 | class.to_bits().cast_signed() << 1;
}

pub(crate) const fn majority_class(heartbeat: &Message) -> SyncClass {
    SyncClass::of_bits(heartbeat.priority.cast_unsigned() >> 1)
}

/// Adds the health of the sender's disk to the reply to a heartbeat.
pub(crate) fn put_disk_health(message: &mut Message, health: DiskHealth) {
    message.priority = health.to_bits().cast_signed();
}

pub(crate) fn disk_health(message: &Message) -> DiskHealth {
    match message.get_msg_type() {
        MessageType::MsgHeartbeatResponse => DiskHealth::of_bits(message.priority.cast_unsigned()),
        _ => DiskHealth::default(),
    }
}

pub(crate) fn is_to_voter(message: &Message) -> bool {
    is_from_leader(message.get_msg_type()) && message.priority & 1 == 1
}

fn take_entries(reader: &mut ByteReader, message: &mut Message, n: u32) -> Result<(), Malformed> {
    if n > 0 && message.get_msg_type() != MessageType::MsgAppend {
        return Err(reader.malformed("only an append has entries"));
    }
    let mut entries = Vec::with_capacity(reader.n_left().min(64));
    let mut term = message.log_term.max(1);
    for number in 1..=u64::from(n) {
        let mut entry = take_entry(reader)?;
        if entry.term < term || message.term < entry.term {
            return Err(reader.malformed("terms of entries out of order"));
        }
        term = entry.term;
        entry.index = message.index + number;
        entries.push(entry);
    }
    message.set_entries(entries.into());
    Ok(())
}

fn take_entry(reader: &mut ByteReader) -> Result<Entry, Malformed> {
    let kind = reader.u8()?;
    reader.bytes(3)?;
    let n_bytes = reader.u32()? as usize;
    let term = take_count(reader)?;
    let body = reader.bytes(n_bytes)?;
    let kind = entry_type(kind).ok_or(reader.malformed("unknown kind of entry"))?;
    // An entry that cannot be applied must not be acknowledged.
    match kind {
        EntryType::EntryNormal if body.is_empty() => {}
        EntryType::EntryNormal => drop(EntryData::parse(body.clone())?),
        _ => drop(MembershipChange::decode(body.clone())?),
    }
    Ok(entry(kind, term, body))
}

fn take_timeline(reader: &mut ByteReader) -> Result<Option<Checksum>, Malformed> {
    Ok(Some(Checksum::new(reader.u64()?)).filter(|id| *id != Checksum::default()))
}

pub(crate) fn take_node(reader: &mut ByteReader) -> Result<u64, Malformed> {
    match reader.u32()? {
        0 => Err(reader.malformed("there is no node 0")),
        node => Ok(u64::from(node)),
    }
}

pub(crate) fn take_count(reader: &mut ByteReader) -> Result<u64, Malformed> {
    let count = reader.u64()?;
    if count <= COUNT_MAX { Ok(count) } else { Err(reader.malformed("number out of range")) }
}

/// The part of an entry that is stored and sent: its data, or our own encoding of a membership
/// change.
pub(crate) fn body(entry: &Entry) -> &Bytes {
    match entry.get_entry_type() {
        EntryType::EntryNormal => &entry.data,
        _ => &entry.context,
    }
}

/// An entry for raft-rs, without its index.
pub(crate) fn entry(kind: EntryType, term: u64, body: Bytes) -> Entry {
    let mut entry = Entry::default();
    entry.set_entry_type(kind);
    entry.term = term;
    match kind {
        EntryType::EntryNormal => entry.data = body,
        _ => entry.context = body,
    }
    entry
}

/// The number of an entry kind, on disk and on the wire.
pub(crate) const fn kind_number(kind: EntryType) -> u8 {
    match kind {
        EntryType::EntryNormal => 0,
        EntryType::EntryConfChange => 1,
        EntryType::EntryConfChangeV2 => 2,
    }
}

/// The entry kind with this number. Changes of the first version are never proposed.
pub(crate) const fn entry_type(number: u8) -> Option<EntryType> {
    match number {
        0 => Some(EntryType::EntryNormal),
        2 => Some(EntryType::EntryConfChangeV2),
        _ => None,
    }
}

/// Converts a node id of raft-rs.
pub(crate) fn node(id: u64) -> NodeId {
    NodeId::new(node_number(id))
}

fn node_number(id: u64) -> u32 {
    u32::try_from(id).expect("node ids have 32 bits")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tidings_types::layout::entry::{EntryBuilder, SectionKind};

    use super::*;
    use crate::membership::MembershipStep;

    const LINEAGE: Lineage = Lineage {
        committed: 8,
        committed_timeline: Some(Checksum::new(11)),
        index_timeline: None,
        is_forked: false,
        is_lone: false,
    };

    fn encode(message: &Message) -> Option<Bytes> {
        super::encode(message, &LINEAGE)
    }

    fn decode(bytes: Bytes) -> Result<Message, Malformed> {
        super::decode(bytes).map(|(message, _)| message)
    }

    fn data() -> Bytes {
        let mut builder = EntryBuilder::with_capacity(0);
        builder.push(SectionKind::Acks, b"abc");
        builder.finish(NodeId::new(5), 6, 7)
    }

    fn append() -> Message {
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgAppend);
        message.from = 1;
        message.to = 2;
        message.term = 7;
        message.log_term = 5;
        message.index = 9;
        message.commit = 8;
        let change = MembershipChange::new(vec![(MembershipStep::Learner, NodeId::new(4))]);
        let mut entries = vec![
            entry(EntryType::EntryNormal, 6, data()),
            entry(EntryType::EntryConfChangeV2, 7, change.encode().into()),
            entry(EntryType::EntryNormal, 7, Bytes::new()),
        ];
        for (entry, index) in entries.iter_mut().zip(10..) {
            entry.index = index;
        }
        message.set_entries(entries.into());
        message
    }

    #[test]
    fn message_has_its_golden_bytes() {
        let bytes = encode(&append()).unwrap();
        let mut golden = b"\x01\x01\0\0\x01\0\0\0\x02\0\0\0\0\0\0\0".to_vec();
        for count in [7_u64, 5, 9, 8, 0, 0, 3, 8, 11, 0] {
            golden.extend(count.to_le_bytes());
        }
        golden.extend(b"\0\0\0\0\x2b\0\0\0\x06\0\0\0\0\0\0\0");
        golden.extend(data());
        golden.extend(b"\x02\0\0\0\x0c\0\0\0\x07\0\0\0\0\0\0\0");
        golden.extend(b"\x01\x01\0\0\x02\0\0\0\x04\0\0\0");
        golden.extend(b"\0\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0");
        assert_eq!(bytes, golden);
        assert_eq!(super::decode(bytes).unwrap(), (append(), LINEAGE));
    }

    /// A heartbeat must carry its send time, and whether its receiver is a voter.
    #[test]
    fn heartbeat_has_its_golden_bytes() {
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgHeartbeat);
        message.from = 1;
        message.to = 2;
        message.term = 7;
        message.index = 9;
        message.commit = 8;
        put_stamp(&mut message, Duration::from_micros(0x0102));
        put_voter(&mut message, true);
        put_majority_class(&mut message, SyncClass::of_bits(5));
        let mut golden = b"\x01\x07\x04\x05\x01\0\0\0\x02\0\0\0\0\0\0\0".to_vec();
        for count in [7_u64, 0, 9, 8, 0, 0x0102, 0, 8, 11, 0] {
            golden.extend(count.to_le_bytes());
        }
        assert_eq!(encode(&message).unwrap(), golden);
        let again = decode(golden.into()).unwrap();
        assert_eq!((stamp(&again), is_to_voter(&again)), (stamp(&message), true));
    }

    #[test]
    fn every_message_kind_survives_encoding() {
        for (_, kind) in KINDS {
            let mut message = Message::default();
            message.set_msg_type(kind);
            message.from = 3;
            message.to = 4;
            message.term = 1;
            message.reject = true;
            message.commit_term = 1;
            if is_stamped(kind) {
                put_stamp(&mut message, Duration::from_micros(11));
            } else {
                message.reject_hint = 11;
            }
            put_voter(&mut message, is_from_leader(kind));
            if kind == MessageType::MsgRequestVote {
                message.context = Bytes::from_static(raft::CAMPAIGN_TRANSFER);
            }
            assert_eq!(decode(encode(&message).unwrap()).unwrap(), message, "{kind:?}");
        }
    }

    /// Messages that a peer must not send have no encoding.
    #[test]
    fn proposals_and_local_messages_have_no_encoding() {
        for kind in [
            MessageType::MsgPropose,
            MessageType::MsgHup,
            MessageType::MsgBeat,
            MessageType::MsgUnreachable,
            MessageType::MsgSnapStatus,
            MessageType::MsgCheckQuorum,
            MessageType::MsgTransferLeader,
            MessageType::MsgSnapshot,
            MessageType::MsgReadIndex,
        ] {
            let mut message = Message::default();
            message.set_msg_type(kind);
            assert_eq!(encode(&message), None, "{kind:?}");
        }
    }

    /// Each of these messages would make raft-rs panic, or store an entry that cannot be applied.
    #[test]
    fn impossible_messages_are_refused() {
        let refused = |change: fn(&mut Message)| {
            let mut message = append();
            change(&mut message);
            decode(encode(&message).unwrap()).unwrap_err().why
        };
        assert_eq!(refused(|m| m.term = 0), "there is no term 0");
        assert_eq!(refused(|m| m.index = u64::MAX), "number out of range");
        assert_eq!(refused(|m| m.from = 0), "there is no node 0");
        let no_term = "only the index before the first entry has no term";
        assert_eq!(refused(|m| m.log_term = 0), no_term);
        assert_eq!(refused(|m| m.index = 0), no_term);
        assert_eq!(refused(|m| m.mut_entries()[0].term = 4), "terms of entries out of order");
        assert_eq!(refused(|m| m.mut_entries()[2].term = 8), "terms of entries out of order");
        assert_eq!(refused(|m| m.mut_entries()[0].data = vec![9].into()), "unknown version");
        assert_eq!(refused(|m| m.mut_entries()[1].context = vec![9].into()), "unknown version");
        let response = |m: &mut Message| m.set_msg_type(MessageType::MsgAppendResponse);
        assert_eq!(refused(response), "only an append has entries");
    }

    proptest! {
        #[test]
        fn decoding_never_panics(bytes in any::<Vec<u8>>(), at in 0_usize..200, byte: u8) {
            let _ = decode(bytes.into());
            let mut bytes = encode(&append()).unwrap().to_vec();
            let at = at % bytes.len();
            bytes[at] = byte;
            let _ = decode(bytes.into());
        }
    }
}
