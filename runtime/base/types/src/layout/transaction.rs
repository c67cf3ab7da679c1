//! A transaction section: the ack of one event and the events that its handler emitted.
//!
//! A transaction is applied completely or not at all.
//!
//! ```text
//!   group u32 · topic u32 · offset u64 · type hash u32 · epoch u32 · n u32
//!   len u32 · records section without producer and sequence (both zero)      (n times)
//! ```

use bytes::{BufMut, Bytes, BytesMut};

use super::byte_reader::{ByteReader, Malformed};
use super::records::Records;
use crate::id::{GroupId, TopicId, TypeHash};
use crate::offset::{GroupEpoch, Offset};

/// The ack of one event and the events that its handler emitted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transaction {
    pub group: GroupId,
    /// Topic of the handled event.
    pub topic: TopicId,
    /// Offset of the handled event.
    pub offset: Offset,
    /// Type of the handled event.
    pub type_hash: TypeHash,
    /// The group's epoch at the delivery.
    pub epoch: GroupEpoch,
    /// Emitted events: one records section per topic.
    pub emitted: Vec<Bytes>,
}

impl Transaction {
    pub fn encode(&self) -> Bytes {
        let n_emitted: usize = self.emitted.iter().map(|section| 4 + section.len()).sum();
        let mut bytes = BytesMut::with_capacity(28 + n_emitted);
        let length = |n| u32::try_from(n).expect("TRANSACTION_BYTES_MAX limits the size");
        bytes.put_u32_le(self.group.get());
        bytes.put_u32_le(self.topic.get());
        bytes.put_u64_le(self.offset.get());
        bytes.put_u32_le(self.type_hash.get());
        bytes.put_u32_le(self.epoch.get());
        bytes.put_u32_le(length(self.emitted.len()));
        for section in &self.emitted {
            bytes.put_u32_le(length(section.len()));
            bytes.put_slice(section);
        }
        bytes.freeze()
    }

    /// Parses a section. The emitted records are only checked by [`Records::parse`] and
    /// [`Records::check`].
    pub fn parse(section: Bytes) -> Result<Self, Malformed> {
        let mut reader = ByteReader::new("transaction section", section);
        let group = GroupId::new(reader.u32()?);
        let topic = TopicId::new(reader.u32()?);
        let offset = Offset::new(reader.u64()?);
        let type_hash = TypeHash::new(reader.u32()?);
        let epoch = GroupEpoch::new(reader.u32()?);
        let n_emitted = reader.u32()?;
        let mut emitted = Vec::new();
        for _ in 0..n_emitted {
            emitted.push(reader.length_prefixed()?);
        }
        reader.end()?;
        Ok(Self { group, topic, offset, type_hash, epoch, emitted })
    }

    /// Parses the headers of the emitted records sections.
    pub fn records(&self) -> Result<Vec<Records>, Malformed> {
        self.emitted.iter().cloned().map(Records::parse).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn transaction_has_its_golden_bytes() {
        let transaction = Transaction {
            group: GroupId::new(1),
            topic: TopicId::new(2),
            offset: Offset::new(3),
            type_hash: TypeHash::new(9),
            epoch: GroupEpoch::new(4),
            emitted: vec![Bytes::from_static(b"xy")],
        };
        let golden = b"\x01\0\0\0\x02\0\0\0\x03\0\0\0\0\0\0\0\x09\0\0\0\
            \x04\0\0\0\x01\0\0\0\x02\0\0\0xy";
        assert_eq!(transaction.encode(), &golden[..]);
        assert_eq!(Transaction::parse(Bytes::from_static(golden)), Ok(transaction));
    }

    proptest! {
        #[test]
        fn parsing_arbitrary_bytes_never_panics(bytes in any::<Vec<u8>>()) {
            let _ = Transaction::parse(bytes.into()).map(|transaction| transaction.records());
        }
    }
}
