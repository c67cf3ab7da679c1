//! A section of key transactions, by which a stateful group commits its outcomes.
//!
//! A transaction has the acks of one key's next events, its new row and entries, and the events that the handlers emitted.
//! Each transaction is applied completely or not at all, whatever happens to the others.
//!
//! ```text
//!   group u32 · epoch u32 · transactions up to the end, each:
//!     key len u16 · key · n_events u16 · (topic u32 · offset u64 · type hash u32 · ack kind u8) …
//!     writes u8 · [old len u32 · n_timers u8 · old timer … · row len u32 · row · [change of entries]]
//!     n_emitted u16 · (len u32 · records section without producer and sequence) …
//! ```
//!
//! `writes` is 0 without a write, 1 with a row, and 2 with a row and a [change of its entries](super::entry_change).

use bytes::{BufMut, Bytes, BytesMut};

use super::acks::AckKind;
use super::byte_reader::{ByteReader, Malformed};
use super::entries::EntryWrites;
use super::entry_change::{EntryChange, EntryTotals, maps_after};
use super::records::records_bytes;
use super::row::{
    MapTotals, Row, RowTimer, put_timers, read_timers, replace_maps, row_bytes, timers_bytes,
};
use crate::id::{GroupId, TopicId, TypeHash};
use crate::limits::KEY_MAPS_MAX;
use crate::offset::{GroupEpoch, Offset, TopicOffset};
use crate::workflow::is_reserved;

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
    /// The events that it settles. A checkpoint and an operator's write have none.
    pub events: Vec<SettledEvent>,
    /// The replacement of the key's row; `None` if the row stays as it is.
    pub write: Option<RowWrite>,
    /// Records sections, in the order in which they were emitted.
    pub emitted: Vec<Bytes>,
}

/// An event that a transaction settles.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SettledEvent {
    pub position: TopicOffset,
    pub type_hash: TypeHash,
    pub kind: AckKind,
}

impl SettledEvent {
    /// An event whose handler has succeeded.
    pub const fn handled(position: TopicOffset, type_hash: TypeHash) -> Self {
        Self { position, type_hash, kind: AckKind::Handled }
    }

    /// Whether its type had no handler.
    pub const fn is_ignored(&self) -> bool {
        matches!(self.kind, AckKind::Ignored)
    }

    pub(super) fn put(&self, bytes: &mut BytesMut) {
        bytes.put_u32_le(self.position.topic.get());
        bytes.put_u64_le(self.position.offset.get());
        bytes.put_u32_le(self.type_hash.get());
        bytes.put_u8(self.kind as u8);
    }

    pub(super) fn read(reader: &mut ByteReader) -> Result<Self, Malformed> {
        let position = TopicOffset::new(TopicId::new(reader.u32()?), Offset::new(reader.u64()?));
        let type_hash = TypeHash::new(reader.u32()?);
        let kind = match reader.u8()? {
            0 => AckKind::Handled,
            1 => AckKind::Ignored,
            2 => AckKind::Skipped,
            _ => return Err(reader.malformed("unknown ack kind")),
        };
        Ok(Self { position, type_hash, kind })
    }
}

/// The replacement of a row. It describes the old row, because the state machine cannot read rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowWrite {
    /// Uncompressed size of the old row; 0 if there was none.
    pub old_bytes: u32,
    pub old_timers: Vec<RowTimer>,
    /// The encoded new [`Row`]. No bytes delete the row.
    pub row: Bytes,
    /// The change of the key's entries; `None` if they stay as they are.
    pub entries: Option<Box<EntryChange>>,
}

impl RowWrite {
    /// Replaces an encoded row with another one. The entries stay if the new row has a revision, and are deleted if not.
    ///
    /// # Errors
    /// If one of the rows is malformed.
    pub fn new(old: &Bytes, row: Bytes) -> Result<Self, Malformed> {
        Self::with_entries(&[], old, row, &EntryWrites::default(), &[])
    }

    /// As [`RowWrite::new`], and writes entries of the key. `old_sizes` has the size of the stored value of each
    /// [replaced entry](super::entry_change::replaced_entries), or 0 if that entry does not exist. The maps of the new row
    /// are counted from the old row, so nothing depends on the totals that a worker has reported.
    ///
    /// # Errors
    /// If one of the rows is malformed, a limit is exceeded, or a row without a revision would get entries.
    pub fn with_entries(
        key: &[u8],
        old: &Bytes,
        row: Bytes,
        writes: &EntryWrites,
        old_sizes: &[u32],
    ) -> Result<Self, Malformed> {
        let malformed = |why| Malformed { what: "write of entries", why };
        let (Row { revision, .. }, _) = Row::parse_stored(row.clone())?;
        let (Row { timers: old_timers, maps: old_maps, .. }, _) = Row::parse_stored(old.clone())?;
        let old_bytes = u32::try_from(row_bytes(old)).expect("a parsed row is small");
        let before = EntryTotals::of(&old_maps);
        if revision.is_none() {
            if !writes.maps.is_empty() {
                return Err(malformed("the row has no revision"));
            }
            let entries = (!old_maps.is_empty()).then(|| {
                let writes = EntryWrites { clears_all: true, ..EntryWrites::default() };
                Box::new(EntryChange { before, after: EntryTotals::default(), writes })
            });
            return Ok(Self { old_bytes, old_timers, row, entries });
        }
        writes.check().map_err(|_| malformed("a name or an entry exceeds its limit"))?;
        let stored = sparing_reserved(writes, &old_maps);
        let maps =
            maps_after(key, old_maps, writes, old_sizes).ok_or(malformed("a size is missing"))?;
        if maps.len() > KEY_MAPS_MAX {
            return Err(malformed("too many maps"));
        }
        let after = EntryTotals::of(&maps);
        let entries =
            (!writes.is_empty()).then(|| Box::new(EntryChange { before, after, writes: stored }));
        Ok(Self { old_bytes, old_timers, row: replace_maps(row, &maps), entries })
    }

    /// The bytes by which it makes the state of its group larger; 0 if it does not.
    pub fn growth_bytes(&self, key: &[u8]) -> u64 {
        let Self { old_bytes, row, entries, .. } = self;
        let with_key = |n_bytes: usize| if n_bytes == 0 { 0 } else { (key.len() + n_bytes) as u64 };
        let before =
            with_key(*old_bytes as usize) + entries.as_ref().map_or(0, |it| it.before.n_bytes);
        let after = with_key(row_bytes(row)) + entries.as_ref().map_or(0, |it| it.after.n_bytes);
        after.saturating_sub(before)
    }

    /// Encodes everything but the change of entries.
    pub(super) fn put_row(&self, bytes: &mut BytesMut) {
        bytes.put_u32_le(self.old_bytes);
        put_timers(&self.old_timers, bytes);
        bytes.put_u32_le(u32::try_from(self.row.len()).expect("the size of a section limits it"));
        bytes.put_slice(&self.row);
    }

    pub(super) fn read_row(reader: &mut ByteReader) -> Result<Self, Malformed> {
        let old_bytes = reader.u32()?;
        let old_timers = read_timers(reader.u8()?, reader)?;
        Ok(Self { old_bytes, old_timers, row: reader.length_prefixed()?, entries: None })
    }
}

/// Rewrites a deletion to name each map that it clears, if the key also has reserved maps.
fn sparing_reserved(writes: &EntryWrites, old_maps: &[MapTotals]) -> EntryWrites {
    let mut writes = writes.clone();
    if writes.clears_all && old_maps.iter().any(|map| is_reserved(&map.name)) {
        writes.clears_all = false;
        for map in old_maps.iter().filter(|map| !is_reserved(&map.name)) {
            writes.maps.entry(map.name.clone()).or_default().clears = true;
        }
    }
    writes
}

impl KeyTransaction {
    /// The bytes by which it makes the state of its group larger; 0 if it does not.
    pub fn growth_bytes(&self) -> u64 {
        self.write.as_ref().map_or(0, |write| write.growth_bytes(&self.key))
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
        let of_write = |write: &RowWrite| {
            let of_entries = write.entries.as_deref().map_or(0, EntryChange::encoded_bytes);
            8 + timers_bytes(&write.old_timers) + of_row(&write.row) + of_entries
        };
        let of_emitted = |section: &Bytes| EMITTED_HEADER_BYTES + of_records(section);
        7 + self.key.len()
            + 17 * self.events.len()
            + self.write.as_ref().map_or(0, of_write)
            + self.emitted.iter().map(of_emitted).sum::<usize>()
    }

    fn put(&self, bytes: &mut BytesMut) {
        let short = |n| u16::try_from(n).expect("the size of a section limits it");
        let long = |n| u32::try_from(n).expect("the size of a section limits it");
        bytes.put_u16_le(short(self.key.len()));
        bytes.put_slice(&self.key);
        bytes.put_u16_le(short(self.events.len()));
        for event in &self.events {
            event.put(bytes);
        }
        bytes.put_u8(self.write.as_ref().map_or(0, |write| 1 + u8::from(write.entries.is_some())));
        if let Some(write) = &self.write {
            write.put_row(bytes);
            write.entries.iter().for_each(|change| change.put(bytes));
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
        let events = (0..reader.u16()?).map(|_| SettledEvent::read(reader));
        let events = events.collect::<Result<_, _>>()?;
        let write = match reader.u8()? {
            0 => None,
            writes @ (1 | 2) => {
                let write = RowWrite::read_row(reader)?;
                let entries =
                    if writes == 2 { Some(Box::new(EntryChange::read(reader)?)) } else { None };
                Some(RowWrite { entries, ..write })
            }
            _ => return Err(reader.malformed("unknown kind of write")),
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
    use crate::layout::entries::{MapEntry, Revision};

    /// Checks the size, the encoding and the parsing of a section with this one transaction.
    fn assert_golden(transaction: KeyTransaction, golden: &'static [u8]) {
        assert_eq!(KEY_TRANSACTIONS_HEADER_BYTES + transaction.encoded_bytes(), golden.len());
        let group = GroupId::new(1);
        let epoch = GroupEpoch::new(2);
        let section = KeyTransactions { group, epoch, transactions: vec![transaction] };
        assert_eq!(section.encode(), golden);
        assert_eq!(KeyTransactions::parse(Bytes::from_static(golden)), Ok(section));
    }

    #[test]
    fn key_transactions_have_their_golden_bytes() {
        let old_timers = vec![RowTimer { due_ms: 6, token: 7, name: "t".to_owned() }];
        let transaction = KeyTransaction {
            key: Bytes::from_static(b"k"),
            events: vec![SettledEvent {
                position: TopicOffset::new(TopicId::new(3), Offset::new(4)),
                type_hash: TypeHash::new(9),
                kind: AckKind::Ignored,
            }],
            write: Some(RowWrite {
                old_bytes: 5,
                old_timers,
                row: Bytes::from_static(b"row"),
                entries: None,
            }),
            emitted: vec![Bytes::from_static(b"xy")],
        };
        let golden = b"\x01\0\0\0\x02\0\0\0\x01\0k\x01\0\x03\0\0\0\x04\0\0\0\0\0\0\0\x09\0\0\0\x01\
            \x01\x05\0\0\0\x01\0\0\0\0\0\0\0\x06\0\0\0\0\0\0\0\x07\x01t\
            \x03\0\0\0row\x01\0\x02\0\0\0xy";
        assert_golden(transaction, golden);
    }

    fn writes() -> EntryWrites {
        let mut writes = EntryWrites::default();
        writes.set("m", "a".to_owned(), Some(MapEntry { version: 9, json: "{}".into() }));
        writes.set("m", "b".to_owned(), None);
        writes
    }

    /// A row whose map `m` has these totals.
    fn row(n_entries: u64, n_bytes: u64) -> Bytes {
        let maps = vec![MapTotals { name: "m".to_owned(), n_entries, n_bytes }];
        Row { revision: Some(Revision { number: 1, digest: 2 }), maps, ..Row::default() }.encode()
    }

    fn transaction(write: RowWrite) -> KeyTransaction {
        KeyTransaction {
            key: "k".into(),
            events: Vec::new(),
            write: Some(write),
            emitted: Vec::new(),
        }
    }

    #[test]
    fn transaction_with_entries_has_its_golden_bytes() {
        let before = EntryTotals { n_entries: 3, n_bytes: 4, ..EntryTotals::default() };
        let after = EntryTotals { n_entries: 6, n_bytes: 7, ..EntryTotals::default() };
        let entries = Some(Box::new(EntryChange { before, after, writes: writes() }));
        let transaction = transaction(RowWrite {
            old_bytes: 5,
            old_timers: Vec::new(),
            row: "row".into(),
            entries,
        });
        let golden = b"\x01\0\0\0\x02\0\0\0\x01\0k\0\0\x02\x05\0\0\0\0\x03\0\0\0row\
            \x03\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0\x06\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\
            \0\x01\x01m\0\x02\0\0\0\x01\0a\x06\0\0\0\x09\0\0\0{}\x01\0b\0\0\0\0\
            \0\0";
        assert_golden(transaction, golden);
    }

    #[test]
    fn totals_of_a_reported_row_do_not_count() {
        let forged = row(u64::MAX, 0);
        let kept = RowWrite::new(&row(5, 100), forged.clone()).unwrap();
        assert_eq!((kept.row, kept.entries), (row(5, 100), None));
        let added = RowWrite::with_entries(b"k", &row(5, 100), forged, &writes(), &[0, 0]).unwrap();
        assert_eq!(added.row, row(6, 112));
        assert_eq!(transaction(added).growth_bytes(), 12);
    }

    #[test]
    fn row_without_a_revision_has_no_entries() {
        let change = RowWrite::new(&row(5, 100), Bytes::new()).unwrap().entries.unwrap();
        assert!(change.writes.clears_all);
        assert_eq!((change.before.n_entries, change.after), (5, EntryTotals::default()));
        assert!(RowWrite::with_entries(b"k", &Bytes::new(), Bytes::new(), &writes(), &[]).is_err());
    }

    #[test]
    fn key_gets_no_more_maps_than_its_limit() {
        let mut writes = EntryWrites::default();
        for number in 0..KEY_MAPS_MAX {
            writes.set(
                &number.to_string(),
                String::new(),
                Some(MapEntry { version: 1, json: "1".into() }),
            );
        }
        let is_valid =
            |old: Bytes| RowWrite::with_entries(b"k", &old, row(1, 1), &writes, &[]).is_ok();
        assert_eq!([is_valid(Bytes::new()), is_valid(row(1, 1))], [true, false]);
    }

    proptest! {
        #[test]
        fn parsing_arbitrary_bytes_never_panics(bytes in any::<Vec<u8>>()) {
            let _ = KeyTransactions::parse(bytes.into());
        }
    }
}
