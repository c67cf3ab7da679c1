//! Deduplication: resent batches are recognized by their sequence, and republished events by their ID.

mod appended_ids;
#[cfg(test)]
mod duplicates_test;
mod id_generation;
pub(crate) mod id_table;
pub(crate) mod identity;
pub(crate) mod producers;
mod publishes;
pub(crate) mod queries;
pub(crate) mod quota_sizes;
pub(crate) mod recent_ids;
#[cfg(test)]
mod reuse_test;
