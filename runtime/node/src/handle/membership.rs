//! Draining nodes, removing them from the cluster, and going on without them.

use std::time::Duration;

use tidings_core::Input;
use tidings_types::id::NodeId;

use crate::call::call;
use crate::error::{CommandError, FindError, MembershipError};
use crate::handle::NodeHandle;
use crate::messages::ToPubSub;
use crate::peer_message::PeerRequest;

/// A transfer of leadership takes a few round trips.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// A node that is linked answers from memory.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl NodeHandle {
    /// Lets a node finish its events and hand over its groups and leadership. It stays a replica until
    /// it is stopped. Returns at once: [`NodeHandle::nodes`] shows how far it is.
    ///
    /// # Errors
    /// If the node cannot be reached or is too old for this.
    pub async fn drain_node(&self, node: NodeId) -> Result<(), FindError> {
        if node == self.shared.identity.node {
            let (port, _) = tokio::sync::oneshot::channel();
            // This fails only if the node is stopping.
            let _ = self.pubsub.cast(ToPubSub::Drain(port.into()));
            return Ok(());
        }
        let ask = |port| ToPubSub::AskPeer(node, PeerRequest::Drain, port);
        match call(&self.pubsub, ask).await? {
            Ok(_) => Ok(()),
            Err(CommandError::NotProposed) => {
                let what = format!("a connected node {node} that can be drained");
                Err(FindError::NotFound { what })
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Tells every node that has cut off the end of its log to stop waiting for `nodes` before it
    /// votes. Acknowledged events that only `nodes` have may be lost. Needs no leader. Returns the
    /// nodes that have waited; after a restart, a node that has not caught up waits again.
    ///
    /// # Errors
    /// [`FindError::NotFound`] if no node that can be reached waits for any of `nodes`.
    pub async fn continue_without(&self, nodes: Vec<NodeId>) -> Result<Vec<NodeId>, FindError> {
        let request = PeerRequest::ContinueWithout(nodes.clone());
        let mut has_waited = self.ask_peers::<bool>(&request, ANSWER_TIMEOUT).await;
        let names: Vec<_> = nodes.iter().map(ToString::to_string).collect();
        if self.shared.lock_history_findings().awaits(&nodes) {
            let input = ToPubSub::Input(Input::RecoverWithout(nodes));
            has_waited.insert(self.shared.identity.node, self.pubsub.cast(input).is_ok());
        }
        has_waited.retain(|_, has_waited| *has_waited);
        if has_waited.is_empty() {
            let what = format!("a node that waits for {}", names.join(" or "));
            return Err(FindError::NotFound { what });
        }
        Ok(has_waited.into_keys().collect())
    }

    /// Removes nodes from the cluster for good. `successor` takes over a vote. Only the leader can do
    /// this; if it is to be removed itself, another node leads first. A dry run only checks whether they
    /// can be removed.
    ///
    /// # Errors
    /// If the cluster could not go on without them, the successor votes already, or this node does not
    /// lead (any more).
    pub async fn remove_nodes(
        &self,
        nodes: Vec<NodeId>,
        successor: Option<NodeId>,
        dry_run: bool,
    ) -> Result<(), MembershipError> {
        let removed = nodes.clone();
        let change = self.inspect(move |core| {
            let change = core.removal(&removed, successor)?;
            match successor.filter(|node| core.members().get(node) == Some(&true)) {
                Some(node) => Err(MembershipError::SuccessorVotes { node }),
                None => Ok(change),
            }
        });
        let change = change.await??;
        if dry_run {
            return Ok(());
        }
        if nodes.contains(&self.shared.identity.node) {
            self.pass_leadership(nodes).await?;
            return Err(CommandError::NotProposed.into());
        }
        let propose = |reply| ToPubSub::Input(Input::ChangeReplicas { change, reply });
        call(&self.pubsub, propose).await??;
        Ok(())
    }

    /// Makes a node lead that is not one of these.
    async fn pass_leadership(&self, except: Vec<NodeId>) -> Result<(), CommandError> {
        let successor = self.inspect(move |core| core.successor(&except)).await?;
        let to = successor.ok_or(CommandError::NotProposed)?;
        // This fails only if the node is stopping.
        let _ = self.pubsub.cast(ToPubSub::Input(Input::TransferLeadership { to }));
        let passed = async {
            while self.is_leader() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(TRANSFER_TIMEOUT, passed).await;
        Ok(())
    }
}
