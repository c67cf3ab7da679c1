//! The tasks that run beside the actors: they watch for blocked threads, poison events and damage, and send heartbeats.

pub(crate) mod blocked_handlers;
pub(crate) mod catch_up;
pub(crate) mod heartbeat;
pub(crate) mod scrub;
pub(crate) mod watchdog;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ractor::ActorStatus;
use tidings_core::Input;
use tidings_types::id::{GroupId, NodeId};
use tidings_types::layout::command::{Command, PoisonEvent};
use tidings_types::layout::records::Event;
use tidings_types::name::GroupName;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::error::CommandError;
use crate::handle::NodeHandle;
use crate::messages::instance_question::Question;
use crate::messages::peer_message::PeerRequest;
use crate::shared::blocked_services::GracePeriod;
use crate::shared::suspensions::RUNNING_INTERVAL;

/// How often the process decides whether to leave or join groups.
const BLOCKED_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long another node may take to name the groups that it serves. A node that needs longer to name its groups cannot
/// be relied on to serve them.
const SERVED_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a process that hangs waits for the log to take its report.
const HANG_REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of possible poison events that are logged after a process has crashed.
const POISON_EVENTS_LOGGED_MAX: usize = 100;
/// How often reads that have failed are repeated.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Takes this process out of the groups whose handlers are blocked while other processes can serve them,
/// and joins them again. Ends with the node. A lone node without instances has nobody to leave the groups to.
pub(crate) async fn leave_while_blocked(node: NodeHandle) {
    let NodeHandle { shared, commands, .. } = &node;
    let mut graces = BTreeMap::<GroupName, GracePeriod>::new();
    let mut left = BTreeMap::<GroupName, GroupId>::new();
    while shared.timeout_factor.is_some() && commands.pubsub.get_status() < ActorStatus::Stopping {
        sleep(BLOCKED_CHECK_INTERVAL).await;
        let blockage = shared.lock_blockage().clone();
        let now = shared.clock.now();
        let running;
        (left, running) = left.into_iter().partition(|(name, _)| blockage.is_blocked(name));
        for (name, group) in running {
            info!(group = %name, "handlers run again; joining the group");
            commands.tell(Input::HandlersUnblocked(group));
        }
        let mut due: BTreeSet<_> = shared.registry.read(|all| all.keys().cloned().collect());
        due.retain(|name| {
            let grace = graces.entry(name.clone()).or_default();
            grace.is_over(blockage.blocked_for(name), now) && !left.contains_key(name)
        });
        // A node that does not answer in time is asked again at the next check.
        for (id, name) in served_elsewhere(&node, due).await.unwrap_or_default() {
            warn!(group = %name, "handlers are blocked; leaving the group to other nodes");
            commands.tell(Input::HandlersBlocked(id));
            graces.entry(name.clone()).or_default().left();
            left.insert(name, id);
        }
    }
}

/// Counts a hang as a crash for the events that block the threads, and then ends an instance. A node still stores
/// events, so it leaves that decision to its liveness probe. Ends with the process.
///
/// No other report would name these events: the process has usually left their group, and a node that gets SIGTERM
/// blames no event.
pub(crate) async fn report_hangs(process: NodeHandle) {
    let NodeHandle { shared, commands, .. } = &process;
    let mut is_reported = false;
    while commands.pubsub.get_status() < ActorStatus::Stopping {
        sleep(BLOCKED_CHECK_INTERVAL).await;
        let blockage = shared.lock_blockage().clone();
        let Some(hang) = blockage.hang() else {
            is_reported = false;
            continue;
        };
        if !is_reported {
            let report = commands.run(Command::ReportCrash { events: blockage.hung_events() });
            is_reported = matches!(timeout(HANG_REPORT_TIMEOUT, report).await, Ok(Ok(_)));
        }
        if shared.is_instance() {
            return shared.fail(hang);
        }
    }
}

/// The groups among these that have another member whose handlers run. The group of a broadcast
/// service has no other member.
async fn served_elsewhere(
    node: &NodeHandle,
    names: BTreeSet<GroupName>,
) -> Result<Vec<(GroupId, GroupName)>, CommandError> {
    if names.is_empty() {
        return Ok(Vec::new());
    }
    if node.shared.is_instance() {
        return node.ask(&Question::ServedElsewhere(names)).await;
    }
    let mut groups: Vec<_> = node
        .read_state(move |state| names.iter().filter_map(|name| state.group(name)).collect())
        .await?;
    let served: BTreeMap<NodeId, Vec<GroupName>> =
        node.control().ask_peers(&PeerRequest::ServedGroups, SERVED_TIMEOUT).await;
    groups.retain(|group| {
        let mut of_members = group.members.iter().filter_map(|member| served.get(&member.node));
        // An instance whose handlers block too stays in the group, because this node has left.
        of_members.any(|names| names.contains(&group.name))
            || group.members.iter().any(|member| member.node.is_instance())
    });
    Ok(groups.into_iter().map(|group| (group.id, group.name)).collect())
}

/// Logs the events that ran when the last process crashed, once the log has them. By then, the
/// names of their groups and topics are known.
pub(crate) async fn log_poison_events(node: NodeHandle, poison_events: Vec<PoisonEvent>) {
    let reader = node.reader();
    node.wait_for_crash_report().await;
    let n_more = poison_events.len().saturating_sub(POISON_EVENTS_LOGGED_MAX);
    for &PoisonEvent { group, topic, offset, .. } in
        poison_events.iter().take(POISON_EVENTS_LOGGED_MAX)
    {
        let event = reader.event_at(topic, offset).await.ok().flatten();
        let position = event.as_ref().map_or(offset.into(), |it| it.position(offset));
        warn!(
            group = node.shared.groups.name_of(group),
            topic = reader.topic_text(topic),
            partition = (position.partition != 0).then_some(position.partition),
            offset = position.offset.get(),
            event_id = event.as_ref().map(Event::id),
            "process crashed while this event was handled; it is delivered alone"
        );
    }
    if n_more > 0 {
        warn!(n_more, "process crashed while more events were handled; they are delivered alone");
    }
}

/// Notes regularly that the node runs, until it stops. It must run on the threads that serve HTTP.
pub(crate) async fn notice_suspensions(NodeHandle { shared, commands, .. }: NodeHandle) {
    while commands.pubsub.get_status() < ActorStatus::Stopping {
        shared.suspensions.note_running(shared.clock.now());
        sleep(RUNNING_INTERVAL).await;
    }
}

/// Repeats the reads that have found damage, until the node stops.
pub(crate) async fn recheck_damage(NodeHandle { shared, commands, .. }: NodeHandle) {
    let mut has_failed = false;
    while commands.pubsub.get_status() < ActorStatus::Draining {
        let reader = shared.storage().reader.clone();
        let recheck = move || reader.recheck_damage();
        let result = shared.run_blocking(recheck).await.unwrap_or_else(|it| Err(it.into()));
        if let (Err(error), false) = (&result, has_failed) {
            warn!(%error, "cannot load or save which data is damaged; a restart may forget it");
        }
        has_failed = result.is_err();
        sleep(RECHECK_INTERVAL).await;
    }
}
