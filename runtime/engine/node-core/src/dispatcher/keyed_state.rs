//! What stateful groups need: key transactions, store reads and timers.

pub(super) mod key_commits;
mod open_section;
pub(super) mod state_capacity;
pub(super) mod store_reader;
pub(super) mod timers;
