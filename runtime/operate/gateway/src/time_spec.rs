//! A time as people write it: `2026-01-02T03:04:05Z`, or `10m` for ten minutes ago, or from now.

use serde::Deserialize;
use tidings_config::quantity::{parse_duration, parse_time_ms};
use tidings_types::seam::millis;

/// An absolute time, or a duration before or after now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub(crate) enum TimeSpec {
    /// Milliseconds since 1970.
    At(u64),
    /// A duration in milliseconds.
    Duration(u64),
}

impl TimeSpec {
    /// The time in milliseconds since 1970, if it is `now_ms` now. A duration counts back from now.
    pub(crate) const fn past_ms(self, now_ms: u64) -> u64 {
        match self {
            Self::At(at_ms) => at_ms,
            Self::Duration(ago_ms) => now_ms.saturating_sub(ago_ms),
        }
    }

    /// As [`Self::past_ms`], but a duration counts forward from now.
    pub(crate) const fn future_ms(self, now_ms: u64) -> u64 {
        match self {
            Self::At(at_ms) => at_ms,
            Self::Duration(delay_ms) => now_ms.saturating_add(delay_ms),
        }
    }
}

impl TryFrom<String> for TimeSpec {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let starts_with_date = text.trim().split_once('-').is_some_and(|(year, _)| {
            year.len() == 4 && year.bytes().all(|byte| byte.is_ascii_digit())
        });
        let time = parse_time_ms(&text);
        if starts_with_date || time.is_ok() {
            return time.map(Self::At);
        }
        let duration = parse_duration(&text).map(millis).map(Self::Duration);
        duration.map_err(|why| format!("{why}; a time is written as 2026-01-02T03:04:05Z"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moments_are_read_as_written() {
        let read = |text: &str| TimeSpec::try_from(text.to_owned());
        assert_eq!(read("1970-01-01T00:00:01.5Z"), Ok(TimeSpec::At(1_500)));
        assert_eq!(read("19700101T000002Z"), Ok(TimeSpec::At(2_000)));
        assert_eq!(read("10m"), Ok(TimeSpec::Duration(600_000)));
        assert_eq!(read("1h 30m"), Ok(TimeSpec::Duration(5_400_000)));
        for bad in ["", "10", "yesterday", "-5m", "1969-12-31T23:59:59Z", "10m ago?"] {
            assert!(read(bad).is_err(), "{bad}");
        }
    }
}
