//! Data of a log entry: the proposing leader, its times and the sections.
//!
//! ```text
//!   version u8 · 0 u8 · n_sections u16 · leader u32 · ts_ms u64 · stored_ms u64 · checksum u64
//!   kind u8 · flags u8 · 0 u16 · len u32 · section                  (n_sections times)
//! ```

use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::byte_reader::{ByteReader, Malformed};
use crate::id::NodeId;
use crate::offset::{EntryId, LogIndex};

/// Size of the header before the first section.
pub const ENTRY_HEADER_BYTES: usize = 32;
/// Size of the header of each section.
pub const SECTION_HEADER_BYTES: usize = 8;
const VERSION: u8 = 1;
/// Position of the stored time in the header.
const STORED_MS_AT: usize = 16;
/// The checksum is the last field of the header.
const CHECKSUM_AT: usize = ENTRY_HEADER_BYTES - size_of::<u64>();

/// [`EntryData::stored_ms`] of an entry's data, without parsing the rest. 0 if it has no header.
pub fn stored_ms(data: &[u8]) -> u64 {
    let bytes = data.get(STORED_MS_AT..).and_then(<[u8]>::first_chunk);
    bytes.copied().map_or(0, u64::from_le_bytes)
}

/// A link of the log's checksum chain: an XXH3 hash of an entry's index, term and bytes, seeded with
/// the checksum of the previous entry. The default value comes before the first entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checksum(u64);

impl Checksum {
    pub const fn new(value: u64) -> Self {
        Self(value)
    }

    pub const fn get(self) -> u64 {
        self.0
    }

    /// The checksum in the header of an entry's data; the default value if there is no header.
    pub fn stored_in(data: &[u8]) -> Self {
        let field = data.get(CHECKSUM_AT..).and_then(|rest| rest.first_chunk());
        Self(field.copied().map_or(0, u64::from_le_bytes))
    }

    /// The checksum of the next entry, if its bytes have no header that could store it.
    #[must_use]
    pub fn next(self, id: EntryId, bytes: &[u8]) -> Self {
        let position = [id.index.get().to_le_bytes(), id.term.get().to_le_bytes()];
        Self(xxh3_64_with_seed(bytes, xxh3_64_with_seed(position.as_flattened(), self.0)))
    }

    /// Writes the checksum of the next entry into its data, which is copied only if it is shared.
    ///
    /// # Panics
    /// If the data is not from [`EntryBuilder::finish`].
    pub fn chain(self, id: EntryId, data: Bytes) -> Bytes {
        let checksum = self.of_data(id, &data).expect("the data has a header");
        let mut data = BytesMut::from(data);
        data.split_at_mut(CHECKSUM_AT).1.put_u64_le(checksum.0);
        data.freeze()
    }

    /// Whether the data belongs to the next entry, as [`Checksum::chain`] has returned it.
    pub fn is_followed_by(self, id: EntryId, data: &[u8]) -> bool {
        self.of_data(id, data) == Some(Self::stored_in(data))
    }

    fn of_data(self, id: EntryId, data: &[u8]) -> Option<Self> {
        let header = data.get(..CHECKSUM_AT)?;
        let sections = data.get(ENTRY_HEADER_BYTES..)?;
        Some(Self(xxh3_64_with_seed(sections, self.next(id, header).0)))
    }
}

/// Identifies the committed entries of a replica, so that another replica can check that it has
/// them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitMark {
    /// The last committed entry.
    pub index: LogIndex,
    /// The id of that entry's timeline, if the replica knows it.
    pub timeline: Option<Checksum>,
}

/// Type of a section. The numbers are persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum SectionKind {
    /// See [`records`](super::records).
    Records = 1,
    /// See [`acks`](super::acks).
    Acks = 2,
    /// See [`transaction`](super::transaction).
    Transaction = 3,
    /// See [`command`](super::command).
    Command = 4,
    /// See [`key_transactions`](super::key_transactions).
    KeyTransactions = 5,
    /// See [`merged_transaction`](super::merged_transaction). It needs cluster version 2.
    MergedTransaction = 6,
}

impl SectionKind {
    const fn of(number: u8) -> Option<Self> {
        match number {
            1 => Some(Self::Records),
            2 => Some(Self::Acks),
            3 => Some(Self::Transaction),
            4 => Some(Self::Command),
            5 => Some(Self::KeyTransactions),
            6 => Some(Self::MergedTransaction),
            _ => None,
        }
    }
}

/// Encodes sections into the data of one entry.
#[derive(Debug)]
pub struct EntryBuilder {
    bytes: BytesMut,
    n_sections: u16,
}

impl EntryBuilder {
    pub fn with_capacity(capacity: usize) -> Self {
        let mut bytes = BytesMut::with_capacity(capacity.max(ENTRY_HEADER_BYTES));
        bytes.put_bytes(0, ENTRY_HEADER_BYTES);
        Self { bytes, n_sections: 0 }
    }

    /// Appends a section.
    ///
    /// # Panics
    /// At more than 65,535 sections; the replica closes an entry long before.
    pub fn push(&mut self, kind: SectionKind, section: &[u8]) {
        self.bytes.reserve(SECTION_HEADER_BYTES + section.len());
        self.bytes.put_u8(kind as u8);
        self.bytes.put_u8(0);
        self.bytes.put_u16_le(0);
        self.bytes.put_u32_le(u32::try_from(section.len()).expect("a section fits an entry"));
        self.bytes.put_slice(section);
        self.n_sections =
            self.n_sections.checked_add(1).expect("the replica limits the number of sections");
    }

    /// Size so far.
    pub fn n_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Number of sections so far.
    pub const fn n_sections(&self) -> u16 {
        self.n_sections
    }

    /// Completes the header except for the [checksum](Checksum::chain), and returns the entry's data.
    pub fn finish(mut self, leader: NodeId, ts_ms: u64, stored_ms: u64) -> Bytes {
        let (mut header, _) = self.bytes.split_at_mut(ENTRY_HEADER_BYTES);
        header.put_u8(VERSION);
        header.put_u8(0);
        header.put_u16_le(self.n_sections);
        header.put_u32_le(leader.get());
        header.put_u64_le(ts_ms);
        header.put_u64_le(stored_ms);
        self.bytes.freeze()
    }
}

/// The decoded data of an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryData {
    /// The node that proposed the entry.
    pub leader: NodeId,
    /// Cluster time in milliseconds.
    pub ts_ms: u64,
    /// Wall time of the leader in milliseconds since 1970. Unlike cluster time it is right after
    /// downtime, but a later entry can have an earlier time.
    pub stored_ms: u64,
    pub sections: Vec<Section>,
}

/// A section of an entry; shares the entry's memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Section {
    pub kind: SectionKind,
    /// Offset of `body` in the entry's data.
    pub at: u32,
    pub body: Bytes,
}

impl EntryData {
    /// Parses the header and splits the data into sections. Does not parse the sections.
    pub fn parse(data: Bytes) -> Result<Self, Malformed> {
        let n_bytes = data.len();
        let mut reader = ByteReader::new("entry", data);
        if reader.u8()? != VERSION {
            return Err(reader.malformed("unknown version"));
        }
        reader.u8()?;
        let n_sections = reader.u16()?;
        let leader = NodeId::new(reader.u32()?);
        let ts_ms = reader.u64()?;
        let stored_ms = reader.u64()?;
        // Only the replica knows the previous entry, so it checks the checksum.
        reader.u64()?;
        let mut sections = Vec::with_capacity(usize::from(n_sections).min(64));
        for _ in 0..n_sections {
            let kind =
                SectionKind::of(reader.u8()?).ok_or(reader.malformed("unknown section kind"))?;
            reader.u8()?;
            reader.u16()?;
            let len = reader.u32()? as usize;
            let at = n_bytes - reader.n_left();
            let at = u32::try_from(at).map_err(|_| reader.malformed("too long"))?;
            sections.push(Section { kind, at, body: reader.bytes(len)? });
        }
        reader.end()?;
        Ok(Self { leader, ts_ms, stored_ms, sections })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn entry_has_its_golden_bytes() {
        let mut builder = EntryBuilder::with_capacity(0);
        builder.push(SectionKind::Acks, b"abc");
        let data = builder.finish(NodeId::new(5), 6, 7);
        let golden = b"\x01\0\x01\0\x05\0\0\0\x06\0\0\0\0\0\0\0\
            \x07\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x02\0\0\0\x03\0\0\0abc";
        assert_eq!(data, &golden[..]);
        assert_eq!(stored_ms(&data), 7);
        let entry = EntryData::parse(data).unwrap();
        assert_eq!((entry.leader, entry.ts_ms, entry.stored_ms), (NodeId::new(5), 6, 7));
        let body = Bytes::from_static(b"abc");
        assert_eq!(entry.sections, [Section { kind: SectionKind::Acks, at: 40, body }]);
    }

    proptest! {
        #[test]
        fn parsing_arbitrary_bytes_never_panics(bytes in any::<Vec<u8>>()) {
            let _ = EntryData::parse(bytes.into());
        }
    }
}
