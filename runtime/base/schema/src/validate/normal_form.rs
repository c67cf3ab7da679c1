//! Brings the schemas of all tools into one form, so that the limits, the validator and the comparison read them alike.
//!
//! In the normal form, each `$ref` is `#` or names a definition of the root, and each definition is used. Only the
//! root has `$schema` and definitions, and nothing has an `$id` or an anchor.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value, json};

use crate::subschemas::{
    DEFINITIONS, Identity, applied_children, identity, map_children, pointer_of, text,
};
use crate::validate::flaw::{Flaw, FlawAt};
use crate::validate::references::References;

const DEFAULT_DRAFT: &str = "https://json-schema.org/draft/2020-12/schema";
/// Begins the name of a definition that had no usable name.
const MADE_UP: &str = "tidings.";
/// The longest name of a definition. Each reference gets a copy of the name of its target.
const NAME_BYTES_MAX: usize = 64;

/// A schema in normal form, which can name its parts as their author knows them.
pub(crate) struct NormalForm<'a> {
    pub(crate) root: Value,
    original: &'a Value,
    definitions: BTreeMap<Identity, Definition<'a>>,
}

/// A target of references, with its place in the normal form.
struct Definition<'a> {
    original: &'a Value,
    keyword: &'static str,
    name: String,
}

impl<'a> NormalForm<'a> {
    pub(crate) fn of(original: &'a Value) -> Result<Self, FlawAt<'a>> {
        let links = links(original)?;
        let definitions = define(links.iter().map(|&(_, target)| target), original);
        let targets = links.into_iter().collect();
        let draft = original.get("$schema");
        let copier = Copier { targets, definitions: &definitions, has_draft: draft.is_some() };
        let mut root = copier.copy(original);
        if let Value::Object(keywords) = &mut root {
            keywords.extend(draft.map(|draft| ("$schema".to_owned(), draft.clone())));
            let by_place: BTreeMap<_, _> =
                definitions.values().map(|it| ((it.keyword, &it.name), it.original)).collect();
            for ((keyword, name), target) in by_place {
                if let Value::Object(named) = keywords.entry(keyword).or_insert(json!({})) {
                    named.insert(name.clone(), copier.copy(target));
                }
            }
        }
        Ok(Self { root, original, definitions })
    }

    /// The JSON Pointer into the original document for a part of the normal form.
    pub(crate) fn origin_of(&self, part: &Value) -> String {
        self.origin_at(&pointer_of(part, &self.root).unwrap_or_default())
    }

    /// The same for a JSON Pointer into the normal form. It ends before a keyword that was renamed.
    pub(crate) fn origin_at(&self, pointer: &str) -> String {
        let in_definition = self.definitions.values().find_map(|definition| {
            let rest = pointer.strip_prefix(&definition.pointer())?;
            (rest.is_empty() || rest.starts_with('/')).then_some((definition.original, rest))
        });
        let (part, mut rest) = in_definition.unwrap_or((self.original, pointer));
        while part.pointer(rest).is_none() {
            rest = rest.rsplit_once('/').map_or("", |(parent, _)| parent);
        }
        pointer_of(part, self.original).unwrap_or_default() + rest
    }
}

impl Definition<'_> {
    fn pointer(&self) -> String {
        format!("/{}/{}", self.keyword, self.name)
    }
}

/// Each used subschema that has a `$ref`, with its target.
fn links(root: &Value) -> Result<Vec<(Identity, &Value)>, FlawAt<'_>> {
    let references = References::of(root)?;
    let mut links = Vec::new();
    let mut seen = BTreeSet::new();
    let mut pending = vec![root];
    while let Some(schema) = pending.pop() {
        if seen.insert(identity(schema)) {
            check_dialect(schema, root)?;
            let target = references.target(schema)?;
            links.extend(target.map(|target| (identity(schema), target)));
            pending.extend(applied_children(schema).chain(target));
        }
    }
    Ok(links)
}

fn check_dialect<'a>(schema: &'a Value, root: &'a Value) -> Result<(), FlawAt<'a>> {
    if let Some(reference) = schema.get("$dynamicRef").or(schema.get("$recursiveRef")) {
        return Err((reference, Flaw::DynamicReference));
    }
    let draft_of = |schema: &'a Value| {
        let uri = text(schema, "$schema").unwrap_or(DEFAULT_DRAFT);
        uri.trim_start_matches("https:").trim_start_matches("http:").trim_end_matches('#')
    };
    match schema.get("$schema") {
        Some(named) if draft_of(schema).contains("draft-04") => Err((named, Flaw::OldDraft)),
        Some(named) if draft_of(schema) != draft_of(root) => Err((named, Flaw::OtherDraft)),
        _ => Ok(()),
    }
}

/// Names each target but the root. A definition of the root keeps its name as far as possible.
fn define<'a>(
    targets: impl Iterator<Item = &'a Value>,
    root: &'a Value,
) -> BTreeMap<Identity, Definition<'a>> {
    let mut kept = BTreeMap::new();
    for keyword in DEFINITIONS {
        let mut taken = BTreeSet::new();
        for (name, original) in root.get(keyword).and_then(Value::as_object).into_iter().flatten() {
            let name = plain_name(name);
            if !name.is_empty() && !name.contains(MADE_UP) && taken.insert(name.clone()) {
                kept.insert(identity(original), Definition { original, keyword, name });
            }
        }
    }
    let mut definitions = BTreeMap::new();
    for original in targets.filter(|target| identity(target) != identity(root)) {
        // Unlike `$defs`, this keyword is validated in every draft.
        let keyword = "definitions";
        let name = format!("{MADE_UP}{}", definitions.len());
        let definition =
            kept.remove(&identity(original)).unwrap_or(Definition { original, keyword, name });
        definitions.entry(identity(original)).or_insert(definition);
    }
    definitions
}

/// A name that a reference need not escape.
fn plain_name(name: &str) -> String {
    let plain = |it: char| if it.is_ascii_alphanumeric() || "-.".contains(it) { it } else { '_' };
    name.chars().take(NAME_BYTES_MAX).map(plain).collect()
}

/// Copies each subschema once: a target moves to its definition, and leaves a reference behind.
struct Copier<'a> {
    /// The targets of references, by the subschema that has the `$ref`.
    targets: BTreeMap<Identity, &'a Value>,
    definitions: &'a BTreeMap<Identity, Definition<'a>>,
    has_draft: bool,
}

impl Copier<'_> {
    fn copy(&self, schema: &Value) -> Value {
        let Value::Object(keywords) = schema else { return schema.clone() };
        let kept = keywords.iter().filter(|(keyword, _)| {
            !["$schema", "$id", "$anchor", "$dynamicAnchor"].contains(&keyword.as_str())
                && !DEFINITIONS.contains(&keyword.as_str())
        });
        let mut copy = map_children(kept, &|child| match self.reference_to(child) {
            Some(reference) => json!({ "$ref": reference }),
            None => self.copy(child),
        });
        if let Some(target) = self.targets.get(&identity(schema)) {
            let reference = self.reference_to(target).unwrap_or_else(|| "#".to_owned());
            copy.insert("$ref".to_owned(), reference.into());
        }
        if !self.has_draft {
            update_tuple(&mut copy);
        }
        copy.into()
    }

    fn reference_to(&self, schema: &Value) -> Option<String> {
        Some(format!("#{}", self.definitions.get(&identity(schema))?.pointer()))
    }
}

/// Rewrites a tuple of draft 7 for draft 2020-12. TypeBox names no draft, and writes tuples in the form of draft 7,
/// which the default draft forbids.
fn update_tuple(keywords: &mut Map<String, Value>) {
    if keywords.get("items").is_some_and(Value::is_array) && !keywords.contains_key("prefixItems") {
        for (old, new) in [("items", "prefixItems"), ("additionalItems", "items")] {
            if let Some(value) = keywords.remove(old) {
                keywords.insert(new.to_owned(), value);
            }
        }
    }
}
