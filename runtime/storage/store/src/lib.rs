//! The tables of a replica: replicated rows that are too many for memory and for a checkpoint.
//!
//! ```text
//!   applier ──▶ write buffer ── freeze ──▶ frozen buffer ── flush ──▶ store/rows.redb
//!                    ▲                           ▲                          ▲
//!   reads ───────────┴───────────────────────────┴──────────────────────────┘
//! ```
//!
//! The replicated log is the write-ahead log of the store: after a crash, the replay fills the
//! buffer again. Writes replace whole rows, so a replay also converges if the file has some rows of
//! later entries. Such a store refuses reads until the replica has applied these entries.
//!
//! The crate has no thread and no clock, and uses files only through [`tidings_log::Disk`].
//!
//! The `README.md` of this crate explains flushes, copies and repairs.

// In reading order; each module uses only the modules above it.
mod error;

mod key;

mod direction;

mod range_set;

mod hashed_states;

mod write_batch;

mod exported_page;

mod backend;

mod row_file;

mod view;

mod layers;

mod files;

mod store;

mod reads;

mod memory_reads;

mod transfer;

mod rewrite;

mod repair;

#[cfg(test)]
mod store_test;

pub use direction::Direction;
pub use error::StoreError;
pub use exported_page::ExportedPage;
pub use key::TableKey;
pub use reads::{Read, WithRow};
pub use repair::{MissingRows, RepairStep, UsedTables};
pub use store::Store;
pub use view::Page;
pub use write_batch::WriteBatch;
