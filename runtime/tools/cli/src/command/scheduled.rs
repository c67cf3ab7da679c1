//! `tidings event scheduled`: list the events that are published later.

use clap::Subcommand;
use tidings::api::routes::ListScheduled;
use tidings::api::{ScheduledEventInfo, ScheduledList, ScheduledQuery};
use tidings_command::context::Context;
use tidings_command::error::CliError;

use crate::command::cancel;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List scheduled events, soonest first
    Scheduled {
        /// List only events in this topic
        #[arg(long)]
        topic: Option<String>,
        /// Maximum number of events to list
        #[arg(long, default_value_t = 100)]
        limit: usize,
    },
    /// Cancel an event or a key in one service, or a scheduled event
    Cancel(cancel::Args),
}

const HEADER: [&str; 5] = ["DELIVER AT", "TOPIC", "TYPE", "KEY", "ID"];

pub(crate) async fn run(context: &Context, command: Command) -> Result<(), CliError> {
    let server = context.client()?;
    let output = &context.output;
    match command {
        Command::Scheduled { topic, limit } => {
            let query = ScheduledQuery { topic, limit: Some(limit) };
            let ScheduledList { events, more } =
                server.call(ListScheduled::request(&query)).await?;
            output.list(&events, &HEADER, cells)?;
            if more > 0 {
                output.hint(&format!("and {more} more; use --limit to list more"));
            }
            match events.first() {
                None => {
                    output.hint("no scheduled events");
                    output.next(&["tidings publish TOPIC DATA --type TYPE --deliver-at 10m"]);
                }
                Some(_) => output.next(&["tidings event cancel --help"]),
            }
        }
        Command::Cancel(args) => cancel::run(context, args).await?,
    }
    Ok(())
}

fn cells(event: &ScheduledEventInfo) -> Vec<String> {
    let ScheduledEventInfo { deliver_at, topic, id, kind, key, .. } = event;
    let key = key.clone().unwrap_or_else(|| "-".to_owned());
    vec![deliver_at.clone(), topic.clone(), kind.clone(), key, id.clone()]
}
