//! A schema that is ready to check events.

use std::borrow::Cow;

use jsonschema::json::{JsonText, JsonTextNode, Node, Object};
use jsonschema::{Draft, PatternOptions, Validator};
use serde_json::{Map, Value};
use thiserror::Error;
use tidings_api::FieldError;
use tidings_types::limits::SCHEMA_BYTES_MAX;
use uuid::Uuid;

use crate::complexity::{Complexity, TooComplex};
use crate::field_errors::{field_errors, in_payload};
use crate::formats::{self, INTEGER_FORMATS, TEXT_FORMATS, is_integer_within};
use crate::subschemas::{
    ALIAS_OF, ANNOTATIONS, KEY, WRITTEN, branches, edit_all, names_in, properties,
    remove_unused_definitions, target, text,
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
    #[error("x-key is {0:.80}, but the schema has no such property")]
    KeyWithoutField(String),
    #[error(
        "the document has no keyword of JSON Schema, so it would accept every event; is it an event itself?"
    )]
    NoKeyword,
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
    /// For each step of the pointer, its name and the aliases of that name.
    spellings: Vec<Vec<String>>,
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
        if has_only_unknown_keywords(&accepted) {
            return Err(InvalidSchema::NoKeyword);
        }
        // The limits count only the definitions that are used.
        written.iter_mut().chain([&mut accepted]).for_each(remove_unused_definitions);
        written.as_ref().map(Complexity::of).transpose()?;
        Ok(Self {
            complexity: Complexity::of(&accepted)?,
            key: key.map(|key| KeyField::new(&key, &accepted)).transpose()?,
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
        if self.accepts(document.root()) {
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

    /// The JSON Pointer to the field with the key.
    pub fn key_pointer(&self) -> Option<&str> {
        self.key.as_ref().map(|field| field.pointer.as_str())
    }

    pub(crate) fn accepts(&self, payload: JsonTextNode<'_>) -> bool {
        self.validator.is_valid(payload)
    }

    /// The key that a payload has in its field. `None` unless that is a string or an integer of up to 64 bits.
    pub(crate) fn key_in<'a>(&self, payload: JsonTextNode<'a>) -> Option<Cow<'a, str>> {
        self.key.as_ref()?.read(payload)
    }

    /// Whether a publisher's key is another spelling of the UUID in the field.
    pub(crate) fn is_same_uuid(&self, key: &[u8], in_field: &str) -> bool {
        self.key.as_ref().is_some_and(|field| field.is_uuid)
            && Uuid::try_parse_ascii(key).is_ok_and(|it| it.to_string() == in_field)
    }
}

impl KeyField {
    fn new(pointer: &Value, root: &Value) -> Result<Self, InvalidSchema> {
        let pointer =
            pointer.as_str().filter(|it| it.starts_with('/')).ok_or(InvalidSchema::Key)?;
        // A reference may have further keywords beside it.
        let with_target = |schema| [schema].into_iter().chain(target(schema, root));
        let (mut spellings, mut place) = (Vec::new(), root);
        for name in names_in(pointer) {
            let fields = || with_target(place).flat_map(properties);
            let field = fields().find(|(found, _)| **found == name);
            if field.is_none()
                && fields().next().is_some()
                && !with_target(place).any(has_further_properties)
            {
                return Err(InvalidSchema::KeyWithoutField(pointer.to_owned()));
            }
            let aliases = fields().filter(|(_, it)| text(it, ALIAS_OF) == Some(&name));
            spellings.push(aliases.map(|(alias, _)| alias).chain([&name]).cloned().collect());
            place = field.map_or(&Value::Null, |(_, field)| field);
        }
        let is_uuid = with_target(place).any(|it| text(it, "format") == Some("uuid"));
        Ok(Self { pointer: pointer.to_owned(), spellings, is_uuid })
    }

    fn read<'a>(&self, payload: JsonTextNode<'a>) -> Option<Cow<'a, str>> {
        let member = |object: JsonTextNode<'a>, names: &Vec<String>| {
            let is_named = |found: &str| names.iter().any(|name| name == found);
            object.as_object()?.members().find(|(found, _)| is_named(found.as_ref())).map(|it| it.1)
        };
        let field = self.spellings.iter().try_fold(payload, member)?;
        match field.as_string() {
            Some(text) if self.is_uuid => Some(Uuid::try_parse(&text).ok()?.to_string().into()),
            Some(text) => Some(text),
            None => field.as_number().filter(|it| !it.is_f64()).map(|it| it.to_string().into()),
        }
    }
}

/// Whether a schema describes properties that its keyword `properties` does not name.
fn has_further_properties(schema: &Value) -> bool {
    branches(schema).next().is_some()
        || schema.get("patternProperties").is_some()
        || schema.get("additionalProperties").is_some_and(|others| others != false)
}

/// JSON Schema ignores unknown keywords, so nearly any JSON object is a schema that accepts everything.
fn has_only_unknown_keywords(schema: &Value) -> bool {
    let names = || schema.as_object().into_iter().flat_map(Map::keys);
    let is_note =
        |name: &str| name.starts_with('$') || name.starts_with("x-") || ANNOTATIONS.contains(&name);
    names().any(|name| !is_note(name))
        && !names().any(|name| Draft::Draft202012.is_known_keyword(name))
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
