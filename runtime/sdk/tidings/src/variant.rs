//! What `#[derive(Event)]` needs for an enum whose variants each have their own event type.
//!
//! A variant's payload is only its content, so other languages see an ordinary object. serde would put the variant's
//! name around it.

use std::any::TypeId;
use std::borrow::Cow;
use std::collections::BTreeMap;

use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::de::{
    DeserializeOwned, DeserializeSeed, EnumAccess, Error, IntoDeserializer, VariantAccess, Visitor,
};
use serde::{Deserialize, Deserializer, Serialize, forward_to_deserialize_any};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::codec::{DecodeError, EncodeError, Json};
use crate::event::{Event, EventType};

const NOT_AN_OBJECT: &str = "each variant of an event must have named fields, or one struct";

/// The variant of `E` with this index, in the form of its payload.
#[derive(Debug)]
pub struct Variant<E, const IDX: u32>(pub(crate) E);

/// Presents a payload as the content of the variant with this index.
struct Content<D> {
    idx: u32,
    payload: D,
}

/// Describes a variant. `next` describes the one after it.
pub fn describe<E: Event, const IDX: u32>(
    name: &'static str,
    schema: fn() -> Option<String>,
    next: Option<fn() -> EventType>,
) -> EventType {
    EventType { id: TypeId::of::<Variant<E, IDX>>(), topic: E::TOPIC, name, schema, upgrades: next }
}

/// Appends the content of a variant to `target`.
///
/// # Errors
/// As [`Json::encode`].
pub fn encode<E: Serialize + DeserializeOwned>(
    event: &E,
    target: &mut Vec<u8>,
) -> Result<(), EncodeError> {
    let mut tagged = Vec::new();
    Json::encode(event, &mut tagged)?;
    let by_name: BTreeMap<String, &RawValue> =
        serde_json::from_slice(&tagged).map_err(EncodeError::new)?;
    let content = by_name.into_values().next().ok_or_else(|| EncodeError::new(NOT_AN_OBJECT))?;
    target.extend_from_slice(content.get().as_bytes());
    Ok(())
}

/// Decodes the content of the variant with this index.
///
/// # Errors
/// As [`Json::decode`].
pub fn decode<E: DeserializeOwned, const IDX: u32>(payload: &[u8]) -> Result<E, DecodeError> {
    Json::decode::<Variant<E, IDX>>(payload).map(|variant| variant.0)
}

impl<'de, E: Deserialize<'de>, const IDX: u32> Deserialize<'de> for Variant<E, IDX> {
    fn deserialize<D: Deserializer<'de>>(payload: D) -> Result<Self, D::Error> {
        E::deserialize(Content { idx: IDX, payload }).map(Self)
    }
}

impl<E: JsonSchema, const IDX: u32> JsonSchema for Variant<E, IDX> {
    fn schema_name() -> Cow<'static, str> {
        E::schema_name()
    }

    fn schema_id() -> Cow<'static, str> {
        format!("{}:{IDX}", E::schema_id()).into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let of_enum = E::json_schema(generator).to_value();
        let by_name =
            of_enum.pointer(&format!("/oneOf/{IDX}/properties")).and_then(Value::as_object);
        let content = by_name.and_then(|by_name| by_name.values().next());
        // A schema that was written by hand may have another shape.
        content.and_then(|content| content.clone().try_into().ok()).unwrap_or_default()
    }
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Content<D> {
    type Error = D::Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        visitor.visit_enum(self)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map struct enum identifier ignored_any
    }
}

impl<'de, D: Deserializer<'de>> EnumAccess<'de> for Content<D> {
    type Error = D::Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), D::Error> {
        let variant =
            seed.deserialize(IntoDeserializer::<D::Error>::into_deserializer(self.idx))?;
        Ok((variant, self))
    }
}

impl<'de, D: Deserializer<'de>> VariantAccess<'de> for Content<D> {
    type Error = D::Error;

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        self.payload.deserialize_struct("payload", fields, visitor)
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, D::Error> {
        seed.deserialize(self.payload)
    }

    fn unit_variant(self) -> Result<(), D::Error> {
        Err(D::Error::custom(NOT_AN_OBJECT))
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, _: V) -> Result<V::Value, D::Error> {
        Err(D::Error::custom(NOT_AN_OBJECT))
    }
}
