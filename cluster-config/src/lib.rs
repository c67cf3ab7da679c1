//! Typed, validated configuration: defaults, file, environment, flags.
//!
//! ```text
//!   defaults < file (TOML) < TIDINGS_* < flags  ──▶ one typed [`config::Config`], validated as a whole
//! ```
//!
//! The fields of [`config::Config`] are the settings; the `config` crate merges the sources and serde
//! fills the fields. Each value remembers its origin. Each error names that origin and the key, and for
//! an unknown key the most similar one. `reference.toml` describes all settings for users.
//!
//! This is the only crate that reads environment variables.

// In dependency order: each module uses only the modules above it.
pub mod quantity;

pub mod nodes;

mod value;

pub mod config;

pub mod file;

pub mod key;

pub mod origin;

pub mod error;

mod source;

mod validate;

mod validate_bridges;

pub mod load;

pub mod otel;

pub use load::load;
