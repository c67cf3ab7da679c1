//! Reads workflow runs, for callers and operators.
//!
//! Libraries [store](tidings_types::workflow) a run only when it waits or ends. Whether it is running, retrying or paused
//! follows from its key's unhandled events, so every read joins both. It reads the events first: a start that is acked in
//! between is then seen twice, instead of not at all.

pub mod backlog;
mod key_index;
pub mod status;
pub mod stored;
