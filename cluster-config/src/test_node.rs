//! The environment of the node that a test starts as a child process.

use std::env;
use std::ffi::OsString;
use std::path::PathBuf;

use crate::key::VARIABLE_PREFIX;
use crate::source::BINARY_VARIABLE;

/// The binary that `TIDINGS_BIN` names, or else `tidings` on the `PATH`.
pub fn binary() -> PathBuf {
    env::var_os(BINARY_VARIABLE).filter(|path| !path.is_empty()).unwrap_or("tidings".into()).into()
}

/// The variables of this process without those of tidings, which are meant for another process.
pub fn variables() -> impl Iterator<Item = (OsString, OsString)> {
    env::vars_os().filter(|(name, _)| !name.to_string_lossy().starts_with(VARIABLE_PREFIX))
}
