//! `tidings service seek`: moves a group on one topic, or lets a stateful group start again.

use tidings::api::routes::{ResetState, Seek};
use tidings::api::{ResetInfo, ResetRequest, ResetTopicInfo, SeekInfo, SeekPosition, SeekRequest};
use tidings_client::NodeClient;
use tidings_command::error::CliError;
use tidings_command::output::{Output, count_noun};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Name of the service
    #[arg(value_name = "SERVICE")]
    group: String,
    /// Name of the topic
    #[arg(long, required_unless_present = "reset_state")]
    topic: Option<String>,
    /// start, end, an offset, a time (2026-01-02T03:04:05Z) or an age (10m, 7d); times refer to
    /// when events were stored
    #[arg(long, required_unless_present = "reset_state")]
    to: Option<String>,
    /// Move a stateful service backwards with its state: events change it a second time, and emit again
    #[arg(long)]
    keep_state: bool,
    /// Delete all state, timers and dead letters of a stateful service, and deliver all retained events of all
    /// its topics again
    #[arg(long, conflicts_with_all = ["topic", "to", "keep_state"])]
    reset_state: bool,
    /// Only show how many events would be redelivered or skipped
    #[arg(long)]
    dry_run: bool,
}

pub(crate) async fn run(client: &NodeClient, output: &Output, args: Args) -> Result<(), CliError> {
    let Args { group, topic, to, keep_state, reset_state, dry_run } = args;
    if reset_state {
        let reset = client.call(ResetState::request(&group, &ResetRequest { dry_run })).await?;
        output.one(&reset, |reset| describe_reset(&group, reset))?;
    } else {
        let (topic, to) = topic.zip(to).expect("both are required without --reset-state");
        let to = to.parse().map_or(SeekPosition::Word(to), SeekPosition::Offset);
        let body = SeekRequest { topic, to, keep_state, dry_run };
        let sought = client.call(Seek::request(&group, &body)).await?;
        output.one(&sought, |sought| describe_seek(&group, sought))?;
    }
    output.next(&[&format!("tidings service show {group}")]);
    Ok(())
}

fn describe_reset(group: &str, reset: &ResetInfo) -> String {
    let will = if reset.dry_run { "would" } else { "will" };
    let mut text = format!(
        "{group} {will} start with an empty state: {} and {} {} deleted",
        count_noun(reset.deletes_keys, "key"),
        count_noun(reset.discards_dead_letters, "dead letter"),
        if reset.dry_run { "would be" } else { "are" },
    );
    for ResetTopicInfo { topic, delivers, missing } in &reset.topics {
        let events = count_noun(*delivers, "event");
        text.push_str(&format!("\n{topic}: {events} {will} be delivered, and can emit again"));
        if *missing > 0 {
            let events = count_noun(*missing, "event");
            text.push_str(&format!(
                "; retention, compaction or erasure has removed {events}, which the state {will} lack"
            ));
        }
    }
    text.push_str(
        "\nAn event that is emitted again has a new id, so other services repeat its effects",
    );
    text.extend(reset.cell.map(only_in));
    text
}

fn only_in(cell: u16) -> String {
    format!(
        "\nThis covers only the keys of cell {cell}; repeat it in each other cell for their keys"
    )
}

fn describe_seek(group: &str, seek: &SeekInfo) -> String {
    let SeekInfo {
        topic,
        from,
        to,
        redelivers,
        skips,
        missing,
        discards_dead_letters,
        dry_run,
        cell,
    } = seek;
    let (moves, will) = if *dry_run { ("would move", "would") } else { ("moves", "will") };
    let again = count_noun(*redelivers, "settled event");
    let left_out = count_noun(*skips, "event");
    let mut text = format!("{group} {moves} from {topic}@{from} to {topic}@{to}");
    text.push_str(&format!("\n{again} {will} be redelivered, {left_out} {will} be skipped"));
    if *missing > 0 {
        let events = count_noun(*missing, "event");
        text.push_str(&format!("\n{events} {will} be missing, because of compaction or erasure"));
    }
    if *discards_dead_letters > 0 {
        let dead_letters = count_noun(*discards_dead_letters, "dead letter");
        text.push_str(&format!(
            "\n{dead_letters} {will} be deleted, because their events are redelivered"
        ));
    }
    text.extend(cell.map(only_in));
    text
}
