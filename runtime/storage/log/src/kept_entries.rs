//! Files with the intact entries that a repaired log has given up.
//!
//! ```text
//!   <first index>-<last index>.entries   entry … · crc32c u32
//!   entry                                term u64 · kind u8 · length u32 · data
//! ```
//!
//! They lie among the archive files. So they leave like obsolete files, and a wipe removes them like unused files.

use std::fmt;

use bytes::{BufMut, Bytes};
use tidings_types::layout::ByteReader;
use tidings_types::offset::{LogIndex, Term};

use crate::entry::LogEntry;

const SUFFIX: &str = ".entries";

/// The name of a file with consecutive entries, without the prefix of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct KeptName {
    pub(crate) first: LogIndex,
    pub(crate) last: LogIndex,
}

impl fmt::Display for KeptName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{:016x}{SUFFIX}", self.first.get(), self.last.get())
    }
}

impl KeptName {
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let index = |digits| u64::from_str_radix(digits, 16).ok().map(LogIndex::new);
        let (first, last) = name.strip_suffix(SUFFIX)?.split_once('-')?;
        Some(Self { first: index(first)?, last: index(last)? })
    }
}

/// The content of a file with these consecutive entries.
pub(crate) fn encode(entries: &[LogEntry]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for LogEntry { term, kind, data, .. } in entries {
        bytes.put_u64_le(term.get());
        bytes.put_u8(*kind);
        bytes.put_u32_le(u32::try_from(data.len()).expect("an entry fits a frame"));
        bytes.put_slice(data);
    }
    let crc = crc32c::crc32c(&bytes);
    bytes.put_u32_le(crc);
    bytes
}

/// The entries of a file; `None` if it is corrupted.
pub(crate) fn decode(name: KeptName, file: &Bytes) -> Option<Vec<LogEntry>> {
    let (content, crc) = file.split_last_chunk::<4>()?;
    if crc32c::crc32c(content) != u32::from_le_bytes(*crc) {
        return None;
    }
    let mut reader = ByteReader::new("kept entries", file.slice(..content.len()));
    let take = |index| {
        let term = Term::new(reader.u64().ok()?);
        let kind = reader.u8().ok()?;
        let n_bytes = reader.u32().ok()? as usize;
        Some(LogEntry { index, term, kind, data: reader.bytes(n_bytes).ok()? })
    };
    (name.first.get()..=name.last.get()).map(LogIndex::new).map(take).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kept_file_has_its_golden_bytes_and_shows_every_flipped_bit() {
        let index = LogIndex::new(26);
        let name = KeptName { first: index, last: index };
        assert_eq!(name.to_string(), "000000000000001a-000000000000001a.entries");
        assert_eq!(KeptName::parse(&name.to_string()), Some(name));

        let entries = vec![LogEntry { index, term: Term::new(2), kind: 1, data: "ab".into() }];
        let file = encode(&entries);
        assert_eq!(&file[..file.len() - 4], b"\x02\0\0\0\0\0\0\0\x01\x02\0\0\0ab");
        assert_eq!(decode(name, &file.clone().into()), Some(entries));
        for bit in 0..8 * file.len() {
            let mut flipped = file.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(name, &flipped.into()), None, "bit {bit}");
        }
    }
}
