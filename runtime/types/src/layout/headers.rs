//! The headers of an event: pairs of names and values.
//!
//! ```text
//!   name length u16 · value length u16 · name · value   (for each header)
//! ```
//!
//! The publisher sets them. `HEADERS_BYTES_MAX` limits their encoded size, which also counts towards
//! the size of the event. Events that a handler emits get [`CAUSE`] and [`SOURCE`].

use super::byte_reader::Malformed;
use crate::event::BadEvent;
use crate::limits::HEADERS_BYTES_MAX;

/// Header with the id of the event whose handler emitted this event. Named as in CloudEvents.
pub const CAUSE: &str = "causationid";
/// Header with the group whose handler emitted the event. Named as in CloudEvents.
pub const SOURCE: &str = "source";
/// Header of the local copy of an event at a broker: its session, partition, offset and fencing token.
pub const COPIED_FROM: &str = "tidings-copied-from";

/// Encodes the headers that a publisher has set.
///
/// # Errors
/// If they are too large, or one of them is [`COPIED_FROM`].
pub fn encode<'a>(
    pairs: impl Iterator<Item = (&'a str, &'a str)> + Clone,
) -> Result<Vec<u8>, BadEvent> {
    let n_bytes = pairs.clone().map(|(name, value)| 4 + name.len() + value.len()).sum();
    if n_bytes > HEADERS_BYTES_MAX {
        return Err(BadEvent::HeadersTooLarge { n_bytes });
    }
    let mut encoded = Vec::with_capacity(n_bytes);
    for (name, value) in pairs {
        if name == COPIED_FROM {
            return Err(BadEvent::ReservedHeader { name: COPIED_FROM });
        }
        put(&mut encoded, name, value);
    }
    Ok(encoded)
}

/// Appends one header. If a text exceeds 64 KiB, only its start is appended, which also exceeds
/// `HEADERS_BYTES_MAX`.
pub fn put(target: &mut Vec<u8>, name: &str, value: &str) {
    let [name, value] = [name, value].map(start_of);
    let length = |text: &str| u16::try_from(text.len()).expect("it was cut");
    target.extend(length(name).to_le_bytes());
    target.extend(length(value).to_le_bytes());
    target.extend(name.as_bytes());
    target.extend(value.as_bytes());
}

fn start_of(text: &str) -> &str {
    let ends = (0..=text.len().min(u16::MAX.into())).rev();
    ends.filter_map(|end| text.get(..end)).next().unwrap_or_default()
}

/// Parses all headers.
pub fn parse(mut bytes: &[u8]) -> Result<Vec<(&str, &str)>, Malformed> {
    let malformed = |why| Malformed { what: "headers", why };
    let mut headers = Vec::new();
    while !bytes.is_empty() {
        let (&[n0, n1, v0, v1], rest) = bytes.split_first_chunk().ok_or(malformed("too short"))?;
        let (n_name, n_value) = (u16::from_le_bytes([n0, n1]), u16::from_le_bytes([v0, v1]));
        let (name, rest) = rest.split_at_checked(n_name.into()).ok_or(malformed("too short"))?;
        let (value, rest) = rest.split_at_checked(n_value.into()).ok_or(malformed("too short"))?;
        let text = |part| str::from_utf8(part).map_err(|_| malformed("not UTF-8"));
        headers.push((text(name)?, text(value)?));
        bytes = rest;
    }
    Ok(headers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_have_their_golden_bytes() {
        let mut bytes = Vec::new();
        put(&mut bytes, "a", "bc");
        assert_eq!(bytes, b"\x01\0\x02\0abc");
        put(&mut bytes, "d", "");
        assert_eq!(parse(&bytes), Ok(vec![("a", "bc"), ("d", "")]));
        bytes.pop();
        assert!(parse(&bytes).is_err());
    }

    /// A later check of the size must find that the headers are too large.
    #[test]
    fn a_header_of_any_length_can_be_put() {
        let mut bytes = Vec::new();
        put(&mut bytes, "a", &"ü".repeat(40_000));
        assert!(HEADERS_BYTES_MAX < bytes.len());
        assert!(parse(&bytes).is_ok());
    }
}
