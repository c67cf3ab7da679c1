//! The structure of a JSON Schema: its subschemas, its references, and our own keywords.

use serde_json::{Map, Value};

pub(crate) const KEY: &str = "x-key";
pub(crate) const WRITTEN: &str = "x-written";
pub(crate) const UNCHECKED: &str = "x-unchecked";
pub(crate) const SAMPLES: &str = "x-samples";
pub(crate) const ALIAS_OF: &str = "x-alias-of";

/// The keywords that only describe a value.
pub(crate) const ANNOTATIONS: [&str; 5] =
    ["title", "description", "examples", "default", "deprecated"];
/// The keywords whose lists of subschemas describe the same value as their parent.
pub(crate) const BRANCHES: [&str; 3] = ["allOf", "anyOf", "oneOf"];
/// The keywords that hold the targets of references, in the drafts 2020-12 and 7.
pub(crate) const DEFINITIONS: [&str; 2] = ["$defs", "definitions"];

/// Tells a part of a document from equal parts in other places, while the document is borrowed.
pub(crate) type Identity = *const Value;

pub(crate) const fn identity(part: &Value) -> Identity {
    part
}

/// The value that a subschema describes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Subject {
    /// The value of its parent.
    Same,
    /// A property or an item of that value.
    Member,
    /// Any value that refers to it.
    Referrer,
}

/// The subject of a keyword's subschemas, and whether they have names. `None` if it has no subschemas.
fn shape_of(keyword: &str) -> Option<(Subject, bool)> {
    Some(match keyword {
        "allOf" | "anyOf" | "oneOf" | "not" | "if" | "then" | "else" => (Subject::Same, false),
        "dependentSchemas" | "dependencies" => (Subject::Same, true),
        "properties" | "patternProperties" => (Subject::Member, true),
        "additionalProperties"
        | "unevaluatedProperties"
        | "propertyNames"
        | "items"
        | "prefixItems"
        | "additionalItems"
        | "unevaluatedItems"
        | "contains"
        | "contentSchema" => (Subject::Member, false),
        "$defs" | "definitions" => (Subject::Referrer, true),
        _ => return None,
    })
}

/// The direct subschemas.
pub(crate) fn children(schema: &Value) -> Vec<(Subject, &Value)> {
    let mut children = Vec::new();
    for (keyword, value) in schema.as_object().into_iter().flatten() {
        let Some((subject, has_names)) = shape_of(keyword) else { continue };
        match value {
            Value::Object(named) if has_names => {
                children.extend(named.values().map(|it| (subject, it)))
            }
            Value::Array(list) => children.extend(list.iter().map(|it| (subject, it))),
            single => children.push((subject, single)),
        }
    }
    children
}

/// The direct subschemas, without definitions.
pub(crate) fn applied_children(schema: &Value) -> impl Iterator<Item = &Value> {
    let applied = children(schema).into_iter().filter(|(subject, _)| *subject != Subject::Referrer);
    applied.map(|(_, child)| child)
}

/// A schema and all its subschemas, each before its children.
pub(crate) fn descendants(root: &Value) -> impl Iterator<Item = &Value> {
    let mut pending = vec![root];
    std::iter::from_fn(move || {
        let schema = pending.pop()?;
        pending.extend(children(schema).into_iter().rev().map(|(_, child)| child));
        Some(schema)
    })
}

/// Copies keywords, and replaces each of their direct subschemas.
pub(crate) fn map_children<'a>(
    keywords: impl Iterator<Item = (&'a String, &'a Value)>,
    replace: &dyn Fn(&Value) -> Value,
) -> Map<String, Value> {
    let copy = |keyword: &str, value: &Value| match (shape_of(keyword), value) {
        (None, _) => value.clone(),
        (Some((_, true)), Value::Object(named)) => {
            named.iter().map(|(name, child)| (name.clone(), replace(child))).collect()
        }
        (_, Value::Array(list)) => list.iter().map(replace).collect(),
        (_, single) => replace(single),
    };
    keywords.map(|(keyword, value)| (keyword.clone(), copy(keyword, value))).collect()
}

/// Edits a schema and all its subschemas, the innermost first. Boolean schemas are left out.
pub(crate) fn edit_all(schema: &mut Value, edit: &mut dyn FnMut(&mut Map<String, Value>)) {
    edit_with_subjects(schema, Subject::Member, &mut |_, keywords| edit(keywords));
}

/// As [`edit_all`], with the subject of each subschema.
pub(crate) fn edit_with_subjects(
    schema: &mut Value,
    subject: Subject,
    edit: &mut dyn FnMut(Subject, &mut Map<String, Value>),
) {
    let Value::Object(keywords) = schema else { return };
    for (keyword, value) in &mut *keywords {
        let Some((subject, has_names)) = shape_of(keyword) else { continue };
        let mut descend = |child| edit_with_subjects(child, subject, edit);
        match (value, has_names) {
            (Value::Object(named), true) => named.values_mut().for_each(descend),
            (Value::Array(list), _) => list.iter_mut().for_each(descend),
            (single, _) => descend(single),
        }
    }
    edit(subject, keywords);
}

/// The schema to which this schema refers with `$ref`.
pub(crate) fn target<'a>(schema: &Value, root: &'a Value) -> Option<&'a Value> {
    root.pointer(text(schema, "$ref")?.strip_prefix('#')?)
}

pub(crate) fn text<'a>(schema: &'a Value, keyword: &str) -> Option<&'a str> {
    schema.get(keyword)?.as_str()
}

/// The items of a keyword with a list; none if the keyword is missing.
pub(crate) fn list<'a>(schema: &'a Value, keyword: &str) -> &'a [Value] {
    schema.get(keyword).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

pub(crate) fn branches(schema: &Value) -> impl Iterator<Item = &Value> {
    BRANCHES.into_iter().flat_map(|keyword| list(schema, keyword))
}

pub(crate) fn properties(schema: &Value) -> impl Iterator<Item = (&String, &Value)> {
    schema.get("properties").and_then(Value::as_object).into_iter().flatten()
}

/// The names in the keyword `type`.
pub(crate) fn types(schema: &Value) -> impl Iterator<Item = &str> {
    text(schema, "type").into_iter().chain(list(schema, "type").iter().filter_map(Value::as_str))
}

/// Adds a subschema to a keyword with a list.
pub(crate) fn push(keywords: &mut Map<String, Value>, keyword: &str, subschema: Value) {
    if let Value::Array(list) = keywords.entry(keyword).or_insert(Value::Array(Vec::new())) {
        list.push(subschema);
    }
}

/// Appends a name to a JSON Pointer (RFC 6901).
pub(crate) fn pointer_to(parent: &str, name: &str) -> String {
    format!("{parent}/{}", name.replace('~', "~0").replace('/', "~1"))
}

/// The JSON Pointer to a part of a document.
pub(crate) fn pointer_of(part: &Value, document: &Value) -> Option<String> {
    match document {
        _ if identity(part) == identity(document) => Some(String::new()),
        Value::Object(members) => members.iter().find_map(|(name, member)| {
            pointer_of(part, member).map(|rest| pointer_to("", name) + &rest)
        }),
        Value::Array(items) => items
            .iter()
            .enumerate()
            .find_map(|(idx, item)| pointer_of(part, item).map(|rest| format!("/{idx}{rest}"))),
        _ => None,
    }
}

/// The names in a JSON Pointer.
pub(crate) fn names_in(pointer: &str) -> impl Iterator<Item = String> {
    pointer.split('/').skip(1).map(|name| name.replace("~1", "/").replace("~0", "~"))
}
