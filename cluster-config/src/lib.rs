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
//!
//! `tidings::config` exports the items that are not hidden, so they must change only compatibly.

// In dependency order: each module uses only the modules above it.
#[doc(hidden)]
pub mod quantity;

#[doc(hidden)]
pub mod nodes;

mod value;

#[doc(hidden)]
pub mod mapping;

pub mod config;

#[doc(hidden)]
pub mod file;

#[doc(hidden)]
pub mod key;

#[doc(hidden)]
pub mod origin;

#[doc(hidden)]
pub mod error;

mod source;

mod url;

#[doc(hidden)]
pub mod text_file;

#[cfg(feature = "tls")]
#[doc(hidden)]
pub mod tls;

mod validate;

mod validate_bridges;

mod validate_brokers;

#[doc(hidden)]
pub mod load;

#[doc(hidden)]
pub mod otel;

#[doc(hidden)]
pub mod test_node;

#[doc(hidden)]
pub use load::load;
