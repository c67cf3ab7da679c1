//! How cells exchange events and move partitions. The `README.md` of this crate has the design.

// In reading order.
pub mod broker;
pub mod host;
