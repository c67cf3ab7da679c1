//! Compiles a Protobuf schema with its references, and with the files that no registry stores.

use std::collections::HashMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use prost_reflect::FileDescriptor;
use prost_reflect::prost::Message;
use prost_reflect::prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorProto,
    UninterpretedOption,
};
use protox::file::{ChainFileResolver, File, FileResolver, GoogleFileResolver};
use protox::{Compiler, Error};

use crate::fault::Fault;
use crate::source::Source;

/// The name of the schema's own file, which a registry does not know.
const ROOT: &str = "schema-of-the-record.proto";

/// The declarations of the files that Confluent's serializers import without a reference, beside `google/protobuf`.
/// A line that begins with [`FILE_MARK`] starts a file, and has its name.
const BUILT_IN: &str = include_str!("built_in.txt");
const FILE_MARK: &str = "\n// File: ";

pub(super) fn compile(source: &Source) -> Result<FileDescriptor, Fault> {
    let imports = source.imports.iter().map(|import| (import.name.clone(), import.text.clone()));
    let mut texts: HashMap<_, _> = imports.collect();
    texts.insert(ROOT.to_owned(), source.text.clone());

    let mut resolver = ChainFileResolver::new();
    resolver.add(Registered { texts });
    resolver.add(GoogleFileResolver::new());
    resolver.add(BuiltIn);
    let mut compiler = Compiler::with_file_resolver(resolver);
    compiler.open_file(ROOT).map_err(|error| Fault::new(error.to_string()))?;
    Ok(compiler.descriptor_pool().get_file_by_name(ROOT).expect("the file was compiled"))
}

/// The files from the registry, by name.
struct Registered {
    texts: HashMap<String, String>,
}

struct BuiltIn;

impl FileResolver for Registered {
    fn open_file(&self, name: &str) -> Result<File, Error> {
        let text = self.texts.get(name).ok_or_else(|| Error::file_not_found(name))?;
        // Clients register a descriptor in base64, and not every registry turns it into source text.
        let mut descriptor = match STANDARD.decode(text) {
            Ok(encoded) => FileDescriptorProto::decode(encoded.as_slice()).map_err(Error::new)?,
            Err(_) => File::from_source(name, text)?.file_descriptor_proto().clone(),
        };
        descriptor.name = Some(name.to_owned());
        strip_file(&mut descriptor);
        Ok(File::from_file_descriptor_proto(descriptor))
    }
}

impl FileResolver for BuiltIn {
    fn open_file(&self, name: &str) -> Result<File, Error> {
        let mut files = BUILT_IN.split(FILE_MARK).skip(1).filter_map(|file| file.split_once('\n'));
        let found = files.find(|(of_file, _)| of_file.trim_end() == name);
        let (_, text) = found.ok_or_else(|| Error::file_not_found(name))?;
        File::from_source(name, &format!("syntax = \"proto3\";\n{text}"))
    }
}

/// Removes services and custom options. They do not change how a record is read, so they must not make its schema fail.
fn strip_file(file: &mut FileDescriptorProto) {
    file.options = None;
    file.service.clear();
    file.message_type.iter_mut().for_each(strip_message);
    file.enum_type.iter_mut().for_each(strip_enum);
    file.extension.iter_mut().for_each(strip_field);
}

fn strip_message(message: &mut DescriptorProto) {
    if let Some(options) = &mut message.options {
        options.uninterpreted_option.retain(is_standard);
    }
    message.oneof_decl.iter_mut().for_each(|oneof| oneof.options = None);
    message.extension_range.iter_mut().for_each(|range| range.options = None);
    message.field.iter_mut().chain(&mut message.extension).for_each(strip_field);
    message.nested_type.iter_mut().for_each(strip_message);
    message.enum_type.iter_mut().for_each(strip_enum);
}

fn strip_enum(enumeration: &mut EnumDescriptorProto) {
    if let Some(options) = &mut enumeration.options {
        options.uninterpreted_option.retain(is_standard);
    }
    enumeration.value.iter_mut().for_each(|value| value.options = None);
}

fn strip_field(field: &mut FieldDescriptorProto) {
    if let Some(options) = &mut field.options {
        options.uninterpreted_option.retain(is_standard);
    }
}

/// Whether it is one of Protobuf's own options with a plain value, such as `map_entry` or `default`.
fn is_standard(option: &UninterpretedOption) -> bool {
    matches!(option.name.as_slice(), [name] if !name.is_extension)
        && option.aggregate_value.is_none()
}
