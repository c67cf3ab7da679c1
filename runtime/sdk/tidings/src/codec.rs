//! Payload encoding: JSON ([RFC 8259](https://www.rfc-editor.org/rfc/rfc8259)).
//!
//! `tidings tail`, `curl` and services in other languages can read it, and types can gain fields.
//! For another format, implement [`Event`](crate::event::Event) manually.

mod checked;
pub(crate) mod renames;
pub(crate) mod tree;

use std::fmt::Display;

use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;

use crate::codec::checked::{Checked, Nulls, in_field};
use crate::codec::tree::{Tree, is_reordering};

/// The first capacity of a buffer for JSON of an unknown size.
const USUAL_JSON_BYTES: usize = 128;

/// An event's payload cannot be encoded.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("content cannot be encoded: {reason}")]
#[non_exhaustive]
pub struct EncodeError {
    /// The codec's error message.
    pub reason: String,
}

/// Bytes cannot be decoded as the payload of an event type.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("content cannot be decoded: {reason}")]
#[non_exhaustive]
pub struct DecodeError {
    /// The codec's error message.
    pub reason: String,
}

impl EncodeError {
    /// An error with this reason, for manual implementations of [`Event`](crate::event::Event).
    pub fn new(reason: impl Display) -> Self {
        Self { reason: reason.to_string() }
    }

    pub(crate) fn undecodable(DecodeError { reason }: DecodeError) -> Self {
        Self::new(format_args!("its own type cannot decode it: {reason}"))
    }
}

impl DecodeError {
    /// An error with this reason, for manual implementations of [`Event`](crate::event::Event).
    pub fn new(reason: impl Display) -> Self {
        Self { reason: reason.to_string() }
    }
}

/// Encodes payloads as JSON.
#[derive(Clone, Copy, Debug)]
pub struct Json;

impl Json {
    /// Appends the encoded value to `target`. Integers of any size and finite floats are exact.
    ///
    /// # Errors
    /// An [`EncodeError`] if `Serialize` fails, or if JSON cannot represent the value:
    /// - a float that is NaN or infinite,
    /// - more than 127 levels of nested sequences, maps, structs and variants,
    /// - a map whose keys are not strings, numbers or booleans,
    /// - a `Some` that would be decoded as `None`, such as `Some(None)` or `Some(())`.
    pub fn encode<T: Serialize + DeserializeOwned>(
        value: &T,
        target: &mut Vec<u8>,
    ) -> Result<(), EncodeError> {
        let start = target.len();
        let nulls = write(value, target)?;
        if nulls.count.get() == 0 {
            return Ok(());
        }
        // A type may read `null` as `Some(None)` and an absent field as `None`. Only a trial tells.
        let json = target.get(start..).unwrap_or_default();
        let decoded: T = Self::decode(json).map_err(EncodeError::undecodable)?;
        if write(&decoded, &mut Vec::new())?.count < nulls.count {
            let reason = "a `Some` that is written as null would arrive as `None`";
            return Err(EncodeError::new(in_field(nulls.field.get(), reason)));
        }
        Ok(())
    }

    /// Decodes a value.
    ///
    /// # Errors
    /// A [`DecodeError`] if the bytes are not valid JSON for this type. It names the field, such as `lines[2].cents`.
    pub fn decode<T: DeserializeOwned>(payload: &[u8]) -> Result<T, DecodeError> {
        // One check of the whole text is faster than the check of each name and string in it.
        if let Ok(text) = str::from_utf8(payload)
            && let Ok(value) = serde_json::from_str(text)
        {
            return Ok(value);
        }
        decode_with_path(payload)
    }
}

/// Decodes while tracking the current field. This is slower, so it only runs after the fast path has failed.
#[cold]
fn decode_with_path<T: DeserializeOwned>(payload: &[u8]) -> Result<T, DecodeError> {
    let mut json = serde_json::Deserializer::from_slice(payload);
    match serde_path_to_error::deserialize(&mut json) {
        Ok(value) => match json.end() {
            Ok(()) => Ok(value),
            Err(error) => Err(DecodeError::new(error)),
        },
        Err(error) => Err(error_with_path(&error)),
    }
}

fn error_with_path(error: &serde_path_to_error::Error<serde_json::Error>) -> DecodeError {
    if error.inner().is_data() && error.path().iter().next().is_some() {
        DecodeError::new(in_field(&error.path().to_string(), error.inner()))
    } else {
        DecodeError::new(error.inner())
    }
}

/// As [`Json::encode`], for a value that only another type decodes.
pub(crate) fn to_json(value: &impl Serialize) -> Result<Vec<u8>, EncodeError> {
    to_json_with_capacity(value, USUAL_JSON_BYTES)
}

/// As [`to_json`], if the size of the JSON can be guessed. The buffer then need not grow step by step.
pub(crate) fn to_json_with_capacity(
    value: &impl Serialize,
    n_bytes: usize,
) -> Result<Vec<u8>, EncodeError> {
    let mut json = Vec::with_capacity(n_bytes);
    write(value, &mut json)?;
    Ok(json)
}

/// Compares the encoding of a value with the encoding of its decoded copy, because types need not implement
/// `PartialEq`. Formats other than JSON always pass.
pub(crate) fn check_unchanged(written: &[u8], read_back: &[u8]) -> Result<(), EncodeError> {
    if is_reordering(written, read_back) {
        return Ok(());
    }
    let (Ok(written), Ok(read_back)) = (Tree::parse(written), Tree::parse(read_back)) else {
        return Ok(());
    };
    let Some(path) = written.first_difference(&read_back) else { return Ok(()) };
    let reason = "its own type would decode it as another value";
    Err(EncodeError::new(in_field(&path.to_string(), reason)))
}

fn write(value: &impl Serialize, target: &mut Vec<u8>) -> Result<Nulls, EncodeError> {
    let nulls = Nulls::default();
    serde_json::to_writer(target, &Checked::new(value, &nulls)).map_err(EncodeError::new)?;
    Ok(nulls)
}
