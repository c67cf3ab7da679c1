//! How cells exchange events and move partitions. The `README.md` of this crate has the design.
//!
//! The leader of a cell makes a [`CellLink`](link::CellLink), and [runs](run) it for as long as it leads.

// In reading order; each module uses only the modules above it.
pub mod broker;

pub mod host;

mod answer_rows;

pub mod pack;

pub mod wire;

mod view;

mod scan;

mod lost;

mod sender;

mod receiver;

pub mod status;

pub mod link;

mod admission;

mod sending;

mod full_topics;

mod receiving;

mod notes;

mod mirror_source;

mod mirroring;

mod calls;

pub mod moves;

mod recovery;

mod tasks;

#[cfg(test)]
mod support_test;

#[cfg(test)]
mod pack_test;

#[cfg(test)]
mod wire_test;

#[cfg(test)]
mod sender_test;

#[cfg(test)]
mod receiver_test;

pub use tasks::run;
