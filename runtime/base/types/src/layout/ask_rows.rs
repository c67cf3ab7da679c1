//! The rows of an [ask](super::ask) in [`Table::Asks`](crate::store::Table::Asks).
//!
//! ```text
//!   ask u64 · 0 · 0 u32 · 0        the number of requests, once the ask has ended
//!   ask u64 · 0 · 0 u32 · 1        the context, if there is one
//!   ask u64 · 1 · idx u32 · 0      the `Answer` that has come in time
//!   ask u64 · 1 · idx u32 · 1      the `Answer` that has come late
//!   ask u64 · 1 · idx u32 · 2      the `AskedRequest`; no bytes if its key was erased
//!   ask u64 · 2 · number u32 · 0   the `idx` of the late answer with this number
//! ```
//!
//! All values but the context are bincode. Each request has a row, which follows its answers. So a scan has an item
//! completely when it reaches that row. A [complete ask](super::complete_ask) also has rows in an index.

use bytes::{Buf, BufMut, Bytes};

use crate::store::KeyRange;

const KEY_BYTES: usize = 14;

/// One row of an ask.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AskRow {
    End,
    Context,
    Answer { idx: u32 },
    LateAnswer { idx: u32 },
    Request { idx: u32 },
    Arrival { number: u32 },
}

impl AskRow {
    /// Its key in the store.
    pub fn key(self, ask: u64) -> Bytes {
        let (part, number, kind) = match self {
            Self::End => (0, 0, 0),
            Self::Context => (0, 0, 1),
            Self::Answer { idx } => (1, idx, 0),
            Self::LateAnswer { idx } => (1, idx, 1),
            Self::Request { idx } => (1, idx, 2),
            Self::Arrival { number } => (2, number, 0),
        };
        let mut key = Vec::with_capacity(KEY_BYTES);
        key.put_u64(ask);
        key.put_u8(part);
        key.put_u32(number);
        key.put_u8(kind);
        key.into()
    }

    /// The reverse of [`AskRow::key`], without the ask.
    pub fn parse(key: &[u8]) -> Option<Self> {
        let mut rest = key.get(size_of::<u64>()..).filter(|_| key.len() == KEY_BYTES)?;
        match (rest.get_u8(), rest.get_u32(), rest.get_u8()) {
            (0, 0, 0) => Some(Self::End),
            (0, 0, 1) => Some(Self::Context),
            (1, idx, 0) => Some(Self::Answer { idx }),
            (1, idx, 1) => Some(Self::LateAnswer { idx }),
            (1, idx, 2) => Some(Self::Request { idx }),
            (2, number, 0) => Some(Self::Arrival { number }),
            _ => None,
        }
    }

    /// The keys from this row up to, but not including, the row `end`.
    pub fn until(self, end: Self, ask: u64) -> KeyRange {
        KeyRange { start: self.key(ask), end: Some(end.key(ask)) }
    }
}

/// The keys of all rows of an ask. The ranges of consecutive asks touch, so the store joins their deletions.
pub fn rows_of(ask: u64) -> KeyRange {
    let prefix = |ask: u64| Bytes::copy_from_slice(&ask.to_be_bytes());
    KeyRange { start: prefix(ask), end: ask.checked_add(1).map(prefix) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_have_their_golden_keys_and_their_order() {
        assert_eq!(AskRow::Request { idx: 7 }.key(5), &b"\0\0\0\0\0\0\0\x05\x01\0\0\0\x07\x02"[..]);
        let rows = [
            AskRow::End,
            AskRow::Context,
            AskRow::Answer { idx: 255 },
            AskRow::LateAnswer { idx: 255 },
            AskRow::Request { idx: 255 },
            AskRow::Answer { idx: 256 },
            AskRow::Arrival { number: 0 },
        ];
        let keys = rows.map(|row| row.key(5));
        assert!(keys.is_sorted());
        assert!(keys.iter().all(|key| rows_of(5).contains(key) && !rows_of(4).contains(key)));
        assert_eq!(keys.map(|key| AskRow::parse(&key)), rows.map(Some));
    }
}
