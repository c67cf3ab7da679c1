//! Finds values in JSON without changing them.
//!
//! `serde_json::Value` would round long numbers, and would sort the fields of a key that has several columns.

use std::fmt;

use bytes::Bytes;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

/// One valid JSON value, without white space around it. It shares the memory of its message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Json(Bytes);

/// The fields of a JSON object, in the order in which they were written.
pub(super) struct Object(pub(super) Vec<(String, Json)>);

impl Json {
    pub(super) const fn empty_object() -> Self {
        Self(Bytes::from_static(b"{}"))
    }

    pub(super) fn parse(bytes: &Bytes) -> Option<Self> {
        let raw: &RawValue = serde_json::from_slice(bytes).ok()?;
        Some(Self(bytes.slice_ref(raw.get().as_bytes())))
    }

    pub(super) fn string(text: &str) -> Self {
        Self(serde_json::to_vec(text).expect("strings are always JSON").into())
    }

    pub(super) const fn bytes(&self) -> &Bytes {
        &self.0
    }

    pub(super) fn is_null(&self) -> bool {
        *self.0 == *b"null"
    }

    /// The content of a string, or a number or a boolean as it is written.
    pub(super) fn text(&self) -> Option<String> {
        match self.0.first()? {
            b'"' => serde_json::from_slice(&self.0).ok(),
            b'{' | b'[' | b'n' => None,
            _ => Some(String::from_utf8_lossy(&self.0).into_owned()),
        }
    }

    pub(super) fn object(&self) -> Option<Object> {
        let RawFields(fields) = serde_json::from_slice(&self.0).ok()?;
        Some(Object(fields.into_iter().map(|(name, raw)| (name, self.part(raw))).collect()))
    }

    pub(super) fn array(&self) -> Option<Vec<Self>> {
        let items: Vec<&RawValue> = serde_json::from_slice(&self.0).ok()?;
        Some(items.into_iter().map(|raw| self.part(raw)).collect())
    }

    /// The object or array that a string holds, and otherwise this value. Envelopes often carry JSON as a string.
    pub(super) fn unquoted(&self) -> Self {
        let content = self.0.starts_with(b"\"").then(|| self.text()).flatten();
        let inner = content.and_then(|text| Self::parse(&text.into()));
        inner.filter(|it| matches!(it.0.first(), Some(b'{' | b'['))).unwrap_or_else(|| self.clone())
    }

    /// The value at a pointer of RFC 6901, unless it is null. The pointer can lead [into a string](Self::unquoted).
    pub(super) fn at(&self, pointer: &str) -> Option<Self> {
        let found = pointer.split('/').skip(1).try_fold(self.clone(), |parent, token| {
            let parent = parent.unquoted();
            match parent.object() {
                Some(object) => object.get(&token.replace("~1", "/").replace("~0", "~")).cloned(),
                None => parent.array()?.into_iter().nth(token.parse().ok()?),
            }
        });
        found.filter(|it| !it.is_null())
    }

    fn part(&self, raw: &RawValue) -> Self {
        Self(self.0.slice_ref(raw.get().as_bytes()))
    }
}

impl Object {
    /// The value of a field, unless it is null. Of two fields with one name the last counts, as in the handlers.
    pub(super) fn get(&self, name: &str) -> Option<&Json> {
        let (_, value) = self.0.iter().rfind(|(own, _)| own == name)?;
        (!value.is_null()).then_some(value)
    }

    pub(super) fn text(&self, name: &str) -> Option<String> {
        self.get(name)?.text()
    }
}

struct RawFields<'a>(Vec<(String, &'a RawValue)>);

impl<'de> Deserialize<'de> for RawFields<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self(Vec::new()))
    }
}

impl<'de> Visitor<'de> for RawFields<'de> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(field) = map.next_entry()? {
            self.0.push(field);
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pointer_finds_the_value_as_it_was_written() {
        let text = r#" {"a/b": {"~": [0.10, 123456789012345678901234567890]}, "s": "{\"n\": 1}", "z": null} "#;
        let json = Json::parse(&text.into()).unwrap();
        let text_at = |pointer| json.at(pointer).and_then(|it| it.text());
        assert_eq!(text_at("/a~1b/~0/0").unwrap(), "0.10");
        assert_eq!(text_at("/a~1b/~0/1").unwrap(), "123456789012345678901234567890");
        assert_eq!(text_at("/s/n").unwrap(), "1");
        for pointer in ["/z", "/a", "/a~1b/~0/2", "/a~1b/~0/x", "/s/n/0"] {
            assert_eq!(json.at(pointer), None, "{pointer}");
        }
    }
}
