//! Checks in a unit test that a change of an event type is safe.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use serde_json::Value;
use tidings_api::EventInfo;
use tidings_config::text_file;
use tidings_schema::{Compatibility, Schema, can_read, can_read_transitively, can_replace};

use crate::event::{Event, EventType, decode_as};

/// Checks that the type `E` and its committed schema can read each other's events.
///
/// The schema is the file `TYPE.json` in `dir`, which belongs in version control. The first call creates the file, and
/// a compatible change rewrites it. `tidings schema check DIR` compares these files with a running cluster. The
/// replaced schemas are kept in `earlier/TYPE.jsonl`, and `E` must read their events, which may still be stored.
///
/// If `dir` has a file `TYPE.jsonl` with events from `tidings tail -o jsonl`, then `E` must also decode them. The same
/// goes for the types that it upgrades, but check their schemas with separate calls.
///
/// ```no_run
/// # use tidings::prelude::*;
/// #[derive(Event, Serialize, Deserialize, JsonSchema)]
/// #[event(topic = "orders", type = "order.placed.v1", key = id)]
/// struct OrderPlaced { id: u64 }
///
/// tidings::testkit::check_schema::<OrderPlaced>("schemas");
/// ```
///
/// # Panics
/// If the change is breaking or cannot be proven compatible, if the topic or the key field has changed, if `E` has no
/// schema, or if a file cannot be read or written.
#[track_caller]
pub fn check_schema<E: Event>(dir: impl AsRef<Path>) {
    if let Err(problems) = check::<E>(dir.as_ref(), true) {
        panic!("{problems}");
    }
}

/// Like [`check_schema`], for a type that a service only handles. No other code reads its events, so it may drop
/// fields and add variants.
///
/// # Panics
/// As [`check_schema`].
#[track_caller]
pub fn check_consumer_schema<E: Event>(dir: impl AsRef<Path>) {
    if let Err(problems) = check::<E>(dir.as_ref(), false) {
        panic!("{problems}");
    }
}

fn check<E: Event>(dir: &Path, is_published: bool) -> Result<(), String> {
    let versions: Vec<_> = EventType::of::<E>().versions().take(100).collect();
    let names: Vec<_> = versions.iter().map(|version| version.name).collect();
    for name in &names {
        decode_all::<E>(&dir.join(file_name(name, "jsonl")), &names)?;
    }
    let mut own = versions.into_iter().filter(|version| E::TYPES.contains(&version.name));
    own.try_for_each(|event_type| check_type(event_type, dir, is_published))
}

fn check_type(event_type: EventType, dir: &Path, is_published: bool) -> Result<(), String> {
    let name = event_type.name;
    let path = dir.join(file_name(name, "json"));
    let new = document(event_type)?;
    let old = read(&path)?.map(|text| serde_json::from_str::<Value>(&text)).transpose();
    let old = old.map_err(|error| format!("{}: {error}", path.display()))?;
    let problems = old.as_ref().map_or(Ok(Vec::new()), |old| compare(old, &new, is_published))?;
    if !problems.is_empty() {
        return Err(unsafe_change(name, &problems.join("\n  "), &path.display().to_string()));
    }
    let earlier_path = dir.join("earlier").join(file_name(name, "jsonl"));
    let earlier = read(&earlier_path)?.unwrap_or_default();
    let reader = parse(&new)?;
    for (number, line) in numbered_lines(&earlier) {
        let place = format!("line {number} of {}", earlier_path.display());
        let writer = Schema::parse(line).map_err(|error| format!("{place}: {error}"))?;
        let answer = can_read_transitively(&reader, &writer);
        if answer != Compatibility::Compatible {
            let problem = format!("new code reads earlier events: {answer}");
            return Err(unsafe_change(name, &problem, &place));
        }
    }
    if old.as_ref() == Some(&new) {
        return Ok(());
    }
    if let Some(old) = old.map(|old| old.to_string()) {
        let lines: Vec<_> = earlier.lines().filter(|line| *line != old).chain([&*old]).collect();
        write(&earlier_path, &(lines.join("\n") + "\n"))?;
    }
    write(&path, &format!("{new:#}\n"))
}

/// The message for problems that a comparison with the schema at `place` has found.
fn unsafe_change(event_type: &str, problems: &str, place: &str) -> String {
    format!(
        "the change of {event_type} is not safe:\n  {problems}\nPublish it as a new version with \
         `#[event(upgrades = …)]`. If you know that it is safe, delete {place}."
    )
}

fn parse(document: &Value) -> Result<Schema, String> {
    Schema::parse(&document.to_string()).map_err(|error| error.to_string())
}

fn file_name(event_type: &str, extension: &str) -> String {
    format!("{}.{extension}", event_type.replace(['/', '\\'], "_"))
}

/// The schema of a type, with the names by which `tidings schema check` finds its events.
fn document(event_type: EventType) -> Result<Value, String> {
    let EventType { topic, name, schema, .. } = event_type;
    let json =
        schema().ok_or_else(|| format!("{name} has no schema; add `#[derive(JsonSchema)]`"))?;
    Schema::parse(&json).map_err(|error| format!("{name}: {error}"))?;
    let mut document: Value = serde_json::from_str(&json).expect("it was parsed above");
    if let Value::Object(keywords) = &mut document {
        keywords.extend([("x-topic".to_owned(), topic.into()), ("x-type".to_owned(), name.into())]);
    }
    Ok(document)
}

fn compare(old: &Value, new: &Value, is_published: bool) -> Result<Vec<String>, String> {
    let mut problems = Vec::new();
    for (keyword, name) in [("x-topic", "topic"), ("x-key", "field of the key")] {
        if let Some(before) = old.get(keyword).filter(|before| Some(*before) != new.get(keyword)) {
            problems.push(format!(
                "the {name} is no longer {before}, so new events can overtake old events"
            ));
        }
    }
    let old = parse(old)?;
    let new = parse(new)?;
    let backward = ("new code reads old events", can_replace(&new, &old));
    let forward = is_published.then(|| ("old code reads new events", can_read(&old, &new)));
    let unsafe_ways =
        [backward].into_iter().chain(forward).filter(|it| it.1 != Compatibility::Compatible);
    problems.extend(unsafe_ways.map(|(direction, answer)| format!("{direction}: {answer}")));
    Ok(problems)
}

/// Decodes the events in a file that have one of these types.
fn decode_all<E: Event>(path: &Path, versions: &[&str]) -> Result<(), String> {
    let lines = read(path)?.unwrap_or_default();
    for (number, line) in numbered_lines(&lines) {
        let place = || format!("{}:{number}", path.display());
        let event: EventInfo =
            serde_json::from_str(line).map_err(|error| format!("{}: {error}", place()))?;
        let payload = event.data.as_ref().map_or("null", |data| data.get());
        if versions.contains(&event.kind.as_str())
            && let Err(error) = decode_as::<E>(&event.kind, payload.as_bytes())
        {
            return Err(format!("{} cannot read the stored event {}: {error}", E::TYPE, place()));
        }
    }
    Ok(())
}

/// The text of a file; `None` if it does not exist.
fn read(path: &Path) -> Result<Option<String>, String> {
    match text_file::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some).map_err(|error| format!("{}: {error}", path.display())),
    }
}

fn write(path: &Path, text: &str) -> Result<(), String> {
    let created = path.parent().map_or(Ok(()), fs::create_dir_all);
    let written = created.and_then(|()| fs::write(path, text));
    written.map_err(|error| format!("{}: {error}", path.display()))
}

/// The lines that are not blank, with their numbers from 1.
fn numbered_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    (1..).zip(text.lines()).filter(|(_, line)| !line.trim().is_empty())
}
