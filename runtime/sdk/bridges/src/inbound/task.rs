//! What the tasks of inbound bridges and of ingress topics share: their place in the node, and their retries.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::future::join;
use tidings_actors::error::CommandError;
use tidings_actors::service::{ServiceSpec, TaskSpec};
use tidings_cloudevents::Binding;
use tidings_core::supervision::Restart;
use tidings_node::handle::NodeHandle;
use tidings_node::service::node_task;
use tidings_types::effect::Refused;

use crate::backoff::{Backoff, wall_ms};
use crate::broker::{Bridge, BrokerError};
use crate::inbound::failure::Failure;
use crate::inbound::retrying;

/// The service whose only task copies the messages of a bridge, and retries the rejected ones.
pub(super) fn copy_task<F: Future<Output = ()> + Send + 'static>(
    bridge: Arc<Bridge>,
    binding: Binding,
    copy: impl Fn(Arc<Bridge>, NodeHandle) -> F + Send + Sync + 'static,
) -> ServiceSpec {
    let group = bridge.group();
    let status = Arc::clone(&bridge.status);
    let run = node_task(move |node| {
        let bridge = Arc::clone(&bridge);
        let copying = copy(Arc::clone(&bridge), node.clone());
        async move {
            let retries = join(
                retrying::serve(&bridge, &node, binding),
                retrying::warn_of_earlier_reports(&bridge, &node),
            );
            tokio::select! {
                biased;
                (never, ()) = retries => match never {},
                () = copying => {}
            }
        }
    });
    let task = TaskSpec { name: "copy", restart: Restart::Permanent, run };
    ServiceSpec { bridge: Some(status), ..ServiceSpec::of_task(group, task) }
}

/// Waits as long as the end of the last connection demands. If that was a failure, it first reports it, and calls
/// `after_report`.
pub(super) async fn prepare_retry(
    bridge: &Bridge,
    ended: Result<(), Failure>,
    backoff: &mut Backoff,
    after_report: impl FnOnce(),
) {
    match ended {
        // The reader has ended its connection on purpose.
        Ok(()) | Err(Failure::Broker(BrokerError::NotSent)) => return,
        // The last batch of the previous leader can arrive after this node has read the source offsets. At an ingress topic,
        // partitions have moved, and those that stay must not wait.
        Err(Failure::Topic(CommandError::Refused(Refused::SourceMoved { .. }))) => {
            if bridge.cell.is_some() {
                return;
            }
        }
        Err(Failure::Rewound) => {}
        Err(failure) => {
            if matches!(failure, Failure::Broker(BrokerError::Disconnected(_))) {
                bridge.needs_small_batches.store(true, Ordering::Relaxed);
            }
            bridge.status.failed(&failure.to_string(), wall_ms());
            after_report();
        }
    }
    backoff.wait().await;
}
