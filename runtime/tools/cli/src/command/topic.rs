//! `tidings topic`: list, show, create, change and remove topics, and give up their lost events.

use clap::{ArgGroup, Subcommand};
use tidings::api::routes::{ChangeTopic, CreateTopic, ListTopics, RemoveTopic, ShowTopic};
use tidings::api::{
    DryRunQuery, NewTopic, RemovedTopicInfo, RetentionInfo, TopicChangeInfo, TopicInfo,
    TopicSettings,
};
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::{count, count_noun, removed};
use tidings_config::quantity::{show_rounded_size, show_size};

use crate::command::side_effects::side_effects_text;
use crate::command::topic_give_up;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List topics
    Ls,
    /// Show one topic
    Show {
        /// Name of the topic
        topic: String,
    },
    /// Create a topic; an existing one is left unchanged
    Create {
        /// Name of the topic: a-z, 0-9, '.', '_' and '-'
        topic: String,
    },
    /// Change a topic's retention
    #[command(group = ArgGroup::new("settings").required(true).multiple(true))]
    Set {
        /// Name of the topic
        topic: String,
        /// Delete events older than this: a duration such as 30d, `forever`, or `default` for retention.age
        #[arg(long, group = "settings")]
        age: Option<String>,
        /// Delete the oldest events beyond this size on disk: a size such as 10GiB, or `default` for no per-topic limit
        #[arg(long, group = "settings", value_name = "SIZE")]
        bytes: Option<String>,
        /// Whether retention keeps or drops events that a service has not settled: keep or drop
        #[arg(long, group = "settings")]
        overrun: Option<String>,
        /// Keep only the newest event per key, forever unless the topic has an age or size limit; --compact=false turns
        /// this off
        #[arg(long, group = "settings", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        compact: Option<bool>,
        /// Only show how many events the settings would delete
        #[arg(long)]
        dry_run: bool,
    },
    /// Remove a topic and its events; no service may be reading it
    Rm {
        /// Name of the topic
        topic: String,
        /// Only show what would be removed
        #[arg(long)]
        dry_run: bool,
    },
    GiveUp(topic_give_up::Args),
}

const HEADER: [&str; 8] =
    ["TOPIC", "EVENTS", "START", "END", "SIZE", "ON DISK", "KEPT", "SERVICES"];

pub(crate) async fn run(context: &Context, command: Command) -> Result<(), CliError> {
    let server = context.client()?;
    let output = &context.output;
    match command {
        Command::Ls => {
            let topics = server.call(ListTopics::request()).await?;
            output.list(&topics, &HEADER, cells)?;
            if topics.is_empty() {
                output.hint("no topics yet: a service creates the topics that it subscribes to");
                output.next(&["tidings topic create NAME"]);
            } else {
                output.next(&["tidings topic show NAME", "tidings tail NAME"]);
            }
        }
        Command::Show { topic } => {
            let topic = server.call(ShowTopic::request(&topic)).await?;
            output.one(&topic, |topic| {
                tidings_command::output::table(&HEADER, [cells(topic)].into_iter())
            })?;
            match topic.broker {
                Some(_) => output.next(&["tidings bridge ls"]),
                None => output.next(&[&format!("tidings tail {} --from start", topic.name)]),
            }
        }
        Command::Create { topic } => {
            let topic = server.call(CreateTopic::request(&NewTopic { name: topic })).await?;
            output.one(&topic, |topic| format!("topic {} is ready", topic.name))?;
            let name = &topic.name;
            output.next(&[&format!("tidings publish {name} '{{}}' --type example.v1")]);
        }
        Command::Set { topic, age, bytes, overrun, compact, dry_run } => {
            let query = DryRunQuery { dry_run };
            let body = TopicSettings { age, bytes, overrun, compact };
            let change = server.call(ChangeTopic::request(&topic, &query, &body)).await?;
            output.one(&change, |change| change_text(change, dry_run))?;
            output.next(&[&format!("tidings topic show {}", change.topic.name)]);
        }
        Command::Rm { topic, dry_run } => {
            let topic = server.call(RemoveTopic::request(&topic, &DryRunQuery { dry_run })).await?;
            output.one(&topic, |RemovedTopicInfo { topic, also_discards }| {
                let n_events = count_noun(topic.events, "event");
                format!("topic {} with {n_events} {}", topic.name, removed(dry_run))
                    + &side_effects_text(also_discards, dry_run)
            })?;
            output.next(&["tidings topic ls"]);
        }
        Command::GiveUp(args) => topic_give_up::run(context, args).await?,
    }
    Ok(())
}

fn cells(topic: &TopicInfo) -> Vec<String> {
    let groups = match topic.services.as_slice() {
        [] => "-".to_owned(),
        groups => groups.join(", "),
    };
    if let Some(broker) = &topic.broker {
        let unknown = || "-".to_owned();
        return vec![
            topic.name.clone(),
            format!("at {broker}"),
            unknown(),
            unknown(),
            unknown(),
            unknown(),
            unknown(),
            groups,
        ];
    }
    let [start, end] = [topic.start, topic.end].map(|offset| offset.to_string());
    vec![
        topic.name.clone(),
        count(topic.events),
        start,
        end,
        show_rounded_size(topic.uncompressed_bytes),
        show_rounded_size(topic.bytes),
        kept_text(&topic.retention),
        groups,
    ]
}

fn kept_text(retention: &RetentionInfo) -> String {
    let own = retention.bytes.map(|n_bytes| format!(" or {}", show_size(n_bytes)));
    let shared =
        retention.shared_bytes.map(|n_bytes| format!(" or a quota of {}", show_size(n_bytes)));
    let compacted = if retention.compact { ", compacted" } else { "" };
    format!("{}{}{compacted}", retention.age, own.or(shared).unwrap_or_default())
}

fn change_text(
    TopicChangeInfo { topic, expired_events, expired_bytes, also_discards }: &TopicChangeInfo,
    dry_run: bool,
) -> String {
    let (keeps, deletes) =
        if dry_run { ("would keep", "would delete") } else { ("keeps", "deletes") };
    let deleted = match expired_events {
        0 => "no event".to_owned(),
        _ => format!(
            "{} ({})",
            count_noun(*expired_events, "event"),
            show_rounded_size(*expired_bytes)
        ),
    };
    let kept = kept_text(&topic.retention);
    let later = if topic.retention.compact {
        ", and later every settled event whose key has a newer one"
    } else {
        ""
    };
    format!(
        "topic {} {keeps} events: {kept}, overrun {}; that {deletes} {deleted} now{later}",
        topic.name, topic.overrun
    ) + &side_effects_text(also_discards, dry_run)
}
