//! Fuzz targets: one module each, with a function `run`.
//!
//! A target panics when a guarantee is violated: a parser panics, a value changes when it is
//! encoded and decoded, or two states differ. `tests/fuzz.rs` runs the same targets briefly in
//! `cargo test`; the binaries run them with libFuzzer.

pub mod command;

pub mod entry;

pub mod names;

pub mod http_event;

pub mod ndjson;

pub mod socket;

pub mod wire;

pub mod split;

pub mod apply;

pub mod node;

pub mod frame;

pub mod checkpoint;

pub mod index;

pub mod replica;

pub mod platform;

pub mod instance;

pub mod port;

pub mod seeds;
