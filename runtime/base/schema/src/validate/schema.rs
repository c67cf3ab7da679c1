//! A schema that is ready to check events.

use std::borrow::Cow;

use jsonschema::json::{JsonText, JsonTextNode};
use jsonschema::{Draft, ValidationError, Validator};
use serde_json::{Map, Value};
use thiserror::Error;
use tidings_api::FieldError;
use tidings_types::limits::SCHEMA_BYTES_MAX;
use tidings_types::quota::QuotaExceeded;
use tidings_types::schema::SchemaOwner;

use crate::formats::{self, INTEGER_FORMATS, TEXT_FORMATS, is_integer_within};
use crate::subschemas::{ANNOTATIONS, KEY, WRITTEN, descendants, edit_all, pointer_of};
use crate::validate::complexity::{Complexity, TEXT_MEMORY_FACTOR};
use crate::validate::explanation::explain;
use crate::validate::field_errors::{TEXT_CHARS_MAX, in_payload};
use crate::validate::flaw::Flaw;
use crate::validate::key::Key;
use crate::validate::meter;
use crate::validate::metered_json::{Metered, MeteredJson};
use crate::validate::normal_form::NormalForm;
use crate::validate::patterns::Patterns;

/// The most subschemas of a schema that can be part of a brief check.
const BRIEF_SUBSCHEMAS_MAX: usize = 256;

/// Why a text cannot be used as a schema.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum InvalidSchema {
    #[error("schema of {n_bytes} bytes exceeds {SCHEMA_BYTES_MAX} bytes")]
    TooLarge { n_bytes: usize },
    #[error("schema is not JSON: {0}")]
    NotJson(String),
    /// `pointer` is `#` and a JSON Pointer into the schema.
    #[error("schema cannot be used: {pointer} {flaw}")]
    Flawed { pointer: String, flaw: Flaw },
    #[error(
        "the document has no JSON Schema keywords, so it would accept every event; is it an \
         event itself?"
    )]
    NoKeyword,
    #[error("schema cannot be used: {0}")]
    QuotaExceeded(#[from] QuotaExceeded),
}

impl InvalidSchema {
    /// The wrong place in the schema, which is `#` for all of it.
    pub fn field_error(&self) -> FieldError {
        match self {
            Self::Flawed { pointer, flaw } => {
                FieldError { pointer: pointer.clone(), detail: flaw.to_string() }
            }
            whole => FieldError { pointer: "#".to_owned(), detail: whole.to_string() },
        }
    }

    fn at(pointer: &str, flaw: Flaw) -> Self {
        Self::Flawed { pointer: format!("#{pointer:.TEXT_CHARS_MAX$}"), flaw }
    }
}

/// A valid schema.
#[derive(Debug)]
pub struct Schema {
    /// Describes the payloads that its owner may be able to decode.
    pub(crate) accepted: Value,
    /// Describes the payloads that a Rust type writes.
    pub(crate) written: Option<Value>,
    key: Option<Key>,
    complexity: Complexity,
    validator: Validator<MeteredJson>,
    /// An estimate of its memory.
    pub(crate) n_bytes: usize,
    /// The longest string that it matches against patterns. `None` if it checks no pattern.
    text_bytes_max: Option<usize>,
    /// A warning for each pattern that is not checked.
    pattern_warnings: Vec<String>,
    /// A warning for consumers, if it forbids unknown fields.
    closed_warning: Option<String>,
}

impl Schema {
    /// Reads a JSON Schema, by default of draft 2020-12. It never fetches another document.
    ///
    /// # Errors
    /// See [`InvalidSchema`].
    pub fn parse(json: &str) -> Result<Self, InvalidSchema> {
        if json.len() > SCHEMA_BYTES_MAX {
            return Err(InvalidSchema::TooLarge { n_bytes: json.len() });
        }
        let mut document: Value = serde_json::from_str(json)
            .map_err(|error| InvalidSchema::NotJson(error.to_string()))?;
        let take = |keyword| document.as_object_mut()?.remove(keyword);
        let [written, key, ..] = [WRITTEN, KEY, "x-topic", "x-type"].map(take);
        if has_only_unknown_keywords(&document) {
            return Err(InvalidSchema::NoKeyword);
        }
        let written =
            written.as_ref().map(|it| normalize(it, &format!("/{WRITTEN}"))).transpose()?;
        let (form, complexity) = normalize(&document, "")?;
        let key = key.map(|key| Key::new(&key, &form.root)).transpose();
        let key = key.map_err(|flaw| InvalidSchema::at(&format!("/{KEY}"), flaw))?;
        let patterns = Patterns::of(&form.root)
            .map_err(|(part, flaw)| InvalidSchema::at(&form.origin_of(part), flaw))?;
        let validator = validator(&patterns).map_err(|error| {
            let pointer = form.origin_at(error.instance_path().as_str());
            InvalidSchema::at(&pointer, Flaw::Invalid(error.to_string()))
        })?;
        let n_text_bytes = json.len().max(form.root.to_string().len());
        Ok(Self {
            key,
            complexity,
            validator,
            n_bytes: n_text_bytes * TEXT_MEMORY_FACTOR + patterns.n_bytes(),
            text_bytes_max: patterns.text_bytes_max(),
            pattern_warnings: pattern_warnings(&form, &patterns),
            closed_warning: closed_warning(&form),
            written: written.map(|(form, _)| form.root),
            accepted: form.root,
        })
    }

    /// Sentences about the effects that this owner may not expect. Each begins with a pointer into the schema.
    pub fn warnings(&self, owner: &SchemaOwner) -> Vec<String> {
        let closed = self.closed_warning.iter().filter(|_| !owner.is_publisher());
        closed.chain(&self.pattern_warnings).cloned().collect()
    }

    /// The wrong fields of a payload, at most 32. There are none if the schema accepts it.
    pub fn errors(&self, payload: &[u8]) -> Vec<FieldError> {
        let Ok(document) = JsonText::parse(payload) else {
            return vec![in_payload("", "is not JSON")];
        };
        if self.accepts(document.root()) {
            return Vec::new();
        }
        let errors = explain(&self.validator, self.complexity, document.root());
        if errors.is_empty() { vec![in_payload("", "does not match")] } else { errors }
    }

    /// The JSON Pointers to the fields of the key; none if it names no key.
    pub fn key_pointers(&self) -> Vec<&str> {
        self.key.as_ref().map(Key::pointers).unwrap_or_default()
    }

    /// Whether the payload matches the schema. The result means nothing if the meter is exhausted afterwards.
    pub(crate) fn accepts(&self, payload: JsonTextNode<'_>) -> bool {
        let n_subschemas = self.complexity.n_subschemas;
        let is_plain = self.text_bytes_max.is_none() && n_subschemas <= BRIEF_SUBSCHEMAS_MAX;
        meter::set_text_bytes_max(self.text_bytes_max.unwrap_or(usize::MAX));
        (is_plain || meter::allow_slow_work())
            && meter::spend(n_subschemas)
            && self.validator.is_valid(Metered(payload))
    }

    /// The key that a payload has in its fields. `None` unless each is a string or an integer of up to 64 bits.
    pub(crate) fn key_in<'a>(&self, payload: JsonTextNode<'a>) -> Option<Cow<'a, str>> {
        self.key.as_ref()?.read(payload)
    }

    /// Whether a publisher's key is another spelling of the UUID in the field.
    pub(crate) fn is_same_uuid(&self, key: &[u8], in_field: &str) -> bool {
        self.key.as_ref().is_some_and(|fields| fields.is_same_uuid(key, in_field))
    }
}

/// Whether a schema has keywords other than annotations, and none of its keywords is known. JSON Schema ignores unknown
/// keywords, so nearly any JSON object is a schema that accepts everything.
fn has_only_unknown_keywords(schema: &Value) -> bool {
    let names = || schema.as_object().into_iter().flat_map(Map::keys);
    let is_note =
        |name: &str| name.starts_with('$') || name.starts_with("x-") || ANNOTATIONS.contains(&name);
    names().any(|name| !is_note(name))
        && !names().any(|name| Draft::Draft202012.is_known_keyword(name))
}

/// The normal form of the schema at the pointer `place`, if that is within the limits.
fn normalize<'a>(
    schema: &'a Value,
    place: &str,
) -> Result<(NormalForm<'a>, Complexity), InvalidSchema> {
    let flawed = |pointer: String, flaw| InvalidSchema::at(&format!("{place}{pointer}"), flaw);
    let form = NormalForm::of(schema)
        .map_err(|(part, flaw)| flawed(pointer_of(part, schema).unwrap_or_default(), flaw))?;
    let complexity =
        Complexity::of(&form.root).map_err(|(part, flaw)| flawed(form.origin_of(part), flaw))?;
    Ok((form, complexity))
}

fn pattern_warnings(form: &NormalForm<'_>, patterns: &Patterns<'_>) -> Vec<String> {
    let warnings = patterns.unchecked.values().map(|(schema, reason)| {
        let pointer = form.origin_of(schema);
        format!("#{pointer:.TEXT_CHARS_MAX$} has a pattern that is not checked, because {reason}")
    });
    warnings.collect()
}

fn closed_warning(form: &NormalForm<'_>) -> Option<String> {
    let for_unknown_fields = descendants(&form.root)
        .flat_map(|it| [it.get("additionalProperties"), it.get("unevaluatedProperties")]);
    let pointer = form.origin_of(for_unknown_fields.flatten().find(|it| **it == false)?);
    Some(format!(
        "#{pointer:.TEXT_CHARS_MAX$} forbids unknown fields, so events may be rejected once \
         their publisher adds a \
         field; with zod, use z.object and io: \"input\", and with pydantic, leave out extra=\"forbid\""
    ))
}

fn validator(patterns: &Patterns<'_>) -> Result<Validator<MeteredJson>, ValidationError<'static>> {
    let mut schema = patterns.checked_schema();
    edit_all(&mut schema, &mut formats::remove_unchecked);
    let mut options = jsonschema::options_for::<MeteredJson>()
        .offline()
        .with_pattern_options(patterns.options())
        .with_pattern_cache(patterns.cache.clone())
        .should_validate_formats(true);
    for (name, is_valid) in TEXT_FORMATS {
        options = options.with_format(name, is_valid);
    }
    for (name, min, max) in INTEGER_FORMATS {
        options =
            options.with_number_format(name, move |number| is_integer_within(number, min, max));
    }
    options.build(&schema)
}
