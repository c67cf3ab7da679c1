//! Takes this process out of the groups whose handlers are blocked, while other nodes can serve them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tidings_core::Input;
use tidings_types::id::GroupId;
use tidings_types::name::GroupName;
use tracing::{info, warn};

use crate::blocked_services::GracePeriod;
use crate::error::CallError;
use crate::handle::NodeHandle;
use crate::messages::ToPubSub;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

impl NodeHandle {
    /// Leaves and joins groups until the node stops. A lone node has no other node to leave them
    /// to.
    pub(crate) async fn leave_while_blocked(self) {
        let mut graces = BTreeMap::<GroupName, GracePeriod>::new();
        let mut left = BTreeMap::<GroupName, GroupId>::new();
        while self.shared.carrier.is_some()
            && self.pubsub.get_status() < ractor::ActorStatus::Stopping
        {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let (blockage, now) = (self.shared.lock_blockage().clone(), self.shared.clock.now());
            let running;
            (left, running) = left.into_iter().partition(|(name, _)| blockage.is_blocked(name));
            for (name, group) in running {
                info!(group = %name, "handlers run again; joining the group");
                // This fails only if the node is stopping.
                let _ = self.pubsub.cast(ToPubSub::Input(Input::HandlersUnblocked(group)));
            }
            let mut due: BTreeSet<_> =
                self.shared.registry.read(|all| all.keys().cloned().collect());
            due.retain(|name| {
                let grace = graces.entry(name.clone()).or_default();
                grace.is_over(blockage.blocked_for(name), now) && !left.contains_key(name)
            });
            // A node that does not answer in time is asked again at the next check.
            for (name, group) in self.served_elsewhere(due).await.unwrap_or_default() {
                warn!(group = %name, "handlers are blocked; leaving the group to other nodes");
                // As above.
                let _ = self.pubsub.cast(ToPubSub::Input(Input::HandlersBlocked(group)));
                graces.entry(name.clone()).or_default().left();
                left.insert(name, group);
            }
        }
    }

    /// The groups among these that have another member whose handlers run. A service that runs
    /// everywhere has none.
    async fn served_elsewhere(
        &self,
        names: BTreeSet<GroupName>,
    ) -> Result<Vec<(GroupName, GroupId)>, CallError> {
        if names.is_empty() {
            return Ok(Vec::new());
        }
        let query = move |core: &tidings_replica::Replica| {
            names.iter().filter_map(|name| core.state().group(name)).collect::<Vec<_>>()
        };
        let (mut groups, view) = (self.inspect(query).await?, self.cluster_view().await?);
        groups.retain(|group| {
            let mut others = group.members.iter().filter(|it| it.0 != self.shared.identity.node);
            others.any(|(node, _)| view.can_serve(&node.to_string(), group.name.as_str()))
        });
        Ok(groups.into_iter().map(|group| (group.name, group.id)).collect())
    }
}
