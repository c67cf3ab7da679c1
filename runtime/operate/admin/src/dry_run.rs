//! Previews what a destructive command discards.

use tidings_actors::error::CommandError;
use tidings_api::{SideEffectInfo, SideEffectKind};
use tidings_node::handle::NodeHandle;
use tidings_state_machine::Inventory;
use tidings_types::layout::command::Command;

use crate::error::FindError;

/// Counts what a command discards. A dry run fails if the command would be refused; otherwise the log decides that.
pub(crate) async fn preview(
    node: &NodeHandle,
    command: &Command,
    dry_run: bool,
) -> Result<Inventory, FindError> {
    let state = node.read_state(|state| Box::new(state.clone())).await?;
    match state.dry_run(command) {
        Err(refused) if dry_run => Err(CommandError::Refused(refused).into()),
        discarded => Ok(discarded.unwrap_or_default()),
    }
}

/// Runs a command unless this is a dry run, and counts what it discards.
pub(crate) async fn run_or_preview(
    node: &NodeHandle,
    command: Command,
    dry_run: bool,
) -> Result<Inventory, FindError> {
    let discarded = preview(node, &command, dry_run).await?;
    if !dry_run {
        node.run(command).await?;
    }
    Ok(discarded)
}

pub(crate) fn side_effects(discarded: Inventory) -> Vec<SideEffectInfo> {
    let counts = [
        (SideEffectKind::UnhandledEvents, discarded.n_unhandled_events),
        (SideEffectKind::MapEntries, discarded.n_map_entries),
        (SideEffectKind::Timers, discarded.n_timers),
        (SideEffectKind::Asks, discarded.n_asks),
        (SideEffectKind::OpenRequests, discarded.n_open_requests),
        (SideEffectKind::UnfinishedJobs, discarded.n_jobs),
        (SideEffectKind::ScheduledEvents, discarded.n_scheduled_events),
        (SideEffectKind::Schedules, discarded.n_schedules),
        (SideEffectKind::Schemas, discarded.n_schemas),
        (SideEffectKind::FiredTimers, discarded.n_fired_timers),
    ];
    counts
        .into_iter()
        .filter(|&(_, count)| count > 0)
        .map(|(kind, count)| SideEffectInfo { kind, count })
        .collect()
}

/// For commands on one service, whose responses already count its unhandled events.
pub(crate) fn service_side_effects(discarded: Inventory) -> Vec<SideEffectInfo> {
    side_effects(Inventory { n_unhandled_events: 0, ..discarded })
}
