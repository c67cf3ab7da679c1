//! The options and the result that all decoders share.

use std::fmt;
use std::sync::Arc;

/// A record in the JSON form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decoded {
    /// One JSON value in UTF-8, of at most [`Options::json_bytes_max`] bytes.
    pub json: Vec<u8>,
    /// The full name of the record's type, such as `shop.OrderPaid`.
    ///
    /// It is the name of the Avro record or of the branch of a top-level union, of the Protobuf message, the `title`
    /// of the JSON Schema, or the `name` of Kafka Connect's schema. A plain string or number has none.
    pub name: Option<Arc<str>>,
}

/// How records are decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// The most bytes of JSON that one record may become. The default is 1 MiB.
    pub json_bytes_max: usize,
    pub message_indexes: MessageIndexes,
}

/// How the producers of Protobuf records count nested messages.
///
/// A record names its message by position. A map field declares a hidden nested message, which Confluent's client
/// for Python counts, and its client for JavaScript does not.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MessageIndexes {
    /// A record for which the two ways name different messages cannot be decoded.
    #[default]
    Unknown,
    WithMapEntries,
    WithoutMapEntries,
}

/// The encoding of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Avro,
    Protobuf,
    JsonSchema,
    /// The JSON envelope of Kafka Connect, which carries its own schema.
    Connect,
}

impl Default for Options {
    fn default() -> Self {
        Self { json_bytes_max: 1 << 20, message_indexes: MessageIndexes::Unknown }
    }
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Avro => "Avro",
            Self::Protobuf => "Protobuf",
            Self::JsonSchema => "JSON",
            Self::Connect => "Kafka Connect",
        })
    }
}
