//! A row: the state and the timers of one key of a stateful group.
//!
//! ```text
//!   row     version u32 · n_timers u8 · timer … · state, as JSON up to the end
//!   timer   due_ms u64 · token u64 · name len u8 · name
//! ```
//!
//! A key without state and timers has no row, which is written as no bytes. The numbers of a timer are
//! big-endian, unlike all other numbers, because a timer followed by its key is also a key of
//! [`Table::Timers`](crate::store::Table::Timers), which must sort by time.
//!
//! If the highest bit of `n_timers` is set, the state is a compressed block. Replicas need only the timers and the
//! size, so a state is decompressed only for a handler or for a query.

use bytes::{BufMut, Bytes, BytesMut};
use xxhash_rust::xxh3::xxh3_64;

use super::byte_reader::{ByteReader, Malformed};
use super::compression::{Compressed, compress};
use crate::limits::{COMPRESSED_BYTES_MIN, KEY_TIMERS_MAX, STATE_BYTES_MAX, TIMER_NAME_BYTES_MAX};

const HEADER_BYTES: usize = 5;
const TIMER_HEADER_BYTES: usize = 17;
/// The bit in the number of timers which says that the state is compressed.
const COMPRESSED_BIT: u8 = 0x80;

/// The decoded row of a key. The default is a key without a row.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Row {
    /// The version of the state's type. It means nothing without a state.
    pub version: u32,
    /// The timers that are set, each until its handler has succeeded. Their names differ.
    pub timers: Vec<RowTimer>,
    /// The state as JSON; empty if the key has only timers.
    pub state: Bytes,
}

/// A timer of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowTimer {
    /// Wall time in milliseconds since 1970.
    pub due_ms: u64,
    /// A hash of the event whose handler has set it. It tells this timer from an earlier timer with the same name
    /// and time, and gives its event an id. Its highest bit is [`RowTimer::HEX_KEY_BIT`].
    pub token: u64,
    /// [`RowTimer::EXPIRY`], or a name of the author.
    pub name: String,
}

/// The hash by which the leader recognizes the row that a handler has seen.
pub fn row_hash(row: &[u8]) -> u64 {
    xxh3_64(row)
}

/// [`Row::n_bytes`] of an encoded row, without parsing it. A malformed row counts with its length.
pub fn row_bytes(row: &[u8]) -> usize {
    let if_compressed = || {
        let (&[.., n_timers], mut rest) = row.split_first_chunk::<HEADER_BYTES>()?;
        for _ in 0..n_timers.checked_sub(COMPRESSED_BIT)? {
            let (&[.., name_bytes], after) = rest.split_first_chunk::<TIMER_HEADER_BYTES>()?;
            rest = after.get(name_bytes.into()..)?;
        }
        let state = Compressed::parse(rest, STATE_BYTES_MAX).ok()?;
        Some(row.len() - rest.len() + state.uncompressed_bytes)
    };
    if_compressed().unwrap_or(row.len())
}

impl Row {
    /// Encodes a row that keeps [`KEY_TIMERS_MAX`] and [`TIMER_NAME_BYTES_MAX`], without compression.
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
            && (self.version == seen.version || self.state.is_empty());
        (!is_unchanged).then(|| self.encode_compressed())
    }

    /// Encodes everything before the state.
    fn encode_head(&self, capacity: usize) -> BytesMut {
        let mut bytes = BytesMut::with_capacity(capacity);
        bytes.put_u32_le(if self.state.is_empty() { 0 } else { self.version });
        put_timers(&self.timers, &mut bytes);
        bytes
    }

    /// Its encoded size without compression. All limits apply to this size.
    pub fn n_bytes(&self) -> usize {
        if self.timers.is_empty() && self.state.is_empty() {
            return 0;
        }
        HEADER_BYTES - 1 + timers_bytes(&self.timers) + self.state.len()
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

    /// The row with its state as it is stored, and whether that is compressed.
    fn parse_stored(bytes: Bytes) -> Result<(Self, bool), Malformed> {
        if bytes.is_empty() {
            return Ok((Self::default(), false));
        }
        let mut reader = ByteReader::new("row", bytes);
        let version = reader.u32()?;
        let n_timers = reader.u8()?;
        let timers = read_timers(n_timers & !COMPRESSED_BIT, &mut reader)?;
        if reader.n_left() > STATE_BYTES_MAX {
            return Err(reader.malformed("the state is too large"));
        }
        Ok((Self { version, timers, state: reader.rest() }, n_timers & COMPRESSED_BIT != 0))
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
    if n_timers > KEY_TIMERS_MAX {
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
        let row = Row { version: 1, timers: vec![timer(2)], state: Bytes::from_static(b"{}") };
        let golden = b"\x01\0\0\0\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03\x01t{}";
        assert_eq!(row.encode(), &golden[..]);
        assert_eq!(Row::parse(Bytes::from_static(golden)), Ok(row));
        assert_eq!(Row { version: 7, ..Row::default() }.encode(), Bytes::new());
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
        let row = Row { version: 1, timers: vec![timer(2)], state: "[1]".repeat(300).into() };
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
            let _ = Row::parse(bytes.into());
        }
    }
}
