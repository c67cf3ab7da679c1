//! Decodes Avro straight into JSON, with the schema of the writer.
//!
//! No crate does this part. `apache-avro` drops the attributes of primitive types, which is where Debezium says that
//! a `long` is a time, and the licence of `serde_avro_fast` is not among those of this project.

mod types;

mod parse;

mod read;

use std::sync::Arc;

use crate::avro::read::Reader;
use crate::avro::types::Types;
use crate::decoded::{Decoded, Options};
use crate::fault::Fault;
use crate::source::Source;
use crate::writer::Writer;

/// The decoder for the records of one schema.
pub(crate) struct Decoder {
    types: Types,
}

impl Decoder {
    pub(crate) fn new(source: &Source) -> Result<Self, Fault> {
        Ok(Self { types: parse::parse(source)? })
    }

    pub(crate) fn decode(&self, body: &[u8], options: &Options) -> Result<Decoded, Fault> {
        // The names of the fields usually take more capacity than their values.
        let mut writer = Writer::new(body.len() * 3 + 64, options.json_bytes_max);
        let name = Reader::new(&self.types, body).root(&mut writer)?;
        Ok(Decoded { json: writer.finish()?, name: name.map(Arc::clone) })
    }
}
