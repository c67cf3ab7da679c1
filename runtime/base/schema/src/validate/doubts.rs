//! Finds the changes of a type that can lose a value although the new schema accepts every old event.
//!
//! Each function returns the reason for its doubt, or `None`.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use crate::example::text_in;
use crate::subschemas::{
    ALIAS_OF, ANNOTATIONS, SAMPLES, branches, edit_all, list, pointer_to, properties, target, text,
};

/// Describes a field that seems to be renamed. After a renaming of an optional field, events are decoded but the value
/// is lost.
pub(crate) fn renamed_field(accepted: &Value, written: &Value) -> Option<String> {
    let read = Outline::of(accepted);
    let written = Outline::of(written);
    written.fields.iter().find_map(|(pointer, written)| {
        let read = read.fields.get(pointer)?;
        let (ignored, _) = written.iter().find(|(name, _)| !read.contains_key(*name))?;
        let (missing, _) = read.iter().find(|(name, is_alias)| !**is_alias && !written.contains_key(*name))?;
        let [ignored, missing] = [ignored, missing].map(|name| pointer_to(pointer, name));
        Some(format!(
            "the reader ignores #/data{ignored} and never gets #/data{missing}; if the field was renamed, its \
             value is lost"
        ))
    })
}

/// Describes a variant that seems to be renamed. After a renaming of a variant, `#[serde(other)]` takes its events.
pub(crate) fn renamed_variant(new: &Value, old: &Value) -> Option<String> {
    let new = Outline::of(new);
    let old = Outline::of(old);
    old.variants.iter().find_map(|(pointer, old)| {
        let new = new.variants.get(pointer)?;
        let lost = old.difference(new).next()?;
let added = new.difference(old).next()?;
        Some(format!(
            "#/data{pointer} has the variant {added} instead of {lost}; if it was renamed, its value is lost"
        ))
    })
}

/// Describes a place where the reader may take fewer texts than the writer writes. A schema says neither which texts a
/// decoder parses, nor how large the integer keys of a map can be.
pub(crate) fn narrowed_texts(read: &Value, written: &Value) -> Option<String> {
    let read = Outline::of(read);
    let written = Outline::of(written);
    let (pointer, _) = read.samples.iter().find(|&(pointer, read)| {
        match written.samples.get(pointer).or(written.formatted.get(pointer)) {
            Some(written) => written.iter().any(|text| !read.contains(text)),
            None => written.pointers.contains(pointer),
        }
    })?;
    Some(format!("#/data{pointer} may contain strings or keys that the reader cannot decode"))
}

/// Describes an untagged enum whose variants have another order. An untagged enum takes the first variant that fits, so
/// a variant that moves forward can take the values of another.
pub(crate) fn reordered_variants(read: &Value, written: &Value) -> Option<String> {
    let read = Outline::of(read);
    let written = Outline::of(written);
    let kind =
        |variant: &Value| text(variant, "type").map(|name| name.replace("integer", "number"));
    let may_overlap = |a: &Value, b: &Value| kind(a).zip(kind(b)).is_none_or(|(a, b)| a == b);
    let (pointer, _) = written.untagged.iter().find(|&(pointer, written)| {
        let read = read.untagged.get(pointer).map_or(&[][..], Vec::as_slice);
        written.iter().enumerate().any(|(idx, variant)| {
            let is_new_rival = |it: &Value| {
                may_overlap(it, variant) && !written.iter().take(idx).any(|old| old == it)
            };
            let read_idx = read.iter().position(|it| it == variant).unwrap_or(idx);
            read.iter().take(read_idx).any(is_new_rival)
        })
    })?;
    Some(format!(
        "the untagged variants of #/data{pointer} are in a different order, so a value may \
         change its variant"
    ))
}

/// The fields, variants and samples of a schema, by the pointer to their value. `*` stands for any item.
#[derive(Default)]
struct Outline {
    pointers: BTreeSet<String>,
    /// The name of each field, and whether it is an alias.
    fields: BTreeMap<String, BTreeMap<String, bool>>,
    /// The variants in their order, without `null` and without annotations.
    untagged: BTreeMap<String, Vec<Value>>,
    /// The names of the unit variants, or the values of a tag.
    variants: BTreeMap<String, BTreeSet<String>>,
    /// The samples that are taken, for each string or map that does not take every text.
    samples: BTreeMap<String, Vec<Value>>,
    /// The sample for the format of each string that has one.
    formatted: BTreeMap<String, Vec<Value>>,
    followed: BTreeSet<String>,
}

impl Outline {
    fn of(root: &Value) -> Self {
        let mut root = root.clone();
        edit_all(&mut root, &mut |keywords| {
            keywords.retain(|name, _| !ANNOTATIONS.contains(&name.as_str()))
        });
        let mut outline = Self::default();
        outline.add(&root, &root, "");
        outline
    }

    fn add(&mut self, schema: &Value, root: &Value, pointer: &str) {
        self.pointers.insert(pointer.to_owned());
        let variants = list(schema, "anyOf").iter().filter(|it| text(it, "type") != Some("null"));
        if variants.clone().count() > 1 {
            self.untagged.entry(pointer.to_owned()).or_default().extend(variants.cloned());
        }
        if schema.get(SAMPLES).is_some() {
            self.samples
                .entry(pointer.to_owned())
                .or_default()
                .extend_from_slice(list(schema, SAMPLES));
        }
        if let Some(sample) = text_in(text(schema, "format")) {
            self.formatted.entry(pointer.to_owned()).or_default().push(sample.into());
        }
        for name in list(schema, "enum").iter().chain(schema.get("const")) {
            self.variants.entry(pointer.to_owned()).or_default().insert(name.to_string());
        }
        for (name, field) in properties(schema) {
            let is_alias = field.get(ALIAS_OF).is_some();
            self.fields.entry(pointer.to_owned()).or_default().insert(name.clone(), is_alias);
            self.add(field, root, &pointer_to(pointer, name));
        }
        let patterns = schema
            .get("patternProperties")
            .and_then(Value::as_object)
            .into_iter()
            .flat_map(Map::values);
        let items =
            ["items", "additionalProperties"].into_iter().filter_map(|keyword| schema.get(keyword));
        for item in items.chain(patterns).chain(list(schema, "prefixItems")) {
            self.add(item, root, &pointer_to(pointer, "*"));
        }
        branches(schema).for_each(|branch| self.add(branch, root, pointer));
        if let Some((reference, referred)) = text(schema, "$ref").zip(target(schema, root))
            && self.followed.insert(reference.to_owned())
        {
            self.add(referred, root, pointer);
            self.followed.remove(reference);
        }
    }
}
