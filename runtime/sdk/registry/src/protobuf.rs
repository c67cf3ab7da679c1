//! Decodes Protobuf into JSON. `protox` compiles the schema, and `prost-reflect` reads the records.

mod files;

mod indexes;

mod write;

use prost_reflect::prost::Message;
use prost_reflect::{DynamicMessage, FileDescriptor};

use crate::cursor::Cursor;
use crate::decoded::{Decoded, Options};
use crate::fault::Fault;
use crate::frame::Framed;
use crate::source::Source;
use crate::writer::Writer;

/// The decoder for the messages of one file.
pub(crate) struct Decoder {
    file: FileDescriptor,
}

impl Decoder {
    pub(crate) fn new(source: &Source) -> Result<Self, Fault> {
        Ok(Self { file: files::compile(source)? })
    }

    /// The size of the encoded descriptors, with those of the files that no registry stores.
    pub(crate) fn n_descriptor_bytes(&self) -> usize {
        self.file.parent_pool().file_descriptor_protos().map(Message::encoded_len).sum()
    }

    pub(crate) fn decode(&self, record: Framed<'_>, options: &Options) -> Result<Decoded, Fault> {
        let mut after_id = Cursor::new(record.header_rest.unwrap_or(record.body));
        let descriptor = indexes::read(&mut after_id, &self.file, options.message_indexes)?;
        let body = if record.header_rest.is_some() { record.body } else { after_id.rest() };

        // The message becomes a tree before any JSON is written, so the limit of the writer would come too late.
        let bytes_max = options.json_bytes_max;
        if body.len() > bytes_max {
            let n_bytes = body.len();
            return Err(Fault::new(format!("its {n_bytes} bytes exceed {bytes_max} bytes")));
        }
        let name = descriptor.full_name().into();
        let message = DynamicMessage::decode(descriptor, body)
            .map_err(|error| Fault::new(error.to_string()))?;
        let mut writer = Writer::new(body.len() * 3 + 64, bytes_max);
        write::message(&message, &mut writer)?;
        Ok(Decoded { json: writer.finish()?, name: Some(name) })
    }
}
