//! JSON Schemas of events: made from Rust types, checked against events, and compared.
//!
//! A schema is a standard [JSON Schema](https://json-schema.org/draft/2020-12) for the payloads that its owner
//! can decode. These keywords, which other tools ignore, add to it:
//!
//! | keyword | place | meaning |
//! |---|---|---|
//! | `x-key` | root | a JSON Pointer to the field that has the event's key |
//! | `x-topic`, `x-type` | root of a file | the events that the file describes |
//! | `x-written` | root | the schema of the payloads that a Rust type writes |
//! | `x-unchecked` | anywhere | the decoder may accept these values, but that is not certain |
//! | `x-alias-of` | a property | the property is another name for that property |
//! | `x-samples` | a string or a map | the decoder does not take every text as this string, or as a key; of some samples, it takes these |
//!
//! The crate has no clock and no I/O.

// In reading order; each module uses only the modules above it.
mod subschemas;

mod flaw;

mod references;

mod normal_form;

mod word_class;

mod patterns;

mod formats;

mod example;

mod complexity;

mod field_errors;

mod meter;

mod metered_json;

mod explanation;

mod schema;

mod compiled;

mod nearest;

mod rules;

mod doubts;

mod compatibility;

mod rust_type;

mod asyncapi;

pub use asyncapi::asyncapi;
pub use compatibility::{Compatibility, can_read, can_read_transitively, can_replace};
pub use compiled::CompiledSchemas;
pub use flaw::Flaw;
pub use meter::Budget;
pub use rules::{CheckedEvents, Refusal, TopicRules, UnhandledType};
pub use rust_type::schema_of;
pub use schema::{InvalidSchema, Schema};
