//! `tidings tail`: prints new events of topics. It reads without a group and settles nothing.

use std::str::FromStr;
use std::time::Duration;

use serde::Serialize;
use serde_json::value::RawValue;
use tidings::api::routes::{ReadEvents, ShowTopic};
use tidings::api::{EventInfo, PageQuery, TopicInfo};
use tidings_client::NodeClient;
use tidings_cloudevents::{CloudEvent, json as envelope};
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_config::quantity::parse_time_ms;
use tidings_types::event::NewEvent;
use tidings_types::layout::headers;

use crate::command::event_text;

/// Interval at which topics are polled for new events.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Events per request.
const PAGE_EVENTS: usize = 500;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Names of the topics
    #[arg(required = true)]
    topics: Vec<String>,
    /// First event: start, end, an offset, or -N for N events before the end
    #[arg(long, default_value = "end", value_name = "PLACE", allow_hyphen_values = true)]
    from: From,
    /// Stop after this many events
    #[arg(short, long, value_name = "N")]
    number: Option<u64>,
    /// Print only events with this key
    #[arg(long)]
    key: Option<String>,
    /// Print only events of this type
    #[arg(long = "type", value_name = "TYPE")]
    kind: Option<String>,
    /// Exit at the end of the topics instead of waiting
    #[arg(long)]
    no_follow: bool,
    /// Print each event as a single-line JSON CloudEvent
    #[arg(long)]
    cloudevents: bool,
}

/// Where to start reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum From {
    Start,
    End,
    At(u64),
    BeforeEnd(u64),
}

impl FromStr for From {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let number = |text: &str| text.parse().map_err(|_| format!("{text:?} is not an offset"));
        match (text, text.strip_prefix('-')) {
            ("start", _) => Ok(Self::Start),
            ("end", _) => Ok(Self::End),
            (_, Some(n_events)) => Ok(Self::BeforeEnd(number(n_events)?)),
            (offset, None) => Ok(Self::At(number(offset)?)),
        }
    }
}

impl From {
    fn offset(self, topic: &TopicInfo) -> u64 {
        match self {
            Self::Start => topic.start,
            Self::End => topic.end,
            Self::At(offset) => offset,
            Self::BeforeEnd(n_events) => topic.end.saturating_sub(n_events).max(topic.start),
        }
    }
}

/// An event with its topic, as printed in JSON.
#[derive(Serialize)]
struct Tailed<'a> {
    topic: &'a str,
    offset: u64,
    id: &'a str,
    #[serde(rename = "type")]
    kind: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'a str>,
    time: &'a str,
    data: Option<&'a RawValue>,
    #[serde(skip_serializing_if = "Option::is_none")]
    data_base64: Option<&'a str>,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    headers: &'a [(String, String)],
}

/// Position of the reader in one topic.
struct TopicReader {
    topic: String,
    next: u64,
    /// The cluster of the last page. With it, a restore is an error instead of a gap.
    cluster: Option<String>,
}

pub(crate) async fn run(context: &Context, args: Args) -> Result<(), CliError> {
    let client = context.client()?;
    let mut readers = Vec::new();
    for topic in &args.topics {
        let topic = client.call(ShowTopic::request(topic)).await?;
        let next = args.from.offset(&topic);
        readers.push(TopicReader { topic: topic.name, next, cluster: None });
    }
    if !args.no_follow && args.number.is_none() {
        context.output.hint("waiting for new events; press Ctrl-C to stop");
    }
    let mut n_left = args.number.unwrap_or(u64::MAX);
    loop {
        let mut is_at_end = true;
        for reader in &mut readers {
            let page = next_page(&client, reader).await?;
            is_at_end &= page.is_empty();
            for event in page.iter().filter(|event| is_wanted(&args, event)) {
                if n_left == 0 {
                    return Ok(());
                }
                n_left -= 1;
                let topic = &reader.topic;
                if args.cloudevents {
                    context.output.json_line(&cloud_event(topic, event))?;
                } else {
                    context
                        .output
                        .one(&tailed(topic, event), |_| event_text::event(topic, event))?;
                }
            }
        }
        if n_left == 0 || (is_at_end && args.no_follow) {
            return Ok(());
        }
        if is_at_end {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

async fn next_page(
    client: &NodeClient,
    reader: &mut TopicReader,
) -> Result<Vec<EventInfo>, CliError> {
    let cluster = reader.cluster.clone();
    let query = PageQuery { cluster, ..PageQuery::forwards(reader.next, PAGE_EVENTS) };
    let page = client.call(ReadEvents::request(&reader.topic, &query)).await?;
    reader.next = page.next.unwrap_or(reader.next);
    reader.cluster = page.cluster;
    Ok(page.events)
}

fn is_wanted(args: &Args, event: &EventInfo) -> bool {
    let has_key = args.key.is_none() || args.key == event.key;
    has_key && args.kind.as_ref().is_none_or(|kind| *kind == event.kind)
}

fn tailed<'a>(topic: &'a str, event: &'a EventInfo) -> Tailed<'a> {
    Tailed {
        topic,
        offset: event.offset,
        id: &event.id,
        kind: &event.kind,
        key: event.key.as_deref(),
        time: &event.time,
        data: event.data.as_deref(),
        data_base64: event.data_base64.as_deref(),
        headers: &event.headers,
    }
}

fn cloud_event(topic: &str, event: &EventInfo) -> Box<RawValue> {
    let payload = event.payload();
    let mut encoded = Vec::new();
    event.headers.iter().for_each(|(name, value)| headers::put(&mut encoded, name, value));
    let event = NewEvent {
        id: &event.id,
        kind: &event.kind,
        key: event.key.as_deref().unwrap_or_default().as_bytes(),
        time_ms: parse_time_ms(&event.time).unwrap_or_default(),
        headers: &encoded,
        payload: &payload,
    };
    let json = envelope::to_string(CloudEvent::of(&event, topic));
    RawValue::from_string(json).expect("an envelope is JSON")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_to_begin_at_stay_within_the_topic() {
        let name = "users".to_owned();
        let topic = TopicInfo { name, start: 10, end: 15, ..TopicInfo::default() };
        for (text, offset) in [("start", 10), ("end", 15), ("12", 12), ("-3", 12), ("-99", 10)] {
            let from: From = text.parse().unwrap();
            assert_eq!(from.offset(&topic), offset, "{text}");
        }
        for bad in ["", "-", "now", "1.5"] {
            assert!(bad.parse::<From>().is_err(), "{bad}");
        }
    }
}
