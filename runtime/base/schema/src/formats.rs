//! The values of `format` that are checked.
//!
//! The checks of JSON Schema refuse texts that decoders accept, such as a UUID without hyphens, or a time with a
//! space in it. These checks are as lenient as the decoders. All other formats are only notes.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde_json::{Map, Number, Value};
use uuid::Uuid;

/// The name of a format, and its check.
type TextFormat = (&'static str, fn(&str) -> bool);

pub(crate) const TEXT_FORMATS: [TextFormat; 7] = [
    ("uuid", |text| Uuid::try_parse(text).is_ok()),
    ("date", starts_with_date),
    ("date-time", starts_with_date),
    ("partial-date-time", starts_with_date),
    ("ip", |text| text.parse::<IpAddr>().is_ok()),
    ("ipv4", |text| text.parse::<Ipv4Addr>().is_ok()),
    ("ipv6", |text| text.parse::<Ipv6Addr>().is_ok()),
];

/// The names that schemars and OpenAPI give to integer types, with the least and the greatest value.
pub(crate) const INTEGER_FORMATS: [(&str, i64, u64); 10] = [
    ("int8", i8::MIN as i64, i8::MAX as u64),
    ("int16", i16::MIN as i64, i16::MAX as u64),
    ("int32", i32::MIN as i64, i32::MAX as u64),
    ("int64", i64::MIN, i64::MAX as u64),
    ("int", i64::MIN, i64::MAX as u64),
    ("uint8", 0, u8::MAX as u64),
    ("uint16", 0, u16::MAX as u64),
    ("uint32", 0, u32::MAX as u64),
    ("uint64", 0, u64::MAX),
    ("uint", 0, u64::MAX),
];

/// Whether a number is in this range, and is written as an integer. JSON Schema also takes `1.0` and `1e3` for
/// integers, but serde does not.
pub(crate) fn is_integer_within(number: &Number, min: i64, max: u64) -> bool {
    number.as_u64().map_or_else(|| number.as_i64().is_some_and(|it| it >= min), |it| it <= max)
}

/// Whether events are checked against this format.
pub(crate) fn is_checked(format: &str) -> bool {
    TEXT_FORMATS.iter().any(|it| it.0 == format) || INTEGER_FORMATS.iter().any(|it| it.0 == format)
}

/// Removes the format of a schema, unless it is checked. The encoding of a string is never checked: only old drafts
/// ask for that, and decoders differ about padding.
pub(crate) fn remove_unchecked(keywords: &mut Map<String, Value>) {
    keywords.remove("contentEncoding");
    keywords.remove("contentMediaType");
    if !keywords.get("format").and_then(Value::as_str).is_some_and(is_checked) {
        keywords.remove("format");
    }
}

/// Replaces the format of a numeric type with its range, which a comparison understands.
pub(crate) fn replace_with_range(keywords: &mut Map<String, Value>) {
    let format = keywords.get("format").and_then(Value::as_str);
    // An `f32` takes all integers, but not every `f64`.
    if format == Some("float") {
        keywords.entry("minimum").or_insert(i64::MIN.into());
        keywords.entry("maximum").or_insert(i64::MAX.into());
        return;
    }
    let Some(&(_, min, max)) = INTEGER_FORMATS.iter().find(|it| Some(it.0) == format) else {
        return;
    };
    keywords.remove("format");
    // A comparison knows no limit above `i64::MAX`. This keeps `u64` wider than `i64`.
    let max = if max == u64::MAX { i64::MAX as u64 } else { max.min(i64::MAX as u64 - 1) };
    for (keyword, limit) in [("minimum", Value::from(min)), ("maximum", Value::from(max))] {
        let own = keywords.get(keyword).and_then(Value::as_number);
        if !own.is_some_and(|own| is_integer_within(own, min, max)) {
            keywords.insert(keyword.to_owned(), limit);
        }
    }
}

/// Whether a text starts with a date. Libraries agree only on the start of a time: year, month and day with hyphens
/// between them.
fn starts_with_date(text: &str) -> bool {
    let mut starts =
        text.trim_start_matches([' ', '+', '-']).split(|c: char| !c.is_ascii_digit() && c != '-');
    let mut numbers = starts.next().unwrap_or_default().split('-');
    let mut is_next = |min, max| {
        numbers
            .next()
            .and_then(|it| it.parse::<u32>().ok())
            .is_some_and(|it| (min..=max).contains(&it))
    };
    is_next(0, 999_999) && is_next(1, 12) && is_next(1, 31)
}
