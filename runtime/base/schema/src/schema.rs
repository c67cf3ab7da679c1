//! A schema that is ready to check events.

use std::borrow::Cow;

use jsonschema::json::{JsonText, JsonTextNode, Node, Object};
use jsonschema::{Draft, PatternOptions, Validator};
use serde_json::{Map, Value};
use thiserror::Error;
use tidings_api::FieldError;
use tidings_types::limits::{EVENT_BYTES_MAX, SCHEMA_BYTES_MAX};
use tidings_types::share::ShareExceeded;
use uuid::Uuid;

use crate::complexity::{Complexity, TooComplex};
use crate::field_errors::{field_errors, in_payload};
use crate::formats::{self, INTEGER_FORMATS, TEXT_FORMATS, is_integer_within};
use crate::meter;
use crate::metered_json::{Metered, MeteredJson};
use crate::subschemas::{
    ALIAS_OF, ANNOTATIONS, KEY, WRITTEN, branches, edit_all, names_in, properties,
    remove_unused_definitions, target, text,
};

/// The memory of one compiled regular expression.
const PATTERN_BYTES_MAX: usize = 256 * 1024;
/// The same for all regular expressions of a schema, which get equal parts.
const ALL_PATTERNS_BYTES_MAX: usize = 2 << 20;
/// Most regular expressions need less. They are tried with this limit first, because the limit is all that is
/// known about their size.
const SMALL_PATTERN_BYTES: usize = 16 * 1024;
/// The memory of a regular expression as a multiple of its limit: it has two programs, and caches for them.
const PATTERN_MEMORY_FACTOR: usize = 4;
/// The memory of the rest of a schema, as a multiple of its text.
const TEXT_MEMORY_FACTOR: usize = 32;
/// A schema with more subschemas is never part of a brief check.
const BRIEF_SUBSCHEMAS_MAX: usize = 256;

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
    #[error("schema cannot be used: {0}")]
    ShareExceeded(#[from] ShareExceeded),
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
    validator: Validator<MeteredJson>,
    /// An estimate of its memory.
    pub(crate) n_bytes: usize,
    /// The longest string that it matches against patterns. A match takes time for each byte of both.
    text_bytes_max: usize,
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
        let complexity = Complexity::of(&accepted)?;
        let key = key.map(|key| KeyField::new(&key, &accepted)).transpose()?;
        let n_patterns = complexity.n_patterns;
        let compile = |n_bytes| validator(accepted.clone(), n_bytes).map(|it| (it, n_bytes));
        let (validator, pattern_bytes) = compile(SMALL_PATTERN_BYTES).or_else(|_| {
            compile(PATTERN_BYTES_MAX.min(ALL_PATTERNS_BYTES_MAX / n_patterns.max(1)))
        })?;
        let n_bytes =
            json.len() * TEXT_MEMORY_FACTOR + n_patterns * pattern_bytes * PATTERN_MEMORY_FACTOR;
        let text_bytes_max = match n_patterns {
            0 => usize::MAX,
            _ => EVENT_BYTES_MAX / pattern_bytes.div_ceil(SMALL_PATTERN_BYTES),
        };
        Ok(Self { accepted, written, key, complexity, validator, n_bytes, text_bytes_max })
    }

    /// The wrong fields of a payload, at most 32. There are none if the schema accepts it.
    pub fn errors(&self, payload: &[u8]) -> Vec<FieldError> {
        let Ok(document) = JsonText::parse(payload) else {
            return vec![in_payload("", "is not JSON")];
        };
        if self.accepts(document.root()) {
            return Vec::new();
        }
        if !meter::allow_slow_work() || !self.complexity.can_explain(payload) {
            return vec![in_payload(
                "",
                "does not match, and is too large to name the wrong fields",
            )];
        }
        let errors = field_errors(self.validator.iter_errors(Metered(document.root())));
        if errors.is_empty() { vec![in_payload("", "does not match")] } else { errors }
    }

    /// The JSON Pointer to the field with the key.
    pub fn key_pointer(&self) -> Option<&str> {
        self.key.as_ref().map(|field| field.pointer.as_str())
    }

    /// The result means nothing if the meter is exhausted afterwards.
    pub(crate) fn accepts(&self, payload: JsonTextNode<'_>) -> bool {
        let Complexity { n_patterns, n_subschemas, .. } = self.complexity;
        let is_plain = n_patterns == 0 && n_subschemas <= BRIEF_SUBSCHEMAS_MAX;
        meter::set_text_bytes_max(self.text_bytes_max);
        (is_plain || meter::allow_slow_work())
            && meter::spend(n_subschemas)
            && self.validator.is_valid(Metered(payload))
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
            let object = object.as_object().filter(|it| meter::spend(it.len() * names.len()))?;
            object.members().find(|(found, _)| is_named(found.as_ref())).map(|it| it.1)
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

fn validator(
    mut schema: Value,
    pattern_bytes: usize,
) -> Result<Validator<MeteredJson>, InvalidSchema> {
    edit_all(&mut schema, &mut formats::remove_unchecked);
    // The default engine for patterns backtracks, which can take any time.
    let patterns = PatternOptions::regex().size_limit(pattern_bytes).dfa_size_limit(pattern_bytes);
    let mut options = jsonschema::options_for::<MeteredJson>()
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
