//! The keyword `x-key`: the fields of a payload from which its event gets its key.

use std::borrow::Cow;
use std::iter::successors;

use jsonschema::json::{JsonTextNode, Node, Object};
use serde_json::Value;
use tidings_types::key::{KEY_FIELDS_MAX, KEY_SEPARATOR, join_key};
use uuid::Uuid;

use crate::subschemas::{ALIAS_OF, branches, names_in, properties, target, text};
use crate::validate::flaw::Flaw;
use crate::validate::meter;

/// The fields that make the key of an event.
#[derive(Debug)]
pub(super) enum Key {
    /// The text of the field is the key.
    Single(KeyField),
    /// The texts of the fields are escaped and joined.
    Joined(Vec<KeyField>),
}

/// A field of a payload that has the key of its event, or a part of it.
#[derive(Debug)]
pub(super) struct KeyField {
    pointer: String,
    /// For each step of the pointer, its name and the aliases of that name.
    spellings: Vec<Vec<String>>,
    /// Whether the field is a UUID. A UUID has several spellings, but must be one key.
    is_uuid: bool,
}

impl Key {
    pub(super) fn new(keyword: &Value, root: &Value) -> Result<Self, Flaw> {
        match keyword.as_array() {
            None => KeyField::new(keyword, root).map(Self::Single),
            Some(pointers) if (1..=KEY_FIELDS_MAX).contains(&pointers.len()) => {
                let fields = pointers.iter().map(|pointer| KeyField::new(pointer, root));
                fields.collect::<Result<_, _>>().map(Self::Joined)
            }
            Some(_) => Err(Flaw::Key),
        }
    }

    pub(super) fn pointers(&self) -> Vec<&str> {
        match self {
            Self::Single(field) => vec![field.pointer.as_str()],
            Self::Joined(fields) => fields.iter().map(|field| field.pointer.as_str()).collect(),
        }
    }

    pub(super) fn read<'a>(&self, payload: JsonTextNode<'a>) -> Option<Cow<'a, str>> {
        match self {
            Self::Single(field) => field.read(payload),
            Self::Joined(fields) => {
                let texts: Option<Vec<_>> =
                    fields.iter().map(|field| field.read(payload)).collect();
                Some(join_key(texts?).into())
            }
        }
    }

    /// Whether it has a UUID, and `key` differs from `read` in nothing but the spelling of UUIDs.
    pub(super) fn is_same_uuid(&self, key: &[u8], read: &str) -> bool {
        let fields = match self {
            Self::Single(field) => return field.is_same_uuid(key, read),
            Self::Joined(fields) => fields,
        };
        let parts = || key.split(|&byte| char::from(byte) == KEY_SEPARATOR);
        let mut compared = fields.iter().zip(parts()).zip(read.split(KEY_SEPARATOR));
        fields.iter().any(|field| field.is_uuid)
            && [parts().count(), read.split(KEY_SEPARATOR).count()] == [fields.len(); 2]
            && compared.all(|((field, part), read)| {
                part == read.as_bytes() || field.is_same_uuid(part, read)
            })
    }
}

impl KeyField {
    fn new(pointer: &Value, root: &Value) -> Result<Self, Flaw> {
        let pointer = pointer.as_str().filter(|it| it.starts_with('/')).ok_or(Flaw::Key)?;
        // A reference may have further keywords beside it.
        let with_target = |schema| successors(Some(schema), |&it| target(it, root));
        let mut spellings = Vec::new();
        let mut place = root;
        for name in names_in(pointer) {
            let fields = || with_target(place).flat_map(properties);
            let field = fields().find(|(found, _)| **found == name);
            if field.is_none()
                && fields().next().is_some()
                && !with_target(place).any(has_further_properties)
            {
                return Err(Flaw::KeyWithoutField(pointer.to_owned()));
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

    fn is_same_uuid(&self, text: &[u8], read: &str) -> bool {
        self.is_uuid && Uuid::try_parse_ascii(text).is_ok_and(|it| it.to_string() == read)
    }
}

/// Whether a schema describes properties that its keyword `properties` does not name.
fn has_further_properties(schema: &Value) -> bool {
    branches(schema).next().is_some()
        || schema.get("patternProperties").is_some()
        || schema.get("additionalProperties").is_some_and(|others| others != false)
}
