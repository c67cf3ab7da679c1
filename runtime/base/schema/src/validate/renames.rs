//! Finds a renamed optional field, for which a handler would silently take the default.
//!
//! A *gap* is an optional field that a handler reads and a publisher does not write, beside a field of the same JSON
//! type that the publisher writes and the handler ignores. Adding or removing optional fields leaves gaps too, so a gap
//! counts as a rename only if the registered versions show that one name took the place of the other.
//!
//! The schemas are not compiled, and may be invalid. Whatever cannot be read within the limits has no gaps.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde_json::Value;
use tidings_api::{CommandLine, printable};
use tidings_types::name::TopicName;
use tidings_types::schema::{RegisteredSchema, SchemaOwner, TopicTypes};

use crate::subschemas::{
    ALIAS_OF, WRITTEN, branches, list, pointer_to, properties, target, text, types,
};

/// The most memory for the fields of one schema. References can make them far larger than its text.
const FIELDS_BYTES_MAX: usize = 1 << 20;
/// The memory of a field or a subschema, without its pointer.
const VISIT_BYTES: usize = 64;
const DEPTH_MAX: usize = 128;
/// The most pairs of fields that are compared for two schemas.
const PAIRS_MAX: usize = 10_000;
/// The most characters of a field's pointer in a message.
const POINTER_CHARS_MAX: usize = 200;

/// An optional field that a publisher and a handler know by different names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RenamedField {
    topic: TopicName,
    event_type: String,
    publisher: String,
    service: String,
    /// The pointer to the field that the publisher writes.
    written: String,
    /// The pointer to the field that the handler reads.
    read: String,
}

/// The field whose value a handler would lose if `new` were registered on a topic with these types.
pub fn find_renamed_field(
    topic: &TopicName,
    types: &TopicTypes,
    new: &RegisteredSchema,
) -> Option<RenamedField> {
    let versions_of = |owner: &SchemaOwner| -> Vec<&RegisteredSchema> {
        let of_type = types.schemas.iter().filter(|schema| schema.event_type == new.event_type);
        of_type.filter(|schema| schema.owner == *owner).collect()
    };
    let earlier = versions_of(&new.owner);
    // A restart or a rollback is always accepted.
    if earlier.iter().any(|version| version.json == new.json) {
        return None;
    }
    let fields = Fields::of(new);
    let earlier: Vec<_> = earlier.into_iter().map(Fields::of).collect();
    let peers = types.schemas.iter().filter(|schema| {
        schema.event_type == new.event_type
            && schema.owner.is_publisher() == new.owner.is_publisher()
    });
    // Only an owner's first schema is compared with them.
    let peers: Vec<_> =
        if earlier.is_empty() { peers.map(Fields::of).collect() } else { Vec::new() };
    counterparts(types, new).into_iter().find_map(|owner| {
        let others: Vec<_> = versions_of(&owner).into_iter().map(Fields::of).collect();
        let other = others.first()?;
        let is_publisher = new.owner.is_publisher();
        let (writer, reader) = if is_publisher { (&fields, other) } else { (other, &fields) };
        let gap = gaps(writer, reader).into_iter().find(|gap| {
            let (own_name, other_name) =
                if is_publisher { (gap.written, gap.read) } else { (gap.read, gap.written) };
            Evidence { gap, own_name, other_name }.shows_rename(&earlier, &others, &peers)
        })?;
        let (publisher, service) =
            if is_publisher { (&new.owner, &owner) } else { (&owner, &new.owner) };
        Some(RenamedField {
            topic: topic.clone(),
            event_type: new.event_type.clone(),
            publisher: publisher.name().to_owned(),
            service: service.name().to_owned(),
            written: pointer_to(gap.object, gap.written),
            read: pointer_to(gap.object, gap.read),
        })
    })
}

/// The services that handle a publisher's type, or the publishers whose schemas are the contract for a handler.
fn counterparts(types: &TopicTypes, new: &RegisteredSchema) -> BTreeSet<SchemaOwner> {
    if new.owner.is_publisher() {
        let handling = types.readers.iter().filter(|reader| reader.handles(&new.event_type));
        handling.map(|reader| SchemaOwner::of_group(&reader.group)).collect()
    } else {
        let owners = types.enforced(&new.event_type).into_iter().map(|schema| &schema.owner);
        owners.filter(|owner| owner.is_publisher()).cloned().collect()
    }
}

/// Two fields of one object that may be one renamed field.
struct Gap<'a> {
    /// The pointer to the object.
    object: &'a str,
    written: &'a str,
    read: &'a str,
    /// Whether publisher and handler agree on all other fields of the object.
    is_only_difference: bool,
}

fn gaps<'a>(writer: &'a Fields, reader: &'a Fields) -> Vec<Gap<'a>> {
    let mut gaps = Vec::new();
    let mut n_pairs = 0;
    for (object, read) in &reader.objects {
        let Some(written) = writer.objects.get(object) else { continue };
        let received: BTreeSet<_> = written
            .keys()
            .filter_map(|name| Some(read.get(name)?.alias_of.as_ref().unwrap_or(name)))
            .collect();
        let missing: Vec<_> = read
            .iter()
            .filter(|(name, field)| field.alias_of.is_none() && !received.contains(name))
            .collect();
        let ignored: Vec<_> = written
            .iter()
            .filter(|(name, field)| field.alias_of.is_none() && !read.contains_key(*name))
            .map(|(name, _)| name)
            .collect();
        let is_only_difference = missing.len() == 1 && ignored.len() == 1;
        for (read, _) in missing.into_iter().filter(|(_, field)| !field.is_required) {
            let read_types = reader.types.get(&pointer_to(object, read));
            for written in &ignored {
                n_pairs += 1;
                if n_pairs > PAIRS_MAX {
                    return gaps;
                }
                let both = read_types.zip(writer.types.get(&pointer_to(object, written)));
                if both.is_none_or(|(read, written)| !read.is_disjoint(written)) {
                    gaps.push(Gap { object, written, read, is_only_difference });
                }
            }
        }
    }
    gaps
}

/// A gap, as the owner of the new schema sees it.
struct Evidence<'a> {
    gap: &'a Gap<'a>,
    own_name: &'a str,
    other_name: &'a str,
}

impl Evidence<'_> {
    /// Takes the registered versions of this owner and of the other one, each newest first. `peers` are the schemas of
    /// all owners on this owner's side.
    fn shows_rename(&self, own: &[Fields], others: &[Fields], peers: &[Fields]) -> bool {
        let Self { gap, own_name, other_name } = *self;
        let are_distinct = |version: &Fields| {
            [own_name, other_name].into_iter().all(|name| {
                version.field(gap.object, name).is_some_and(|field| field.alias_of.is_none())
            })
        };
        if own.iter().chain(others).any(are_distinct) {
            return false;
        }
        let has = |version: &Fields, name| version.field(gap.object, name).is_some();
        let has_only_own = |version: &Fields| has(version, own_name) && !has(version, other_name);
        if let Some(previous) = own.first() {
            // A version with the same gap was accepted before, so this one changes nothing about it.
            return has(previous, other_name) && !own.iter().any(has_only_own);
        }
        let mut changes = others.iter().zip(others.iter().skip(1));
        // A running program becomes a new owner when it gets a credential, or its service a new name.
        let is_new_name = !peers.iter().any(|peer| has(peer, own_name));
        (gap.is_only_difference && is_new_name)
            || changes.any(|(after, before)| has_only_own(before) && has(after, other_name))
    }
}

/// The fields that a publisher writes, or a handler reads. Everything is listed by the pointer to its value, in which
/// `*` stands for any item.
#[derive(Default)]
struct Fields {
    objects: BTreeMap<String, BTreeMap<String, Field>>,
    /// The JSON types of each value whose schema names any, without `null`.
    types: BTreeMap<String, BTreeSet<&'static str>>,
    n_bytes: usize,
}

struct Field {
    is_required: bool,
    alias_of: Option<String>,
}

impl Fields {
    fn of(registered: &RegisteredSchema) -> Self {
        let document: Value = serde_json::from_str(&registered.json).unwrap_or_default();
        let root = match document.get(WRITTEN) {
            Some(written) if registered.owner.is_publisher() => written,
            _ => &document,
        };
        let mut fields = Self::default();
        // A partial list would have gaps that the schema has not.
        match fields.add(root, root, "", &mut Vec::new()) {
            Some(()) => fields,
            None => Self::default(),
        }
    }

    fn field(&self, object: &str, name: &str) -> Option<&Field> {
        self.objects.get(object)?.get(name)
    }

    /// `ancestors` are the schemas that have led here. Returns `None` at a limit.
    fn add<'a>(
        &mut self,
        schema: &'a Value,
        root: &'a Value,
        pointer: &str,
        ancestors: &mut Vec<&'a Value>,
    ) -> Option<()> {
        let n_values = list(schema, "required").len() + list(schema, "type").len();
        self.n_bytes += VISIT_BYTES * (1 + n_values) + pointer.len();
        if self.n_bytes > FIELDS_BYTES_MAX || ancestors.len() > DEPTH_MAX {
            return None;
        }
        if ancestors.iter().any(|ancestor| std::ptr::eq(*ancestor, schema)) {
            return Some(());
        }
        ancestors.push(schema);
        for json_type in types(schema).filter_map(comparable_type) {
            self.types.entry(pointer.to_owned()).or_default().insert(json_type);
        }
        let required: BTreeSet<_> =
            list(schema, "required").iter().filter_map(Value::as_str).collect();
        // `false` forbids a field, as when a type allows only one of a field's names.
        for (name, property) in properties(schema).filter(|(_, property)| **property != false) {
            let field = Field {
                is_required: required.contains(name.as_str()),
                alias_of: text(property, ALIAS_OF).map(str::to_owned),
            };
            self.n_bytes += field.alias_of.as_ref().map_or(0, String::len);
            self.objects.entry(pointer.to_owned()).or_default().insert(name.clone(), field);
            self.add(property, root, &pointer_to(pointer, name), ancestors)?;
        }
        let items = ["items", "additionalProperties"].map(|keyword| schema.get(keyword));
        for item in items.into_iter().flatten().chain(list(schema, "prefixItems")) {
            self.add(item, root, &pointer_to(pointer, "*"), ancestors)?;
        }
        for part in branches(schema).chain(target(schema, root)) {
            self.add(part, root, pointer, ancestors)?;
        }
        ancestors.pop();
        Some(())
    }
}

fn comparable_type(name: &str) -> Option<&'static str> {
    let name = if name == "integer" { "number" } else { name };
    ["array", "boolean", "number", "object", "string"].into_iter().find(|known| *known == name)
}

impl fmt::Display for RenamedField {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { topic, event_type, publisher, service, written, read } = self;
        let message = format!(
            "an optional field of {event_type} seems to be renamed: the publisher {publisher} writes \
             #/data{written:.POINTER_CHARS_MAX$}, but the service {service} reads \
             #/data{read:.POINTER_CHARS_MAX$} and would silently use its default; use one name on both sides, \
             or first deploy a handler that declares both names; to rename it on both sides at once, and lose its \
             value in earlier events, run `{}`",
            CommandLine::new("tidings schema rm").operand(topic.as_ref()).operand(event_type)
        );
        f.write_str(&printable(&message))
    }
}
