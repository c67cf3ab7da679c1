//! The schema of a Rust type.
//!
//! schemars describes the fields and variants of a type. It does not see aliases, `#[serde(other)]` and custom
//! decoders, so its schema would refuse events that the type can decode. These parts are found by trial: the
//! real decoder gets made-up payloads, and the schema is widened wherever the decoder takes more.

mod trial;

mod widen;

use schemars::JsonSchema;
use schemars::generate::SchemaSettings;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::example::example;
use crate::rust_type::trial::{Decoder, try_to_decode, unless_panic};
use crate::rust_type::widen::widen;
use crate::subschemas::{KEY, WRITTEN, edit_all, pointer_to, properties, text, types};

/// The schema of a type, as JSON text. `key_of` gives the key of an event.
///
/// The same type always gives the same text.
pub fn schema_of<T: JsonSchema + DeserializeOwned>(key_of: fn(&T) -> String) -> String {
    let settings = SchemaSettings::draft2020_12().with(|it| it.inline_subschemas = true);
    let schemas = [settings.clone().for_deserialize(), settings.for_serialize()]
        .map(|settings| settings.into_generator().into_root_schema_for::<T>().to_value());
    let key_of = |payload: &Value| unless_panic(|| Some(key_of(&T::deserialize(payload).ok()?)))?;
    document(schemas, try_to_decode::<T>, &key_of)
}

/// Joins the schemas for reading and for writing a type into one JSON document. `key_of` gives the key of a payload
/// that can be decoded.
fn document(
    [mut read, mut written]: [Value; 2],
    decoder: Decoder,
    key_of: &dyn Fn(&Value) -> Option<String>,
) -> String {
    for schema in [&mut read, &mut written] {
        edit_all(schema, &mut |keywords| {
            // A default can be new each time, and a set decodes repeated items.
            keywords.retain(|keyword, _| !matches!(keyword.as_str(), "default" | "uniqueItems"));
            let is_struct = keywords.get("type") == Some(&json!("object"))
                && !["additionalProperties", "anyOf", "oneOf", "allOf"]
                    .iter()
                    .any(|it| keywords.contains_key(*it));
            if is_struct {
                keywords.entry("properties").or_insert(json!({}));
            }
        });
    }
    edit_all(&mut written, &mut |keywords| drop(keywords.remove("description")));
    let mut document = widen(&read, decoder);
    let key = key_fields(&read, &example(&document, &document), key_of);
    if let Value::Object(keywords) = &mut document {
        keywords.insert(WRITTEN.to_owned(), written);
        keywords.extend(key.map(|key| (KEY.to_owned(), key)));
    }
    document.to_string()
}

/// The pointer to the field that is the key, or the pointers to the fields that are joined to the key.
fn key_fields(
    root: &Value,
    payload: &Value,
    key_of: &dyn Fn(&Value) -> Option<String>,
) -> Option<Value> {
    if let Some(pointer) = key_field(root, payload, "", WHOLE_KEY, key_of) {
        return Some(pointer.into());
    }
    let n_parts = key_of(payload)?.split('/').count();
    let pointers = (0..n_parts).map(|idx| {
        let part_of = |payload: &Value| {
            let key = key_of(payload).filter(|key| key.split('/').count() == n_parts)?;
            key.split('/').nth(idx).map(str::to_owned)
        };
        key_field(root, payload, "", PART_OF_KEY, &part_of)
    });
    pointers.collect::<Option<Vec<_>>>().filter(|_| n_parts > 1).map(Value::from)
}

/// The pointer to a field of the object at `pointer` whose text is the key. A key that is computed, or that its
/// type displays in another way, has no such field.
fn key_field(
    object: &Value,
    payload: &Value,
    pointer: &str,
    marked: MarkedText,
    key_of: &dyn Fn(&Value) -> Option<String>,
) -> Option<String> {
    properties(object).find_map(|(name, field)| {
        let with = |value: Value| {
            let mut payload = payload.clone();
            payload.pointer_mut(pointer)?.as_object_mut()?.insert(name.clone(), value);
            Some(payload)
        };
        let (value, key) = match (types(field).next()?, text(field, "format")) {
            ("object", _) => {
                return key_field(field, payload, &pointer_to(pointer, name), marked, key_of);
            }
            ("integer", _) => (json!(97), "97"),
            ("string", Some("uuid")) => (json!(MARKED_UUID), MARKED_UUID),
            ("string", _) => (json!(marked.in_field), marked.in_key),
            _ => return None,
        };
        (key_of(&with(value)?)? == key).then(|| pointer_to(pointer, name))
    })
}

/// The text with which a field is tried as the key. It changes if a type trims it or converts its case.
#[derive(Clone, Copy)]
struct MarkedText {
    in_field: &'static str,
    in_key: &'static str,
}

const WHOLE_KEY: MarkedText = MarkedText { in_field: " Key-97", in_key: " Key-97" };
/// A key that its type joins without escaping has no such part.
const PART_OF_KEY: MarkedText = MarkedText { in_field: " Key/97%", in_key: " Key%2F97%25" };
const MARKED_UUID: &str = "97979797-9797-4797-9797-97979797979a";
