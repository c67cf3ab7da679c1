//! Durations, times and sizes as people write them: `7d`, `2026-01-02T03:04:05Z`, `10 GiB`.
//!
//! Settings, flags, HTTP requests and bridges all use these parsers.
//!
//! Printed quantities parse back to the same value, so that a printed configuration can be used.

use std::time::Duration;

use bytesize::ByteSize;
use jiff::civil::date;
use jiff::fmt::temporal::Pieces;
use jiff::{SignedDuration, Span, SpanRelativeTo};

/// Units in bytes, from largest to smallest.
const SIZES: [(&str, u64); 9] = [
    ("TiB", 1 << 40),
    ("TB", 1_000_000_000_000),
    ("GiB", 1 << 30),
    ("GB", 1_000_000_000),
    ("MiB", 1 << 20),
    ("MB", 1_000_000),
    ("KiB", 1 << 10),
    ("kB", 1_000),
    ("B", 1),
];

/// Units in milliseconds, from largest to smallest.
const TIMES: [(&str, u128); 5] =
    [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];

/// The last time that RFC 3339 can express, 9999-12-31T23:59:59.999Z, in milliseconds since 1970.
pub const TIME_MS_MAX: u64 = 253_402_300_799_999;

/// Parses a duration: `10s`, `1h 30m`, `7d`, `2w`, or ISO 8601 such as `P1DT12H`. A day has 24 hours.
///
/// # Errors
/// For any other text, for negative durations, and for months and years, whose length varies.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let shown = cut_short(text);
    let expected = || format!("{shown:?} is not a duration such as 250ms, 10s, 1h 30m or 7d");
    // jiff reads `10:30:00` as ten and a half hours, but people mean a time of day.
    if text.contains(':') {
        return Err(expected());
    }
    let span: Span = text.trim().parse().map_err(|_| {
        if text.contains('.') {
            format!("{}; days and weeks cannot be fractional: write 1d 12h", expected())
        } else {
            expected()
        }
    })?;
    if span.get_months() != 0 || span.get_years() != 0 {
        return Err(format!("{shown:?} has months or years, whose length varies: write days"));
    }
    let duration: SignedDuration =
        span.to_duration(SpanRelativeTo::days_are_24_hours()).map_err(|_| expected())?;
    Duration::try_from(duration).map_err(|_| format!("{shown:?} is negative"))
}

/// Parses an RFC 3339 time, such as `2026-01-02T03:04:05Z`, into whole milliseconds since 1970. A zone
/// name in brackets after the offset is ignored.
///
/// # Errors
/// For any other text, for a time without an offset, and for one outside the years 1970 to 9999.
pub fn parse_time_ms(text: &str) -> Result<u64, String> {
    let wrong = |why: &str| format!("{:?} {why}", cut_short(text));
    let expected = || wrong("is not a time such as 2026-01-02T03:04:05Z");
    let text = text.trim();
    let zoned = text.split_once('[').filter(|_| text.ends_with(']'));
    // Not parsed as a `Timestamp`, whose range ends a day before the range of RFC 3339.
    let pieces = Pieces::parse(zoned.map_or(text, |(time, _)| time)).map_err(|_| expected())?;
    let time = pieces.date().to_datetime(pieces.time().ok_or_else(expected)?);
    let offset = pieces.to_numeric_offset();
    let offset =
        offset.ok_or_else(|| wrong("has no offset: add Z for UTC, or one such as +02:00"))?;
    let since_1970 = time.duration_since(date(1970, 1, 1).at(0, 0, 0, 0))
        - SignedDuration::from_secs(offset.seconds().into());
    let time_ms = u64::try_from(since_1970.as_millis()).ok().filter(|&ms| ms <= TIME_MS_MAX);
    time_ms.ok_or_else(|| wrong("is not within the years 1970 to 9999"))
}

/// The start of a text for an error message; a request can hold megabytes.
fn cut_short(text: &str) -> String {
    text.chars().take(60).collect()
}

/// Formats a duration with millisecond precision.
pub fn show_duration(duration: Duration) -> String {
    let mut rest = duration.as_millis();
    let mut parts = Vec::new();
    for (unit, unit_ms) in TIMES {
        if rest >= unit_ms {
            parts.push(format!("{}{unit}", rest / unit_ms));
            rest %= unit_ms;
        }
    }
    if parts.is_empty() { "0s".to_owned() } else { parts.join(" ") }
}

/// Parses a size: `1048576`, `512 MiB`, `1.5GB`. A number without a unit is in bytes.
pub fn parse_size(text: &str) -> Result<u64, String> {
    match text.trim().parse() {
        // The parser saturates.
        Ok(ByteSize(u64::MAX)) => Err(format!("{text:?} is too large: sizes must be below 16 EiB")),
        Ok(ByteSize(bytes)) => Ok(bytes),
        Err(_) => Err(format!("{text:?} is not a size such as 1048576, 512MiB or 10GB")),
    }
}

/// Formats a size for people, such as `1.5 GiB`.
pub fn show_rounded_size(bytes: u64) -> String {
    ByteSize(bytes).display().iec().to_string()
}

/// Formats a size exactly, in the unit with the smallest number.
pub fn show_size(bytes: u64) -> String {
    let divides =
        |(_, unit_bytes): &&(&str, u64)| bytes >= *unit_bytes && bytes.is_multiple_of(*unit_bytes);
    match SIZES.iter().filter(divides).min_by_key(|(_, unit_bytes)| bytes / unit_bytes) {
        Some((unit, unit_bytes)) => format!("{} {unit}", bytes / unit_bytes),
        None => "0 B".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_read_back_as_shown() {
        for (text, ms, shown) in [
            ("10s", 10_000, "10s"),
            ("7d", 604_800_000, "7d"),
            ("90m", 5_400_000, "1h 30m"),
            ("1 hour 250 ms", 3_600_250, "1h 250ms"),
            ("2w", 1_209_600_000, "14d"),
            ("P1DT12H", 129_600_000, "1d 12h"),
            ("1.5h", 5_400_000, "1h 30m"),
            ("0s", 0, "0s"),
        ] {
            let duration = parse_duration(text).unwrap();
            assert_eq!(duration.as_millis(), ms, "{text}");
            assert_eq!(show_duration(duration), shown);
            assert_eq!(parse_duration(shown), Ok(duration));
        }
        for bad in ["", "10", "soon", "-5s", "1 month", "P1Y", "10:30:00", "1d 10:30:00", "5m ago"]
        {
            assert!(parse_duration(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn times_need_an_offset_and_reach_the_year_9999() {
        for (text, ms) in [
            ("1970-01-01T00:00:01.5009Z", 1_500),
            ("1970-01-01 02:00:01+02:00", 1_000),
            ("1970-01-01T02:00:01+0200", 1_000),
            ("1969-12-31T23:00:01-01:00", 1_000),
            ("1970-01-01T02:00+02:00[GMT+02:00]", 0),
            ("9999-12-31T23:59:59.9999999Z", TIME_MS_MAX),
        ] {
            assert_eq!(parse_time_ms(text), Ok(ms), "{text}");
        }
        let out_of_range = ["1969-12-31T23:59:59Z", "9999-12-31T23:59:59-01:00"];
        for bad in ["", "10m", "2026-01-02", "2026-01-02T03:04:05"].iter().chain(&out_of_range) {
            assert!(parse_time_ms(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn sizes_read_back_as_shown() {
        for (text, bytes, shown) in [
            ("0", 0, "0 B"),
            ("1048576", 1 << 20, "1 MiB"),
            ("512MiB", 512 << 20, "512 MiB"),
            ("10 gb", 10_000_000_000, "10 GB"),
            ("1.5GiB", 3 << 29, "1536 MiB"),
            ("1001", 1001, "1001 B"),
        ] {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
            assert_eq!(show_size(bytes), shown);
            assert_eq!(parse_size(shown), Ok(bytes));
        }
        for bad in ["", "MiB", "-1", "1.5", "12 parsecs", "99999999999 TiB"] {
            assert!(parse_size(bad).is_err(), "{bad}");
        }
    }
}
