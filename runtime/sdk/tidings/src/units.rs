//! Short notation for durations: `10.secs()`, `100.millis()`.

use std::time::Duration;

/// Converts integers to durations. Only `u64` implements it, so that literals need no suffix.
pub trait Units {
    /// A duration in milliseconds.
    fn millis(self) -> Duration;
    /// A duration in seconds.
    fn secs(self) -> Duration;
    /// A duration in minutes.
    fn mins(self) -> Duration;
    /// A duration in hours.
    fn hours(self) -> Duration;
    /// A duration in days of 24 hours.
    fn days(self) -> Duration;
}

impl Units for u64 {
    fn millis(self) -> Duration {
        Duration::from_millis(self)
    }

    fn secs(self) -> Duration {
        Duration::from_secs(self)
    }

    fn mins(self) -> Duration {
        Duration::from_secs(self * 60)
    }

    fn hours(self) -> Duration {
        Duration::from_secs(self * 3_600)
    }

    fn days(self) -> Duration {
        (self * 24).hours()
    }
}

#[cfg(test)]
mod tests {
    use super::Units;

    #[test]
    fn units_are_consistent() {
        assert_eq!((2.secs(), 3.mins(), 4.hours()), (2_000.millis(), 180.secs(), 240.mins()));
    }
}
