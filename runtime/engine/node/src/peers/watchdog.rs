//! Makes a leader hand over if the threads that serve its instances and HTTP clients are stuck.
//!
//! Raft has a thread of its own, so such a node would otherwise keep leading while no instance gets an event.

use std::sync::Arc;
use std::time::Duration;

use tidings_node_core::NodeInput;
use tokio::runtime::Handle;
use tokio::time::sleep;
use tracing::warn;

use crate::replica::ReplicaClient;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The number of checks after which a runtime counts as stuck. Checks are counted instead of time, so that a process
/// which was suspended does not blame its threads.
const STUCK_CHECKS: u32 = 3;

/// Sends empty tasks to the `watched` runtime until it is cancelled. It must run on another runtime.
pub(crate) async fn hand_over_while_stuck(replica: Arc<ReplicaClient>, watched: Handle) {
    let mut task = watched.spawn(async {});
    let mut n_checks = 0;
    loop {
        sleep(CHECK_INTERVAL).await;
        if task.is_finished() {
            task = watched.spawn(async {});
            n_checks = 0;
        } else if replica.is_leader() {
            n_checks += 1;
        }
        if n_checks >= STUCK_CHECKS
            && let Ok(Some(successor)) = replica.inspect_replica(|it| it.successor(&[])).await
        {
            warn!(%successor, "the threads for instances and HTTP are stuck; handing over leadership");
            replica.tell(NodeInput::TransferLeadership { to: successor });
            n_checks = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use tidings_types::id::NodeId;
    use tokio::runtime::Builder;
    use tokio::time::timeout;

    use super::*;
    use crate::testkit::TestNetwork;
    use crate::testkit::{TestCore, TestOptions};

    /// No thread drives the stuck runtime.
    #[tokio::test(start_paused = true)]
    async fn only_a_leader_with_stuck_threads_hands_over() {
        let network = TestNetwork::new(3);
        let mut nodes = Vec::new();
        for node in [1, 2, 3].map(NodeId::new) {
            let options =
                TestOptions { node, network: Some(network.clone()), ..TestOptions::default() };
            nodes.push(TestCore::start(options).await.unwrap());
        }
        sleep(10 * CHECK_INTERVAL).await;
        let leader = || nodes.iter().map(|it| &it.handle).find(|it| it.is_leader()).unwrap();
        let first = leader();
        let stuck = Builder::new_current_thread().build().unwrap();
        for (watched, stays) in [(Handle::current(), true), (stuck.handle().clone(), false)] {
            let _ = timeout(
                5 * CHECK_INTERVAL,
                hand_over_while_stuck(Arc::clone(&first.parts.replica), watched),
            )
            .await;
            assert_eq!(leader().id() == first.id(), stays);
        }
        stuck.shutdown_background();
    }
}
