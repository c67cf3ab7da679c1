//! Upgrades: the leader raises the [cluster version](tidings_types::version) once all nodes agree to a higher one.

use std::time::Duration;

use tidings_types::id::NodeId;
use tidings_types::layout::command::Command;
use tidings_types::seam::TurnTime;
use tidings_types::version::ClusterVersion;

use crate::process::NodeProcess;

/// How often the proposal is repeated until it is applied.
const REPEAT_INTERVAL: Duration = Duration::from_secs(1);

impl<R> NodeProcess<R> {
    pub(super) fn raise_version(&mut self, now: TurnTime) {
        if self.leads()
            && now.mono >= self.cluster.raise_version_at
            && let Some(version) = self.next_version()
            // An older program stops at the command even if it is refused, so no node could go back.
            && self.replica.state().moves().check_version_may_rise().is_ok()
        {
            self.cluster.raise_version_at = now.mono + REPEAT_INTERVAL;
            self.propose_command(Command::RaiseVersion(version));
        }
    }

    /// The version to which all nodes agree, if it is above the cluster version. A node without a link agrees to
    /// none, because it may come back with an older program.
    fn next_version(&self) -> Option<ClusterVersion> {
        let replica = &self.replica;
        if replica.state().version() >= replica.version_max() {
            return None;
        }
        let nodes = replica.members().into_keys().chain(self.cluster.joining.iter().copied());
        let mut agreed = replica.version_max();
        for peer in nodes.filter(|&node| node != self.node()) {
            agreed = agreed.min(self.process.version_of(peer)?);
        }
        (replica.state().version() < agreed).then_some(agreed)
    }

    /// Whether a linked node could apply the log of this cluster.
    pub(super) fn knows_cluster_version(&self, node: NodeId) -> bool {
        self.process.version_of(node).is_some_and(|it| self.replica.state().version() <= it)
    }
}
