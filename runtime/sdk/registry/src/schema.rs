//! A compiled schema of any format, which decodes records without I/O.

use std::fmt;
use std::sync::Arc;

use serde_json::Value;
use serde_json::value::RawValue;

use crate::decoded::{Decoded, Format, Options};
use crate::error::Undecodable;
use crate::fault::Fault;
use crate::frame::{Framed, SchemaId};
use crate::source::Source;
use crate::writer::Writer;
use crate::{avro, protobuf};

/// Estimates of the memory that a decoder takes for each byte of an Avro schema, and of Protobuf's descriptors.
const AVRO_MEMORY_FACTOR: usize = 8;
const PROTOBUF_MEMORY_FACTOR: usize = 64;

/// The schema with which records were written. [`Registry::schema`](crate::Registry::schema) returns it.
pub struct Schema {
    id: SchemaId,
    format: Format,
    decoder: Decoder,
    n_memory_bytes: usize,
}

enum Decoder {
    Avro(avro::Decoder),
    Protobuf(protobuf::Decoder),
    Json { title: Option<Arc<str>> },
}

impl Schema {
    pub(crate) fn compile(id: SchemaId, source: &Source) -> Result<Self, Undecodable> {
        let format = source.format;
        let decoder = Decoder::new(source).map_err(|fault| Undecodable {
            format: Some(format),
            id: Some(id),
            reason: format!("its schema is invalid: {fault}"),
        })?;
        let n_memory_bytes = match &decoder {
            Decoder::Avro(_) => source.n_bytes() * AVRO_MEMORY_FACTOR,
            Decoder::Protobuf(decoder) => decoder.n_descriptor_bytes() * PROTOBUF_MEMORY_FACTOR,
            Decoder::Json { title } => title.as_deref().map_or(0, str::len),
        };
        Ok(Self { id, format, decoder, n_memory_bytes })
    }

    /// The encoding of the records.
    pub fn format(&self) -> Format {
        self.format
    }

    /// Turns a record into the JSON form.
    ///
    /// # Errors
    /// The record does not fit the schema, or exceeds a limit.
    ///
    /// # Panics
    /// The record has the id of another schema.
    pub fn decode(&self, record: Framed<'_>, options: &Options) -> Result<Decoded, Undecodable> {
        assert_eq!(record.id, self.id, "the record belongs to this schema");
        let decoded = match &self.decoder {
            Decoder::Avro(decoder) => decoder.decode(record.body, options),
            Decoder::Protobuf(decoder) => decoder.decode(record, options),
            Decoder::Json { title } => {
                copy_json(record.body, options).map(|json| Decoded { json, name: title.clone() })
            }
        };
        decoded.map_err(|fault| Undecodable {
            format: Some(self.format),
            id: Some(self.id),
            reason: fault.to_string(),
        })
    }

    /// An estimate of the memory that the schema takes.
    pub(crate) fn n_memory_bytes(&self) -> usize {
        self.n_memory_bytes
    }
}

impl fmt::Debug for Schema {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut schema = f.debug_struct("Schema");
        schema.field("id", &self.id).field("format", &self.format).finish_non_exhaustive()
    }
}

impl Decoder {
    fn new(source: &Source) -> Result<Self, Fault> {
        Ok(match source.format {
            Format::Avro => Self::Avro(avro::Decoder::new(source)?),
            Format::Protobuf => Self::Protobuf(protobuf::Decoder::new(source)?),
            Format::JsonSchema => {
                let schema: Value = serde_json::from_str(&source.text)
                    .map_err(|error| Fault::new(error.to_string()))?;
                Self::Json { title: schema.get("title").and_then(Value::as_str).map(Arc::from) }
            }
            Format::Connect => unreachable!("no registry has this format"),
        })
    }
}

/// The record is JSON already. The type of a handler checks it, so it is not validated against the schema.
fn copy_json(body: &[u8], options: &Options) -> Result<Vec<u8>, Fault> {
    let json: &RawValue = serde_json::from_slice(body)
        .map_err(|error| Fault::new(format!("it is not JSON: {error}")))?;
    let mut writer = Writer::new(body.len(), options.json_bytes_max);
    writer.raw(json.get());
    writer.finish()
}
