//! The structure of a JSON Schema: its subschemas, its references, and our own keywords.

use std::collections::BTreeSet;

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

/// Removes the definitions to which no reference leads.
pub(crate) fn remove_unused_definitions(root: &mut Value) {
    let (mut used, mut pending) = (BTreeSet::new(), vec![&*root]);
    while let Some(schema) = pending.pop() {
        let inner =
            children(schema).into_iter().filter(|(subject, _)| *subject != Subject::Referrer);
        pending.extend(inner.map(|(_, child)| child));
        if text(schema, "$ref").is_some_and(|reference| used.insert(reference.to_owned())) {
            pending.extend(target(schema, root));
        }
    }
    for keyword in DEFINITIONS {
        if let Some(Value::Object(definitions)) = root.get_mut(keyword) {
            definitions.retain(|name, _| used.contains(&pointer_to(&format!("#/{keyword}"), name)));
        }
    }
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

/// The names in a JSON Pointer.
pub(crate) fn names_in(pointer: &str) -> impl Iterator<Item = String> {
    pointer.split('/').skip(1).map(|name| name.replace("~1", "/").replace("~0", "~"))
}
