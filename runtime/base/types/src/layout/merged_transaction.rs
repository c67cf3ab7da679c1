//! A merged transaction: the successes of many keys of one group, applied completely or not at all.
//!
//! Their emitted events can therefore share one records section, which replicas store and index once. If the log refuses
//! a merged transaction, the leader proposes its parts as [transactions](super::transaction) or
//! [key transactions](super::key_transactions).
//!
//! ```text
//!   group u32 · epoch u32
//!   n_ranges u16  · (topic u32 · offset u64 · type hash u32 · ack kind u8 · n_events u16) …
//!   n_writes u16  · (key len u16 · key · old len u32 · n_timers u8 · old timer … · row len u32 · row) …
//!   n_emitted u16 · (len u32 · records section without producer and sequence) …
//! ```
//!
//! It changes no entries, and its sections only [append events](is_appended).

use bytes::{BufMut, Bytes, BytesMut};

use super::byte_reader::{ByteReader, Malformed};
use super::key_transactions::{EMITTED_HEADER_BYTES, RowWrite, SettledEvent};
use super::records::{FLAG_DUPLICATE_CHECKS, has_flag};
use super::row::timers_bytes;
use crate::id::GroupId;
use crate::limits::GROUP_IN_FLIGHT_EVENTS_MAX;
use crate::offset::{GroupEpoch, TopicOffset};

const RANGE_BYTES: usize = 19;
/// The size of a write besides its key, its timers and its row.
const WRITE_FIXED_BYTES: usize = 10;
/// The size of a transaction without events, writes and sections.
const FIXED_BYTES: usize = 14;

/// The successes of different keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MergedTransaction {
    pub group: GroupId,
    /// The group's epoch when the leader validated the successes.
    pub epoch: GroupEpoch,
    /// At most [`GROUP_IN_FLIGHT_EVENTS_MAX`] events.
    pub events: Vec<SettledEvent>,
    /// The keys whose rows it replaces. Only a stateful group has any.
    pub writes: Vec<(Bytes, RowWrite)>,
    /// Records sections. They are the last bytes of the encoded transaction.
    pub emitted: Vec<Bytes>,
}

/// Whether an emitted section only appends events to its topic. It is no ask, reply or dead letter, and is not scheduled.
pub fn is_appended(section: &[u8]) -> bool {
    !has_flag(section, !FLAG_DUPLICATE_CHECKS)
}

impl MergedTransaction {
    /// Encodes a transaction that fits into [`SECTION_BYTES_MAX`](crate::limits::SECTION_BYTES_MAX).
    ///
    /// # Panics
    /// If a write changes entries.
    pub fn encode(&self) -> Bytes {
        let short = |n| u16::try_from(n).expect("the events in flight limit it");
        let ranges = self.events.chunk_by(|before, event| {
            let TopicOffset { topic, offset } = before.position;
            *event == SettledEvent { position: TopicOffset::new(topic, offset.next()), ..*before }
        });
        let n_ranges = ranges.clone().count();
        let write_bytes = self.writes.iter().map(|(key, write)| Self::write_bytes(key, write));
        let mut bytes = BytesMut::with_capacity(
            FIXED_BYTES
                + n_ranges * RANGE_BYTES
                + write_bytes.sum::<usize>()
                + self.emitted_bytes(),
        );
        bytes.put_u32_le(self.group.get());
        bytes.put_u32_le(self.epoch.get());
        bytes.put_u16_le(short(n_ranges));
        for range in ranges {
            range.first().expect("a range has an event").put(&mut bytes);
            bytes.put_u16_le(short(range.len()));
        }
        bytes.put_u16_le(short(self.writes.len()));
        for (key, write) in &self.writes {
            assert!(write.entries.is_none(), "a merged transaction changes no entries");
            bytes.put_u16_le(short(key.len()));
            bytes.put_slice(key);
            write.put_row(&mut bytes);
        }
        bytes.put_u16_le(short(self.emitted.len()));
        for section in &self.emitted {
            bytes.put_u32_le(u32::try_from(section.len()).expect("a section fits an entry"));
            bytes.put_slice(section);
        }
        bytes.freeze()
    }

    /// The size of one write, as it is stored.
    pub fn write_bytes(key: &[u8], write: &RowWrite) -> usize {
        WRITE_FIXED_BYTES + key.len() + timers_bytes(&write.old_timers) + write.row.len()
    }

    /// The size of the emitted sections with their lengths, as they are stored.
    pub fn emitted_bytes(&self) -> usize {
        self.emitted.iter().map(|section| EMITTED_HEADER_BYTES + section.len()).sum()
    }

    /// Parses a section. New rows and emitted records are not checked.
    pub fn parse(section: Bytes) -> Result<Self, Malformed> {
        let mut reader = ByteReader::new("merged transaction", section);
        let group = GroupId::new(reader.u32()?);
        let epoch = GroupEpoch::new(reader.u32()?);
        let mut events = Vec::new();
        for _ in 0..reader.u16()? {
            let first = SettledEvent::read(&mut reader)?;
            let n_events = reader.u16()?;
            let TopicOffset { topic, offset } = first.position;
            if events.len() + usize::from(n_events) > GROUP_IN_FLIGHT_EVENTS_MAX
                || offset.get().checked_add(n_events.into()).is_none()
            {
                return Err(reader.malformed("too many events"));
            }
            let positions =
                (0..n_events).map(|idx| TopicOffset::new(topic, offset.plus(idx.into())));
            events.extend(positions.map(|position| SettledEvent { position, ..first }));
        }
        let n_writes = usize::from(reader.u16()?);
        let mut writes = Vec::with_capacity(n_writes.min(reader.n_left() / WRITE_FIXED_BYTES));
        for _ in 0..n_writes {
            let key_bytes = reader.u16()?;
            writes.push((reader.bytes(key_bytes.into())?, RowWrite::read_row(&mut reader)?));
        }
        let emitted =
            (0..reader.u16()?).map(|_| reader.length_prefixed()).collect::<Result<_, _>>()?;
        reader.end()?;
        Ok(Self { group, epoch, events, writes, emitted })
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::{any, prop_assert, prop_assert_eq, proptest};

    use super::*;
    use crate::id::{TopicId, TypeHash};
    use crate::layout::acks::AckKind;
    use crate::offset::Offset;

    fn event(topic: u32, offset: u64, kind: AckKind) -> SettledEvent {
        let position = TopicOffset::new(TopicId::new(topic), Offset::new(offset));
        SettledEvent { position, type_hash: TypeHash::new(9), kind }
    }

    fn transaction(
        events: Vec<SettledEvent>,
        writes: Vec<(Vec<u8>, Vec<u8>)>,
    ) -> MergedTransaction {
        let write = |(key, row): (Vec<u8>, Vec<u8>)| {
            let write =
                RowWrite { old_bytes: 7, old_timers: Vec::new(), row: row.into(), entries: None };
            (key.into(), write)
        };
        MergedTransaction {
            group: GroupId::new(1),
            epoch: GroupEpoch::new(2),
            events,
            writes: writes.into_iter().map(write).collect(),
            emitted: vec![Bytes::from_static(b"records")],
        }
    }

    /// Logs keep these bytes, so they must never change.
    #[test]
    fn golden_bytes() {
        let events = [(5, AckKind::Handled), (6, AckKind::Handled), (7, AckKind::Ignored)];
        let events = events.map(|(offset, kind)| event(3, offset, kind)).to_vec();
        let expected = [
            &b"\x01\0\0\0\x02\0\0\0\x02\0"[..],
            b"\x03\0\0\0\x05\0\0\0\0\0\0\0\x09\0\0\0\0\x02\0",
            b"\x03\0\0\0\x07\0\0\0\0\0\0\0\x09\0\0\0\x01\x01\0",
            b"\x01\0\x01\0k\x07\0\0\0\0\x03\0\0\0row",
            b"\x01\0\x07\0\0\0records",
        ];
        let writes = vec![(b"k".to_vec(), b"row".to_vec())];
        assert_eq!(transaction(events, writes).encode(), expected.concat());
    }

    proptest! {
        #[test]
        fn round_trips_and_no_prefix_parses(
            events in vec((1..3_u32, 0..6_u64, any::<bool>()), 0..20),
            writes in vec((vec(any::<u8>(), 0..9), vec(any::<u8>(), 0..9)), 0..4),
        ) {
            let kind = |is_ignored| if is_ignored { AckKind::Ignored } else { AckKind::Handled };
            let events = events.into_iter().map(|(topic, at, ignored)| event(topic, at, kind(ignored)));
            let transaction = transaction(events.collect(), writes);
            let bytes = transaction.encode();
            for n_bytes in 0..bytes.len() {
                prop_assert!(MergedTransaction::parse(bytes.slice(..n_bytes)).is_err());
            }
            prop_assert_eq!(MergedTransaction::parse(bytes), Ok(transaction));
        }
    }
}
