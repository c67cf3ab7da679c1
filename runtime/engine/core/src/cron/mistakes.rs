//! Recognises the usual mistakes in cron expressions and zones, and suggests corrections.

use croner::CronError;
use jiff::tz::TimeZoneDatabase;

use crate::cron::parse_pattern;

const FIELDS_TEXT: &str = "minute, hour, day, month and weekday";
/// The name, the first value and the last value of each field.
const FIELDS: [(&str, u32, u32); 5] =
    [("minute", 0, 59), ("hour", 0, 23), ("day", 1, 31), ("month", 1, 12), ("weekday", 0, 6)];
const WEEKDAYS: [&str; 7] = ["SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT"];
/// The lowest similarity at which a zone is suggested.
const SIMILARITY_MIN: f64 = 0.65;
/// The length of the longest abbreviation of a zone, such as `CEST`, which only resembles a city by chance.
const ABBREVIATION_BYTES_MAX: usize = 4;

/// Parses an expression. The error says why it is wrong, and which expression was probably meant.
pub(super) fn check_expression(expression: &str) -> Result<croner::Cron, String> {
    let mut fields: Vec<_> = expression.split_whitespace().map(str::to_owned).collect();
    if let [nickname] = fields.as_slice()
        && nickname.starts_with('@')
    {
        let advice = "the nicknames are @hourly, @daily, @weekly, @monthly and @yearly";
        return parse_pattern(nickname).map_err(|_| advice.to_owned());
    }
    if let Some((_, zone)) = fields.first().and_then(|first| first.split_once("TZ=")) {
        return Err(format!("set {zone:?} as the schedule's time zone, not in its expression"));
    }
    let mut mistakes = Vec::from_iter(drop_extra_fields(&mut fields));
    let mut fields: [String; 5] = fields.try_into().map_err(|_| {
        format!(
            "it needs the five fields {FIELDS_TEXT}, such as \"30 2 * * *\" for 02:30 every day"
        )
    })?;
    mistakes.extend(replace_question_marks(&mut fields));
    mistakes.extend(complete_steps(&mut fields));
    mistakes.extend(carry_long_steps(&mut fields)?);
    let corrected = fields.join(" ");
    match parse_pattern(&corrected) {
        Ok(pattern) if mistakes.is_empty() => Ok(pattern),
        Ok(_) => Err(format!("{}; did you mean {corrected:?}?", mistakes.join(", and "))),
        Err(error) => {
            mistakes.push(explain(&fields, &error));
            Err(mistakes.join(", and "))
        }
    }
}

/// Drops the fields beyond the usual five. Quartz and Spring begin with the second. Quartz and EventBridge can end with
/// the year.
fn drop_extra_fields(fields: &mut Vec<String>) -> Option<String> {
    let extra = match fields.as_slice() {
        [_, _, day, _, weekday, _] if day == "?" || weekday == "?" => "year",
        [_, _, _, _, _, _] => "seconds",
        [_, _, _, _, _, _, _] => "seconds and no year",
        _ => return None,
    };
    if extra != "year" {
        fields.remove(0);
    }
    fields.truncate(FIELDS.len());
    Some(format!("a schedule has no {extra}, only {FIELDS_TEXT}"))
}

/// Replaces the question marks in the fields. croner takes `?` as `*`. But the expression comes from Quartz, so its
/// weekdays would be off by one.
fn replace_question_marks(fields: &mut [String; 5]) -> Option<String> {
    if !fields.iter().any(|field| field.contains('?')) {
        return None;
    }
    fields.iter_mut().for_each(|field| *field = field.replace('?', "*"));
    let [.., weekday] = fields;
    let mut named = String::new();
    let mut is_count = false;
    for character in weekday.chars() {
        let idx =
            character.to_digit(10).and_then(|digit| digit.checked_sub(1)).filter(|_| !is_count);
        match idx.and_then(|idx| WEEKDAYS.get(idx as usize)) {
            Some(name) => named.push_str(name),
            None => named.push(character),
        }
        is_count = matches!(character, '#' | '/');
    }
    let numbering =
        if named == *weekday { "" } else { ", where weekday 1 is Sunday and not Monday" };
    *weekday = named;
    Some(format!("'?' belongs to Quartz{numbering}"))
}

/// Turns `0/15` into `*/15`, and `5/15` into `5-59/15`.
fn complete_steps(fields: &mut [String; 5]) -> Option<String> {
    let before = fields.clone();
    for (field, (_, first, last)) in fields.iter_mut().zip(FIELDS) {
        let complete = |part: &str| match part.split_once('/') {
            Some((start, step)) if start.is_empty() || start.parse() == Ok(first) => {
                format!("*/{step}")
            }
            Some((start, step)) if start.parse::<u32>().is_ok() => format!("{start}-{last}/{step}"),
            _ => part.to_owned(),
        };
        *field = field.split(',').map(complete).collect::<Vec<_>>().join(",");
    }
    (before != *fields).then(|| "a step needs '*' or a range before it".to_owned())
}

/// Corrects the steps that are too long for their field. A step starts again with each hour, day, month, year or week,
/// so croner takes `*/90` minutes as hourly. Moves such a step to the next field, or fails if no single expression has
/// that interval.
fn carry_long_steps(fields: &mut [String; 5]) -> Result<Option<String>, String> {
    let too_long = fields.iter().zip(FIELDS).find_map(|(field, (name, first, last))| {
        let mut steps = field.split(',').filter_map(|it| it.split_once('/')?.1.parse::<u32>().ok());
        let n_values = last - first + 1;
        steps.find(|&step| n_values < step).map(|step| (name, step, n_values))
    });
    let Some((name, step, n_values)) = too_long else { return Ok(None) };
    let mistake = format!(
        "the {name} has only {n_values} values, so a step of {step} matches only the first"
    );
    let [minute, hour, day, month, weekday] = fields;
    match name {
        "minute" if hour == "*" && step.is_multiple_of(60) && step <= 24 * 60 => {
            *minute = "0".to_owned();
            *hour = format!("*/{}", step / 60);
        }
        "hour" if day == "*" && step.is_multiple_of(24) && step <= 31 * 24 => {
            *hour = "0".to_owned();
            *day = format!("*/{}", step / 24);
        }
        "minute" if hour == "*" && step == 90 => {
            let days = format!("{day} {month} {weekday}");
            return Err(format!(
                "{mistake}; use the two schedules \"0 */3 {days}\" and \"30 1-23/3 {days}\""
            ));
        }
        _ => return Err(format!("{mistake}; tick more often, and let the handler skip ticks")),
    }
    Ok(Some(mistake))
}

/// Explains why the fields are invalid. The errors of croner do not name their field, so each field is tried alone.
fn explain(fields: &[String; 5], error: &CronError) -> String {
    for (idx, (field, (name, first, last))) in fields.iter().zip(FIELDS).enumerate() {
        let alone = format!("{}{field}{}", "* ".repeat(idx), " *".repeat(FIELDS.len() - 1 - idx));
        if parse_pattern(&alone).is_err() {
            let names = match name {
                "month" => " or JAN to DEC",
                "weekday" => " or SUN to SAT",
                _ => "",
            };
            return format!(
                "the {name} is {field:?}, but it takes {first} to {last}{names}, as in \"*\", \"1,3\", \"1-5\" or \"*/2\""
            );
        }
    }
    let [minute, hour, _, month, _] = fields;
    match error {
        CronError::TimeSearchLimitExceeded => format!(
            "it is never due, because there is no such date; the last day of the month is \"{minute} {hour} L {month} *\""
        ),
        error => error.to_string(),
    }
}

/// Suggests the zone whose city is most like the city in `wanted`.
pub(super) fn advise_zone(wanted: &str, zones: &TimeZoneDatabase) -> String {
    let wanted = wanted.to_lowercase().replace(' ', "_");
    let city = |name: &str| name.rsplit('/').next().unwrap_or_default().to_lowercase();
    let similarity = |name: &str| strsim::normalized_levenshtein(&city(name), &city(&wanted));
    // Abbreviations are ambiguous, and the offsets below `Etc` have the opposite sign.
    let names = zones.available().map(|name| name.as_str().to_owned());
    let places = names.filter(|name| name.contains('/') && !name.starts_with("Etc/"));
    match places.map(|name| (similarity(&name), name)).max_by(|a, b| a.0.total_cmp(&b.0)) {
        Some((similarity, name))
            if similarity >= SIMILARITY_MIN && wanted.len() > ABBREVIATION_BYTES_MAX =>
        {
            format!("did you mean {name:?}?")
        }
        _ => "use \"UTC\" or an IANA time zone name, such as \"Europe/Berlin\" or \
            \"America/New_York\""
            .to_owned(),
    }
}
