//! Waits until the outboxes of a project are empty, and stay empty.
//!
//! A handler with an inbox emits through an outbox. So all groups can be without lag while a saga is under way.

use std::collections::BTreeMap;
use std::time::Duration;

use tidings::api::routes::{ListBridges, ListTopics};
use tidings::api::{BridgeInfo, BridgeState};
use tidings_checker::program::ProgramFailure;
use tidings_config::config::OutboxConfig;
use tokio::time::{Instant, sleep};

use crate::harness::NoAnswer;
use crate::harness::inspect::Inspector;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The shortest time for which the outboxes must be quiet. It is longer than the status of a relay needs to reach every
/// node.
const QUIET_MIN: Duration = Duration::from_secs(3);

/// The outboxes of the nodes, by name.
pub(super) type Outboxes = BTreeMap<String, OutboxConfig>;

/// Waits until neither a group nor a relay has had work for a while, or for `timeout` without progress. Returns the
/// failures of the outboxes that are stuck or have refused rows.
pub(super) async fn drain(
    outboxes: &Outboxes,
    inspector: &mut Inspector,
    timeout: Duration,
) -> Result<Vec<ProgramFailure>, NoAnswer> {
    let Some(longest_pause) = outboxes.values().map(|it| it.poll_interval).max() else {
        return Ok(Vec::new());
    };
    let mut busy_at = Instant::now();
    let mut progress_at = Instant::now();
    let mut positions_before = Vec::new();
    let mut n_left_min = u64::MAX;
    loop {
        sleep(POLL_INTERVAL).await;
        let (relays, n_left) = match look(outboxes, inspector).await {
            Ok(seen) => seen,
            Err(error) if progress_at.elapsed() > timeout => return Err(error),
            Err(_) => continue,
        };
        let positions: Vec<_> = relays.iter().map(|it| it.remote_position.clone()).collect();
        if n_left > 0 || !relays.iter().all(is_empty) || positions != positions_before {
            busy_at = Instant::now();
            positions_before = positions;
        }
        if n_left < n_left_min {
            progress_at = Instant::now();
            n_left_min = n_left;
        }
        if busy_at.elapsed() > QUIET_MIN + longest_pause || progress_at.elapsed() > timeout {
            return Ok(relays.iter().filter_map(failure).collect());
        }
    }
}

/// Returns the relays, and the number of rows and events that wait for a relay or a group.
async fn look(
    outboxes: &Outboxes,
    inspector: &mut Inspector,
) -> Result<(Vec<BridgeInfo>, u64), NoAnswer> {
    let groups = inspector.groups().await?;
    let mut relays = inspector.call(ListBridges::request()).await?;
    relays.retain(|bridge| outboxes.contains_key(&bridge.name));
    if relays.len() < outboxes.len() {
        return Err("the node does not list all of them".into());
    }
    // A killed node forgets its count of refused rows.
    let topics = inspector.call(ListTopics::request()).await?;
    for relay in &mut relays {
        let name = format!("bridge.{}.refused", relay.name);
        relay.refused = topics.iter().find(|topic| topic.name == name).map_or(0, |topic| topic.end);
    }
    let n_left = groups.iter().map(|it| it.lag).chain(relays.iter().filter_map(|it| it.lag)).sum();
    Ok((relays, n_left))
}

fn is_empty(relay: &BridgeInfo) -> bool {
    relay.lag == Some(0) && matches!(relay.state, BridgeState::Running | BridgeState::Idle)
}

fn failure(relay: &BridgeInfo) -> Option<ProgramFailure> {
    let BridgeInfo { name, state, last_error, refused, .. } = relay;
    if !is_empty(relay) {
        let cause = last_error.as_ref().map(|error| format!(": {error}")).unwrap_or_default();
        return Some(ProgramFailure {
            what: format!("the outbox {name} was not drained, and its relay is {state}{cause}"),
            help: format!("check [outbox.{name}] and `setup` in the project file"),
        });
    }
    (*refused > 0).then(|| ProgramFailure {
        what: format!("the relay rejected {refused} of the rows in the outbox {name}"),
        help: format!(
            "the topic bridge.{name}.refused has the reasons, which a --check command can read"
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A relay that cannot reach its database may still show the lag of its last round.
    #[test]
    fn only_a_working_relay_without_lag_and_refusals_passes() {
        let passes = |state, lag, refused| {
            failure(&BridgeInfo { state, lag, refused, ..BridgeInfo::default() }).is_none()
        };
        assert!(passes(BridgeState::Running, Some(0), 0));
        assert!(!passes(BridgeState::Running, Some(1), 0));
        assert!(!passes(BridgeState::Running, None, 0));
        assert!(!passes(BridgeState::Running, Some(0), 1));
        assert!(!passes(BridgeState::Failing, Some(0), 0));
    }
}
