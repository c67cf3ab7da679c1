//! Reads schemas, checks events against them, compares them, and describes them in AsyncAPI.

// In reading order; each module uses only the modules above it.
mod flaw;

mod references;

mod normal_form;

mod word_class;

mod patterns;

mod case_folding;
mod complexity;

mod field_errors;

mod meter;

mod metered_json;

mod explanation;

mod key;

mod schema;

mod compiled;

mod nearest;

mod rules;

mod doubts;

mod compatibility;

mod renames;

mod asyncapi;

pub use asyncapi::asyncapi;
pub use compatibility::{Compatibility, can_read, can_read_transitively, can_replace};
pub use compiled::CompiledSchemas;
pub use flaw::Flaw;
pub use meter::Budget;
pub use renames::{RenamedField, find_renamed_field};
pub use rules::{CheckedEvents, Refusal, TopicRules, UnhandledType};
pub use schema::{InvalidSchema, Schema};
