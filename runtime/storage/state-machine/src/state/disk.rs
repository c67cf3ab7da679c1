//! Disk usage: how much space topics and groups use, and how much more they may take.

pub(crate) mod balances;
pub(crate) mod burst_allowance;
#[cfg(test)]
mod disk_usage_test;
pub(crate) mod queries;
