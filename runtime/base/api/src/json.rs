//! Which JSON the consumers of an event can decode.

use std::fmt;

use serde::de::{MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;
use thiserror::Error;

/// Levels of arrays and objects that consumers can decode: the limit of `serde_json`.
pub const DEPTH_MAX: usize = 127;

/// A number with this many digits and a two-digit exponent still fits into an `f64`.
const SAFE_DIGITS_MAX: usize = 200;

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

/// Like [`check`], for JSON whose syntax is known to be valid. It parses the text again only if it may exceed a limit.
///
/// # Errors
/// As for [`check`].
pub fn check_limits(json: &RawValue) -> Result<(), Undecodable> {
    if may_exceed_limits(json.get().as_bytes()) { check(json.get()) } else { Ok(()) }
}

/// Looks for many brackets or digits, a surrogate escape, or a long exponent. A match inside a string only costs time.
#[allow(clippy::needless_bitwise_bool, reason = "only loops without branches are vectorized")]
fn may_exceed_limits(json: &[u8]) -> bool {
    if json.len() > 2 * DEPTH_MAX && count_opening_brackets(json) > DEPTH_MAX {
        return true;
    }
    let from = |start| json.get(start..).unwrap_or_default();
    let mut may_have_exponent = false;
    let mut has_surrogate = false;
    for (((a, b), c), d) in json.iter().zip(from(1)).zip(from(2)).zip(from(3)) {
        let is_exponent = matches!(a, b'e' | b'E') & (b.is_ascii_digit() | (*b == b'+'));
        may_have_exponent |= is_exponent & c.is_ascii_digit() & d.is_ascii_digit();
        has_surrogate |= (*a == b'\\') & (*b == b'u') & matches!(c, b'd' | b'D');
    }
    // A longer number fills at least one of these chunks.
    let mut chunks = json.chunks_exact(SAFE_DIGITS_MAX / 2);
    has_surrogate
        || (may_have_exponent && has_long_exponent(json))
        || chunks.any(|chunk| chunk.iter().all(u8::is_ascii_digit))
}

/// Whether an `e` and at least three digits end a value. In a hexadecimal ID, more of the string follows them.
fn has_long_exponent(json: &[u8]) -> bool {
    for after_e in json.split(|it| matches!(it, b'e' | b'E')).skip(1) {
        let exponent = after_e.strip_prefix(b"+").unwrap_or(after_e);
        let n_digits = exponent.iter().take_while(|it| it.is_ascii_digit()).count();
        let ends_value = match exponent.get(n_digits) {
            Some(next) => matches!(next, b',' | b']' | b'}') || next.is_ascii_whitespace(),
            None => json.ends_with(after_e),
        };
        if n_digits >= 3 && ends_value {
            return true;
        }
    }
    false
}

fn count_opening_brackets(json: &[u8]) -> usize {
    // Sums of single bytes vectorize best.
    let count =
        |chunk: &[u8]| chunk.iter().map(|it| u8::from(matches!(it, b'[' | b'{'))).sum::<u8>();
    json.chunks(128).map(|chunk| usize::from(count(chunk))).sum()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_check_agrees_with_a_full_parse() {
        let mut texts = Vec::from(
            [
                "1e308",
                "1e309",
                "-1E+309",
                "1e0309",
                "1e-999",
                "[1e309,2]",
                "[1e309]",
                r#"{"e":1e309}"#,
                "[1e309\n]",
                r#""\ud800""#,
                r#""\uDC00""#,
                r#""\ud83d\ude00""#,
            ]
            .map(str::to_owned),
        );
        for n in 1..400 {
            texts.push("[".repeat(n) + &"]".repeat(n));
            texts.push("9".repeat(n));
            texts.push(format!("[{}e99]", "9".repeat(n)));
        }
        for text in texts {
            let json = serde_json::from_str(&text).unwrap();
            assert_eq!(check_limits(json).is_ok(), check(&text).is_ok(), "{text}");
        }
        assert!(!may_exceed_limits(br#"{"name":"Zo\u00eb","sizes":[1.5e10,2]}"#));
        assert!(!may_exceed_limits(br#"["550e8400-e29b-41d4-a716-4e6655e40000","e123e4"]"#));
    }
}
