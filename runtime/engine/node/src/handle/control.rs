//! The actions of operators that are no commands in the log, and the way to the admins of other nodes.
//!
//! Each node has one admin (`tidings-admin`). The node carries RPCs between admins without interpreting them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tidings_actors::error::{CallError, CommandError};
use tidings_actors::messages::address::Address;
use tidings_actors::messages::peer_message::PeerRequest;
use tidings_actors::messages::rpc::Rpc;
use tidings_actors::messages::to_pubsub::ToPubSub;
use tidings_node_core::{NodeInput, StateEdit};
use tidings_replica::{MembershipChange, Replica};
use tidings_types::effect::CommandReply;
use tidings_types::erasure::ErasureScope;
use tidings_types::id::{GroupId, NodeId};
use tidings_types::limits::CALL_TIMEOUT;
use tidings_types::name::GroupName;
use tokio::sync::watch;

use crate::handle::NodeHandle;
use crate::peers::RpcHandler;
use crate::replica::ToReplica;

/// Changes how a node runs. Cheap to clone.
#[derive(Clone)]
pub struct Control {
    node: NodeHandle,
}

/// Nothing is delivered to a group until this value is dropped.
#[derive(Debug)]
#[must_use = "delivery resumes when the hold is dropped"]
pub struct DeliveryHold {
    replica: Address<ToReplica>,
    group: GroupId,
}

impl Drop for DeliveryHold {
    fn drop(&mut self) {
        let input = NodeInput::HoldDelivery { group: self.group, is_on_hold: false };
        self.replica.tell(ToReplica::Input(input));
    }
}

/// The leader starts nothing with some keys until this value is dropped, or its term ends.
#[derive(Debug)]
#[must_use = "the keys go on when the hold is dropped"]
pub struct KeyHold {
    replica: Address<ToReplica>,
    scope: Arc<ErasureScope>,
    _mirrors: watch::Receiver<()>,
}

impl Drop for KeyHold {
    fn drop(&mut self) {
        self.replica.tell(ToReplica::Input(NodeInput::ReleaseKeys(Arc::clone(&self.scope))));
    }
}

impl NodeHandle {
    /// Returns access to the actions of operators that are no commands in the log.
    pub fn control(&self) -> Control {
        Control { node: self.clone() }
    }
}

impl Control {
    /// Restarts a service in this node and, if it leads, in the instances. Returns the processes that run the
    /// service. An instance gets the request within a second.
    pub fn restart_service(&self, name: &GroupName) -> Vec<NodeId> {
        let node = &self.node;
        let is_here = node.registry().restart(name, node.id());
        let mut processes = Vec::from_iter(is_here.then_some(node.id()));
        if node.is_leader() {
            processes.extend(node.parts.instances.links.request_restart(name));
        }
        processes
    }

    /// Starts no further event of a group, if this node leads. Events in flight are finished.
    pub fn hold_delivery(&self, group: GroupId) -> DeliveryHold {
        self.node.parts.replica.tell(NodeInput::HoldDelivery { group, is_on_hold: true });
        DeliveryHold { replica: self.node.parts.replica.address.clone(), group }
    }

    /// Stops the delivery, the timers and the scheduled events of keys, if this node leads. The hold precedes all
    /// later commands and queries of the caller. Handlers that run already are not interrupted. In a cell, it also stops
    /// all mirrors.
    pub fn hold_keys(&self, scope: ErasureScope) -> KeyHold {
        let scope = Arc::new(scope);
        self.node.parts.replica.tell(NodeInput::HoldKeys(Arc::clone(&scope)));
        KeyHold {
            replica: self.node.parts.replica.address.clone(),
            scope,
            _mirrors: self.node.parts.cell.key_holds.subscribe(),
        }
    }

    /// Lets this node finish its events and hand over its groups and leadership. Returns at once.
    pub fn drain(&self) {
        let (port, _) = tokio::sync::oneshot::channel();
        self.node.pubsub().address.tell(ToPubSub::Drain(port.into()));
    }

    /// Asks another node to take over, if this node leads. Returns at once.
    pub fn transfer_leadership(&self, to: NodeId) {
        self.node.parts.replica.tell(NodeInput::TransferLeadership { to });
    }

    /// Changes the members of the cluster, and waits until the new voters can do without the old ones.
    ///
    /// # Errors
    /// [`CommandError::NotProposed`] if this node does not lead. After [`CommandError::Unknown`] or
    /// [`CommandError::Call`] the change may have been made.
    pub async fn change_members(&self, change: MembershipChange) -> Result<(), CommandError> {
        self.node
            .parts
            .replica
            .submit(|reply| NodeInput::ChangeReplicas { change, reply })
            .await
            .map(drop)
    }

    /// Sets or removes the state of a key in a stateful group, and waits until that is committed. Returns whether
    /// the key had a state or a timer. The caller has checked the key and the state.
    ///
    /// # Errors
    /// [`CommandError::NotProposed`] if this node does not lead, or is busy. [`CommandError::Refused`] if the group
    /// is not stateful. After other errors the change may have been made.
    pub async fn edit_state(&self, group: GroupId, edit: StateEdit) -> Result<bool, CommandError> {
        let reply = self
            .node
            .parts
            .replica
            .submit(|reply| NodeInput::EditState { group, edit, reply })
            .await?;
        Ok(reply == CommandReply::StateEdited { had_row: true })
    }

    /// If this node has cut off the end of its log, it stops waiting for these nodes before it votes.
    /// Returns whether it has waited for one of them.
    ///
    /// # Errors
    /// If the node has stopped or does not answer.
    pub async fn continue_without(&self, nodes: Vec<NodeId>) -> Result<bool, CallError> {
        let awaited = self.node.parts.replica.inspect_replica(Replica::awaited).await?;
        let has_waited = awaited.iter().flatten().any(|node| nodes.contains(node));
        if has_waited {
            self.node.parts.replica.tell(NodeInput::RecoverWithout(nodes));
        }
        Ok(has_waited)
    }

    /// Sets the handler for the admin's RPCs. Later calls have no effect.
    pub fn set_admin_handler(&self, handler: RpcHandler) {
        // The node has one admin.
        let _ = self.node.parts.peers.admin.set(handler);
    }

    /// Calls another node, and waits until it has run the RPC.
    ///
    /// # Errors
    /// [`CommandError::NotProposed`] if there is no link to the node, or its admin declines. After
    /// other errors the admin may have received the RPC.
    pub async fn call_node(
        &self,
        node: NodeId,
        rpc: &impl Rpc<Reply = ()>,
    ) -> Result<(), CommandError> {
        let request = PeerRequest::Rpc(rpc.to_request());
        self.node.parts.peers.ask(node, request, CALL_TIMEOUT).await.map(drop)
    }

    /// Calls all linked nodes. Returns the replies that arrive within `wait_max` and one round trip.
    pub async fn call_peers<R: Rpc>(
        &self,
        rpc: &R,
        wait_max: Duration,
    ) -> BTreeMap<NodeId, R::Reply> {
        self.node.parts.peers.call_all(rpc, wait_max).await
    }
}
