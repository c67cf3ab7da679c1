//! `tidings service forget`: lets the events of a type that is gone for good pass unhandled.

use tidings::api::routes::ForgetType;
use tidings::api::{ForgetInfo, ForgetRequest};
use tidings_client::NodeClient;
use tidings_command::error::CliError;
use tidings_command::output::{Output, count_noun};

use crate::command::confirmation::{can_ask, confirm};
use crate::command::side_effects::side_effects_text;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Name of the service
    #[arg(value_name = "SERVICE")]
    group: String,
    /// The event type with its version, such as order.placed.v2, or '*' for a catch-all
    #[arg(long = "type", value_name = "TYPE")]
    kind: String,
    /// The topic or pattern, as `tidings service show` lists it; required if several have the type
    #[arg(long)]
    topic: Option<String>,
    /// Only show how many events are waiting for the type
    #[arg(long)]
    dry_run: bool,
    /// Skip the confirmation prompt, which only appears in a terminal
    #[arg(short, long)]
    yes: bool,
}

pub(crate) async fn run(client: &NodeClient, output: &Output, args: Args) -> Result<(), CliError> {
    let body =
        |dry_run| ForgetRequest { topic: args.topic.clone(), kind: args.kind.clone(), dry_run };
    let forget = |dry_run| client.call(ForgetType::request(&args.group, &body(dry_run)));
    if !args.dry_run && !args.yes && can_ask(output) {
        output.hint(&describe(&forget(true).await?));
        confirm(output, "Forget the type?")?;
    }
    let forgotten = forget(args.dry_run).await?;
    output.one(&forgotten, describe)?;
    output.next(&[&format!("tidings service show {}", forgotten.service)]);
    Ok(())
}

fn describe(forgotten: &ForgetInfo) -> String {
    let ForgetInfo {
        service: group,
        topics,
        kind,
        waiting_keys,
        waiting_events,
        lag,
        also_discards,
        dry_run,
    } = forgotten;
    let (forgets, will) = if *dry_run { ("would forget", "would") } else { ("forgets", "will") };
    let topics = topics.join(", ");
    format!(
        "{group} {forgets} {kind} in {topics}\nwaiting for this type: {} in {}, of {} in all\nevents of this \
         type, including future ones, {will} be acknowledged unhandled; other events {will} be delivered\n\
         unfinished jobs of this type {will} lose their steps, and requests {will} get no reply\n\
         if the service handles the type in another version or topic, they {will} fail instead, unless it lists the type under `ignore`",
        count_noun(*waiting_events, "event"),
        count_noun(*waiting_keys, "key"),
        count_noun(*lag, "unsettled event"),
    ) + &side_effects_text(also_discards, *dry_run)
}
