//! The parts of a running instance beside its actors, and the order in which an instance stops.

use std::sync::Arc;

use tidings_log::Identity;
use tidings_types::layout::command::Command;
use tidings_types::limits::MEMBER_TIMEOUT;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::warn;

use crate::lifecycle::instance_dir::OpenDataDir;
use crate::lifecycle::wiring::NodeActors;
use crate::messages::uplink::Uplink;

/// The parts of a running instance beside its actors. Dropping them breaks the links, as a crash does.
pub(crate) struct InstanceParts {
    pub(crate) uplink: Arc<Uplink>,
    pub(crate) uplink_task: JoinSet<()>,
    pub(crate) _data: OpenDataDir,
}

impl InstanceParts {
    /// Stops the services, closes the instance, and says goodbye to the nodes.
    pub(crate) async fn stop(mut self, actors: &NodeActors) {
        actors.stop_services().await;
        if !self.uplink.is_refused() {
            let Identity { node: instance, incarnation, .. } = actors.handle.shared.identity;
            let closing =
                actors.handle.commands.run(Command::CloseInstance { instance, incarnation });
            if !matches!(timeout(MEMBER_TIMEOUT, closing).await, Ok(Ok(_))) {
                warn!(
                    "the leader has not confirmed the stop; it closes this instance after a minute"
                );
            }
        }
        self.uplink.stop();
        actors.stop().await;
        // Without a goodbye, the nodes notice the end of the process.
        let _ = timeout(MEMBER_TIMEOUT, self.uplink_task.join_next()).await;
    }
}
