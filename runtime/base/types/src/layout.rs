//! Binary layouts of everything that is written to disk or sent to other nodes.
//!
//! Numbers are little-endian, except in keys. The layouts are written by hand because files outlive codec
//! libraries. Tests pin each layout with golden bytes.
//!
//! ```text
//!   frame     header 48 B │ entry data
//!   entry     header 16 B │ section │ section │ …
//!   section   kind u8 · flags u8 · 0 u16 · len u32 │ records, acks, transaction, key transactions or command
//!   command   len u32 · bincode │ len u32 · records │ len u32 · records │ …
//!   records   header 40 B │ event │ event │ …
//! ```

mod byte_reader;

mod compression;

pub mod frame;

pub mod headers;

pub mod leb128;

pub mod records;

pub mod reply;

pub mod ask;

pub mod emitted_asks;
pub mod emitted_dead_letter;
pub mod keyed_copy;
pub mod stored_time;

pub mod ask_page;
pub mod ask_rows;

pub mod complete_ask;

pub mod dead_letter;

pub mod acks;

pub mod transaction;

pub mod entries;

pub mod history;
mod state_delta;

pub mod row;

pub mod entry_change;

pub mod journal;
pub mod key_transactions;
pub mod merged_transaction;

pub mod scheduled;

pub(crate) mod erasure_scope;
pub(crate) mod key_digest;

pub mod cancellation;

pub mod transfer;

pub mod catch_up;

pub mod cell_command;

pub mod command;

pub mod entry;

#[cfg(test)]
mod layout_test;

pub use byte_reader::{ByteReader, Malformed};
