//! The development tools of the `tidings` command: `demo`, `verify` and `bench`.
//!
//! They are a default feature of the binary. A binary for operators can leave them out, together with
//! the checker and the example services.

// In dependency order: each module uses only the modules above it.
mod interruption;

pub mod harness;

pub mod verify;

pub mod bench;

pub mod demo;
