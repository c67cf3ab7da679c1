//! The errors, which tell a record that must wait from a record that must be kept aside.

use std::fmt;

use crate::decoded::Format;
use crate::frame::SchemaId;

/// Why a record was not decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The caller must wait, and try the same record again.
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    /// Waiting does not help. Other records are not affected.
    #[error(transparent)]
    Undecodable(#[from] Undecodable),
}

/// The registry cannot be reached, fails, or refuses the credentials. The text has no secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the schema registry at {address} {reason}")]
pub struct Unavailable {
    /// The scheme, host and port.
    pub address: String,
    pub reason: String,
}

/// A record does not fit its schema, exceeds a limit, or has a schema that is unknown or invalid.
///
/// It is shown as `the Avro record with schema 7 cannot be decoded: …`, and quotes no value of the record.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct Undecodable {
    /// `None` if the registry does not have the schema.
    pub format: Option<Format>,
    /// `None` if the record carries its own schema.
    pub id: Option<SchemaId>,
    pub reason: String,
}

/// A setting of the client is wrong. The text has no secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{setting}: {reason}")]
pub struct InvalidSettings {
    /// The name of the field in `Settings`.
    pub setting: &'static str,
    pub reason: String,
}

impl fmt::Display for Undecodable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.format {
            Some(format) => write!(f, "the {format} record")?,
            None => write!(f, "the record")?,
        }
        if let Some(id) = self.id {
            write!(f, " with {id}")?;
        }
        write!(f, " cannot be decoded: {}", self.reason)
    }
}
