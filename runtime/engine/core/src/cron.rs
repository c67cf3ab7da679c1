//! Reads a cron expression with its time zone, and finds its due times.
//!
//! When clocks change, it follows the rules of Vixie cron. A fixed time runs once in a repeated hour, and at the end
//! of a skipped hour. An expression with `*` in its minute or hour follows the clock.

mod mistakes;

#[cfg(test)]
mod cron_test;

use croner::parser::{CronParser, FixedTimeRule, Seconds};
use croner::{CronError, JobType, YEAR_UPPER_LIMIT};
use jiff::civil::date;
use jiff::tz::{TimeZone, TimeZoneDatabase};
use jiff::{Timestamp, ZonedDateTime};
use thiserror::Error;
use tidings_types::cron::{DeclaredSchedules, ScheduleRefused, Timing};
use tidings_types::limits::{GROUP_SCHEDULES_MAX, TIMING_BYTES_MAX};
use tidings_types::name::{GroupName, ScheduleName};

/// Within a century, dates fall on the same weekdays again after this many years.
const CALENDAR_CYCLE_YEARS: i32 = 28;

/// A valid expression in a known zone. Its times are wall times in milliseconds since 1970.
#[derive(Clone, Debug)]
pub struct Cron {
    pattern: croner::Cron,
    zone: TimeZone,
}

/// Why an expression or a zone is invalid, and how to correct it.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum BadTiming {
    #[error("a cron expression and a zone may have {TIMING_BYTES_MAX} bytes each")]
    TooLong,
    #[error("invalid cron expression {expression:?}: {advice}")]
    Expression { expression: String, advice: String },
    #[error("unknown time zone {zone:?}: {advice}")]
    Zone { zone: String, advice: String },
}

impl Cron {
    /// Parses an expression and its time zone.
    ///
    /// # Errors
    /// If the zone is unknown, or the expression is invalid, misleading or never due.
    pub fn parse(timing: &Timing) -> Result<Self, BadTiming> {
        if !timing.is_within_limits() {
            return Err(BadTiming::TooLong);
        }
        let Timing { expression, zone } = timing;
        let pattern = mistakes::check_expression(expression)
            .map_err(|advice| BadTiming::Expression { expression: expression.clone(), advice })?;
        // The rules in the binary need no I/O, and a container may have no others.
        let zones = TimeZoneDatabase::bundled();
        match zones.get(zone) {
            Ok(zone) if !zone.is_unknown() => Ok(Self { pattern, zone }),
            _ => Err(BadTiming::Zone {
                zone: zone.clone(),
                advice: mistakes::advise_zone(zone, &zones),
            }),
        }
    }

    /// The first due time after this time. `None` if there is none before the year 5000.
    pub fn next_after(&self, wall_ms: u64) -> Option<u64> {
        let now = self.zoned(wall_ms)?;
        let next = self.pattern.find_next_occurrence(&now, false).ok();
        let candidates = next.into_iter().chain(self.end_of_gap(&now)).filter_map(|it| millis(&it));
        candidates.filter(|&next_ms| wall_ms < next_ms).min()
    }

    /// The last due time up to and including this time.
    pub fn last_until(&self, wall_ms: u64) -> Option<u64> {
        let last = self.pattern.find_previous_occurrence(&self.zoned(wall_ms)?, true).ok()?;
        millis(&last).filter(|&last_ms| last_ms <= wall_ms)
    }

    /// A time in whole seconds as RFC 3339, with the offset of the zone.
    pub fn local_text(&self, wall_ms: u64) -> Option<String> {
        let time = self.zoned(wall_ms)?;
        Some(time.timestamp().display_with_offset(time.offset()).to_string())
    }

    /// The expression in English.
    pub fn describe(&self) -> String {
        self.pattern.describe()
    }

    /// The moment at which the clocks skip the next fixed time, if they do. croner drops that time if the gap ends on
    /// another day, as in Greenland.
    fn end_of_gap(&self, now: &ZonedDateTime) -> Option<ZonedDateTime> {
        let local = self.pattern.find_next_occurrence(&now.datetime(), false).ok()?;
        let before = self.zone.to_ambiguous_timestamp(local).earlier().ok()?;
        if self.zone.to_datetime(before) == local
            || self.pattern.determine_job_type() != JobType::FixedTime
        {
            return None;
        }
        Some(self.zone.following(before).next()?.timestamp().to_zoned_datetime(self.zone.clone()))
    }

    fn zoned(&self, wall_ms: u64) -> Option<ZonedDateTime> {
        Some(timestamp(wall_ms - wall_ms % 1_000)?.to_zoned_datetime(self.zone.clone()))
    }
}

/// Checks the schedules in the plan of a service, each with its short name. It does not read their timings.
///
/// # Errors
/// If a name is invalid or repeated, or there are too many.
pub fn declared<'a>(
    group: &GroupName,
    schedules: impl IntoIterator<Item = (&'a str, Timing)>,
) -> Result<DeclaredSchedules, ScheduleRefused> {
    let mut declared = DeclaredSchedules::new();
    for (name, timing) in schedules {
        ScheduleName::of(Some(group), name)?;
        if group.tick_topic().is_err() {
            return Err(ScheduleRefused::invalid(name, &"the name of its service is too long"));
        }
        if !timing.is_within_limits() {
            return Err(ScheduleRefused::invalid(name, &BadTiming::TooLong));
        }
        if declared.insert(ScheduleName::of(None, name)?, timing).is_some() {
            return Err(ScheduleRefused::invalid(name, &"the service declares it twice"));
        }
        if declared.len() > GROUP_SCHEDULES_MAX {
            return Err(ScheduleRefused::TooMany);
        }
    }
    Ok(declared)
}

/// [`Cron::parse`] with an error that names the schedule.
///
/// # Errors
/// [`ScheduleRefused::Invalid`].
pub fn parse_named(name: &ScheduleName, timing: &Timing) -> Result<Cron, ScheduleRefused> {
    Cron::parse(timing).map_err(|error| ScheduleRefused::invalid(name.as_str(), &error))
}

/// A wall time in milliseconds since 1970 as a timestamp; `None` if it is out of range.
pub fn timestamp(wall_ms: u64) -> Option<Timestamp> {
    Timestamp::from_millisecond(wall_ms.try_into().ok()?).ok()
}

fn millis(time: &ZonedDateTime) -> Option<u64> {
    time.timestamp().as_millisecond().try_into().ok()
}

/// Parses an expression with croner. Fails with [`CronError::TimeSearchLimitExceeded`] if the expression is never due.
fn parse_pattern(expression: &str) -> Result<croner::Cron, CronError> {
    let parser = CronParser::builder()
        .seconds(Seconds::Disallowed)
        .fixed_time_rule(FixedTimeRule::NoWildcard);
    let pattern = parser.build().parse(expression)?;
    // croner searches up to its last year, so a start shortly before that year keeps a futile search short.
    let start = date((YEAR_UPPER_LIMIT - CALENDAR_CYCLE_YEARS - 1) as i16, 1, 1).at(0, 0, 0, 0);
    pattern.find_next_occurrence(&start, true)?;
    Ok(pattern)
}
