//! The parts that all subcommands of `tidings` share: global flags, output and errors.
//!
//! A subcommand is a function that takes a [`Context`](context::Context) and its own arguments, and
//! returns a [`CliError`](error::CliError) if it fails. The operator's commands are in
//! `runtime/tools/cli`, and the development tools in `runtime/tools/devtools`.

// In dependency order: each module uses only the modules above it.
pub mod error;

pub mod output;

pub mod progress;

pub mod context;

pub mod process;

pub mod detached;
