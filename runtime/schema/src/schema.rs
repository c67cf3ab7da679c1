//! A schema that is ready to check events.

use std::borrow::Cow;

use jsonschema::json::{JsonText, JsonTextNode, Node, Object};
use jsonschema::{PatternOptions, Validator};
use serde_json::Value;
use thiserror::Error;
use tidings_api::FieldError;
use tidings_types::limits::SCHEMA_BYTES_MAX;
use uuid::Uuid;

use crate::complexity::{Complexity, TooComplex};
use crate::field_errors::{field_errors, in_payload};
use crate::formats::{self, INTEGER_FORMATS, TEXT_FORMATS, is_integer_within};
use crate::subschemas::{
    KEY, WRITTEN, edit_all, names_in, remove_unused_definitions, target, text,
};

/// The memory of one compiled regular expression.
const PATTERN_BYTES_MAX: usize = 256 * 1024;

/// Why a text cannot be used as a schema.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum InvalidSchema {
    #[error("schema of {n_bytes} bytes exceeds {SCHEMA_BYTES_MAX} bytes")]
    TooLarge { n_bytes: usize },
    #[error("schema is not JSON: {0}")]
    NotJson(String),
    #[error("schema is not a valid JSON Schema: {0:.300}")]
    NotASchema(String),
    #[error("draft 4 of JSON Schema is not supported; use a draft from 6 to 2020-12")]
    OldDraft,
    #[error("x-key must be a JSON Pointer to a field, such as \"/user_id\"")]
    Key,
    #[error("schema cannot be used: {0}")]
    TooComplex(#[from] TooComplex),
}

/// A valid schema.
#[derive(Debug)]
pub struct Schema {
    /// Describes the payloads that its owner may be able to decode.
    pub(crate) accepted: Value,
    /// Describes the payloads that a Rust type writes.
    pub(crate) written: Option<Value>,
    key: Option<KeyField>,
    complexity: Complexity,
    validator: Validator<JsonText>,
}

/// The field of a payload that has the key of its event.
#[derive(Debug)]
struct KeyField {
    pointer: String,
    names: Vec<String>,
    /// A UUID has several spellings, but must be one key.
    is_uuid: bool,
}

impl Schema {
    /// Reads a JSON Schema, by default of draft 2020-12. It never fetches another document.
    ///
    /// # Errors
    /// See [`InvalidSchema`].
    pub fn parse(json: &str) -> Result<Self, InvalidSchema> {
        if SCHEMA_BYTES_MAX < json.len() {
            return Err(InvalidSchema::TooLarge { n_bytes: json.len() });
        }
        let mut accepted: Value = serde_json::from_str(json)
            .map_err(|error| InvalidSchema::NotJson(error.to_string()))?;
        let take = |keyword| accepted.as_object_mut()?.remove(keyword);
        let [mut written, key, ..] = [WRITTEN, KEY, "$id", "x-topic", "x-type"].map(take);
        if text(&accepted, "$schema").is_some_and(|draft| draft.contains("draft-04")) {
            return Err(InvalidSchema::OldDraft);
        }
        // The limits count only the definitions that are used.
        written.iter_mut().chain([&mut accepted]).for_each(remove_unused_definitions);
        written.as_ref().map(Complexity::of).transpose()?;
        Ok(Self {
            complexity: Complexity::of(&accepted)?,
            key: key
                .map(|key| KeyField::new(&key, &accepted).ok_or(InvalidSchema::Key))
                .transpose()?,
            validator: validator(accepted.clone())?,
            accepted,
            written,
        })
    }

    /// The wrong fields of a payload, at most 32. There are none if the schema accepts it.
    pub fn errors(&self, payload: &[u8]) -> Vec<FieldError> {
        let Ok(document) = JsonText::parse(payload) else {
            return vec![in_payload("", "is not JSON")];
        };
        if self.validator.is_valid(document.root()) {
            return Vec::new();
        }
        if !self.complexity.can_explain(payload) {
            return vec![in_payload(
                "",
                "does not match, and is too large to name the wrong fields",
            )];
        }
        let errors = field_errors(self.validator.iter_errors(document.root()));
        if errors.is_empty() { vec![in_payload("", "does not match")] } else { errors }
    }

    /// Checks an event with this payload and key. Returns the key from the payload if `key` is empty.
    pub(crate) fn check(
        &self,
        payload: JsonTextNode<'_>,
        key: &[u8],
    ) -> Result<Option<String>, Mismatch<'_>> {
        if !self.validator.is_valid(payload) {
            return Err(Mismatch::Payload);
        }
        let Some(field) = &self.key else { return Ok(None) };
        let Some(expected) = field.read(payload) else { return Ok(None) };
        let is_same_uuid = || {
            field.is_uuid && Uuid::try_parse_ascii(key).is_ok_and(|it| it.to_string() == *expected)
        };
        if key == expected.as_bytes() {
            Ok(None)
        } else if key.is_empty() || is_same_uuid() {
            Ok(Some(expected.into_owned()))
        } else {
            Err(Mismatch::Key { pointer: &field.pointer })
        }
    }
}

/// The part of an event that a schema refuses.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Mismatch<'a> {
    Payload,
    /// The key differs from the field at this pointer.
    Key {
        pointer: &'a str,
    },
}

impl KeyField {
    fn new(pointer: &Value, root: &Value) -> Option<Self> {
        let pointer = pointer.as_str().filter(|it| it.starts_with('/'))?.to_owned();
        let names: Vec<_> = names_in(&pointer).collect();
        let field = names.iter().try_fold(target(root, root).unwrap_or(root), |object, name| {
            let field = object.get("properties")?.get(name)?;
            Some(target(field, root).unwrap_or(field))
        });
        let is_uuid = field.and_then(|field| text(field, "format")) == Some("uuid");
        Some(Self { pointer, names, is_uuid })
    }

    /// `None` unless the field is a string or an integer of up to 64 bits.
    fn read<'a>(&self, payload: JsonTextNode<'a>) -> Option<Cow<'a, str>> {
        let member = |object: JsonTextNode<'a>, name: &String| {
            object
                .as_object()?
                .members()
                .find(|(found, _)| AsRef::<str>::as_ref(found) == name)
                .map(|it| it.1)
        };
        let field = self.names.iter().try_fold(payload, member)?;
        match field.as_string() {
            Some(text) if self.is_uuid => Some(Uuid::try_parse(&text).ok()?.to_string().into()),
            Some(text) => Some(text),
            None => field.as_number().filter(|it| !it.is_f64()).map(|it| it.to_string().into()),
        }
    }
}

fn validator(mut schema: Value) -> Result<Validator<JsonText>, InvalidSchema> {
    edit_all(&mut schema, &mut formats::remove_unchecked);
    // The default engine for patterns backtracks, which can take any time.
    let patterns =
        PatternOptions::regex().size_limit(PATTERN_BYTES_MAX).dfa_size_limit(PATTERN_BYTES_MAX);
    let mut options = jsonschema::options_for::<JsonText>()
        .offline()
        .with_pattern_options(patterns)
        .should_validate_formats(true);
    for (name, is_valid) in TEXT_FORMATS {
        options = options.with_format(name, is_valid);
    }
    for (name, min, max) in INTEGER_FORMATS {
        options =
            options.with_number_format(name, move |number| is_integer_within(number, min, max));
    }
    let invalid = |error: jsonschema::ValidationError<'_>| {
        InvalidSchema::NotASchema(format!("at #{}: {error}", error.instance_path()))
    };
    options.build(&schema).map_err(invalid)
}
