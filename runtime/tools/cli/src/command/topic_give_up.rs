//! `tidings topic give-up`: turns events of which no node has a good copy into gaps.

use tidings::api::routes::GiveUpEvents;
use tidings::api::{GivenUpEvents, LostEvents, OffsetSpan};
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::{count, count_noun};

use crate::command::confirmation::{can_ask, confirm};

/// Give up on corrupted events that no node has an intact copy of
///
/// `tidings status` lists their offsets. All services skip them, and backups and erasures continue without them. The
/// command is rejected if any node can read one of the events.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Name of the topic
    topic: String,
    /// Offsets such as 7, or inclusive ranges such as 100-227, in ascending order
    #[arg(required = true, value_parser = parse_span)]
    offsets: Vec<OffsetSpan>,
    /// Continue even though unreachable nodes may have the events
    #[arg(long)]
    force: bool,
    /// Only show which services would miss the events
    #[arg(long)]
    dry_run: bool,
    /// Skip the confirmation prompt, which only appears in a terminal
    #[arg(short, long)]
    yes: bool,
}

fn parse_span(text: &str) -> Result<OffsetSpan, String> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    match (first.parse(), last.parse()) {
        (Ok(first), Ok(last)) if first <= last => Ok(OffsetSpan { first, last }),
        _ => Err("expected an offset such as 7, or a range such as 100-227".to_owned()),
    }
}

pub(crate) async fn run(context: &Context, args: Args) -> Result<(), CliError> {
    let Args { topic, offsets, force, dry_run, yes } = args;
    let server = context.client()?;
    let output = &context.output;
    let lost = LostEvents { offsets, force, dry_run };
    if !dry_run && !yes && can_ask(output) {
        let preview = LostEvents { dry_run: true, ..lost.clone() };
        output.hint(&describe(&server.call(GiveUpEvents::request(&topic, &preview)).await?, true));
        confirm(output, "Give up on them permanently?")?;
    }
    let given_up = server.call(GiveUpEvents::request(&topic, &lost)).await?;
    output.one(&given_up, |given_up| describe(given_up, dry_run))?;
    output.next(&["tidings status"]);
    Ok(())
}

fn describe(given_up: &GivenUpEvents, dry_run: bool) -> String {
    let GivenUpEvents { topic, events, unhandled, silent_nodes } = given_up;
    let verb = if dry_run { "would give up" } else { "gave up" };
    let mut lines = vec![format!("{verb} {} of {topic}", count_noun(*events, "event"))];
    for (service, &n_events) in unhandled {
        lines.push(format!("{service} has not handled {} of them", count(n_events)));
    }
    lines.extend(
        silent_nodes.iter().map(|node| format!("{node} does not answer, and may have them")),
    );
    lines.join("\n")
}
