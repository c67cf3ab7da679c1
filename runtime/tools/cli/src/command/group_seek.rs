//! `tidings service seek`: moves a group on one topic, or lets a stateful group start again.

use tidings::api::routes::{ResetState, Seek};
use tidings::api::{
    ResetInfo, ResetRequest, ResetTopicInfo, SeekInfo, SeekPosition, SeekRequest, ranges_text,
};
use tidings_client::NodeClient;
use tidings_command::error::CliError;
use tidings_command::output::{Output, count_noun};

use crate::command::side_effects::side_effects_text;

/// The target that selects events instead of a position.
const MISSED: &str = "missed";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Name of the service
    #[arg(value_name = "SERVICE")]
    group: String,
    /// Name of the topic
    #[arg(long, required_unless_present = "reset_state")]
    topic: Option<String>,
    /// start, end, an offset, a time (2026-01-02T03:04:05Z) or an age (10m, 7d); times refer to
    /// when events were stored. `missed` delivers only the events that arrived before their handler
    #[arg(long, required_unless_present = "reset_state")]
    to: Option<String>,
    /// Rewind a stateful service but keep its state; events are applied to it a second time
    #[arg(long)]
    keep_state: bool,
    /// Delete a stateful service's state, timers and dead letters, and redeliver every retained event in its topics
    #[arg(long, conflicts_with_all = ["topic", "to", "keep_state"])]
    reset_state: bool,
    /// Reset the state even though its topics have lost events, whose effects the new state will lack
    #[arg(long, conflicts_with_all = ["topic", "to"])]
    accept_gap: bool,
    /// Let previously handled events emit again; other services then receive those events a second time
    #[arg(long)]
    emit_again: bool,
    /// Apply only to the cell you are connected to, not to all cells; implied by an offset or --reset-state
    #[arg(long)]
    this_cell: bool,
    /// Only show how many events would be redelivered or skipped
    #[arg(long)]
    dry_run: bool,
}

impl Args {
    /// Whether the seek has the same effect in whichever cell is asked.
    pub(super) fn covers_all_cells(&self) -> bool {
        !self.this_cell
            && self.to.as_ref().is_some_and(|to| to != MISSED && to.parse::<u64>().is_err())
    }
}

pub(crate) async fn run(client: &NodeClient, output: &Output, args: Args) -> Result<(), CliError> {
    let Args {
        group,
        topic,
        to,
        keep_state,
        reset_state,
        accept_gap,
        emit_again,
        this_cell,
        dry_run,
    } = args;
    if reset_state {
        let body = ResetRequest { emit_again, accept_gap, dry_run };
        let reset = client.call(ResetState::request(&group, &body)).await?;
        output.one(&reset, |reset| describe_reset(&group, reset, emit_again))?;
        if reset.has_gap && !accept_gap {
            output.hint("the rebuilt state may lack events, so the reset requires --accept-gap");
        }
    } else {
        let (topic, to) = topic.zip(to).expect("both are required without --reset-state");
        let is_missed = to == MISSED;
        let to = to.parse().map_or(SeekPosition::Word(to), SeekPosition::Offset);
        let body = SeekRequest { topic, to, keep_state, emit_again, this_cell, dry_run };
        let sought = client.call(Seek::request(&group, &body)).await?;
        if is_missed {
            output.one(&sought, |sought| describe_missed(&group, sought))?;
        } else {
            output.one(&sought, |sought| describe_seek(&group, sought, emit_again))?;
        }
    }
    output.next(&[&format!("tidings service show {group}")]);
    Ok(())
}

fn describe_reset(group: &str, reset: &ResetInfo, emits_again: bool) -> String {
    let will = if reset.dry_run { "would" } else { "will" };
    let mut text = format!(
        "{group} {will} start with an empty state: {} and {} {} deleted",
        count_noun(reset.deletes_keys, "key"),
        count_noun(reset.discards_dead_letters, "dead letter"),
        if reset.dry_run { "would be" } else { "are" },
    );
    text.push_str(&side_effects_text(&reset.also_discards, reset.dry_run));
    for ResetTopicInfo { topic, delivers, missing, .. } in &reset.topics {
        let events = count_noun(*delivers, "event");
        text.push_str(&format!("\n{topic}: {events} {will} be delivered"));
        if *missing > 0 {
            let events = count_noun(*missing, "event");
            text.push_str(&format!(
                "; retention, compaction or erasure removed {events}, which the state {will} lack"
            ));
        }
    }
    let n_cancelled = reset.topics.iter().map(|topic| topic.cancelled).sum();
    let n_forgotten = reset.topics.iter().map(|topic| topic.forgotten).sum();
    text.push_str(&describe_cancelled(n_cancelled, n_forgotten, will));
    let n_silent = reset.topics.iter().map(|topic| topic.silent).sum();
    text.push_str(&describe_emits(n_silent, emits_again, will));
    if reset.missing_timers > 0 && !emits_again {
        let timers = count_noun(reset.missing_timers, "fired timer");
        text.push_str(&format!(
            "\nRetention has deleted {timers}; if an event sets such a timer again, it {will} fire and emit again"
        ));
    }
    text.extend(reset.cell.map(only_in));
    text
}

/// The line that says what other services get; empty if no event was handled before.
fn describe_emits(n_silent: u64, emits_again: bool, will: &str) -> String {
    if emits_again {
        return format!(
            "\nHandlers {will} emit again, with the same IDs; only a service with an inbox deduplicates such events"
        );
    }
    if n_silent == 0 {
        return String::new();
    }
    let events = count_noun(n_silent, "event");
    format!(
        "\n{events} handled before {will} emit nothing, even if their handler has changed; --emit-again lets them \
         emit. The count includes events whose type had no handler, and those do emit"
    )
}

fn describe_cancelled(n_cancelled: u64, n_forgotten: u64, will: &str) -> String {
    let mut text = String::new();
    if n_cancelled > 0 {
        text.push_str(&format!("\n{} {will} stay cancelled", count_noun(n_cancelled, "event")));
    }
    if n_forgotten > 0 {
        let events = count_noun(n_forgotten, "old event");
        text.push_str(&format!("\n{events} {will} run even if cancelled, because the service has forgotten their outcomes"));
    }
    text
}

fn describe_missed(group: &str, seek: &SeekInfo) -> String {
    let SeekInfo { topic, redelivers, dry_run, cell, .. } = seek;
    let mut text = if *redelivers == 0 {
        format!("{group} has no missed events of {topic}")
    } else {
        let will = if *dry_run { "would" } else { "will" };
        let events = count_noun(*redelivers, "missed event");
        format!(
            "{group} {will} get {events} of {topic}; those whose key has moved on {will} become dead letters"
        )
    };
    text.extend(cell.map(only_in));
    text
}

fn only_in(cell: u16) -> String {
    format!("\nThis covers only the keys of cell {cell}; repeat it in every other cell")
}

fn describe_seek(group: &str, seek: &SeekInfo, emits_again: bool) -> String {
    let SeekInfo {
        topic,
        from,
        to,
        redelivers,
        silent,
        cancelled,
        forgotten,
        skips,
        missing,
        discards_dead_letters,
        also_discards,
        dry_run,
        cell,
        cells,
    } = seek;
    let (moves, will) = if *dry_run { ("would move", "would") } else { ("moves", "will") };
    let again = count_noun(*redelivers, "settled event");
    let left_out = count_noun(*skips, "event");
    let mut text = format!("{group} {moves} from {topic}@{from} to {topic}@{to}");
    text.push_str(&format!("\n{again} {will} be redelivered, {left_out} {will} be skipped"));
    text.push_str(&describe_cancelled(*cancelled, *forgotten, will));
    text.push_str(&describe_emits(*silent, emits_again, will));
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
    text.push_str(&side_effects_text(also_discards, *dry_run));
    match cell {
        Some(cell) if cells.is_empty() => text.push_str(&only_in(*cell)),
        Some(cell) if cells.len() > 1 => {
            let cells = ranges_text(cells);
            text.push_str(&format!(
                "\nThis covers the cells {cells}; the offsets are those of cell {cell}"
            ));
        }
        _ => {}
    }
    text
}
