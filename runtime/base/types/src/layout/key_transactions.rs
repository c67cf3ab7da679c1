//! A section of key transactions, by which a stateful group commits its outcomes.
//!
//! A transaction has the acks of one key's next events, its new row, and the events that the handlers emitted.
//! Each transaction is applied completely or not at all, whatever happens to the others.
//!
//! ```text
//!   group u32 · epoch u32 · transactions up to the end, each:
//!     key len u16 · key · n_events u16 · (topic u32 · offset u64) …
//!     has write u8 · [old len u32 · n_timers u8 · old timer … · row len u32 · row]
//!     n_emitted u16 · (len u32 · records section without producer and sequence) …
//! ```

use bytes::{BufMut, Bytes, BytesMut};

use super::byte_reader::{ByteReader, Malformed};
use super::records::records_bytes;
use super::row::{Row, RowTimer, put_timers, read_timers, row_bytes, timers_bytes};
use crate::id::{GroupId, TopicId};
use crate::offset::{GroupEpoch, Offset, TopicOffset};

/// Size of the section before its first transaction.
pub const KEY_TRANSACTIONS_HEADER_BYTES: usize = 8;
/// Size of the length before each records section.
pub const EMITTED_HEADER_BYTES: usize = 4;

/// Transactions of different keys of one group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyTransactions {
    pub group: GroupId,
    /// The group's epoch when the leader validated the transactions.
    pub epoch: GroupEpoch,
    pub transactions: Vec<KeyTransaction>,
}

/// Everything that consecutive events of one key have changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyTransaction {
    pub key: Bytes,
    /// The events that it settles. The write of an operator has none.
    pub events: Vec<TopicOffset>,
    /// The replacement of the key's row; `None` if the row stays as it is.
    pub write: Option<RowWrite>,
    /// Records sections, in the order in which they were emitted.
    pub emitted: Vec<Bytes>,
}

/// The replacement of a row. It describes the old row, because the state machine cannot read rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowWrite {
    /// Uncompressed size of the old row; 0 if there was none.
    pub old_bytes: u32,
    pub old_timers: Vec<RowTimer>,
    /// The encoded new [`Row`]. No bytes delete the row.
    pub row: Bytes,
}

impl RowWrite {
    /// Replaces an encoded row with another one.
    ///
    /// # Errors
    /// If one of the rows is malformed.
    pub fn new(old: &Bytes, row: Bytes) -> Result<Self, Malformed> {
        Row::timers_in(row.clone())?;
        let old_timers = Row::timers_in(old.clone())?;
        let old_bytes = u32::try_from(row_bytes(old)).expect("a parsed row is small");
        Ok(Self { old_bytes, old_timers, row })
    }
}

impl KeyTransaction {
    /// The bytes by which it makes the state of its group larger; 0 if it does not.
    pub fn growth_bytes(&self) -> u64 {
        let with_key = |n_bytes: usize| if n_bytes == 0 { 0 } else { self.key.len() + n_bytes };
        self.write.as_ref().map_or(0, |write| {
            with_key(row_bytes(&write.row)).saturating_sub(with_key(write.old_bytes as usize))
                as u64
        })
    }

    /// Its size in a section. The emitted events are its last bytes.
    pub fn encoded_bytes(&self) -> usize {
        self.size_with(<[u8]>::len, <[u8]>::len)
    }

    /// The size that it would have without compression.
    pub fn uncompressed_bytes(&self) -> usize {
        self.size_with(row_bytes, records_bytes)
    }

    fn size_with(&self, of_row: fn(&[u8]) -> usize, of_records: fn(&[u8]) -> usize) -> usize {
        let of_write = |write: &RowWrite| 8 + timers_bytes(&write.old_timers) + of_row(&write.row);
        let of_emitted = |section: &Bytes| EMITTED_HEADER_BYTES + of_records(section);
        7 + self.key.len()
            + 12 * self.events.len()
            + self.write.as_ref().map_or(0, of_write)
            + self.emitted.iter().map(of_emitted).sum::<usize>()
    }

    fn put(&self, bytes: &mut BytesMut) {
        let short = |n| u16::try_from(n).expect("the size of a section limits it");
        let long = |n| u32::try_from(n).expect("the size of a section limits it");
        bytes.put_u16_le(short(self.key.len()));
        bytes.put_slice(&self.key);
        bytes.put_u16_le(short(self.events.len()));
        for TopicOffset { topic, offset } in &self.events {
            bytes.put_u32_le(topic.get());
            bytes.put_u64_le(offset.get());
        }
        bytes.put_u8(self.write.is_some().into());
        if let Some(RowWrite { old_bytes, old_timers, row }) = &self.write {
            bytes.put_u32_le(*old_bytes);
            put_timers(old_timers, bytes);
            bytes.put_u32_le(long(row.len()));
            bytes.put_slice(row);
        }
        bytes.put_u16_le(short(self.emitted.len()));
        for section in &self.emitted {
            bytes.put_u32_le(long(section.len()));
            bytes.put_slice(section);
        }
    }

    fn read(reader: &mut ByteReader) -> Result<Self, Malformed> {
        let n_bytes = reader.u16()?;
        let key = reader.bytes(n_bytes.into())?;
        let events = (0..reader.u16()?)
            .map(|_| Ok(TopicOffset::new(TopicId::new(reader.u32()?), Offset::new(reader.u64()?))));
        let events = events.collect::<Result<_, _>>()?;
        let write = match reader.u8()? {
            0 => None,
            1 => {
                let old_bytes = reader.u32()?;
                let old_timers = read_timers(reader.u8()?, reader)?;
                Some(RowWrite { old_bytes, old_timers, row: reader.length_prefixed()? })
            }
            _ => return Err(reader.malformed("flag is neither 0 nor 1")),
        };
        let emitted =
            (0..reader.u16()?).map(|_| reader.length_prefixed()).collect::<Result<_, _>>()?;
        Ok(Self { key, events, write, emitted })
    }
}

impl KeyTransactions {
    /// Encodes transactions that fit into [`SECTION_BYTES_MAX`](crate::limits::SECTION_BYTES_MAX).
    pub fn encode(&self) -> Bytes {
        let n_bytes: usize = self.transactions.iter().map(KeyTransaction::encoded_bytes).sum();
        let mut bytes = BytesMut::with_capacity(KEY_TRANSACTIONS_HEADER_BYTES + n_bytes);
        bytes.put_u32_le(self.group.get());
        bytes.put_u32_le(self.epoch.get());
        self.transactions.iter().for_each(|transaction| transaction.put(&mut bytes));
        bytes.freeze()
    }

    /// Parses a section. New rows and emitted records are not checked.
    pub fn parse(section: Bytes) -> Result<Self, Malformed> {
        let mut reader = ByteReader::new("section of key transactions", section);
        let group = GroupId::new(reader.u32()?);
        let epoch = GroupEpoch::new(reader.u32()?);
        let mut transactions = Vec::new();
        while reader.n_left() > 0 {
            transactions.push(KeyTransaction::read(&mut reader)?);
        }
        Ok(Self { group, epoch, transactions })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn key_transactions_have_their_golden_bytes() {
        let old_timers = vec![RowTimer { due_ms: 6, token: 7, name: "t".to_owned() }];
        let transaction = KeyTransaction {
            key: Bytes::from_static(b"k"),
            events: vec![TopicOffset::new(TopicId::new(3), Offset::new(4))],
            write: Some(RowWrite { old_bytes: 5, old_timers, row: Bytes::from_static(b"row") }),
            emitted: vec![Bytes::from_static(b"xy")],
        };
        let golden = b"\x01\0\0\0\x02\0\0\0\x01\0k\x01\0\x03\0\0\0\x04\0\0\0\0\0\0\0\
            \x01\x05\0\0\0\x01\0\0\0\0\0\0\0\x06\0\0\0\0\0\0\0\x07\x01t\
            \x03\0\0\0row\x01\0\x02\0\0\0xy";
        assert_eq!(KEY_TRANSACTIONS_HEADER_BYTES + transaction.encoded_bytes(), golden.len());
        let group = GroupId::new(1);
        let epoch = GroupEpoch::new(2);
        let section = KeyTransactions { group, epoch, transactions: vec![transaction] };
        assert_eq!(section.encode(), &golden[..]);
        assert_eq!(KeyTransactions::parse(Bytes::from_static(golden)), Ok(section));
    }

    proptest! {
        #[test]
        fn parsing_arbitrary_bytes_never_panics(bytes in any::<Vec<u8>>()) {
            let _ = KeyTransactions::parse(bytes.into());
        }
    }
}
