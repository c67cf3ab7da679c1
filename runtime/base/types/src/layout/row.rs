//! A row: the state and the timers of one key of a stateful group.
//!
//! ```text
//!   row        version u32 · n_timers u8 · [maps len u16 · map … · revision · [history]] · timer … · state, as JSON up to the end
//!   map        name len u8 · name · n_entries u64 · n_bytes u64
//!   revision   number u64 · digest u64
//!   timer      due_ms u64 · token u64 · name len u8 · name
//! ```
//!
//! A key without state, timers and entries has no row, which is written as no bytes. The numbers of a timer are
//! big-endian, unlike all other numbers, because a timer followed by its key is also a key of
//! [`Table::Timers`](crate::store::Table::Timers), which must sort by time.
//!
//! If the highest bit of `n_timers` is set, the state is a compressed block. Replicas need only the timers and the
//! size, so a state is decompressed only for a handler or for a query.
//!
//! The next bit says that the row has a revision, and the totals of its [maps](super::entries). A worker does not know
//! which entries it replaces, so the leader writes these totals, and [`row_hash`] leaves them out.
//!
//! If the highest bit of `maps len` is set, the head of the key's [history](super::history) follows the revision.

use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::byte_reader::{ByteReader, Malformed};
use super::compression::{Compressed, compress};
use super::entries::{EntryWrites, Revision};
use super::history::HistoryHead;
use crate::limits::{
    COMPRESSED_BYTES_MIN, KEY_MAPS_MAX, MAP_NAME_BYTES_MAX, ROW_TIMERS_MAX, STATE_BYTES_MAX,
    TIMER_NAME_BYTES_MAX,
};
use crate::workflow::is_reserved;

const HEADER_BYTES: usize = 5;
const TIMER_HEADER_BYTES: usize = 17;
/// The bit in the number of timers which says that the state is compressed.
const COMPRESSED_BIT: u8 = 0x80;
/// The bit in the number of timers which says that the row has maps and a revision.
const REVISION_BIT: u8 = 0x40;
const N_TIMERS_MASK: u8 = !(COMPRESSED_BIT | REVISION_BIT);
const _: () = assert!(ROW_TIMERS_MAX <= N_TIMERS_MASK as usize);
const REVISION_BYTES: usize = 16;
/// The bit in the length of the maps which says that the row has a history.
const HISTORY_BIT: u16 = 0x8000;
/// The size of a map besides its name.
const MAP_FIXED_BYTES: usize = 17;

/// The decoded row of a key. The default is a key without a row.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Row {
    /// The version of the state's type. It means nothing without a state.
    pub version: u32,
    /// The timers that are set, each until its handler has succeeded. Their names differ.
    pub timers: Vec<RowTimer>,
    /// The state as JSON; empty if the key has only timers or entries.
    pub state: Bytes,
    /// The revision of the key's entries. A row without a revision has no entries.
    pub revision: Option<Revision>,
    /// The maps that have entries in the store. The leader sets them, so they lack the writes that are not committed.
    /// A worker only adds the names of new reserved maps, which a later deletion must keep.
    pub maps: Vec<MapTotals>,
    /// Only a row with a revision can have a history.
    pub history: Option<HistoryHead>,
}

/// The size of one map of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MapTotals {
    pub name: String,
    pub n_entries: u64,
    /// The bytes of the store keys and the values of its entries.
    pub n_bytes: u64,
}

/// A timer of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowTimer {
    /// Wall time in milliseconds since 1970.
    pub due_ms: u64,
    /// A hash of the event whose handler has set it. It tells this timer from an earlier timer with the same
    /// name, and gives its event an id. Its highest bit is [`RowTimer::HEX_KEY_BIT`].
    pub token: u64,
    /// [`RowTimer::EXPIRY`], or a name of the author.
    pub name: String,
}

/// The hash by which the leader recognizes the row that a handler has seen. It leaves out [`Row::maps`].
pub fn row_hash(row: &[u8]) -> u64 {
    match AroundMaps::of(row) {
        Some(AroundMaps { header, rest, .. }) => xxh3_64_with_seed(rest, xxh3_64(header)),
        None => xxh3_64(row),
    }
}

/// What a process must know to read a row. The default is that of a key without a row.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RowFormat {
    /// See [`Row::version`].
    pub state_version: u32,
    pub has_history: bool,
}

impl RowFormat {
    /// The format of an encoded row, without parsing it.
    pub fn of(row: &[u8]) -> Self {
        Self {
            state_version: row.first_chunk().copied().map_or(0, u32::from_le_bytes),
            has_history: AroundMaps::of(row).is_some_and(|around| around.has_history),
        }
    }
}

/// Whether an encoded row has a [revision](Row::revision).
pub fn has_revision(row: &[u8]) -> bool {
    has_bit(row, REVISION_BIT)
}

/// [`Row::n_bytes`] of an encoded row, without parsing it. A malformed row counts with its length.
pub fn row_bytes(row: &[u8]) -> usize {
    if !has_bit(row, COMPRESSED_BIT) {
        return row.len();
    }
    let with_full_state = |stored: &[u8]| {
        let state = Compressed::parse(stored, STATE_BYTES_MAX).ok()?;
        Some(row.len() - stored.len() + state.uncompressed_bytes)
    };
    stored_state(row).and_then(with_full_state).unwrap_or(row.len())
}

/// The uncompressed size of the state in an encoded row, without parsing it.
pub fn state_bytes(row: &[u8]) -> usize {
    stored_state(row).map_or(0, |stored| row_bytes(row) - (row.len() - stored.len()))
}

/// An encoded row with these maps in place of its own. A row that is left with nothing but its revision is deleted.
pub(super) fn replace_maps(row: Bytes, maps: &[MapTotals]) -> Bytes {
    let Some(AroundMaps { header, has_history, rest }) = AroundMaps::of(&row) else { return row };
    if maps.is_empty() && rest.len() == REVISION_BYTES {
        return Bytes::new();
    }
    let mut bytes =
        BytesMut::with_capacity(HEADER_BYTES + size_of::<u16>() + maps_bytes(maps) + rest.len());
    bytes.put_slice(header);
    put_maps(maps, has_history, &mut bytes);
    bytes.put_slice(rest);
    bytes.freeze()
}

fn has_bit(row: &[u8], bit: u8) -> bool {
    row.get(HEADER_BYTES - 1).is_some_and(|n_timers| n_timers & bit != 0)
}

/// The last part of an encoded row.
fn stored_state(row: &[u8]) -> Option<&[u8]> {
    let (&[.., n_timers], mut rest) = row.split_first_chunk::<HEADER_BYTES>()?;
    if has_revision(row) {
        let around = AroundMaps::of(row)?;
        rest = around
            .rest
            .get(REVISION_BYTES + usize::from(around.has_history) * HistoryHead::BYTES..)?;
    }
    for _ in 0..(n_timers & N_TIMERS_MASK) {
        let (&[.., name_bytes], after) = rest.split_first_chunk::<TIMER_HEADER_BYTES>()?;
        rest = after.get(name_bytes.into()..)?;
    }
    Some(rest)
}

/// The bytes of an encoded row before and after its maps.
struct AroundMaps<'a> {
    header: &'a [u8],
    has_history: bool,
    /// The revision, the history, the timers and the state.
    rest: &'a [u8],
}

impl<'a> AroundMaps<'a> {
    /// `None` if the row has no revision, or is cut off.
    fn of(row: &'a [u8]) -> Option<Self> {
        let (header, rest) = row.split_at_checked(HEADER_BYTES).filter(|_| has_revision(row))?;
        let (length, rest) = rest.split_first_chunk()?;
        let length = u16::from_le_bytes(*length);
        let rest = rest.get(usize::from(length & !HISTORY_BIT)..)?;
        Some(Self { header, has_history: length & HISTORY_BIT != 0, rest })
    }
}

impl Row {
    /// Encodes a row that keeps [`ROW_TIMERS_MAX`] and [`TIMER_NAME_BYTES_MAX`], without compression.
    pub fn encode(&self) -> Bytes {
        if self.n_bytes() == 0 {
            return Bytes::new();
        }
        let mut bytes = self.encode_head(self.n_bytes());
        bytes.put_slice(&self.state);
        bytes.freeze()
    }

    /// As [`Row::encode`], but compresses the state if that pays.
    pub fn encode_compressed(&self) -> Bytes {
        if self.state.len() < COMPRESSED_BYTES_MIN {
            return self.encode();
        }
        let mut head = self.encode_head(self.n_bytes() - self.state.len());
        *head.get_mut(HEADER_BYTES - 1).expect("it begins with the header") |= COMPRESSED_BIT;
        compress(&head, &self.state).map_or_else(|| self.encode(), Bytes::from)
    }

    /// The bytes that a worker reports for this row. `None` if it equals the row that the handler has seen.
    pub fn replacing(&self, seen: &Self) -> Option<Bytes> {
        let is_unchanged = self.state == seen.state
            && self.timers == seen.timers
            && self.revision == seen.revision
            && (self.version == seen.version || self.state.is_empty());
        (!is_unchanged).then(|| self.encode_compressed())
    }

    /// Encodes everything before the state.
    fn encode_head(&self, capacity: usize) -> BytesMut {
        let mut bytes = BytesMut::with_capacity(capacity);
        bytes.put_u32_le(if self.state.is_empty() { 0 } else { self.version });
        let n_timers = u8::try_from(self.timers.len()).expect("a key has few timers");
        if let Some(Revision { number, digest }) = self.revision {
            bytes.put_u8(n_timers | REVISION_BIT);
            put_maps(&self.maps, self.history.is_some(), &mut bytes);
            bytes.put_u64_le(number);
            bytes.put_u64_le(digest);
            if let Some(history) = self.history {
                history.put(&mut bytes);
            }
        } else {
            bytes.put_u8(n_timers);
        }
        self.timers.iter().for_each(|timer| timer.put(&mut bytes));
        bytes
    }

    /// Its encoded size without compression. All limits apply to this size.
    pub fn n_bytes(&self) -> usize {
        if self.timers.is_empty() && self.state.is_empty() && self.revision.is_none() {
            return 0;
        }
        let of_history = self.history.map_or(0, |_| HistoryHead::BYTES);
        let of_entries = self
            .revision
            .map_or(0, |_| size_of::<u16>() + maps_bytes(&self.maps) + REVISION_BYTES + of_history);
        HEADER_BYTES - 1 + of_entries + timers_bytes(&self.timers) + self.state.len()
    }

    /// Parses a row, checks its limits, and decompresses its state. The JSON of the state is not checked.
    pub fn parse(bytes: Bytes) -> Result<Self, Malformed> {
        let (mut row, is_compressed) = Self::parse_stored(bytes)?;
        if is_compressed {
            row.state = Compressed::parse(&row.state, STATE_BYTES_MAX)?.decompress()?;
        }
        Ok(row)
    }

    /// The revision of an encoded row. Its state is not decompressed.
    pub fn revision_in(bytes: Bytes) -> Result<Option<Revision>, Malformed> {
        Ok(Self::parse_stored(bytes)?.0.revision)
    }

    /// The timers of an encoded row. Its state is not decompressed.
    pub fn timers_in(bytes: Bytes) -> Result<Vec<RowTimer>, Malformed> {
        Ok(Self::parse_stored(bytes)?.0.timers)
    }

    /// The maps of an encoded row. Its state is not decompressed.
    pub fn maps_in(bytes: Bytes) -> Result<Vec<MapTotals>, Malformed> {
        Ok(Self::parse_stored(bytes)?.0.maps)
    }

    /// The history of an encoded row. Its state is not decompressed.
    pub fn history_in(bytes: Bytes) -> Result<Option<HistoryHead>, Malformed> {
        Ok(Self::parse_stored(bytes)?.0.history)
    }

    /// The row with its state as it is stored, and whether that is compressed.
    pub(super) fn parse_stored(bytes: Bytes) -> Result<(Self, bool), Malformed> {
        if bytes.is_empty() {
            return Ok((Self::default(), false));
        }
        let mut reader = ByteReader::new("row", bytes);
        let version = reader.u32()?;
        let n_timers = reader.u8()?;
        let mut maps = Vec::new();
        let mut revision = None;
        let mut history = None;
        if n_timers & REVISION_BIT != 0 {
            let length = reader.u16()?;
            maps = read_maps(reader.bytes((length & !HISTORY_BIT).into())?)?;
            revision = Some(Revision { number: reader.u64()?, digest: reader.u64()? });
            if length & HISTORY_BIT != 0 {
                history = Some(HistoryHead::read(&mut reader)?);
            }
        }
        let timers = read_timers(n_timers & N_TIMERS_MASK, &mut reader)?;
        if reader.n_left() > STATE_BYTES_MAX {
            return Err(reader.malformed("the state is too large"));
        }
        Ok((
            Self { version, timers, state: reader.rest(), revision, maps, history },
            n_timers & COMPRESSED_BIT != 0,
        ))
    }

    /// Deletes the state, the history, and all timers and maps that are not [reserved](is_reserved). Returns the writes to store
    /// with the row.
    pub fn delete_state(&mut self) -> EntryWrites {
        let writes = EntryWrites { clears_all: self.revision.is_some(), ..EntryWrites::default() };
        self.version = 0;
        self.state = Bytes::new();
        self.history = None;
        self.timers.retain(|timer| is_reserved(&timer.name));
        self.maps.retain(|map| is_reserved(&map.name));
        self.revision = self.revision.filter(|_| !self.maps.is_empty()).map(|it| it.after(&writes));
        writes
    }

    /// Removes the timer with this name, and returns it.
    pub fn take_timer(&mut self, name: &str) -> Option<RowTimer> {
        let idx = self.timers.iter().position(|timer| timer.name == name)?;
        Some(self.timers.remove(idx))
    }
}

impl RowTimer {
    /// The name of the timer that deletes its row. Authors cannot choose it.
    pub const EXPIRY: &str = "";
    /// The bit in a token which says that the key is the hexadecimal text of a binary key of Kafka. The event of the
    /// timer then has the header [`KEY_ENCODING`](super::headers::KEY_ENCODING), like the event whose handler has set
    /// it.
    pub const HEX_KEY_BIT: u64 = 1 << 63;

    /// Whether both are the same timer of a key. The time does not count: after a reset, the same cause sets its timer
    /// again with another time, and the event from the first time still belongs to it.
    pub fn is_same_as(&self, other: &Self) -> bool {
        self.token == other.token && self.name == other.name
    }

    /// The key under which [`Table::Timers`](crate::store::Table::Timers) has this timer of a key, until the
    /// timer fires.
    pub fn index_key(&self, key: &[u8]) -> Bytes {
        let mut bytes = BytesMut::with_capacity(TIMER_HEADER_BYTES + self.name.len() + key.len());
        self.put(&mut bytes);
        bytes.put_slice(key);
        bytes.freeze()
    }

    /// The reverse of [`RowTimer::index_key`]: the timer and its key.
    pub fn parse_index_key(index_key: Bytes) -> Result<(Self, Bytes), Malformed> {
        let mut reader = ByteReader::new("timer", index_key);
        Ok((Self::read(&mut reader)?, reader.rest()))
    }

    /// The time in an [index key](RowTimer::index_key), without parsing the rest.
    pub fn due_ms_in(index_key: &[u8]) -> u64 {
        index_key.first_chunk().copied().map_or(0, u64::from_be_bytes)
    }

    fn put(&self, bytes: &mut BytesMut) {
        bytes.put_u64(self.due_ms);
        bytes.put_u64(self.token);
        bytes.put_u8(u8::try_from(self.name.len()).expect("a checked name is short"));
        bytes.put_slice(self.name.as_bytes());
    }

    fn read(reader: &mut ByteReader) -> Result<Self, Malformed> {
        let due_ms = reader.u64()?.swap_bytes();
        let token = reader.u64()?.swap_bytes();
        let n_bytes = usize::from(reader.u8()?);
        if n_bytes > TIMER_NAME_BYTES_MAX {
            return Err(reader.malformed("the name of a timer is too long"));
        }
        let name = String::from_utf8(reader.bytes(n_bytes)?.to_vec());
        let name = name.map_err(|_| reader.malformed("the name of a timer is not UTF-8"))?;
        Ok(Self { due_ms, token, name })
    }
}

/// The size of maps without their length.
fn maps_bytes(maps: &[MapTotals]) -> usize {
    maps.iter().map(|map| MAP_FIXED_BYTES + map.name.len()).sum()
}

fn put_maps(maps: &[MapTotals], has_history: bool, bytes: &mut BytesMut) {
    let length = u16::try_from(maps_bytes(maps)).expect("a key has few maps");
    bytes.put_u16_le(if has_history { length | HISTORY_BIT } else { length });
    for MapTotals { name, n_entries, n_bytes } in maps {
        bytes.put_u8(u8::try_from(name.len()).expect("a checked name is short"));
        bytes.put_slice(name.as_bytes());
        bytes.put_u64_le(*n_entries);
        bytes.put_u64_le(*n_bytes);
    }
}

fn read_maps(bytes: Bytes) -> Result<Vec<MapTotals>, Malformed> {
    let mut reader = ByteReader::new("row", bytes);
    let mut maps = Vec::new();
    while reader.n_left() > 0 {
        let name_bytes = usize::from(reader.u8()?);
        if maps.len() == KEY_MAPS_MAX || name_bytes > MAP_NAME_BYTES_MAX {
            return Err(reader.malformed("the maps exceed their limits"));
        }
        let name = String::from_utf8(reader.bytes(name_bytes)?.to_vec());
        let name = name.map_err(|_| reader.malformed("the name of a map is not UTF-8"))?;
        maps.push(MapTotals { name, n_entries: reader.u64()?, n_bytes: reader.u64()? });
    }
    Ok(maps)
}

/// The size of timers with their number.
pub(super) fn timers_bytes(timers: &[RowTimer]) -> usize {
    1 + timers.iter().map(|timer| TIMER_HEADER_BYTES + timer.name.len()).sum::<usize>()
}

pub(super) fn put_timers(timers: &[RowTimer], bytes: &mut BytesMut) {
    bytes.put_u8(u8::try_from(timers.len()).expect("a key has few timers"));
    timers.iter().for_each(|timer| timer.put(bytes));
}

pub(super) fn read_timers(
    n_timers: u8,
    reader: &mut ByteReader,
) -> Result<Vec<RowTimer>, Malformed> {
    let n_timers = usize::from(n_timers);
    if n_timers > ROW_TIMERS_MAX {
        return Err(reader.malformed("too many timers"));
    }
    let mut timers: Vec<RowTimer> = Vec::with_capacity(n_timers);
    for _ in 0..n_timers {
        let timer = RowTimer::read(reader)?;
        if timers.iter().any(|other| other.name == timer.name) {
            return Err(reader.malformed("two timers have the same name"));
        }
        timers.push(timer);
    }
    Ok(timers)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn timer(due_ms: u64) -> RowTimer {
        RowTimer { due_ms, token: 3, name: "t".to_owned() }
    }

    #[test]
    fn row_has_its_golden_bytes() {
        let row = Row {
            version: 1,
            timers: vec![timer(2)],
            state: Bytes::from_static(b"{}"),
            ..Row::default()
        };
        let golden = b"\x01\0\0\0\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03\x01t{}";
        assert_eq!(row.encode(), &golden[..]);
        assert_eq!(Row::parse(Bytes::from_static(golden)), Ok(row));
        assert_eq!(Row { version: 7, ..Row::default() }.encode(), Bytes::new());
    }

    fn with_entries(state: impl Into<Bytes>) -> Row {
        Row {
            version: 1,
            timers: vec![timer(2)],
            state: state.into(),
            revision: Some(Revision { number: 4, digest: 5 }),
            maps: vec![MapTotals { name: "m".to_owned(), n_entries: 6, n_bytes: 7 }],
            history: None,
        }
    }

    #[test]
    fn row_with_entries_has_its_golden_bytes() {
        let row = with_entries("{}");
        let golden = b"\x01\0\0\0\x41\x12\0\x01m\x06\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\
            \x04\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\
            \0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03\x01t{}";
        assert_eq!(row.encode(), &golden[..]);
        assert_eq!(row.n_bytes(), golden.len());
        assert_eq!(Row::parse(Bytes::from_static(golden)), Ok(row));
    }

    #[test]
    fn row_with_a_history_has_its_golden_bytes_and_keeps_it_when_its_maps_change() {
        let golden = Bytes::from_static(
            b"\x01\0\0\0\x40\0\x80\x04\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\
            \x06\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x08\0\0\0\0\0\0\0\x09\0\0\0\0\0\0\0\x0a\0\0\0\0\0\0\0{}",
        );
        let row = Row::parse(golden.clone()).unwrap();
        assert_eq!(
            row.history.map(|head| [head.id, head.first, head.last, head.digest]),
            Some([6, 7, 8, 9])
        );
        assert_eq!(
            (row.encode(), row.n_bytes(), state_bytes(&golden)),
            (golden.clone(), golden.len(), 2)
        );
        let maps = with_entries("").maps;
        assert_eq!(Row::parse(replace_maps(golden, &maps)), Ok(Row { maps, ..row }));
    }

    #[test]
    fn hash_covers_the_revision_and_not_the_maps() {
        let row = with_entries("[1]".repeat(300));
        let bytes = row.encode_compressed();
        assert_eq!([row_bytes(&bytes), state_bytes(&bytes)], [row.n_bytes(), 900]);
        let emptied = replace_maps(bytes.clone(), &[]);
        assert_eq!(row_hash(&emptied), row_hash(&bytes));
        assert_eq!(Row::parse(emptied), Ok(Row { maps: Vec::new(), ..row.clone() }));
        let later = Row { revision: Some(Revision { number: 5, digest: 5 }), ..row.clone() };
        assert_ne!(row_hash(&later.replacing(&row).unwrap()), row_hash(&bytes));
        let upgraded = Row { version: 2, ..row };
        assert_ne!(row_hash(&upgraded.encode_compressed()), row_hash(&bytes));
    }

    #[test]
    fn revision_without_entries_is_no_row() {
        let row = Row { version: 0, timers: Vec::new(), ..with_entries("") };
        assert_eq!(replace_maps(row.encode(), &row.maps), row.encode());
        assert_eq!(replace_maps(row.encode(), &[]), Bytes::new());
    }

    #[test]
    fn index_keys_sort_by_time() {
        let early = timer(255).index_key(b"z");
        let late = timer(256).index_key(b"a");
        assert!(early < late);
        assert_eq!(RowTimer::parse_index_key(late), Ok((timer(256), Bytes::from_static(b"a"))));
    }

    #[test]
    fn large_state_is_compressed_and_counts_with_its_full_size() {
        let row = Row {
            version: 1,
            timers: vec![timer(2)],
            state: "[1]".repeat(300).into(),
            ..Row::default()
        };
        let bytes = row.replacing(&Row::default()).unwrap();
        assert!(bytes.len() < row.n_bytes() / 4);
        assert_eq!([row_bytes(&bytes), row.n_bytes()], [row.encode().len(); 2]);
        assert_eq!(Row::timers_in(bytes.clone()).unwrap(), row.timers);
        for stored in [bytes, row.encode()] {
            assert_eq!(row.replacing(&Row::parse(stored).unwrap()), None);
        }
        let too_large = Row { state: vec![b'1'; STATE_BYTES_MAX + 1].into(), ..row };
        assert!(Row::parse(too_large.encode_compressed()).is_err());
    }

    proptest! {
        #[test]
        fn parsing_arbitrary_bytes_never_panics(bytes in any::<Vec<u8>>()) {
            let _ = (row_hash(&bytes), row_bytes(&bytes), state_bytes(&bytes));
            let _ = Row::parse(bytes.into());
        }
    }
}
