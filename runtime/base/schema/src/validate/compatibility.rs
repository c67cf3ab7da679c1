//! Decides whether the code of one schema can read the events of another schema.
//!
//! `jsonschema` proves that one schema accepts every value of another. That alone would call an added optional
//! field breaking and a narrower integer compatible, so both schemas are prepared for it first.

use std::fmt;

use jsonschema::PatternOptions;
use jsonschema::canonical::{CanonicalSchema, Containment, Satisfiability};
use serde_json::{Map, Value, json};

use crate::example::example;
use crate::formats;
use crate::subschemas::{
    DEFINITIONS, Subject, UNCHECKED, branches, edit_all, edit_with_subjects, target, types,
};
use crate::validate::doubts::{narrowed_texts, renamed_field, renamed_variant, reordered_variants};
use crate::validate::schema::Schema;

/// The name under which the root of a schema is defined.
const ROOT: &str = "tidings.root";
/// The name under which a linked list of payloads is defined.
const LIST: &str = "tidings.list";
/// Ends the name of the closed twin of a definition.
const CLOSED: &str = ".tidings.closed";

/// Whether a reader can decode all events of a writer. The variants ascend by severity.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Compatibility {
    Compatible,
    /// Neither could be proven, for this reason.
    Unknown(String),
    /// Some events cannot be decoded, for this reason.
    Breaking(String),
}

impl fmt::Display for Compatibility {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Compatible => f.write_str("compatible"),
            Self::Unknown(reason) => write!(f, "unknown: {reason}"),
            Self::Breaking(reason) => write!(f, "BREAKING: {reason}"),
        }
    }
}

/// Whether code with the schema `reader` can decode every event that code with the schema `writer` writes.
///
/// A writer is taken to write only the fields that its schema names.
pub fn can_read(reader: &Schema, writer: &Schema) -> Compatibility {
    compare(reader, writer, renamed_field)
}

/// As [`can_read`], for a writer that is several versions older than the reader. One version may have removed a field
/// and a later version may have added another field, so such a pair does not count as a renaming.
pub fn can_read_transitively(reader: &Schema, writer: &Schema) -> Compatibility {
    compare(reader, writer, |_, _| None)
}

fn compare(
    reader: &Schema,
    writer: &Schema,
    find_renaming: fn(&Value, &Value) -> Option<String>,
) -> Compatibility {
    if reader.accepted == writer.accepted && reader.written == writer.written {
        return Compatibility::Compatible;
    }
    let written = writer.written.as_ref().unwrap_or(&writer.accepted);
    covers(reader, writer, written).unless_in_doubt(|| {
        narrowed_texts(&reader.accepted, &writer.accepted)
            .or_else(|| reordered_variants(reader.written.as_ref()?, written))
            .or_else(|| find_renaming(&reader.accepted, written))
    })
}

/// Whether a new version of a type decodes every event that its old version writes or certainly decodes.
///
/// The decoded events include the events of other publishers, and of still earlier versions.
pub fn can_replace(new: &Schema, old: &Schema) -> Compatibility {
    match can_read(new, old) {
        Compatibility::Compatible if new.accepted != old.accepted => {
            covers(new, old, &certain(without_variants_of(&new.accepted, old.accepted.clone())))
                .unless_in_doubt(|| renamed_variant(&new.accepted, &old.accepted))
        }
        answer => answer,
    }
}

impl Compatibility {
    fn unless_in_doubt(self, doubt: impl FnOnce() -> Option<String>) -> Self {
        match self {
            Self::Compatible => doubt().map_or(self, Self::Unknown),
            _ => self,
        }
    }
}

/// Whether a reader decodes those payloads of a writer that the schema `written` describes.
fn covers(reader: &Schema, writer: &Schema, written: &Value) -> Compatibility {
    try_covers(reader, writer, written).unwrap_or_else(|error| {
        Compatibility::Unknown(format!("the schemas cannot be compared: {error}"))
    })
}

fn try_covers(
    reader: &Schema,
    writer: &Schema,
    written: &Value,
) -> Result<Compatibility, jsonschema::CanonicalizationError> {
    let unknown = |reason: &str| Ok(Compatibility::Unknown(reason.to_owned()));
    let closed = closed(with_defined_root(written.clone()));
    let written = canonical(closed.clone())?;
    // Every reader covers a writer without values.
    if written.satisfiability() == Satisfiability::No {
        return unknown("the writer's schema accepts no value");
    }
    let accepted = with_defined_root(reader.accepted.clone());
    let certain = certain(accepted.clone());
    let mut answer = canonical(certain.clone())?.covers(&written)?;
    if matches!(answer, Containment::Unknown(_)) {
        answer = canonical(linked_list_of(certain))?.covers(&canonical(linked_list_of(closed))?)?;
    }
    if answer == Containment::Yes {
        return Ok(Compatibility::Compatible);
    }
    let accepted = canonical(accepted)?;
    match accepted.covers(&written)? {
        Containment::No => {
            Ok(Compatibility::Breaking(first_error(reader, &accepted, writer, &written)))
        }
        Containment::Yes => {
            unknown("it depends on aliases or on a custom decoder that no schema shows")
        }
        Containment::Unknown(_) => unknown("the schemas are too complex to compare"),
    }
}

fn canonical(mut schema: Value) -> Result<CanonicalSchema, jsonschema::CanonicalizationError> {
    edit_all(&mut schema, &mut |keywords| {
        formats::replace_with_range(keywords);
        formats::remove_unchecked(keywords);
    });
    let options = jsonschema::canonical::options().offline().should_validate_formats(true);
    // No node compares schemas, so patterns may backtrack here, up to the limit of their engine.
    options.with_pattern_options(PatternOptions::fancy_regex()).canonicalize(&schema)
}

/// The values that a reader certainly decodes.
fn certain(mut accepted: Value) -> Value {
    edit_all(&mut accepted, &mut |keywords| {
        if keywords.contains_key(UNCHECKED) {
            *keywords = Map::from_iter([("not".to_owned(), json!({}))]);
        }
    });
    accepted
}

/// Keeps `#[serde(other)]` of an old version from taking the variants that a new version knows. The old version has
/// never read their content.
fn without_variants_of(new: &Value, mut old: Value) -> Value {
    let mut names = Vec::new();
    edit_all(&mut new.clone(), &mut |keywords| {
        // The name of a variant is the value of a tag, or the only property of an object.
        names.extend(keywords.get("const").cloned());
        let with_content = keywords.get("required").and_then(Value::as_array);
        names.extend(with_content.filter(|names| names.len() == 1).into_iter().flatten().cloned());
    });
    edit_all(&mut old, &mut |keywords| {
        if let Some(Value::Array(known)) = keywords.get_mut("not").and_then(|it| it.get_mut("enum"))
        {
            let further: Vec<_> =
                names.iter().filter(|name| !known.contains(name)).cloned().collect();
            known.extend(further);
        }
    });
    old
}

/// Moves the root into the definitions. A recursion is proven only if both schemas have the same form.
fn with_defined_root(mut schema: Value) -> Value {
    let Value::Object(keywords) = &mut schema else { return schema };
    let mut outer = Map::from_iter([("$ref".to_owned(), json!("#"))]);
    let moved = DEFINITIONS.into_iter().chain(["$schema"]);
    outer.extend(moved.filter_map(|keyword| keywords.remove_entry(keyword)));
    if let Value::Object(definitions) = outer.entry("$defs").or_insert(json!({})) {
        definitions.insert(ROOT.to_owned(), schema);
    }
    let mut outer = Value::Object(outer);
    edit_all(&mut outer, &mut |keywords| {
        if let Some(reference) = keywords.get_mut("$ref").filter(|it| **it == "#") {
            *reference = format!("#/$defs/{ROOT}").into();
        }
    });
    outer
}

/// Turns a schema into the schema of a linked list of its values. `jsonschema` compares recursive fields only within a
/// root that is recursive itself. A linked list is such a root, and it covers another list exactly if its values cover
/// the values of that list.
fn linked_list_of(mut outer: Value) -> Value {
    let Some(reference) = outer.get_mut("$ref") else { return outer };
    let next = json!(format!("#/$defs/{LIST}"));
    let value = std::mem::replace(reference, next.clone());
    if let Some(Value::Object(definitions)) = outer.get_mut("$defs") {
        let properties = json!({"value": {"$ref": value}, "next": {"$ref": next}});
        definitions.insert(LIST.to_owned(), json!({"type": "object", "properties": properties}));
    }
    outer
}

/// Forbids the properties that a schema does not name.
///
/// Only the schema of a whole value is closed. A closed part of it would forbid the tag or the flattened fields
/// beside it, and so accept nothing.
fn closed(mut outer: Value) -> Value {
    let root = outer.clone();
    edit_with_subjects(&mut outer, Subject::Member, &mut |subject, keywords| {
        if subject == Subject::Member {
            close(keywords, &root);
        }
    });
    for keyword in DEFINITIONS {
        let Some(Value::Object(definitions)) = outer.get_mut(keyword) else { continue };
        for (name, mut twin) in definitions.clone() {
            twin.as_object_mut().into_iter().for_each(|keywords| close(keywords, &root));
            definitions.insert(format!("{name}{CLOSED}"), twin);
        }
    }
    outer
}

/// Closes the schema of a whole value. It avoids `unevaluatedProperties` where it can, because that keyword
/// makes a recursive schema too complex to compare.
fn close(keywords: &mut Map<String, Value>, root: &Value) {
    let mut parts = ["properties", "$ref", "anyOf", "oneOf", "allOf"].to_vec();
    parts.retain(|keyword| keywords.contains_key(*keyword));
    let part = parts.first().and_then(|keyword| keywords.get_mut(*keyword));
    match (parts.as_slice(), part) {
        (["properties"], _) => drop(keywords.entry("additionalProperties").or_insert(false.into())),
        (["$ref"], Some(Value::String(reference))) => reference.push_str(CLOSED),
        (["anyOf" | "oneOf"], Some(Value::Array(branches))) => {
            branches.iter_mut().filter_map(Value::as_object_mut).for_each(|it| close(it, root));
        }
        _ => {
            if names_all_properties(&keywords.clone().into(), root) == Some(true) {
                keywords.entry("unevaluatedProperties").or_insert(false.into());
            }
        }
    }
}

/// Whether a schema names the properties of all objects that it allows. `Some(false)` if the schema allows objects of
/// which it names no property, and `None` if it allows no objects.
fn names_all_properties(schema: &Value, root: &Value) -> Option<bool> {
    let is_constant = schema.get("const").or(schema.get("enum")).is_some();
    if is_constant || (schema.get("type").is_some() && types(schema).all(|name| name != "object")) {
        return None;
    }
    if schema.get("properties").is_some() {
        return Some(true);
    }
    let parts: Vec<_> = branches(schema).chain(target(schema, root)).collect();
    if parts.is_empty() {
        return Some(false);
    }
    parts.into_iter().filter_map(|part| names_all_properties(part, root)).reduce(|a, b| a && b)
}

/// The error of an event that the writer can write and the reader refuses.
fn first_error(
    reader: &Schema,
    accepted: &CanonicalSchema,
    writer: &Schema,
    written: &CanonicalSchema,
) -> String {
    let difference =
        written.subtract(accepted).unwrap_or_else(|_| written.clone()).to_json_schema();
    let payload = example(&difference, &difference);
    let is_written = jsonschema::canonical::options()
        .should_validate_formats(true)
        .with_pattern_options(PatternOptions::fancy_regex())
        .canonicalize(&json!({ "const": payload }))
        .is_ok_and(|it| written.covers(&it).is_ok_and(|it| it == Containment::Yes));
    // An example does not match patterns, so the writer may refuse other fields of it.
    let [errors, of_writer] = [reader, writer].map(|it| it.errors(payload.to_string().as_bytes()));
    match errors.iter().find(|error| of_writer.iter().all(|it| it.pointer != error.pointer)) {
        Some(error) if is_written => format!("{error}, but an event can be {payload}"),
        Some(error) => format!("{error}, which some events violate"),
        None => "some events do not match the reader's schema".to_owned(),
    }
}
