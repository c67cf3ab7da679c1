//! `tidings schema check`: whether new code and a running cluster can read each other's events.
//!
//! The command compares the schemas itself, so that the nodes spend no time on it.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde_json::Value;
use tidings::api::routes::{ListSchemas, ReadEvents, ShowTopic};
use tidings::api::{
    EventInfo, PageQuery, SchemaInfo, SchemaRole, TopicInfo, TopicTypeInfo, TopicTypesInfo,
    printable,
};
use tidings_client::NodeClient;
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::{count, count_noun};
use tidings_config::text_file;
use tidings_schema::{Compatibility, Schema, can_read};
use tidings_types::event::kind_without_version;

/// The most requests that search for the newest events of a type. Each request searches a topic for up to a second.
const SEARCHES_MAX: usize = 30;

/// Check that new code and the cluster can read each other's events
///
/// Compares each schema file with the registered schemas in both directions, and validates the newest stored events
/// against it. Without files, compares the handlers' registered schemas with the publishers'. Exits with 1 unless
/// everything is proven compatible.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Files with "x-topic" and "x-type", as written by `check_schema`, or directories of them
    paths: Vec<PathBuf>,
    /// The new code only handles these types, so do not check that services can read its events
    #[arg(long, requires = "paths")]
    handles_only: bool,
    /// Number of recent stored events to validate per type
    #[arg(long, value_name = "N", default_value_t = 1_000)]
    events: usize,
}

/// The answer to one question about one event type.
#[derive(Serialize)]
struct Finding {
    topic: String,
    #[serde(rename = "type")]
    event_type: String,
    /// What was checked, such as `billing reads new events`.
    check: String,
    /// The result of the check: `compatible`, `unknown` or `breaking`.
    result: &'static str,
    reason: Option<String>,
    /// The groups that would fail to decode events.
    affected: Vec<String>,
}

/// An event type in the cluster, and the findings about it.
struct Subject<'a> {
    topic: &'a str,
    info: &'a TopicTypeInfo,
    findings: &'a mut Vec<Finding>,
}

pub(crate) async fn run(
    context: &Context,
    server: &NodeClient,
    args: Args,
) -> Result<(), CliError> {
    let topics = server.call(ListSchemas::request()).await?;
    let mut findings = Vec::new();
    for path in schema_files(&args.paths)? {
        let SchemaFile { topic, event_type, schema: new } = read_schema(&path)?;
        let known = topics.iter().find(|it| it.topic == topic);
        let stored = match known {
            Some(_) => newest_events(server, &topic, &event_type, args.events).await?,
            None => Some(Vec::new()),
        };
        let unknown = TopicTypeInfo { event_type, consumers: Vec::new(), schemas: Vec::new() };
        let types = known.map_or(&[][..], |it| &it.types);
        let info = types.iter().find(|it| it.event_type == unknown.event_type);
        let mut subject =
            Subject { topic: &topic, info: info.unwrap_or(&unknown), findings: &mut findings };
        subject.check_reader("new code", &Ok(&new), &[]);
        subject.try_events(&new, stored.as_deref());
        if info.is_none() {
            subject.check_topic(&topics);
            context.output.hint(&format!(
                "{topic} has no schema of {}, and no service that handles it",
                unknown.event_type
            ));
        }
        if !args.handles_only {
            subject.check_writer(&new);
            subject.check_version(types);
            subject.check_key(&new);
        }
    }
    for topic in topics.iter().filter(|_| args.paths.is_empty()) {
        for info in &topic.types {
            Subject { topic: &topic.topic, info, findings: &mut findings }.check_registered();
        }
    }
    report(context, &findings)
}

impl Subject<'_> {
    /// Whether a reader decodes the events of each version of each publisher.
    fn check_reader(&mut self, name: &str, reader: &Result<&Schema, String>, affected: &[String]) {
        for writer in self.info.schemas.iter().filter(|it| it.role == SchemaRole::Publisher) {
            let version = if writer.is_newest { "" } else { "an earlier version of " };
            let answer = reader.clone().and_then(|reader| Ok(can_read(reader, &parse(writer)?)));
            let check = format!("{name} reads the events of {version}{}", writer.owner);
            self.add(check, answer.unwrap_or_else(Compatibility::Unknown), affected);
        }
    }

    /// Whether each consumer decodes the events of a new writer.
    fn check_writer(&mut self, writer: &Schema) {
        for group in &self.info.consumers {
            let answer = self.schema_of(group).map(|reader| can_read(&reader, writer));
            let check = format!("{group} reads the events of new code");
            self.add(
                check,
                answer.unwrap_or_else(Compatibility::Unknown),
                std::slice::from_ref(group),
            );
        }
    }

    /// Whether a type that is new on its topic is already known on another topic.
    fn check_topic(&mut self, topics: &[TopicTypesInfo]) {
        let has_type =
            |it: &&TopicTypesInfo| it.types.iter().any(|it| it.event_type == self.info.event_type);
        if let Some(other) = topics.iter().find(has_type) {
            let reason =
                format!("the file says {}, but the type is known on {}", self.topic, other.topic);
            self.add(
                "the topic stays the same".to_owned(),
                Compatibility::Unknown(reason),
                &other.consumers,
            );
        }
    }

    /// Whether the groups that handle another version of the type also handle this version.
    fn check_version(&mut self, types: &[TopicTypeInfo]) {
        let name = kind_without_version(&self.info.event_type);
        let versions = types.iter().filter(|it| kind_without_version(&it.event_type) == name);
        let groups: BTreeSet<_> = versions.flat_map(|it| &it.consumers).collect();
        for group in groups.into_iter().filter(|it| !self.info.consumers.contains(it)) {
            let reason =
                "it handles only other versions; deploy it first, with `upgrades`".to_owned();
            let check = format!("{group} reads the events of new code");
            self.add(check, Compatibility::Breaking(reason), std::slice::from_ref(group));
        }
    }

    /// Whether new events get their key from the same fields as old events.
    fn check_key(&mut self, writer: &Schema) {
        let current = self.info.schemas.iter().filter(|it| it.is_enforced && it.is_newest);
        let mut keys = current.filter_map(|it| it.key.as_deref());
        let new = writer.key_pointers().join(", ");
        if let Some(before) = keys.find(|before| *before != new) {
            let reason =
                format!("its field is no longer {before}, so new events may overtake old events");
            self.add(
                "the key stays the same".to_owned(),
                Compatibility::Unknown(reason),
                &self.info.consumers,
            );
        }
    }

    fn check_registered(&mut self) {
        for group in &self.info.consumers {
            let reader = self.schema_of(group);
            self.check_reader(
                group,
                &reader.as_ref().map_err(String::clone),
                std::slice::from_ref(group),
            );
        }
    }

    /// Checks that a reader decodes the stored events. `events` is `None` if another broker stores them.
    fn try_events(&mut self, reader: &Schema, events: Option<&[EventInfo]>) {
        let Some(events) = events else { return };
        let mut failures = events.iter().filter(|it| !it.is_tombstone()).filter_map(|event| {
            // A typed handler also decodes JSON that has another content type.
            let payload = event.payload();
            Some((event.offset, reader.errors(&payload).into_iter().next()?))
        });
        let answer = failures.next().map_or(Compatibility::Compatible, |(offset, error)| {
            let n_failures = count(1 + failures.count() as u64);
            Compatibility::Breaking(format!(
                "it rejects {n_failures}; in {}@{offset}, {error}",
                self.topic
            ))
        });
        self.add(
            format!("new code reads {}", count_noun(events.len() as u64, "stored event")),
            answer,
            &[],
        );
    }

    fn schema_of(&self, group: &str) -> Result<Schema, String> {
        let is_its = |it: &&SchemaInfo| it.role == SchemaRole::Consumer && it.owner == group;
        let missing = || {
            format!(
                "the service has no schema; register one with `tidings schema put --service {group}`"
            )
        };
        parse(self.info.schemas.iter().find(is_its).ok_or_else(missing)?)
    }

    fn add(&mut self, check: String, answer: Compatibility, affected: &[String]) {
        let (result, reason) = match answer {
            Compatibility::Compatible => ("compatible", None),
            Compatibility::Unknown(reason) => ("unknown", Some(reason)),
            Compatibility::Breaking(reason) => ("breaking", Some(reason)),
        };
        let affected = if reason.is_some() { affected.to_vec() } else { Vec::new() };
        let topic = self.topic.to_owned();
        let event_type = self.info.event_type.clone();
        self.findings.push(Finding { topic, event_type, check, result, reason, affected });
    }
}

fn report(context: &Context, findings: &[Finding]) -> Result<(), CliError> {
    // The verdict outranks a closed pipe, which alone exits with 0.
    let printed = context.output.list(findings, &["TYPE", "RESULT", "CHECK", "REASON"], |it| {
        let reason = it.reason.clone().unwrap_or_default();
        vec![it.event_type.clone(), it.result.to_owned(), it.check.clone(), reason]
    });
    let n_of = |result| findings.iter().filter(|it| it.result == result).count();
    let n_breaking = n_of("breaking");
    let n_unknown = n_of("unknown");
    if findings.is_empty() {
        context
            .output
            .hint("nothing was compared: no type has both a publisher's schema and a service that handles it");
    }
    if n_breaking + n_unknown == 0 {
        context.output.next(&["tidings schema ls"]);
        return printed;
    }
    let mut groups: Vec<_> =
        findings.iter().flat_map(|it| &it.affected).map(|it| printable(it)).collect();
    groups.sort();
    groups.dedup();
    let affected = if groups.is_empty() {
        String::new()
    } else {
        format!("; affected services: {}", groups.join(", "))
    };
    Err(CliError::Node {
        exit: 1,
        code: "T0630",
        what: format!("not compatible: {n_breaking} breaking, {n_unknown} unknown{affected}"),
        help: match n_breaking {
            0 => "an unknown result may be safe: check its reason yourself",
            _ => "publish a breaking change as a new version of the type; docs/concepts/events.md shows how",
        }
        .to_owned(),
    })
}

/// The newest events of one type in a topic, or `None` if another broker stores the topic.
async fn newest_events(
    server: &NodeClient,
    topic: &str,
    event_type: &str,
    n_events: usize,
) -> Result<Option<Vec<EventInfo>>, CliError> {
    let TopicInfo { start, end: mut before, broker: None, .. } =
        server.call(ShowTopic::request(topic)).await?
    else {
        return Ok(None);
    };
    let mut events = Vec::new();
    for _ in 0..SEARCHES_MAX {
        let limit = n_events.saturating_sub(events.len()).min(1_000);
        if limit == 0 || before <= start {
            break;
        }
        let kind = Some(event_type.to_owned());
        let limit = Some(limit);
        let query = PageQuery { kind, before: Some(before), limit, ..PageQuery::default() };
        let page = server.call(ReadEvents::request(topic, &query)).await?;
        before = page.searched_to.unwrap_or(start);
        events.extend(page.events);
    }
    Ok(Some(events))
}

fn parse(info: &SchemaInfo) -> Result<Schema, String> {
    Schema::parse(&info.schema.to_string())
        .map_err(|error| format!("{} {}: {error}", info.role, info.owner))
}

fn schema_files(paths: &[PathBuf]) -> Result<Vec<PathBuf>, CliError> {
    let mut files = Vec::new();
    for path in paths {
        if !path.is_dir() {
            files.push(path.clone());
            continue;
        }
        let entries =
            fs::read_dir(path).and_then(|entries| entries.map(|it| Ok(it?.path())).collect());
        let mut found: Vec<_> = entries.map_err(|error| in_file(path, error))?;
        found.retain(|file| file.extension().is_some_and(|extension| extension == "json"));
        if found.is_empty() {
            return Err(in_file(path, "the directory has no .json file"));
        }
        found.sort();
        files.append(&mut found);
    }
    Ok(files)
}

/// A schema from a file, with the topic and the type that it names.
struct SchemaFile {
    topic: String,
    event_type: String,
    schema: Schema,
}

fn read_schema(path: &Path) -> Result<SchemaFile, CliError> {
    let json = read_json(path)?;
    let name = |keyword| json.get(keyword).and_then(Value::as_str).map(str::to_owned);
    let Some((topic, event_type)) = name("x-topic").zip(name("x-type")) else {
        return Err(in_file(
            path,
            "the schema must name its topic in \"x-topic\" and its type in \"x-type\"",
        ));
    };
    let schema = Schema::parse(&json.to_string()).map_err(|error| in_file(path, error))?;
    Ok(SchemaFile { topic, event_type, schema })
}

pub(crate) fn read_json(path: &Path) -> Result<Value, CliError> {
    let text = text_file::read(path).map_err(|error| in_file(path, error))?;
    serde_json::from_str(&text).map_err(|error| in_file(path, error))
}

fn in_file(path: &Path, reason: impl ToString) -> CliError {
    CliError::File { path: path.to_owned(), reason: reason.to_string() }
}
