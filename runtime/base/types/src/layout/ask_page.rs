//! The pages of open asks that have spilled from memory into [`Table::Asks`](crate::store::Table::Asks).
//!
//! ```text
//!   0 u64 · 2 · page u64 · idx u32    one piece of the page's encoded records
//! ```
//!
//! The prefix follows those of the [complete asks](super::complete_ask). A page never changes, and its ID is never reused.

use bytes::{Buf, Bytes};
use serde::{Deserialize, Serialize};

/// The size of one row. A page is split into rows, so that even the largest ask fits into commands.
pub const PAGE_ROW_BYTES_MAX: usize = 96 << 10;

const PREFIX: [u8; 9] = [0, 0, 0, 0, 0, 0, 0, 0, 2];

/// Identifies one row of a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageRow {
    pub page: u64,
    pub idx: u32,
}

impl PageRow {
    /// Its key in the store.
    pub fn key(self) -> Bytes {
        [&PREFIX[..], &self.page.to_be_bytes(), &self.idx.to_be_bytes()].concat().into()
    }

    /// The reverse of [`Self::key`]; `None` for the table's other rows.
    pub fn parse(key: &[u8]) -> Option<Self> {
        let mut rest = key.strip_prefix(&PREFIX).filter(|rest| rest.len() == 12)?;
        Some(Self { page: rest.get_u64(), idx: rest.get_u32() })
    }
}
