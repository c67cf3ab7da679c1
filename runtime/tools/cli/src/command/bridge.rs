//! `tidings bridge`: list, show, pause, resume, retry and set up bridges to other brokers, outboxes and webhooks.

use clap::{Args, Subcommand};
use tidings::api::routes::{ListBridges, PauseService, ResumeService, RetryRejected};
use tidings::api::{
    BridgeDirection, BridgeInfo, BridgeState, PauseRequest, RetryRejectedInfo, RetryRejectedRequest,
};
use tidings_actors::status::bridge::bridge_group;
use tidings_client::NodeClient;
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::{Output, count, count_noun, table};
use tidings_command::progress;

#[cfg(feature = "postgres")]
use crate::command::outbox;
use crate::command::webhook;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List bridges, outboxes and webhooks
    Ls,
    /// Show one bridge: positions on both sides, and the last error
    Show(Name),
    /// Pause copying on all nodes; events stay at their source
    Pause(Name),
    /// Resume copying from the first event not yet copied
    Resume(Name),
    /// Retry the messages that an inbound bridge has rejected, with its current settings
    Retry {
        /// Name of the inbound bridge
        bridge: String,
    },
    /// Print the SQL that creates the outbox and the inbox in PostgreSQL, for psql or your migration tool
    #[cfg(feature = "postgres")]
    OutboxSql(outbox::Roles),
    /// Print a new webhook signing secret
    WebhookSecret,
}

#[derive(Debug, Args)]
pub(crate) struct Name {
    /// Name of the bridge, outbox or webhook
    bridge: String,
}

const HEADER: [&str; 8] = ["BRIDGE", "STATE", "FROM", "TO", "RATE", "LAG", "REPEATED", "REFUSED"];

pub(crate) async fn run(context: &Context, command: Command) -> Result<(), CliError> {
    let output = &context.output;
    match command {
        Command::Ls => {
            let bridges = context.client()?.call(ListBridges::request()).await?;
            output.list(&bridges, &HEADER, cells)?;
            if bridges.is_empty() {
                output.hint("no bridges: docs/recipes/bridges.md, docs/recipes/outbox.md and docs/recipes/webhooks.md explain how to configure them");
            } else {
                output.next(&["tidings bridge show NAME"]);
            }
        }
        Command::Show(Name { bridge }) => print(&context.client()?, output, &bridge).await?,
        Command::Pause(Name { bridge }) => {
            let client = context.client()?;
            client
                .call(PauseService::request(&bridge_group(&bridge), &PauseRequest::default()))
                .await?;
            print(&client, output, &bridge).await?;
        }
        Command::Resume(Name { bridge }) => {
            let client = context.client()?;
            client
                .call(ResumeService::request(&bridge_group(&bridge), &PauseRequest::default()))
                .await?;
            print(&client, output, &bridge).await?;
        }
        Command::Retry { bridge } => retry(&context.client()?, output, &bridge).await?,
        #[cfg(feature = "postgres")]
        Command::OutboxSql(roles) => outbox::print_sql(context, &roles)?,
        Command::WebhookSecret => webhook::print_secret(context)?,
    }
    Ok(())
}

async fn retry(client: &NodeClient, output: &Output, name: &str) -> Result<(), CliError> {
    let group = bridge_group(name);
    let bar = progress::events(output, None);
    let mut request = RetryRejectedRequest::default();
    let mut all = RetryRejectedInfo::default();
    while request.end.is_none_or(|end| all.next < end) {
        let part = client.call(RetryRejected::request(&group, &request)).await?;
        bar.inc(part.retried);
        request.end = Some(part.end);
        all = RetryRejectedInfo {
            retried: all.retried + part.retried,
            copied: all.copied + part.copied,
            rejected: all.rejected + part.rejected,
            skipped: all.skipped + part.skipped,
            ..part
        };
    }
    bar.finish_and_clear();
    output.one(&all, |all| match all.retried {
        0 => "no rejected message waits for a retry".to_owned(),
        n_retried => format!(
            "retried {}: {} copied, {} rejected again",
            count_noun(n_retried, "message"),
            count_noun(all.copied, "event"),
            count(all.rejected)
        ),
    })?;
    if all.skipped > 0 {
        output.warn(&format!(
            "skipped {} without a whole message, such as those of losses or of earlier releases",
            count_noun(all.skipped, "report")
        ));
    }
    match all.rejected {
        0 => output.next(&[&format!("tidings bridge show {name}")]),
        _ => output.next(&[&format!("tidings tail {group}.refused --from {}", all.end)]),
    }
    Ok(())
}

async fn print(client: &NodeClient, output: &Output, name: &str) -> Result<(), CliError> {
    let bridges = client.call(ListBridges::request()).await?;
    let Some(bridge) = bridges.iter().find(|bridge| bridge.name == name) else {
        let what = format!("no node runs a bridge {name:?}");
        return Err(CliError::Usage { what, help: "`tidings bridge ls` lists all bridges" });
    };
    output.one(bridge, show)?;
    let refused = match bridge.direction {
        BridgeDirection::In => format!("tidings tail bridge.{name}.refused --from start"),
        _ => format!("tidings dead ls bridge.{name}"),
    };
    let can_retry = bridge.direction == BridgeDirection::In
        && !bridge.url.starts_with("postgres")
        && !name.starts_with("broker.");
    match bridge.state {
        BridgeState::Paused => output.next(&[&format!("tidings bridge resume {name}")]),
        _ if bridge.refused > bridge.retried && can_retry => {
            output.next(&[&refused, &format!("tidings bridge retry {name}")]);
        }
        _ if bridge.refused > bridge.retried => output.next(&[&refused]),
        BridgeState::Running | BridgeState::Idle => output.next(&["tidings bridge ls"]),
        _ => output.next(&["tidings status"]),
    }
    Ok(())
}

/// Both ends, in the direction of the events.
fn ends(bridge: &BridgeInfo) -> [String; 2] {
    let BridgeInfo { url, remote, topics, direction, .. } = bridge;
    let there = if remote.is_empty() { url.clone() } else { format!("{url} {remote}") };
    let here = match topics.as_slice() {
        [all] if all == "*" => "all topics".to_owned(),
        [one] if !one.ends_with('*') => format!("topic {one}"),
        several => format!("topics {}", several.join(", ")),
    };
    if *direction == BridgeDirection::In { [there, here] } else { [here, there] }
}

fn cells(bridge: &BridgeInfo) -> Vec<String> {
    let [from, to] = ends(bridge);
    let known = |number: Option<u64>| number.map_or_else(|| "-".to_owned(), count);
    vec![
        bridge.name.clone(),
        bridge.state.to_string(),
        from,
        to,
        format!("{:.0}/s", bridge.copied_per_second),
        known(bridge.lag),
        known(bridge.repeated),
        count(bridge.refused),
    ]
}

fn show(bridge: &BridgeInfo) -> String {
    let mut text = table(&HEADER, [cells(bridge)].into_iter());
    let mut add = |line: String| text.push_str(&format!("\n{line}"));
    match (&bridge.last_copied_at, &bridge.node) {
        (Some(at), Some(node)) => {
            let copied = count_noun(bridge.copied, "event");
            add(format!(
                "\n{copied} copied since the nodes started, the last one by {node} at {at}"
            ));
        }
        _ => add("\nnothing copied since the nodes started".to_owned()),
    }
    let offset = bridge.offset.map(|offset| format!("{}@{offset}", bridge.topics.join(", ")));
    let positions: Vec<_> = offset.into_iter().chain(bridge.remote_position.clone()).collect();
    if !positions.is_empty() {
        add(format!("position: {}", positions.join(", ")));
    }
    if bridge.direction == BridgeDirection::In
        && let Some(n_repeated @ 1..) = bridge.repeated
    {
        add(format!(
            "{}: redelivered, or identical to an earlier message with the same ID. To keep each identical result of \
             a stream processor, set `derived = true`",
            count_noun(n_repeated, "repeat")
        ));
    }
    if bridge.skipped > 0 {
        add(format!("{} skipped, because no queue was bound", count_noun(bridge.skipped, "event")));
    }
    if let Some(error) = &bridge.last_error {
        let at = bridge.last_error_at.as_ref().map(|at| format!(" at {at}")).unwrap_or_default();
        add(format!("last error{at}: {error}"));
    }
    for warning in &bridge.warnings {
        add(format!("warning: {warning}"));
    }
    if let Some(note) = &bridge.note {
        add(format!("note: {note}"));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The direction must be visible, and a number that the broker does not report must not be
    /// shown as 0.
    #[test]
    fn a_bridge_is_shown_in_its_direction() {
        let mut bridge = BridgeInfo {
            name: "orders".to_owned(),
            direction: BridgeDirection::In,
            url: "kafka://b1".to_owned(),
            remote: "ORDERS".to_owned(),
            topics: vec!["orders".to_owned()],
            lag: Some(12_000),
            ..BridgeInfo::default()
        };
        let shown = cells(&bridge);
        assert_eq!(shown[2..4], ["kafka://b1 ORDERS", "topic orders"]);
        assert_eq!(shown[5..], ["12,000", "-", "0"]);
        bridge.direction = BridgeDirection::Out;
        assert_eq!(cells(&bridge)[2..4], ["topic orders", "kafka://b1 ORDERS"]);
        let url = "https://crm".to_owned();
        let topics = vec!["users".to_owned(), "orders.*".to_owned()];
        let webhook = BridgeInfo { url, topics, remote: String::new(), ..bridge };
        assert_eq!(cells(&webhook)[2..4], ["topics users, orders.*", "https://crm"]);
    }
}
