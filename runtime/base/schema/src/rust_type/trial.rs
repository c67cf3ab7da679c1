//! Tries the decoder of a type on one place of a payload.
//!
//! The decoder gets that place before its neighbours, so that a wrong neighbour cannot hide the result. It also
//! passes the names of a struct's fields, with their aliases, to the deserializer of that place.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{
    DeserializeOwned, DeserializeSeed, EnumAccess, IntoDeserializer, VariantAccess, Visitor,
};
use serde::{Deserialize, Deserializer, forward_to_deserialize_any};
use serde_json::{Error, Value};

type FieldNames = &'static [&'static str];

/// Decodes a payload. The names lead to the place of interest.
pub(super) type Decoder = fn(&Value, &[String]) -> Trial;

/// The result of a trial.
pub(super) struct Trial {
    /// The error of the decoder; `None` if the payload was decoded.
    pub(super) error: Option<String>,
    /// The names of the fields of the struct at the place. `None` if the place has no struct, or serde has buffered it,
    /// as it does inside tagged and untagged enums.
    pub(super) fields: Option<FieldNames>,
    /// Whether the decoder went on to a neighbour of the place.
    has_passed_place: bool,
}

pub(super) fn try_to_decode<T: DeserializeOwned>(payload: &Value, path: &[String]) -> Trial {
    let seen = Seen::default();
    let guide = Guide { value: payload, path: Some(path), seen: &seen };
    let error = unless_panic(|| T::deserialize(guide).err().map(|error| error.to_string()));
    Trial {
        error: error.unwrap_or_else(|| Some("the decoder panicked".to_owned())),
        fields: seen.fields.get(),
        has_passed_place: seen.has_passed_place.get(),
    }
}

/// Runs a decoder, and returns `None` if it panics. A made-up payload must not stop a service whose decoder panics on
/// it.
pub(super) fn unless_panic<T>(decode: impl FnOnce() -> T) -> Option<T> {
    catch_unwind(AssertUnwindSafe(decode)).ok()
}

impl Trial {
    /// Whether the decoder took a plain value at the place, even if it refused a neighbour. A value that serde has
    /// buffered counts as taken.
    pub(super) fn took_place(&self) -> bool {
        self.has_passed_place
            || self.error.as_ref().is_none_or(|it| it.starts_with("missing field"))
    }

    /// The names that serde lists in its error for an `unknown variant` or an `unknown field`.
    pub(super) fn expected_instead_of(&self, kind: &str, name: &str) -> Option<Vec<String>> {
        let rest = self.error.as_ref()?.strip_prefix(&format!("unknown {kind} `{name}`"))?;
        Some(rest.split('`').skip(1).step_by(2).map(str::to_owned).collect())
    }
}

/// A deserializer that leads along a path. It reads all other values as `serde_json` does.
#[derive(Clone, Copy)]
struct Guide<'de> {
    value: &'de Value,
    /// The rest of the path; `None` beside it.
    path: Option<&'de [String]>,
    seen: &'de Seen,
}

/// The parts of a [`Trial`] that the deserializer notices.
#[derive(Default)]
struct Seen {
    fields: Cell<Option<FieldNames>>,
    has_passed_place: Cell<bool>,
}

impl<'de> Guide<'de> {
    fn member(self, name: &str, value: &'de Value) -> Self {
        let rest = self.path.and_then(<[_]>::split_first).filter(|(next, _)| *next == name);
        Self { value, path: rest.map(|(_, rest)| rest), ..self }
    }

    fn is_before_place(self) -> bool {
        self.path.is_some_and(|path| !path.is_empty())
    }
}

impl<'de> Deserializer<'de> for Guide<'de> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.value {
            Value::Object(object) if self.is_before_place() => {
                let mut members: Vec<_> = object
                    .iter()
                    .map(|(name, it)| (name.as_str(), self.member(name, it)))
                    .collect();
                members.sort_by_key(|(_, member)| member.path.is_none());
                visitor.visit_map(MapDeserializer::new(members.into_iter()))
            }
            Value::Array(array) if self.is_before_place() => {
                let items: Vec<_> = array
                    .iter()
                    .enumerate()
                    .map(|(idx, it)| self.member(&idx.to_string(), it))
                    .collect();
                visitor.visit_seq(SeqDeserializer::new(items.into_iter()))
            }
            value => value.deserialize_any(visitor),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.value.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        // Only `serde_json` can fill its own types, such as `RawValue`.
        if name.starts_with('$') {
            self.value.deserialize_newtype_struct(name, visitor)
        } else {
            visitor.visit_newtype_struct(self)
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &str,
        fields: FieldNames,
        visitor: V,
    ) -> Result<V::Value, Error> {
        if self.path == Some(&[]) {
            self.seen.fields.set(Some(fields));
        }
        self.deserialize_any(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: FieldNames,
        visitor: V,
    ) -> Result<V::Value, Error> {
        match self.value.as_object().and_then(|object| object.iter().next()) {
            Some((variant, content)) if self.is_before_place() => visitor
                .visit_enum(Variant { name: variant, content: self.member(variant, content) }),
            _ => self.value.deserialize_enum(name, variants, visitor),
        }
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        // Only `serde_json` reads the name of a property as an integer.
        let is_number = |name: &String| name.parse::<i64>().is_ok();
        match self.path.and_then(<[_]>::first) {
            Some(name) if !is_number(name) => self.deserialize_any(visitor),
            _ => self.value.deserialize_map(visitor),
        }
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit
        unit_struct seq tuple tuple_struct identifier ignored_any
    }
}

impl<'de> IntoDeserializer<'de, Error> for Guide<'de> {
    type Deserializer = Self;

    /// Notes if the decoder has gone on to a neighbour of the place. A map or a sequence calls this when the decoder
    /// asks for the member.
    fn into_deserializer(self) -> Self {
        if self.path.is_none() {
            self.seen.has_passed_place.set(true);
        }
        self
    }
}

/// A variant of an externally tagged enum.
struct Variant<'de> {
    name: &'de str,
    content: Guide<'de>,
}

impl<'de> EnumAccess<'de> for Variant<'de> {
    type Error = Error;
    type Variant = Guide<'de>;

    fn variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> Result<(S::Value, Guide<'de>), Error> {
        Ok((
            seed.deserialize(IntoDeserializer::<Error>::into_deserializer(self.name))?,
            self.content,
        ))
    }
}

impl<'de> VariantAccess<'de> for Guide<'de> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        <()>::deserialize(self)
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_any(visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: FieldNames,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_struct("", fields, visitor)
    }
}
