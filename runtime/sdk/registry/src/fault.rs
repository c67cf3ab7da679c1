//! The reason why a decoder gave up, with the field at which it did.

use std::fmt;

/// The most fields that a path names. A record that is nested too deeply has a hundred.
const PATH_FIELDS_MAX: usize = 8;

/// What is wrong with a record or a schema. It quotes no value of a record, because a value may be personal data.
#[derive(Debug)]
pub(crate) struct Fault {
    reason: String,
    /// The innermost field comes first.
    path: Vec<String>,
}

impl Fault {
    #[cold]
    pub(crate) fn new(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), path: Vec::new() }
    }

    /// Adds the field that contains the place of the fault.
    #[cold]
    pub(crate) fn within(mut self, field: &str) -> Self {
        self.path.push(field.to_owned());
        self
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.path.is_empty() {
            return f.write_str(&self.reason);
        }
        let outermost = self.path.iter().rev().take(PATH_FIELDS_MAX);
        let path = outermost.map(String::as_str).collect::<Vec<_>>().join(".");
        let ellipsis = if self.path.len() > PATH_FIELDS_MAX { "…" } else { "" };
        write!(f, "field {path}{ellipsis}: {}", self.reason)
    }
}
