//! The view of a payload through which a validation can be stopped.
//!
//! The validator cannot be interrupted, but it reads payloads through traits. Here each read is counted by the
//! [meter](crate::validate::meter). Once that is exhausted, all strings, arrays and objects look empty, so the validator
//! soon returns.

use std::borrow::Cow;

use jsonschema::JsonType;
use jsonschema::json::{Array, Json, JsonText, JsonTextNode, Node, NodeIdentity, Object};
use jsonschema_value::LazyInstance;
use jsonschema_value::json_text::{
    JsonTextArray, JsonTextElements, JsonTextMembers, JsonTextObject,
};
use serde_json::{Number, Value};

use crate::validate::field_errors::TEXT_CHARS_MAX;
use crate::validate::meter::{spend, spend_on_error, spend_on_text};
use crate::validate::patterns::PATTERNS_MAX;

/// The memory of a string in a list, without its text.
const STRING_BYTES: usize = 48;

/// [`JsonText`] with counted reads.
#[derive(Debug)]
pub(crate) struct MeteredJson;

/// A value, an object or an iterator of [`JsonText`].
#[derive(Clone, Copy)]
pub(crate) struct Metered<T>(pub(crate) T);

type MeteredNode<'a> = Metered<JsonTextNode<'a>>;

pub(crate) struct MeteredArray<'a> {
    array: JsonTextArray<'a>,
    node: MeteredNode<'a>,
}

impl Json for MeteredJson {
    type Node<'a> = MeteredNode<'a>;
    type PreparedKey = String;
    type StringBuffer = <JsonText as Json>::StringBuffer;

    const KEYS_PER_LOOKUP: usize = JsonText::KEYS_PER_LOOKUP;
    const MEMBERS_PER_PROPERTY: usize = JsonText::MEMBERS_PER_PROPERTY;
    const ACYCLIC: bool = JsonText::ACYCLIC;

    fn prepare_key(key: &str) -> String {
        JsonText::prepare_key(key)
    }

    fn with_string_node<T>(
        buffer: &mut Self::StringBuffer,
        string: &str,
        read: impl FnOnce(MeteredNode<'_>) -> T,
    ) -> T {
        JsonText::with_string_node(buffer, string, |node| read(Metered(node)))
    }
}

impl<'a> MeteredNode<'a> {
    /// The value, for a read that takes constant time.
    fn step(&self) -> JsonTextNode<'a> {
        spend(1);
        self.0
    }

    /// The length of its JSON text.
    fn n_bytes(&self) -> usize {
        match self.0.lazy_value() {
            LazyInstance::Deferred { bytes, .. } => bytes.len(),
            LazyInstance::Ready(_) => 1,
        }
    }
}

impl<'a> Node<'a, MeteredJson> for MeteredNode<'a> {
    type Object = Metered<JsonTextObject<'a>>;
    type Array = MeteredArray<'a>;
    type Number = Number;

    fn as_object(&self) -> Option<Self::Object> {
        self.step().as_object().map(Metered)
    }

    fn as_array(&self) -> Option<Self::Array> {
        self.step().as_array().map(|array| MeteredArray { array, node: *self })
    }

    fn as_string(&self) -> Option<Cow<'a, str>> {
        let is_left_out = self.is_string() && !spend_on_text(self.n_bytes(), 1);
        if is_left_out { Some(Cow::Borrowed("")) } else { self.0.as_string() }
    }

    fn as_number(&self) -> Option<Number> {
        let is_left_out = self.is_number() && !spend(self.n_bytes());
        if is_left_out { Some(0.into()) } else { self.0.as_number() }
    }

    fn as_boolean(&self) -> Option<bool> {
        self.step().as_boolean()
    }

    fn is_null(&self) -> bool {
        self.step().is_null()
    }

    fn is_number(&self) -> bool {
        self.step().is_number()
    }

    fn json_type(&self) -> JsonType {
        self.step().json_type()
    }

    fn string_length(&self) -> Option<u64> {
        let is_left_out = self.is_string() && !spend(self.n_bytes());
        if is_left_out { Some(0) } else { self.0.string_length() }
    }

    fn equals_value(&self, expected: &Value) -> bool {
        spend(self.n_bytes()) && self.0.equals_value(expected)
    }

    fn to_value(&self) -> Cow<'a, Value> {
        // An error may list the items of an array.
        spend_on_error(self.n_bytes());
        if spend(self.n_bytes()) { self.0.to_value() } else { Cow::Owned(Value::Null) }
    }

    /// The value that an error quotes. The validator calls this once for each error, and a union parses the value of
    /// each error of its branches. So only a short string is given out, which may be the name of a field.
    fn lazy_value(&self) -> LazyInstance<'a> {
        // An error may list the names of an object's fields.
        let members = self.as_object().into_iter().flat_map(|object| object.members());
        spend_on_error(members.map(|(name, _)| STRING_BYTES + name.len()).sum());
        if self.is_string() && self.n_bytes() <= TEXT_CHARS_MAX {
            self.0.lazy_value()
        } else {
            LazyInstance::Ready(Cow::Owned(Value::Null))
        }
    }

    fn identity(&self) -> Option<NodeIdentity> {
        self.0.identity()
    }
}

impl<'a> Object<'a, MeteredJson> for Metered<JsonTextObject<'a>> {
    type Node = MeteredNode<'a>;
    type MemberName = Cow<'a, str>;
    type MembersIter = Metered<JsonTextMembers<'a>>;

    fn len(&self) -> usize {
        self.0.len()
    }

    fn get(&self, key: &String) -> Option<MeteredNode<'a>> {
        spend(1 + self.len()).then(|| self.0.get(key))?.map(Metered)
    }

    fn members(&self) -> Self::MembersIter {
        Metered(self.0.members())
    }
}

impl<'a> Array<'a, MeteredJson> for MeteredArray<'a> {
    type Node = MeteredNode<'a>;
    type ElementsIter = Metered<JsonTextElements<'a>>;

    fn len(&self) -> usize {
        self.array.len()
    }

    fn elements(&self) -> Self::ElementsIter {
        Metered(self.array.elements())
    }

    fn is_unique(&self) -> bool {
        spend(self.node.n_bytes()) && self.array.is_unique()
    }
}

impl<'a> Iterator for Metered<JsonTextMembers<'a>> {
    type Item = (Cow<'a, str>, MeteredNode<'a>);

    fn next(&mut self) -> Option<Self::Item> {
        let (name, value) = spend(1).then(|| self.0.next())??;
        spend_on_text(name.len(), PATTERNS_MAX).then_some((name, Metered(value)))
    }
}

impl<'a> Iterator for Metered<JsonTextElements<'a>> {
    type Item = MeteredNode<'a>;

    fn next(&mut self) -> Option<Self::Item> {
        spend(1).then(|| self.0.next())?.map(Metered)
    }
}
