//! The machine on which a node runs: its threads and memory, the resources that it lacks, and when it was suspended.

pub(crate) mod memory;
pub(crate) mod pool_sizes;
pub(crate) mod shortages;
pub(crate) mod suspensions;
pub(crate) mod threads;
