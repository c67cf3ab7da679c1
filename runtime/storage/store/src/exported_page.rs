//! Pages of the whole store on their way to another node, or into a backup.
//!
//! ```text
//!   index u64 · term u64 · applied u64 · has more u8 · length u32 · start · write batch
//! ```

use bytes::{BufMut, Bytes};
use tidings_types::layout::{ByteReader, Malformed};
use tidings_types::offset::{EntryId, LogIndex, Term};
use tidings_types::store::successor;

use crate::write_batch::{WriteBatch, put_bytes};

/// Consecutive rows of all tables. The keys that mark its place have the prefixes of their tables, and the first
/// page starts at the empty key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportedPage {
    /// The last entry that had written to the store when the page was read.
    pub last_write: EntryId,
    /// The last entry that was applied at that time.
    pub applied: LogIndex,
    pub start: Bytes,
    pub rows: WriteBatch,
    pub(crate) has_more: bool,
}

impl ExportedPage {
    /// The start of the next page, if there is one.
    pub fn next(&self) -> Option<Bytes> {
        let last = self.rows.rows().next_back().filter(|_| self.has_more);
        last.map(|(key, _)| successor(key))
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.rows.n_bytes());
        bytes.put_u64_le(self.last_write.index.get());
        bytes.put_u64_le(self.last_write.term.get());
        bytes.put_u64_le(self.applied.get());
        bytes.put_u8(self.has_more.into());
        put_bytes(&mut bytes, &self.start);
        bytes.extend(self.rows.encode());
        bytes
    }

    /// Reads the result of [`ExportedPage::encode`].
    pub fn decode(bytes: Bytes) -> Result<Self, Malformed> {
        let mut reader = ByteReader::new("page of rows", bytes);
        let last_write =
            EntryId { index: LogIndex::new(reader.u64()?), term: Term::new(reader.u64()?) };
        let applied = LogIndex::new(reader.u64()?);
        let has_more = reader.u8()? != 0;
        let start = reader.length_prefixed()?;
        let no_progress = reader.malformed("it has no rows after its start");
        let rows = WriteBatch::decode(reader.rest())?;
        let page = Self { last_write, applied, start, rows, has_more };
        if has_more && page.next().is_none_or(|next| next <= page.start) {
            return Err(no_progress);
        }
        Ok(page)
    }
}
