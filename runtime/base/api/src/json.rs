//! Which JSON the consumers of an event can decode.

use std::fmt;

use serde::de::{MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use thiserror::Error;

/// Levels of arrays and objects that consumers can decode: the limit of `serde_json`.
pub const DEPTH_MAX: usize = 127;

/// Why consumers cannot decode a text, with the line and the column in it.
#[derive(Debug, Error)]
#[error(
    "{0}; services decode at most {DEPTH_MAX} levels of nesting, numbers up to 1.8e308, and \\u \
     escapes of whole characters"
)]
pub struct Undecodable(serde_json::Error);

/// Checks that a text can be decoded as `serde_json::Value`, without building that value.
///
/// # Errors
/// If it is not JSON, is nested deeper than [`DEPTH_MAX`], or has a number beyond the range of `f64`
/// or half of a surrogate pair. The grammar of JSON allows the last three.
pub fn check(json: &str) -> Result<(), Undecodable> {
    serde_json::from_str(json).map(|AnyValue| ()).map_err(Undecodable)
}

/// Reads every string and number. `IgnoredAny` would only skip them.
struct AnyValue;

impl<'de> Deserialize<'de> for AnyValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self)
    }
}

impl<'de> Visitor<'de> for AnyValue {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_bool<E>(self, _: bool) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_i64<E>(self, _: i64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_u64<E>(self, _: u64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_f64<E>(self, _: f64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_str<E>(self, _: &str) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Self, A::Error> {
        while elements.next_element::<Self>()?.is_some() {}
        Ok(self)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Self, A::Error> {
        while entries.next_entry::<Self, Self>()?.is_some() {}
        Ok(self)
    }
}
