//! Collections that are cheap to clone, so that a checkpoint can share them with the running state.

pub(crate) mod agenda;
pub(crate) mod chunked_map;
pub(crate) mod tally;
