//! Errors in a configuration, each with its origin and key.

use std::fmt;
use std::path::PathBuf;

use thiserror::Error;
use tidings_types::retry::RetryClass;

use crate::origin::Origin;

/// A configuration with errors.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub struct ConfigError {
    /// The first setting that cannot be read, or else all rules that the settings violate.
    pub problems: Vec<ConfigProblem>,
}

/// One problem in a configuration.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ConfigProblem {
    #[error("{}: cannot be read: {reason}", file.display())]
    Unreadable { file: PathBuf, reason: String },
    #[error("{origin}: {reason}")]
    Syntax { origin: Origin, reason: String },
    #[error("{origin}: {key} is not a setting; did you mean {nearest}?")]
    UnknownKey {
        origin: Origin,
        key: String,
        /// The most similar key.
        nearest: String,
    },
    #[error("{origin}: {key}: {reason}")]
    BadValue { origin: Origin, key: String, reason: String },
}

impl ConfigError {
    /// Stable error code.
    pub const CODE: &str = "T0501";

    /// Exit code of the process (`EX_CONFIG`).
    pub const EXIT: u8 = 78;

    /// Whether the caller may retry, which cannot help here.
    pub const fn retry(&self) -> RetryClass {
        RetryClass::Never
    }
}

impl From<ConfigProblem> for ConfigError {
    fn from(problem: ConfigProblem) -> Self {
        Self { problems: vec![problem] }
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (idx, problem) in self.problems.iter().enumerate() {
            if idx > 0 {
                f.write_str("\n")?;
            }
            write!(f, "{problem}")?;
        }
        Ok(())
    }
}
