//! JSON Schemas of events: made from Rust types, checked against events, and compared.
//!
//! A schema is a standard [JSON Schema](https://json-schema.org/draft/2020-12) for the payloads that its owner
//! can decode. These keywords, which other tools ignore, add to it:
//!
//! | keyword | place | meaning |
//! |---|---|---|
//! | `x-key` | root | a JSON Pointer to the field that has the event's key, or a list of them for a key of several fields |
//! | `x-topic`, `x-type` | root of a file | the events that the file describes |
//! | `x-written` | root | the schema of the payloads that a Rust type writes |
//! | `x-unchecked` | anywhere | the decoder may accept these values, but that is not certain |
//! | `x-alias-of` | a property | the property is another name for that property |
//! | `x-samples` | a string or a map | the decoder does not take every text as this string, or as a key; of some samples, it takes these |
//!
//! The crate has no clock and no I/O. Everything but [`schema_of`] needs the feature `validate`.

// Most users of the first modules are in `validate`.
#![cfg_attr(not(feature = "validate"), allow(dead_code))]

// In reading order; each module uses only the modules above it.
mod subschemas;

mod formats;

mod example;

mod rust_type;

#[cfg(feature = "validate")]
mod validate;

pub use rust_type::schema_of;
#[cfg(feature = "validate")]
pub use validate::{
    Budget, CheckedEvents, Compatibility, CompiledSchemas, Flaw, InvalidSchema, Refusal,
    RenamedField, Schema, TopicRules, UnhandledType, asyncapi, can_read, can_read_transitively,
    can_replace, find_renamed_field,
};
