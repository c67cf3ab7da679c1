//! Upgrades: the leader raises the [cluster version](tidings_types::version) once all nodes agree to a higher one.

use std::time::Duration;

use tidings_replica::StepTime;
use tidings_types::id::NodeId;
use tidings_types::layout::command::Command;
use tidings_types::version::ClusterVersion;

use crate::process::Process;
use crate::process::leader::Leader;

/// How often the proposal is repeated until it is applied.
const REPEAT_INTERVAL: Duration = Duration::from_secs(1);

impl<R> Process<R> {
    pub(super) fn raise_version(&mut self, now: StepTime) {
        if self.leader() == Leader::This
            && now.mono >= self.raise_version_at
            && let Some(version) = self.next_version()
        {
            self.raise_version_at = now.mono + REPEAT_INTERVAL;
            self.propose_command(Command::RaiseVersion(version));
        }
    }

    /// The version to which all nodes agree, if it is above the cluster version. A node without a link agrees to
    /// none, because it may come back with an older program.
    fn next_version(&self) -> Option<ClusterVersion> {
        let replica = self.replica().filter(|it| it.state().version() < it.version_max())?;
        let nodes = replica.members().into_keys().chain(self.joining.iter().copied());
        let mut agreed = replica.version_max();
        for peer in nodes.filter(|&node| node != self.node) {
            agreed = agreed.min(self.search.version_of(peer)?);
        }
        (replica.state().version() < agreed).then_some(agreed)
    }

    /// Whether a linked node could apply the log of this cluster.
    pub(super) fn knows_cluster_version(&self, node: NodeId) -> bool {
        let versions = self.replica().zip(self.search.version_of(node));
        versions.is_some_and(|(replica, of_node)| replica.state().version() <= of_node)
    }
}
