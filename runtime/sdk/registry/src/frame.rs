//! Finds the schema id of a record.
//!
//! ```text
//! as a prefix of the payload   | 0 | id, 4 bytes, big-endian | body
//! as the value of a header     | 1 | GUID, 16 bytes |            and the payload is the body
//! ```
//!
//! For Protobuf, the indexes of the message follow the id in the same place.

use std::fmt;

use uuid::Uuid;

/// The Kafka header that names the schema of a record's value.
pub const VALUE_SCHEMA_HEADER: &str = "__value_schema_id";
/// The Kafka header that names the schema of a record's key.
pub const KEY_SCHEMA_HEADER: &str = "__key_schema_id";

/// The name of a schema in its registry. It is shown as `schema 7`, or as `schema` and the GUID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SchemaId {
    Number(u32),
    Guid(Uuid),
}

/// The key or the value of a record, with the id of the schema that wrote it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Framed<'a> {
    pub id: SchemaId,
    /// The bytes that follow the id in the header. `None` if the id was a prefix.
    pub header_rest: Option<&'a [u8]>,
    /// The payload without the id.
    pub body: &'a [u8],
}

/// A record has no schema id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotFramed {
    #[error("the record has no schema ID in its prefix or in a header")]
    Missing,
    #[error("the schema ID header contains neither a GUID nor a number")]
    InvalidHeader,
}

impl<'a> Framed<'a> {
    /// Finds the schema id in the raw bytes of the header, or in the prefix of the payload if there is no header.
    ///
    /// No JSON text begins with a zero byte, so success also tells that a payload is probably meant for a registry.
    ///
    /// # Errors
    /// The payload has no prefix, or the header is malformed.
    pub fn parse(payload: &'a [u8], header: Option<&'a [u8]>) -> Result<Self, NotFramed> {
        let Some(header) = header else {
            return Self::from_prefix(payload).ok_or(NotFramed::Missing);
        };
        let in_header = Self::from_guid(header).or_else(|| Self::from_prefix(header));
        let in_header = in_header.ok_or(NotFramed::InvalidHeader)?;
        Ok(Self { id: in_header.id, header_rest: Some(in_header.body), body: payload })
    }

    fn from_prefix(bytes: &'a [u8]) -> Option<Self> {
        let (id, body) = bytes.strip_prefix(&[0])?.split_first_chunk()?;
        Some(Self { id: SchemaId::Number(u32::from_be_bytes(*id)), header_rest: None, body })
    }

    fn from_guid(bytes: &'a [u8]) -> Option<Self> {
        let (guid, body) = bytes.strip_prefix(&[1])?.split_first_chunk()?;
        Some(Self { id: SchemaId::Guid(Uuid::from_bytes(*guid)), header_rest: None, body })
    }
}

impl fmt::Display for SchemaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => write!(f, "schema {number}"),
            Self::Guid(guid) => write!(f, "schema {guid}"),
        }
    }
}
