//! Follows a read model of this process until it has caught up.

use std::sync::Arc;
use std::time::Duration;

use tidings_core::Input;
use tidings_types::backoff::Backoff;
use tidings_types::name::GroupName;
use tokio::time::{sleep, timeout};

use crate::process::ProcessHandle;
use crate::service::EventSource;
use crate::status::read_models::CatchUpRound;

/// The pauses between two looks at the position of the group.
const POLL_MIN: Duration = Duration::from_millis(5);
const POLL_MAX: Duration = Duration::from_millis(200);
/// How often the task looks whether the process has stopped, while the read model is current.
const STOP_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Ends each round of a read model once it has caught up, until the process stops.
pub(crate) async fn follow(
    process: ProcessHandle,
    group: GroupName,
    source: Option<Arc<dyn EventSource>>,
) {
    let read_models = &process.read_models();
    while process.is_running() {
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
    process: &ProcessHandle,
    group: &GroupName,
    round: CatchUpRound,
    source: &dyn EventSource,
) {
    let mut handled = source.wait_for_backlog(process);
    while process.is_running() && process.read_models().round(group) == Some(round) {
        if timeout(POLL_MAX, &mut handled).await.is_ok() {
            return;
        }
    }
}

async fn catch_up(process: &ProcessHandle, group: &GroupName, round: CatchUpRound) {
    let read_models = &process.read_models();
    let mut backoff = Backoff::new(POLL_MIN, POLL_MAX);
    let mut goal = None;
    while process.is_running() && read_models.round(group) == Some(round) {
        if let Some(position) = process.cluster().position(group.clone()).await
            && position.has_reached(goal.get_or_insert_with(|| position.clone()))
        {
            read_models.end_round(group, round, position.epoch);
            // The PubSub actor looks at the read models with its next message.
            process.pubsub().tell(Input::Wake);
            return;
        }
        sleep(backoff.next_delay()).await;
    }
}
