//! The part of a node in the [hand-over](tidings_types::hand_over) of leases: when it begins, and how it ends.

use std::time::Duration;

use tidings_actors::delivery::worker_inbox::WorkerInbox;
use tidings_actors::error::CommandError;
use tidings_api::EventPlace;
use tidings_state_machine::StateMachine;
use tidings_types::hand_over::HandedOverEvent;
use tidings_types::id::GroupId;
use tidings_types::layout::command::Command;
use tracing::warn;

use crate::handle::NodeHandle;
use crate::http_consumers::Leases;
use crate::http_consumers::request::Consumer;

/// How long a node drains before it hands over. Short handlers end meanwhile, and the libraries, which send a heartbeat
/// each second, learn of the drain.
const HAND_OVER_AFTER: Duration = Duration::from_millis(1_200);
/// The time at the end of a drain that is kept for committing a hand-over.
const COMMIT_TIME: Duration = Duration::from_secs(3);
/// How often a node tries to end hand-overs. If it fails, they expire.
const END_ATTEMPTS: usize = 3;

/// A hand-over whose event was settled before a lease has resumed it.
struct SettledHandOver {
    group: GroupId,
    event: HandedOverEvent,
    place: EventPlace,
}

impl Leases {
    /// Returns the `held` events of a client that no lease will resume, because they are settled. Ends the hand-overs of
    /// those settled events that the client has `released`.
    pub async fn check_held(
        &self,
        consumer: &Consumer,
        held: &[EventPlace],
        released: &[EventPlace],
    ) -> Vec<EventPlace> {
        if held.is_empty() && released.is_empty() {
            return Vec::new();
        }
        let settled = settled_hand_overs(&self.node, consumer).await;
        let is_released = |it: &&SettledHandOver| released.contains(&it.place);
        let ended: Vec<_> =
            settled.iter().filter(is_released).map(|it| (it.group, it.event)).collect();
        if !ended.is_empty() {
            let is_ended =
                move |group: GroupId, it: &HandedOverEvent| ended.contains(&(group, *it));
            self.node.core().spawn(end(self.node.clone(), is_ended));
        }
        settled.into_iter().map(|it| it.place).filter(|place| held.contains(place)).collect()
    }
}

/// The settled hand-overs of a consumer, as far as this node knows. Its client asks again with each request.
async fn settled_hand_overs(node: &NodeHandle, consumer: &Consumer) -> Vec<SettledHandOver> {
    let Some(client) = consumer.resuming_client() else { return Vec::new() };
    let name = consumer.group.clone();
    let find = move |state: &StateMachine| {
        let own_group = state.group(&name).map(|group| group.id);
        let mut settled = Vec::new();
        for (group, &event) in state.groups().handed_over() {
            if Some(group) == own_group
                && event.client == client
                && !state.steps().can_have_steps(group, event.event)
                && let Some(topic) = state.topic_name(event.event.topic)
            {
                let offset = event.event.offset.get();
                let place = EventPlace { topic: topic.clone().into(), offset };
                settled.push(SettledHandOver { group, event, place });
            }
        }
        settled
    };
    node.read_state(find).await.unwrap_or_default()
}

/// Whether a node that has drained for this long hands its leases over.
///
/// It stops serving HTTP after its last lease, and a client can wait only briefly for the next node. So a node keeps its
/// leases for as long as its own handlers delay its restart.
pub(super) fn is_due(drained_for: Duration, drain_timeout: Duration, is_busy: bool) -> bool {
    let half = drain_timeout / 2;
    let after =
        if is_busy { drain_timeout - COMMIT_TIME.min(half) } else { HAND_OVER_AFTER.min(half) };
    drained_for >= after
}

/// Whether a handler of one of the node's own services runs.
pub(super) fn runs_handlers(node: &NodeHandle) -> bool {
    let runs = |inbox: &WorkerInbox| inbox.with_batches(|batches| batches.running().is_some());
    node.registry().read(|services| {
        let children = services.values().flat_map(|service| &service.children);
        children.filter_map(|child| child.inbox.as_deref()).any(runs)
    })
}

/// Whether events of this lease wait for their client, as far as this node knows.
pub(super) async fn is_handed_over(node: &NodeHandle, lease: u64) -> bool {
    let has_it =
        move |state: &StateMachine| state.groups().handed_over().any(|(_, it)| it.lease == lease);
    node.read_state(has_it).await == Ok(true)
}

/// Ends the chosen hand-overs, so that their keys no longer wait for their client.
pub(super) async fn end(
    node: NodeHandle,
    is_chosen: impl Fn(GroupId, &HandedOverEvent) -> bool + Clone + Send + 'static,
) {
    for attempt in 1..=END_ATTEMPTS {
        match try_to_end(&node, is_chosen.clone()).await {
            Ok(()) => return,
            Err(error) if attempt == END_ATTEMPTS => {
                warn!(%error, "ending a hand-over failed; its keys wait until it expires");
            }
            Err(_) => {}
        }
    }
}

async fn try_to_end(
    node: &NodeHandle,
    is_chosen: impl Fn(GroupId, &HandedOverEvent) -> bool + Send + 'static,
) -> Result<(), CommandError> {
    node.catch_up().await?;
    let choose = move |state: &StateMachine| {
        let chosen = state.groups().handed_over().filter(|&(group, event)| is_chosen(group, event));
        chosen.map(|(group, &event)| (group, event)).collect::<Vec<_>>()
    };
    let mut chosen = node.read_state(choose).await?;
    while let Some(&(group, _)) = chosen.first() {
        let events = chosen.iter().filter(|(of, _)| *of == group).map(|&(_, it)| it).collect();
        chosen.retain(|(of, _)| *of != group);
        node.pubsub().run(Command::EndHandOver { group, events }).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_hands_over_after_its_own_handlers_and_before_its_drain_ends() {
        let due_ms = |timeout_ms, is_busy| {
            let timeout = Duration::from_millis(timeout_ms);
            (0..).step_by(100).find(|&ms| is_due(Duration::from_millis(ms), timeout, is_busy))
        };
        assert_eq!(due_ms(600_000, false), Some(1_200));
        assert_eq!(due_ms(600_000, true), Some(597_000));
        assert_eq!(due_ms(2_000, false), Some(1_000));
        assert_eq!(due_ms(2_000, true), Some(1_000));
    }
}
