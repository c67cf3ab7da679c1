//! Data structures shared between threads, independent of any async runtime.
//!
//! Our own structures are checked with loom.
//!
//! The loom models need `--cfg tidings_loom`, because `--cfg loom` would also change tokio:
//!
//! ```text
//!   RUSTFLAGS="--cfg tidings_loom" cargo test -p tidings-types --lib sync -- --nocapture
//! ```
//!
//! To publish an event, a caller gets a permit for its bytes from the [`ByteGate`], encodes it into
//! the [`OpenBatch`] of its topic, and waits on the [`BatchCell`] of that batch. A worker receives
//! its events through its [`Inbox`].

mod primitives;

#[cfg(all(test, tidings_loom))]
mod model;

mod wakers;

mod batch_cell;

mod byte_gate;

mod open_batch;

mod inbox;

pub use batch_cell::{BatchCell, Waiting};
pub use byte_gate::{ByteGate, Permit};
pub use inbox::Inbox;
pub use open_batch::{NextBatch, OpenBatch, PushResult, SealedBatch, section_bytes};
