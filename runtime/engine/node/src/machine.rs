//! The machine on which a node runs: its threads, the resources that it lacks, and the times at which it was suspended.

pub(crate) mod pool_sizes;
pub(crate) mod shortages;
pub(crate) mod suspensions;
pub(crate) mod threads;
