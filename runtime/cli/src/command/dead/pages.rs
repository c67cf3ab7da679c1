//! Reads all selected dead letters of a group page by page, and redrives them at a limited rate.

use std::time::Duration;

use serde::Deserialize;
use serde_json::json;
use tidings::api::{DeadLetterInfo, RedriveInfo};
use tidings_client::{JSON, NodeClient, segment};
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::progress::bar;
use tokio::time::{MissedTickBehavior, interval};

use crate::command::dead::selection::{DeadLetterArgs, DeadLetterFilterArgs};
use crate::command::event_ref::EventRef;

#[derive(Deserialize)]
pub(super) struct DeadLetterList {
    pub(super) dead_letters: Vec<DeadLetterInfo>,
    /// Number of matching dead letters that are not on this page.
    #[serde(default)]
    pub(super) more: usize,
}

pub(super) fn place_of(dead_letter: &DeadLetterInfo) -> EventRef {
    EventRef::new(&dead_letter.topic, dead_letter.event.partition, dead_letter.event.offset)
}

/// Calls `take` with each selected dead letter of a group.
pub(super) async fn each(
    client: &NodeClient,
    group: &str,
    filter: &DeadLetterFilterArgs,
    mut take: impl FnMut(DeadLetterInfo) -> Result<(), CliError>,
) -> Result<(), CliError> {
    let mut behind: Option<EventRef> = None;
    loop {
        let after: Vec<_> =
            behind.iter().map(|event_ref| ("after", event_ref.to_string())).collect();
        let path = format!("/v1/groups/{}/dead{}", segment(group), filter.query(&after));
        let DeadLetterList { dead_letters, more } = client.get(&path).await?;
        behind = dead_letters.last().map(place_of);
        dead_letters.into_iter().try_for_each(&mut take)?;
        if more == 0 || behind.is_none() {
            return Ok(());
        }
    }
}

/// Redrives dead letters, at most `rate` per second, and returns their number.
///
/// # Errors
/// If a request fails. The dead letters of earlier requests stay redriven.
pub(super) async fn redrive_at(
    context: &Context,
    group: &str,
    selection: &DeadLetterArgs,
    rate: u32,
) -> Result<RedriveInfo, CliError> {
    let (client, output) = (context.client()?, &context.output);
    let mut event_refs = selection.events.clone();
    if event_refs.is_empty() {
        each(&client, group, &selection.filter, |dead_letter| {
            event_refs.push(place_of(&dead_letter));
            Ok(())
        })
        .await?;
    }
    let n_each = (rate / 10).max(1);
    let mut ticks = interval(Duration::from_secs(n_each.into()) / rate);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let progress = bar(output, event_refs.len() as u64, "events");
    let mut all = RedriveInfo { redriven: 0, dry_run: false };
    let path = format!("/v1/groups/{}/dead/redrive", segment(group));
    for dead_letters in event_refs.chunks(n_each as usize) {
        ticks.tick().await;
        let body = json!({ "events": dead_letters }).to_string();
        let RedriveInfo { redriven, .. } = client.post(&path, JSON, body).await?;
        all.redriven += redriven;
        progress.inc(dead_letters.len() as u64);
    }
    progress.finish_and_clear();
    Ok(all)
}
