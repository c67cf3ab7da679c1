//! Follows a read model of this process until it has caught up.

use std::sync::Arc;
use std::time::Duration;

use ractor::ActorStatus;
use tidings_core::Input;
use tidings_types::backoff::Backoff;
use tidings_types::name::GroupName;
use tokio::time::{sleep, timeout};

use crate::handle::NodeHandle;
use crate::messages::instance_question::{GroupPosition, Question};
use crate::service::EventSource;
use crate::shared::read_models::CatchUpRound;

/// The pauses between two looks at the position of the group.
const POLL_MIN: Duration = Duration::from_millis(5);
const POLL_MAX: Duration = Duration::from_millis(200);
/// How often the task looks whether the process has stopped, while the read model is current.
const STOP_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Ends each round of a read model once it has caught up, until the process stops.
pub(crate) async fn follow(
    process: NodeHandle,
    group: GroupName,
    source: Option<Arc<dyn EventSource>>,
) {
    let read_models = &process.shared.read_models;
    while is_running(&process) {
        if let Ok(round) = timeout(STOP_CHECK_INTERVAL, read_models.next_round(&group)).await {
            if let Some(source) = &source {
                wait_for_source(&process, &group, round, source.as_ref()).await;
            }
            catch_up(&process, &group, round).await;
        }
    }
}

/// Waits until a read model has handled the backlog of its source. The log does not know the end of a topic at a
/// broker. Also returns once the round no longer counts.
async fn wait_for_source(
    process: &NodeHandle,
    group: &GroupName,
    round: CatchUpRound,
    source: &dyn EventSource,
) {
    let mut handled = source.wait_for_backlog(process);
    while is_running(process) && process.shared.read_models.round(group) == Some(round) {
        if timeout(POLL_MAX, &mut handled).await.is_ok() {
            return;
        }
    }
}

async fn catch_up(process: &NodeHandle, group: &GroupName, round: CatchUpRound) {
    let read_models = &process.shared.read_models;
    let mut backoff = Backoff::new(POLL_MIN, POLL_MAX);
    let mut goal = None;
    while is_running(process) && read_models.round(group) == Some(round) {
        if let Some(position) = position(process, group).await
            && position.has_reached(goal.get_or_insert_with(|| position.clone()))
        {
            read_models.end_round(group, round, position.epoch);
            // The PubSub actor looks at the read models with its next message.
            process.commands.tell(Input::Wake);
            return;
        }
        sleep(backoff.next_delay()).await;
    }
}

/// The position of a group as the leader has it. `None` without a leader, and as in [`GroupPosition::find`].
pub(crate) async fn position(process: &NodeHandle, group: &GroupName) -> Option<GroupPosition> {
    let name = group.clone();
    if process.shared.is_instance() {
        return process.ask(&Question::Positions(name)).await.ok()?;
    }
    // This comes first, so that the state has the backlog of each topic that is not behind.
    let behind_broker = process.topics_behind_broker().await?;
    process.catch_up().await.ok()?;
    process.read_state(move |state| GroupPosition::find(state, &name, &behind_broker)).await.ok()?
}

fn is_running(process: &NodeHandle) -> bool {
    process.commands.pubsub.get_status() < ActorStatus::Stopping
}
