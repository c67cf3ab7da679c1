//! Typed, validated configuration: defaults, file, environment, flags.
//!
//! ```text
//!   defaults < file (TOML) < TIDINGS_* < flags  ──▶ one typed [`config::Config`], validated as a whole
//! ```
//!
//! Each value remembers its origin, and each error names that origin, the key, and the most similar
//! key that exists. [`key::KEYS`] and [`bridge::BRIDGE_KEYS`] list all settings: files, variables,
//! flags, `reference.toml` and `tidings config show` use them.
//!
//! This is the only crate that reads environment variables.

// In dependency order: each module uses only the modules above it.
pub mod quantity;

pub mod nodes;

pub mod config;

pub mod key;

pub mod bridge;

mod setting;

pub mod file;

pub mod origin;

pub mod error;

mod source;

mod validate;

pub mod load;

pub use load::load;
