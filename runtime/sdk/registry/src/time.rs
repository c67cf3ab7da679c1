//! Writes dates, times and durations as strings of ISO 8601.
//!
//! Every value has a text, also one beyond the year 9999, so that no record is refused for a placeholder in one column.

use jiff::SignedDuration;
use jiff::civil::Date;

use crate::writer::Writer;

const SECONDS_PER_DAY: i64 = 86_400;
/// The Gregorian calendar repeats itself after 400 years.
const DAYS_PER_400_YEARS: i64 = 146_097;
const EPOCH: Date = Date::constant(1970, 1, 1);

/// What Debezium writes for the timestamps `infinity` and `-infinity` of PostgreSQL, in every unit.
const INFINITY: i64 = 9_223_372_036_825_200_000;
const NEGATIVE_INFINITY: i64 = -9_223_372_036_832_400_000;

/// The meaning of an integer that stands for a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Temporal {
    /// Days since 1970.
    Date,
    /// The time since midnight.
    Time(Unit),
    /// The time since 1970 in UTC.
    Instant(Unit),
    /// The time since 1970 on a clock without a time zone.
    Local(Unit),
    Duration(Unit),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unit {
    Milli,
    Micro,
    Nano,
}

impl Temporal {
    /// The meaning of a logical type of Avro.
    pub(crate) fn from_avro(logical_type: &str) -> Option<Self> {
        Some(match logical_type {
            "date" => Self::Date,
            "time-millis" => Self::Time(Unit::Milli),
            "time-micros" => Self::Time(Unit::Micro),
            "timestamp-millis" => Self::Instant(Unit::Milli),
            "timestamp-micros" => Self::Instant(Unit::Micro),
            "timestamp-nanos" => Self::Instant(Unit::Nano),
            "local-timestamp-millis" => Self::Local(Unit::Milli),
            "local-timestamp-micros" => Self::Local(Unit::Micro),
            "local-timestamp-nanos" => Self::Local(Unit::Nano),
            _ => return None,
        })
    }

    /// The meaning of a logical type of Kafka Connect or Debezium.
    pub(crate) fn from_connect(name: &str) -> Option<Self> {
        Some(match name {
            "org.apache.kafka.connect.data.Date" | "io.debezium.time.Date" => Self::Date,
            "org.apache.kafka.connect.data.Time" | "io.debezium.time.Time" => {
                Self::Time(Unit::Milli)
            }
            "io.debezium.time.MicroTime" => Self::Time(Unit::Micro),
            "io.debezium.time.NanoTime" => Self::Time(Unit::Nano),
            "org.apache.kafka.connect.data.Timestamp" => Self::Instant(Unit::Milli),
            "io.debezium.time.Timestamp" => Self::Local(Unit::Milli),
            "io.debezium.time.MicroTimestamp" => Self::Local(Unit::Micro),
            "io.debezium.time.NanoTimestamp" => Self::Local(Unit::Nano),
            "io.debezium.time.MicroDuration" => Self::Duration(Unit::Micro),
            "io.debezium.time.NanoDuration" => Self::Duration(Unit::Nano),
            _ => return None,
        })
    }

    pub(crate) fn write(self, value: i64, writer: &mut Writer) {
        match self {
            Self::Date => writer.quoted(|writer| day(value, writer)),
            Self::Time(unit) => write_time(unit.times(value), writer),
            Self::Instant(_) | Self::Local(_) if value == INFINITY => writer.scalar("infinity"),
            Self::Instant(_) | Self::Local(_) if value == NEGATIVE_INFINITY => {
                writer.scalar("-infinity");
            }
            Self::Instant(unit) => write_instant(unit.times(value), writer),
            Self::Local(unit) => writer.quoted(|writer| date_time(unit.times(value), writer)),
            Self::Duration(unit) => write_duration(unit.times(value), writer),
        }
    }
}

impl Unit {
    fn times(self, value: i64) -> SignedDuration {
        match self {
            Self::Milli => SignedDuration::from_millis(value),
            Self::Micro => SignedDuration::from_micros(value),
            Self::Nano => SignedDuration::from_nanos(value),
        }
    }
}

/// Writes `2026-03-01`. The numbers need not be a real day: a date of Google's has zeros for the parts that it lacks.
pub(crate) fn write_date(year: i64, month: u64, day: u64, writer: &mut Writer) {
    writer.quoted(|writer| date(year, month, day, writer));
}

/// Writes `12:30:00.250`. A `TIME` of MySQL may be negative, or have more than 24 hours.
pub(crate) fn write_time(since_midnight: SignedDuration, writer: &mut Writer) {
    writer.quoted(|writer| {
        if since_midnight.is_negative() {
            writer.raw("-");
        }
        let time = since_midnight.unsigned_abs();
        clock(time.as_secs(), time.subsec_nanos(), writer);
    });
}

/// Writes `2026-03-01T12:30:00.250Z`.
pub(crate) fn write_instant(since_epoch: SignedDuration, writer: &mut Writer) {
    writer.quoted(|writer| {
        date_time(since_epoch, writer);
        writer.raw("Z");
    });
}

/// Writes `PT90.500S`.
pub(crate) fn write_duration(duration: SignedDuration, writer: &mut Writer) {
    writer.quoted(|writer| {
        writer.raw(if duration.is_negative() { "-P" } else { "P" });
        seconds(duration, writer);
    });
}

/// Writes `P1M2DT90.500S`, without the months or days if they are zero.
pub(crate) fn write_period(months: u32, days: u32, rest: SignedDuration, writer: &mut Writer) {
    writer.quoted(|writer| {
        writer.raw("P");
        if months > 0 {
            writer.scalar(months);
            writer.raw("M");
        }
        if days > 0 {
            writer.scalar(days);
            writer.raw("D");
        }
        seconds(rest, writer);
    });
}

fn date_time(since_epoch: SignedDuration, writer: &mut Writer) {
    // Before 1970 both parts are negative, and the clock shows the second before.
    let nanos = since_epoch.subsec_nanos();
    let seconds = since_epoch.as_secs().saturating_sub(i64::from(nanos < 0));
    day(seconds.div_euclid(SECONDS_PER_DAY), writer);
    writer.raw("T");
    let second_of_day = seconds.rem_euclid(SECONDS_PER_DAY).unsigned_abs();
    clock(second_of_day, nanos.rem_euclid(1_000_000_000).unsigned_abs(), writer);
}

fn day(days_since_epoch: i64, writer: &mut Writer) {
    let n_cycles = days_since_epoch.div_euclid(DAYS_PER_400_YEARS);
    let rest = SignedDuration::from_hours(days_since_epoch.rem_euclid(DAYS_PER_400_YEARS) * 24);
    let day = EPOCH.checked_add(rest).expect("the year is before 2370");
    let year = i64::from(day.year()) + n_cycles * 400;
    date(year, day.month().unsigned_abs().into(), day.day().unsigned_abs().into(), writer);
}

fn date(year: i64, month: u64, day: u64, writer: &mut Writer) {
    if (0..=9999).contains(&year) {
        writer.padded(year.unsigned_abs(), 4);
    } else {
        writer.raw(if year < 0 { "-" } else { "+" });
        writer.padded(year.unsigned_abs(), 6);
    }
    writer.raw("-");
    writer.padded(month, 2);
    writer.raw("-");
    writer.padded(day, 2);
}

fn clock(seconds: u64, nanos: u32, writer: &mut Writer) {
    writer.padded(seconds / 3600, 2);
    writer.raw(":");
    writer.padded(seconds / 60 % 60, 2);
    writer.raw(":");
    writer.padded(seconds % 60, 2);
    fraction(nanos, writer);
}

fn seconds(duration: SignedDuration, writer: &mut Writer) {
    let duration = duration.unsigned_abs();
    writer.raw("T");
    writer.scalar(duration.as_secs());
    fraction(duration.subsec_nanos(), writer);
    writer.raw("S");
}

/// The value decides on 0, 3, 6 or 9 digits, so that equal times have equal texts in all formats.
fn fraction(nanos: u32, writer: &mut Writer) {
    if nanos == 0 {
        return;
    }
    writer.raw(".");
    let nanos = u64::from(nanos);
    if nanos.is_multiple_of(1_000_000) {
        writer.padded(nanos / 1_000_000, 3);
    } else if nanos.is_multiple_of(1_000) {
        writer.padded(nanos / 1_000, 6);
    } else {
        writer.padded(nanos, 9);
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;

    fn text(temporal: Temporal, value: i64) -> String {
        let mut writer = Writer::new(0, usize::MAX);
        temporal.write(value, &mut writer);
        serde_json::from_slice(&writer.finish().unwrap()).unwrap()
    }

    #[test]
    fn instants_of_all_centuries_are_read_back_exactly() {
        let micros = -62_000_000_000_000_000..253_000_000_000_000_000_i64;
        for micros in micros.step_by(99_999_999_999_937) {
            let read: Timestamp = text(Temporal::Instant(Unit::Micro), micros).parse().unwrap();
            assert_eq!(read.as_microsecond(), micros);
        }
    }

    #[test]
    fn placeholders_and_extremes_have_a_text() {
        let instant = Temporal::Instant(Unit::Milli);
        assert_eq!(text(instant, -1), "1969-12-31T23:59:59.999Z");
        assert_eq!(text(instant, 253_402_300_799_000), "9999-12-31T23:59:59Z");
        assert_eq!(text(instant, i64::MAX), "+292278994-08-17T07:12:55.807Z");
        assert_eq!(text(instant, i64::MIN), "-292275055-05-16T16:47:04.192Z");
        assert_eq!(text(Temporal::Local(Unit::Micro), INFINITY), "infinity");
        assert_eq!(text(Temporal::Date, i32::MAX.into()), "+5881580-07-11");
        assert_eq!(text(Temporal::Time(Unit::Micro), -3_020_399_000_000), "-838:59:59");
        assert_eq!(text(Temporal::Duration(Unit::Nano), -1), "-PT0.000000001S");
    }
}
