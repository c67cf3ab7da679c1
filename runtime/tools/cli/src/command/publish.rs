//! `tidings publish`: publishes one event, or a file with one event per line.
//!
//! Payloads are sent byte for byte as typed, so numbers keep all their digits. A file is sent as a
//! sequence of requests, each stored completely or not at all. If one fails, the lines before it
//! are stored, and the error names them.

mod chunks;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;
use serde::Serialize;
use serde_json::value::RawValue;
use tidings::api::routes::{Publish, ShowSchemas, ShowService};
use tidings::api::{EventBody, EventResult, PublishQuery, PublishedInfo, Text};
use tidings_client::{ClientError, NDJSON, NodeClient};
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::{count, count_noun, show_event_command};
use tidings_command::progress;
use tidings_config::text_file;
use tidings_types::offset::EventPosition;

use crate::command::publish::chunks::{Chunk, Chunks, open, unreadable, without_line};
use crate::command::reply;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Name of the topic
    topic: String,
    /// Payload as JSON, or - for standard input
    #[arg(required_unless_present = "file")]
    data: Option<String>,
    /// Event type with version, such as user.signed_up.v1
    #[arg(long = "type", value_name = "TYPE", required_unless_present = "file")]
    kind: Option<String>,
    /// Key; events with the same key are handled in order. Defaults to the key field in the type's schema
    #[arg(short, long)]
    key: Option<String>,
    /// Event ID; generated if omitted. For ten minutes, a retry with it is deduplicated, and another type or key is rejected
    #[arg(long)]
    id: Option<String>,
    /// Publish it later: at this time (2026-01-02T03:04:05Z), or after this delay (10m)
    #[arg(long, value_name = "WHEN")]
    deliver_at: Option<String>,
    /// Wait for this service's reply, and print it
    #[arg(long, value_name = "SERVICE", conflicts_with_all = ["deliver_at", "file"])]
    reply_from: Option<String>,
    /// File with one {"type","key"?,"id"?,"time"?,"data"} or one CloudEvent per line, or - for standard input. Accepts
    /// the output of `tail -o jsonl` and `dead export`
    #[arg(long, value_name = "FILE", conflicts_with_all = ["data", "kind", "key", "id", "deliver_at"])]
    file: Option<PathBuf>,
}

#[derive(Debug, Serialize)]
struct FilePublished {
    topic: String,
    lines: u64,
    /// The events that were stored now.
    events: u64,
    duplicates: u64,
    first_offset: Option<u64>,
    wall_s: f64,
}

pub(crate) async fn run(context: &Context, args: Args) -> Result<(), CliError> {
    let client = context.client()?;
    match &args.file {
        Some(file) => publish_file(context, &client, &args.topic, file).await,
        None => publish_one(context, &client, args).await,
    }
}

async fn publish_one(context: &Context, client: &NodeClient, args: Args) -> Result<(), CliError> {
    let data = content(args.data.as_deref().unwrap_or_default())?;
    if args.key.is_none()
        && let Some(service) = service_needing_key(client, &args).await
    {
        return Err(CliError::Usage {
            what: format!("the event has no key, and the stateful service {service} needs one"),
            help: "add --key; or give the event type a schema, in Rust with #[derive(JsonSchema)]",
        });
    }
    let event = outgoing(&args, &data);
    if let Some(group) = &args.reply_from {
        let published = client.ask(group, &args.topic, &event).await?;
        warn(context, &published.warnings);
        return reply::show(context, group, &published);
    }
    let began = Instant::now();
    let published =
        client.call(Publish::request(&args.topic, &PublishQuery::default(), &event)).await?;
    let ms = began.elapsed().as_secs_f64() * 1e3;
    let topic = &published.topic;
    let id = published.id.as_deref().unwrap_or_default();
    let EventResult { partition, offset, deliver_at, is_duplicate } = &published.result;
    let (text, next) = match (offset, deliver_at) {
        (Some(offset), _) => {
            let position = EventPosition::new(*partition, *offset);
            let stored = if *is_duplicate { "duplicate: already stored as" } else { "stored" };
            let next = show_event_command(id);
            (format!("{stored} {topic} @{position}  id {id}  in {ms:.1} ms"), next)
        }
        (None, Some(time)) => {
            let stored = if *is_duplicate { "duplicate: already stored" } else { "stored" };
            let next = "tidings event scheduled".to_owned();
            (format!("{stored}, to be published to {topic} at {time}  id {id}"), next)
        }
        (None, None) => {
            let server = client.url().to_owned();
            let reason = "it has no offset".to_owned();
            return Err(ClientError::NotUnderstood { server, reason }.into());
        }
    };
    context.output.one(&published, |_| text.clone())?;
    warn(context, &published.warnings);
    context.output.next(&[&next]);
    Ok(())
}

/// A stateful service that would dead-letter this event, because no schema supplies its key. `None` also if the caller
/// may not look that up.
async fn service_needing_key(client: &NodeClient, args: &Args) -> Option<String> {
    let kind = args.kind.as_deref()?;
    let topic = client.call(ShowSchemas::request(&args.topic)).await.ok()?;
    let of_type = topic.types.iter().filter(|info| info.event_type == kind);
    if of_type.flat_map(|info| &info.schemas).any(|schema| schema.key.is_some()) {
        return None;
    }
    for service in topic.consumers {
        let Ok(group) = client.call(ShowService::request(&service)).await else { continue };
        let has_handler =
            group.types.iter().any(|info| info.topic == args.topic && info.kind == kind);
        if has_handler && group.keyed_state.is_some() {
            return Some(service);
        }
    }
    None
}

fn warn<'a>(context: &Context, warnings: impl IntoIterator<Item = &'a String>) {
    warnings.into_iter().for_each(|warning| context.output.hint(&format!("warning: {warning}")));
}

fn outgoing<'a>(args: &'a Args, data: &'a RawValue) -> EventBody<'a> {
    let words = [&args.kind, &args.key, &args.id, &args.deliver_at];
    let [kind, key, id, deliver_at] = words.map(|word| Some(Text(word.as_ref()?.into())));
    let kind = kind.unwrap_or_default();
    EventBody { kind, key, id, deliver_at, data: Some(data), ..EventBody::default() }
}

/// The payload as given, or standard input for `-`. Checks that it is JSON.
pub(crate) fn content(data: &str) -> Result<Box<RawValue>, CliError> {
    RawValue::from_string(given(data)?).map_err(|error| CliError::Usage {
        what: format!("payload is not JSON: {error}"),
        help: "a JSON string needs quotes: '\"hello\"'",
    })
}

/// The text as given, or standard input for `-`.
pub(crate) fn given(data: &str) -> Result<String, CliError> {
    if data != "-" {
        return Ok(data.to_owned());
    }
    text_file::read_from(io::stdin()).map_err(|error| unreadable("-", &error))
}

async fn publish_file(
    context: &Context,
    client: &NodeClient,
    topic: &str,
    file: &Path,
) -> Result<(), CliError> {
    let (reader, n_bytes) = open(file)?;
    let bar = progress::bytes(&context.output, n_bytes);
    let mut chunks = Chunks::new(reader, file);
    let mut last_line_stored = 0;
    let mut warnings = BTreeSet::new();
    let began = Instant::now();
    let mut n_events = 0;
    let mut duplicates = 0;
    let mut first_offset = None;
    loop {
        // An invalid line is found before its request is sent.
        let chunk = chunks.next().map_err(|cause| partly(last_line_stored, &[], cause))?;
        let Some(Chunk { body, lines }) = chunk else { break };
        let n_bytes = body.len();
        let published = publish_patiently(client, topic, body.into())
            .await
            .map_err(|cause| partly(last_line_stored, &lines, cause.into()))?;
        last_line_stored = lines.last().copied().unwrap_or(last_line_stored);
        let n_duplicates =
            published.events.iter().filter(|event| event.is_duplicate).count() as u64;
        n_events += published.count.unwrap_or_default().saturating_sub(n_duplicates);
        duplicates += n_duplicates;
        first_offset = first_offset.or(published.first_offset);
        warnings.extend(published.warnings);
        bar.inc(n_bytes as u64);
    }
    bar.finish_and_clear();
    let topic = topic.to_owned();
    let wall_s = began.elapsed().as_secs_f64();
    let lines = chunks.n_lines;
    let done = FilePublished { topic, lines, events: n_events, duplicates, first_offset, wall_s };
    context.output.one(&done, |done| {
        let per_second = count((done.events as f64 / done.wall_s.max(1e-9)) as u64);
        let FilePublished { topic, events, wall_s, .. } = done;
        let events = count_noun(*events, "event");
        let left_out = match done.duplicates {
            0 => String::new(),
            n_duplicates => format!(", and skipped {}", count_noun(n_duplicates, "duplicate")),
        };
        format!("stored {events} in {topic}{left_out}  in {wall_s:.2} s  ({per_second}/s)")
    })?;
    warn(context, &warnings);
    if let Some(from) = first_offset {
        context.output.next(&[&format!("tidings tail {} --from {from}", done.topic)]);
    }
    Ok(())
}

/// Waits while the node is busy, or the credential has used up its rate. A refused request has stored nothing.
async fn publish_patiently(
    client: &NodeClient,
    topic: &str,
    body: Bytes,
) -> Result<PublishedInfo, ClientError> {
    const PAUSE: Duration = Duration::from_millis(200);
    const WAIT_MAX: Duration = Duration::from_secs(120);
    let began = Instant::now();
    loop {
        match client.call(Publish::encoded(topic, NDJSON, body.clone())).await {
            Err(ClientError::Refused(it)) if it.status == 429 && began.elapsed() < WAIT_MAX => {
                tokio::time::sleep(PAUSE).await;
            }
            result => return result,
        }
    }
}

/// Describes which part of a file is stored after a request with these `lines` failed; `lines` is
/// empty if the request was not sent. Line numbers refer to the file, from 1.
fn partly(last_line_stored: u64, lines: &[u64], cause: CliError) -> CliError {
    let sure = match last_line_stored {
        0 => None,
        1 => Some("line 1 is stored".to_owned()),
        last => Some(format!("lines 1 to {last} are stored")),
    };
    let is_any_stored = sure.is_some();
    let stored = match (sure, lines.first().zip(lines.last())) {
        (sure, Some((first, last))) if may_be_done(&cause) => {
            let sure = sure.map(|sure| sure + ", ").unwrap_or_default();
            let lines = if first == last {
                format!("line {first}")
            } else {
                format!("lines {first} to {last}")
            };
            format!("{sure}{lines} may be stored, the rest is not")
        }
        (Some(sure), _) => format!("{sure}, the rest is not"),
        (None, _) => "nothing is stored".to_owned(),
    };
    let cause = Box::new(in_file(lines, cause));
    CliError::Partly { stored, is_any_stored, cause }
}

/// Whether a request that failed this way may have been carried out.
fn may_be_done(cause: &CliError) -> bool {
    let CliError::Client(cause) = cause else { return false };
    match cause {
        // A success that we cannot parse: the server may not be a node.
        ClientError::NotUnderstood { .. } => true,
        // Errors without one of our codes come from a proxy between client and node.
        ClientError::Refused(problem) if problem.code.is_empty() && problem.status >= 500 => true,
        cause => cause.is_outcome_unknown(),
    }
}

/// Converts the line number in the request to the line number in the file.
fn in_file(lines: &[u64], cause: CliError) -> CliError {
    let CliError::Client(ClientError::Refused(mut problem)) = cause else { return cause };
    let Some(of_request) = problem.line else { return ClientError::Refused(problem).into() };
    let idx = usize::try_from(of_request).ok().and_then(|line| line.checked_sub(1));
    if let Some(line) = idx.and_then(|idx| lines.get(idx)) {
        problem.detail = without_line(&problem.detail);
        problem.line = Some(*line);
    }
    ClientError::Refused(problem).into()
}

#[cfg(test)]
mod tests {
    use tidings_client::Problem;

    use super::*;

    /// Payloads are sent as typed, including numbers and strings that Rust types cannot hold.
    #[test]
    fn content_goes_out_as_it_was_typed() {
        for data in [
            "1e999",
            r#""\ud800""#,
            "1.50",
            "12345678901234567890123",
            r#"{"b": 1,  "a": 2, "b": 3}"#,
        ] {
            let args = Args {
                topic: "users".to_owned(),
                data: Some(data.to_owned()),
                kind: Some("a.v1".to_owned()),
                key: Some("k\"".to_owned()),
                id: None,
                deliver_at: None,
                reply_from: None,
                file: None,
            };
            let expected = format!(r#"{{"type":"a.v1","key":"k\"","data":{data}}}"#);
            let data = content(data).unwrap();
            assert_eq!(serde_json::to_string(&outgoing(&args, &data)).unwrap(), expected);
        }
    }

    fn refused(line: Option<u64>, retry: &str) -> CliError {
        ClientError::Refused(Box::new(Problem {
            detail: "missing field `data` at line 1 column 12".to_owned(),
            code: "T0203".to_owned(),
            status: 422,
            retry: retry.into(),
            help: Some("look; nothing was stored".to_owned()),
            line,
            ..Problem::default()
        }))
        .into()
    }

    /// After a failure users publish the rest of the file. So events that may be stored are not
    /// reported as lost, and stored events are not ignored.
    #[test]
    fn what_is_stored_is_told() {
        let lost = || {
            CliError::from(ClientError::Lost {
                server: "http://x".to_owned(),
                reason: "reset".to_owned(),
            })
        };
        let foreign = ClientError::Refused(Box::new(Problem { status: 502, ..Problem::default() }));
        for (stored, lines, cause, expected) in [
            (
                10,
                &[11, 13, 20][..],
                lost(),
                "lines 1 to 10 are stored, lines 11 to 20 may be stored, the rest is not; ",
            ),
            (0, &[1, 2], lost(), "lines 1 to 2 may be stored, the rest is not; "),
            (0, &[3], foreign.into(), "line 3 may be stored, the rest is not; "),
            (0, &[1, 2], refused(None, "never"), "nothing is stored; missing"),
            (
                1,
                &[2, 4],
                refused(Some(2), "never"),
                "line 1 is stored, the rest is not; line 4: missing field `data` at column 12",
            ),
            (0, &[], refused(None, "never"), "nothing is stored; "),
        ] {
            let told = partly(stored, lines, cause).to_string();
            assert!(told.starts_with(expected), "{told:?} is not {expected:?}");
        }
        let told = partly(10, &[11], refused(Some(1), "never")).render();
        assert!(!told.contains("nothing was stored"), "{told}");
        assert!(partly(0, &[1], refused(Some(1), "never")).render().contains("nothing was stored"));
    }
}
