//! `tidings event scheduled` and `cancel`: list and cancel events that are published later.

use clap::Subcommand;
use tidings::api::routes::{CancelScheduled, ListScheduled};
use tidings::api::{CancelQuery, ScheduledEventInfo, ScheduledList, ScheduledQuery};
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::count_noun;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List events that are published later, the next one first
    Scheduled {
        /// Only events of this topic
        #[arg(long)]
        topic: Option<String>,
        /// Maximum number of events to list
        #[arg(long, default_value_t = 100)]
        limit: usize,
    },
    /// Cancel a scheduled event, so that it is never published
    Cancel {
        /// Id of the event
        id: String,
        /// Its topic, which is needed if several topics have this id
        #[arg(long)]
        topic: Option<String>,
        /// Its header `source`, which is needed if its topic has this id from several sources; '' for none
        #[arg(long)]
        source: Option<String>,
    },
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
        Command::Cancel { id, topic, source } => {
            let done =
                server.call(CancelScheduled::request(&id, &CancelQuery { topic, source })).await?;
            output.one(&done, |done| {
                format!("{} cancelled", count_noun(done.cancelled.into(), "event"))
            })?;
            output.next(&["tidings event scheduled"]);
        }
    }
    Ok(())
}

fn cells(event: &ScheduledEventInfo) -> Vec<String> {
    let ScheduledEventInfo { deliver_at, topic, id, kind, key, .. } = event;
    let key = key.clone().unwrap_or_else(|| "-".to_owned());
    vec![deliver_at.clone(), topic.clone(), kind.clone(), key, id.clone()]
}
