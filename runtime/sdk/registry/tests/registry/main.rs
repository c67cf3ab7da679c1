//! Decodes what real producers have written, and what none should write.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "helpers of tests may panic too")]

mod fixture;

mod connect;

#[cfg(feature = "client")]
mod server;

#[cfg(feature = "client")]
mod peers;

#[cfg(feature = "client")]
mod schemas;

#[cfg(feature = "client")]
mod client;
