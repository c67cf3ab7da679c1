//! Due times and errors. Most tests name a behaviour of a cron library that a schedule must not have.

use std::iter::successors;

use super::*;

const BERLIN: &str = "Europe/Berlin";
const MINUTE_MS: u64 = 60_000;
/// The local midnights before the clocks of Berlin change.
const SPRING: &str = "2027-03-28T00:00:00+01:00";
const AUTUMN: &str = "2027-10-31T00:00:00+02:00";

fn parse(expression: &str, zone: &str) -> Result<Cron, BadTiming> {
    Cron::parse(&Timing { expression: expression.to_owned(), zone: zone.to_owned() })
}

fn ms(time: &str) -> u64 {
    time.parse::<Timestamp>().unwrap().as_millisecond() as u64
}

/// The next due times in Berlin, each as `MM-DD HH:MM+OFFSET`.
fn times<const N: usize>(expression: &str, after: &str) -> [String; N] {
    let cron = parse(expression, BERLIN).unwrap();
    let mut at_ms = ms(after);
    [(); N].map(|()| {
        at_ms = cron.next_after(at_ms).unwrap();
        let text = cron.local_text(at_ms).unwrap();
        format!("{} {}{}", &text[5..10], &text[11..16], &text[19..22])
    })
}

#[track_caller]
fn assert_advice(expression: &str, zone: &str, advice: &str) {
    let error = parse(expression, zone).unwrap_err().to_string();
    assert!(error.contains(advice), "{error}");
}

/// Without the feature `tzdb-bundle-always`, its bundled database is empty.
#[test]
fn jiff_1_0_2_knows_zones_without_the_files_of_the_system() {
    assert!(TimeZoneDatabase::bundled().available().count() > 400);
    assert_eq!(times("0 12 1 1,7 *", SPRING), ["07-01 12:00+02", "01-01 12:00+01"]);
}

#[test]
fn croner_5_1_by_default_skips_and_doubles_a_list_of_hours_but_a_schedule_does_not() {
    let expression = "30 2,14 * * *";
    let zone = TimeZoneDatabase::bundled().get(BERLIN).unwrap();
    let n_by_default = |midnight: &str| {
        let start = midnight.parse::<Timestamp>().unwrap().to_zoned_datetime(zone.clone());
        let all = CronParser::new().parse(expression).unwrap().iter_after(start.clone());
        all.take_while(|time| time.date() == start.date()).count()
    };
    assert_eq!([SPRING, AUTUMN].map(n_by_default), [1, 3]);
    assert_eq!(times(expression, SPRING), ["03-28 03:00+02", "03-28 14:30+02", "03-29 02:30+02"]);
    assert_eq!(times(expression, AUTUMN), ["10-31 02:30+02", "10-31 14:30+01", "11-01 02:30+01"]);
}

#[test]
fn croner_5_1_refuses_a_step_from_a_number_so_the_error_suggests_a_range() {
    assert!(CronParser::new().parse("0/15 * * * *").is_err());
    assert_advice("0/15 * * * *", "UTC", r#"did you mean "*/15 * * * *"?"#);
    assert_advice("5/15 * 1/2 * *", "UTC", r#"did you mean "5-59/15 * */2 * *"?"#);
}

#[test]
fn croner_5_1_takes_every_90_minutes_as_hourly_so_it_is_refused() {
    let next =
        parse_pattern("*/90 * * * *").unwrap().iter_after(date(2027, 1, 1).at(0, 0, 0, 0)).next();
    assert_eq!(next, Some(date(2027, 1, 1).at(1, 0, 0, 0)));
    assert_advice("*/90 * * * *", "UTC", r#""0 */3 * * *" and "30 1-23/3 * * *""#);
    assert_advice("*/120 * * * *", "UTC", r#"did you mean "0 */2 * * *"?"#);
    assert_advice("0 */48 * * *", "UTC", r#"did you mean "0 0 */2 * *"?"#);
    assert_advice("0 0 */45 * *", "UTC", "let the handler skip ticks");
}

#[test]
fn croner_5_1_parses_30_february_so_it_is_refused_as_never_due() {
    assert!(CronParser::new().parse("0 6 30 2 *").is_ok());
    assert_advice("0 6 30 2 *", "UTC", r#"the last day of the month is "0 6 L 2 *""#);
    assert_eq!(times("0 6 L 2 *", SPRING), ["02-29 06:00+01", "02-28 06:00+01"]);
    // These are due once in 28 years.
    (0..7).for_each(|weekday| assert!(parse(&format!("0 0 * 2 {weekday}#5"), "UTC").is_ok()));
}

/// Greenland skips the last hour of a Saturday.
#[test]
fn croner_5_1_skips_a_weekly_run_in_a_gap_that_ends_at_midnight_but_a_schedule_does_not() {
    let cron = parse("30 23 * * SAT", "America/Nuuk").unwrap();
    let before_ms = ms("2027-03-27T12:00:00Z");
    let end_ms = ms("2027-03-28T00:00:00-01:00");
    let of_croner =
        cron.pattern.find_next_occurrence(&cron.zoned(before_ms).unwrap(), false).unwrap();
    assert_eq!(of_croner.date(), date(2027, 4, 3));
    assert_eq!(cron.next_after(before_ms), Some(end_ms));
    assert_eq!(cron.next_after(end_ms), millis(&of_croner));
}

#[test]
fn jiff_cron_0_3_0_loses_ticks_on_days_of_change_but_a_restart_at_night_moves_none() {
    assert_eq!(
        times("0 */6 * * *", SPRING),
        ["03-28 06:00+02", "03-28 12:00+02", "03-28 18:00+02"]
    );
    assert_eq!(
        times("0 */6 * * *", AUTUMN),
        ["10-31 06:00+01", "10-31 12:00+01", "10-31 18:00+01"]
    );
    assert_eq!(times("0 9 * * *", "2027-03-28T01:00:00+01:00"), ["03-28 09:00+02"]);
    assert_eq!(times("0 9 * * *", "2027-10-31T01:00:00+02:00"), ["10-31 09:00+01"]);
}

/// Whenever a leader looks, it must find the same due times before and after that moment.
#[test]
fn cron_0_17_0_steps_back_in_the_repeated_hour_but_ticks_only_move_forward() {
    assert_eq!(
        times("30 * * * *", "2027-10-31T02:00:00+02:00"),
        ["10-31 02:30+02", "10-31 02:30+01"]
    );
    for expression in ["*/5 * * * *", "30 * * * *", "30 2 * * *", "0,30 1-3 * * *"] {
        let cron = parse(expression, BERLIN).unwrap();
        for midnight_ms in [SPRING, AUTUMN].map(ms) {
            let all = successors(cron.last_until(midnight_ms), |&at_ms| cron.next_after(at_ms));
            let all: Vec<_> = all.take(70).collect();
            for now_ms in (0..60).map(|step| midnight_ms + step * 5 * MINUTE_MS + 17) {
                let n_due = all.partition_point(|&due_ms| due_ms <= now_ms);
                let found = [cron.last_until(now_ms), cron.next_after(now_ms)].map(Option::unwrap);
                assert_eq!(
                    found,
                    all[n_due - 1..=n_due],
                    "{expression} at {:?}",
                    cron.local_text(now_ms)
                );
            }
        }
    }
}

#[test]
fn cron_0_17_0_and_jiff_cron_0_3_0_count_from_sunday_but_here_1_is_monday() {
    assert_eq!(times("0 9 * * 1", SPRING), ["03-29 09:00+02"]);
    assert_eq!(times("0 9 * * 0", SPRING), ["03-28 09:00+02"]);
    assert_eq!(times("0 9 * * 7", SPRING), ["03-28 09:00+02"]);
    // Either the day or the weekday is enough.
    assert_eq!(times("0 9 31 * 1", SPRING), ["03-29 09:00+02", "03-31 09:00+02"]);
}

#[test]
fn cronexpr_1_7_0_nats_2_15_and_croniter_8_0_1_double_a_night_but_a_daily_tick_comes_once_a_day() {
    let mut days =
        times::<365>("30 2 * * *", "2027-01-01T00:00:00Z").map(|it| it[..5].to_owned()).to_vec();
    days.dedup();
    assert_eq!((days.len(), &*days[0], &*days[364]), (365, "01-01", "12-31"));
}

#[test]
fn expressions_of_other_schedulers_get_their_translation() {
    for (foreign, own) in [
        ("0 30 2 * * *", "30 2 * * *"),
        ("0 0/5 14 * * ? *", "*/5 14 * * *"),
        ("0 12 * * ? *", "0 12 * * *"),
        ("0 2 ? * 2-6", "0 2 * * MON-FRI"),
        ("0 15 10 ? * 6#3", "15 10 * * FRI#3"),
    ] {
        assert_advice(foreign, "UTC", &format!("did you mean {own:?}?"));
        assert!(parse(own, "UTC").is_ok());
    }
    assert_advice(
        "CRON_TZ=Asia/Tokyo 0 2 * * *",
        "UTC",
        r#"set "Asia/Tokyo" as the schedule's time zone"#,
    );
    assert_advice("0 24 * * *", "UTC", r#"the hour is "24", but it takes 0 to 23"#);
    assert_advice("0 2 * * monday", "UTC", "SUN to SAT");
    assert_advice("", "UTC", "five fields");
    assert_advice("@nightly", "UTC", "@daily");
    assert_eq!(times("@daily", SPRING), ["03-29 00:00+02"]);
}

#[test]
fn a_wrong_zone_gets_the_nearest_name() {
    for (wrong, right) in
        [("Europe/Berln", BERLIN), ("Berlin", BERLIN), ("US/New York", "America/New_York")]
    {
        assert_advice("@daily", wrong, &format!("did you mean {right:?}?"));
    }
    for wrong in ["CEST", "+02:00", "GMT+2", "", "Etc/Unknown"] {
        assert_advice("@daily", wrong, "an IANA time zone name");
    }
}
