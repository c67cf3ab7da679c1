//! What the headers of an event say about its payload: whether it is JSON, and whether it is a tombstone.

use serde_json::value::RawValue;
use tidings_types::layout::headers;

use crate::json;

/// The header that marks an empty payload as the deletion of its key.
pub const TOMBSTONE: &str = "kafka-tombstone";
/// The headers with the content type. The attribute of CloudEvents counts before the plain header.
const CONTENT_TYPES: [&str; 2] = ["datacontenttype", "content-type"];

/// Whether an event with these encoded headers deletes its key. An empty payload alone does not say that, because it
/// is also a valid message of Protobuf.
pub fn is_tombstone(payload: &[u8], encoded_headers: &[u8]) -> bool {
    let has_mark = |pairs: Vec<(&str, &str)>| pairs.iter().any(|(name, _)| *name == TOMBSTONE);
    payload.is_empty() && headers::parse(encoded_headers).is_ok_and(has_mark)
}

/// The text of a payload that is JSON which consumers can decode. If the headers have a content type, it decides.
pub fn json_text<'a>(payload: &'a [u8], headers: &[(&str, &str)]) -> Option<&'a str> {
    json_value(payload, headers)?;
    str::from_utf8(payload).ok()
}

/// Like [`json_text`], but without surrounding white space, and ready to embed in a response.
pub fn json_value<'a>(payload: &'a [u8], headers: &[(&str, &str)]) -> Option<&'a RawValue> {
    let is_meant_as_json = match content_type(headers) {
        Some(content_type) => content_type.to_ascii_lowercase().contains("json"),
        None => !is_json_by_chance(payload),
    };
    if !is_meant_as_json {
        return None;
    }
    serde_json::from_slice(payload)
        .ok()
        .filter(|value: &&RawValue| json::check_limits(value).is_ok())
}

/// Whether a payload without a content type is probably binary, even if it can be parsed. The tag and the length of
/// the first field of Protobuf can be white space, which no writer of JSON puts before a lone number.
pub fn is_json_by_chance(payload: &[u8]) -> bool {
    payload.first().is_some_and(u8::is_ascii_whitespace)
        && !matches!(payload.trim_ascii_start().first(), Some(b'{' | b'['))
}

fn content_type<'a>(headers: &[(&str, &'a str)]) -> Option<&'a str> {
    CONTENT_TYPES.into_iter().find_map(|wanted| {
        let header = headers.iter().find(|(name, _)| name.eq_ignore_ascii_case(wanted));
        header.map(|&(_, value)| value).filter(|value| !value.is_empty())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_type_decides_and_otherwise_the_bytes_do() {
        let protobuf = b"\n\r4006381333931";
        assert_eq!(json_text(protobuf, &[]), None);
        assert!(json_text(protobuf, &[("Content-Type", "application/json")]).is_some());
        assert_eq!(json_text(b"81", &[("content-type", "application/x-protobuf")]), None);
        let both = [("content-type", "text/plain"), ("datacontenttype", "a/b+JSON; c=d")];
        assert_eq!(json_text(b"81", &both), Some("81"));
        for json in ["81\n", "\n{}", " []"] {
            assert_eq!(json_text(json.as_bytes(), &[]), Some(json));
        }
    }
}
