//! Lets only the leader read a source whose position is in the log.
//!
//! That only saves work: the log refuses a batch that does not continue its position, so a second reader does no harm.

use std::time::Duration;

use tidings_actors::status::bridge::BridgeStatus;
use tidings_node::handle::NodeHandle;
use tokio::time::sleep;

use crate::backoff::wall_ms;

/// How often a task looks whether its turn has begun or ended.
const TURN_INTERVAL: Duration = Duration::from_millis(50);

/// Waits until this node leads and no operator has paused the bridge. Then runs `reading`, and drops it when that ends.
pub(crate) async fn take_turn(
    status: &BridgeStatus,
    node: &NodeHandle,
    reading: impl Future<Output = ()>,
) {
    while !node.is_leader() || status.is_paused() {
        // The client of the last turn can report for a moment longer.
        status.stand_by(wall_ms());
        sleep(TURN_INTERVAL).await;
    }
    let leading = async {
        while node.is_leader() {
            sleep(TURN_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        () = status.wait_until(true) => {}
        () = leading => {}
        () = reading => {}
    }
}
