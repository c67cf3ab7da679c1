//! Schemas are judged by the real decoders of the types that they come from.
#![expect(clippy::unwrap_used, reason = "a test's helper may panic")]

mod asyncapi;
mod compatibility;
mod decoding;
mod explanation;
mod other_tools;
mod renames;
mod rules;

use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tidings_schema::{Schema, schema_of};

/// Gives types the derives of an event.
macro_rules! types {
    ($($item:item)*) => {$(
        #[derive(serde::Serialize, serde::Deserialize, schemars::JsonSchema, Debug, PartialEq)]
        $item
    )*};
}
use types;

/// A text that its decoder parses, although its schema says only that it is a string.
#[derive(serde::Serialize, serde::Deserialize, JsonSchema, Debug, PartialEq)]
struct Host(#[schemars(with = "String")] std::net::Ipv4Addr);

#[track_caller]
fn parsed(schema: &Value) -> Schema {
    Schema::parse(&schema.to_string()).unwrap()
}

/// The pointers to the wrong fields of a payload.
#[track_caller]
fn pointers(schema: &Value, payload: &Value) -> Vec<String> {
    let errors = parsed(schema).errors(payload.to_string().as_bytes());
    errors.into_iter().map(|error| error.pointer).collect()
}

fn text_of<T: JsonSchema + DeserializeOwned>() -> String {
    schema_of::<T>(|_| String::new())
}

fn schema<T: JsonSchema + DeserializeOwned>() -> Schema {
    Schema::parse(&text_of::<T>()).unwrap()
}
