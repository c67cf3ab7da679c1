//! The reasons for which one place of a schema makes all of it unusable.

use serde_json::Value;
use thiserror::Error;

/// A flaw, with the part of the schema that has it.
pub(crate) type FlawAt<'a> = (&'a Value, Flaw);

/// Why a part of a schema cannot be used. Each message follows a pointer to its place.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Flaw {
    #[error("is not valid JSON Schema: {0:.300}")]
    Invalid(String),
    #[error("names draft 4, which is not supported; use a draft from 6 to 2020-12")]
    OldDraft,
    #[error("uses a different draft than the root; give the root the same $schema")]
    OtherDraft,
    #[error("is not supported; use $ref")]
    DynamicReference,
    #[error("must name a subschema of this document, because nothing is fetched, but is {0:.80}")]
    Reference(String),
    #[error("gives an address of more than {0} bytes")]
    LongId(usize),
    #[error("has more than {0} subschemas, counting the targets of $ref")]
    Size(usize),
    #[error("is more than {0} levels deep, counting the targets of $ref")]
    Depth(usize),
    #[error("leads back to itself without entering a property or an item")]
    Cycle,
    #[error("leads back to itself through more than {0} subschemas for each property or item")]
    LongCycle(usize),
    #[error("has more than {0} patterns")]
    Patterns(usize),
    #[error("has the pattern {0:.80}, whose brackets do not match")]
    Pattern(String),
    #[error(
        "must be a JSON Pointer to a field, such as \"/user_id\", or a list of up to 8 of them"
    )]
    Key,
    #[error("is {0:.80}, but the schema has no such property")]
    KeyWithoutField(String),
}
