//! The payload of a request: JSON in `data`, or any bytes in `data_base64`.
//!
//! Both fields are accepted as the read routes write them, so that an event can be sent as it was
//! read.

use std::borrow::Cow;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::value::RawValue;
use tidings_api::error_codes;
use tidings_api::json;

use crate::problem::Problem;

/// Combines an optional JSON field with its flag `{field}_is_null`, which stands for the value `null`.
///
/// # Errors
/// If both are set.
pub(crate) fn value_or_null<'a>(
    field: &str,
    value: Option<&'a RawValue>,
    is_null: bool,
) -> Result<Option<&'a RawValue>, Problem> {
    if !is_null {
        return Ok(value);
    }
    if value.is_some() {
        let detail = format!("{field} and {field}_is_null are both set; send only one of them");
        return Err(Problem::new(error_codes::WRONG_SHAPE, detail));
    }
    Ok(Some(RawValue::NULL))
}

/// The bytes to store, which are `null` if both fields are absent.
///
/// # Errors
/// If the fields contradict each other, `data_base64` is not base64, or no
/// consumer can decode `data`.
pub(crate) fn payload<'a>(
    data: Option<&'a RawValue>,
    data_base64: Option<&str>,
) -> Result<Cow<'a, [u8]>, Problem> {
    let wrong_shape = |detail: &str| Problem::new(error_codes::WRONG_SHAPE, detail);
    let Some(encoded) = data_base64 else {
        let data = data.unwrap_or(RawValue::NULL);
        json::check_limits(data).map_err(|error| {
            Problem::new(error_codes::BAD_EVENT, format!("data cannot be decoded: {error}"))
        })?;
        return Ok(data.get().as_bytes().into());
    };
    let bytes = STANDARD
        .decode(encoded)
        .map_err(|error| wrong_shape(&format!("data_base64 is not base64: {error}")))?;
    // A user who edits `data` of an event that also has `data_base64` must not get the old bytes.
    if data.is_some_and(|data| !tokens(data.get().as_bytes()).eq(tokens(&bytes))) {
        return Err(wrong_shape("data and data_base64 differ; send only one of them"));
    }
    Ok(bytes.into())
}

/// The bytes of JSON without the white space between its tokens.
fn tokens(json: &[u8]) -> impl Iterator<Item = u8> {
    let mut is_string = false;
    let mut is_escaped = false;
    json.iter().copied().filter(move |&byte| {
        is_string ^= byte == b'"' && !is_escaped;
        is_escaped = byte == b'\\' && !is_escaped;
        is_string || !byte.is_ascii_whitespace()
    })
}

pub(crate) fn into_bytes(json: Box<RawValue>) -> Bytes {
    Box::<str>::from(json).into_boxed_bytes().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(data: &str, bytes: &str) -> Option<Vec<u8>> {
        let data: &RawValue = serde_json::from_str(data).unwrap();
        payload(Some(data), Some(&STANDARD.encode(bytes))).ok().map(Cow::into_owned)
    }

    /// `data` may differ from the bytes only in white space outside of strings.
    #[test]
    fn edited_data_is_not_overruled_by_old_bytes() {
        let bytes = "{\n \"a\\\\\": \"b\\\" c\"\n}\n";
        for same in [r#"{"a\\":"b\" c"}"#, r#"{ "a\\" : "b\" c" }"#] {
            assert_eq!(stored(same, bytes), Some(bytes.into()), "{same}");
        }
        for edited in ["{}", r#"{"a\\":"b\"c"}"#, r#"{"a\\":"b\" d"}"#] {
            assert_eq!(stored(edited, bytes), None, "{edited}");
        }
    }
}
