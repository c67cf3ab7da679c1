//! The actions of operators that are no commands in the log, and the way to the admins of other nodes.
//!
//! Each node has one admin (`tidings-admin`). The node carries questions between admins as JSON, and
//! does not know their meaning.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tidings_core::{Input, Leader, StateEdit};
use tidings_replica::{MembershipChange, Replica};
use tidings_types::effect::CommandReply;
use tidings_types::erasure::ErasureScope;
use tidings_types::id::{GroupId, NodeId};
use tidings_types::name::GroupName;
use tokio::time::timeout;
use tracing::warn;

use crate::error::{CallError, CommandError};
use crate::messages::call::call;
use crate::messages::command_client::CommandClient;
use crate::messages::peer_message::{PeerReply, PeerRequest};
use crate::messages::to_pubsub::ToPubSub;
use crate::shared::{RequestHandler, Shared};

/// The longest round trip that is waited for in addition.
const ROUND_TRIP_WAIT_MAX: Duration = Duration::from_secs(1);

/// Changes how a node runs. Cheap to clone.
#[derive(Clone)]
pub struct Control {
    pub(crate) shared: Arc<Shared>,
    pub(crate) commands: CommandClient,
}

/// Nothing is delivered to a group until this value is dropped.
#[derive(Debug)]
#[must_use = "delivery resumes when the hold is dropped"]
pub struct DeliveryHold {
    commands: CommandClient,
    group: GroupId,
}

impl Drop for DeliveryHold {
    fn drop(&mut self) {
        self.commands.tell(Input::HoldDelivery { group: self.group, is_on_hold: false });
    }
}

/// The leader starts nothing with some keys until this value is dropped, or its term ends.
#[derive(Debug)]
#[must_use = "the keys go on when the hold is dropped"]
pub struct KeyHold {
    commands: CommandClient,
    scope: Arc<ErasureScope>,
}

impl Drop for KeyHold {
    fn drop(&mut self) {
        self.commands.tell(Input::ReleaseKeys(Arc::clone(&self.scope)));
    }
}

impl Control {
    /// Restarts a service in this node and, if it leads, in the instances. Returns the processes that run the
    /// service. An instance gets the request within a second.
    pub fn restart_service(&self, name: &GroupName) -> Vec<NodeId> {
        let shared = &self.shared;
        let node = self.shared.identity.node;
        let mut processes = Vec::from_iter(shared.registry.restart(name, node).then_some(node));
        if shared.leader() == Leader::This {
            processes.extend(shared.instances.request_restart(name));
        }
        processes
    }

    /// Starts no further event of a group, if this node leads. Events in flight are finished.
    pub fn hold_delivery(&self, group: GroupId) -> DeliveryHold {
        self.commands.tell(Input::HoldDelivery { group, is_on_hold: true });
        DeliveryHold { commands: self.commands.clone(), group }
    }

    /// Stops the delivery, the timers and the scheduled events of keys, if this node leads. The hold precedes all
    /// later commands and queries of the caller. Handlers that run already are not interrupted.
    pub fn hold_keys(&self, scope: ErasureScope) -> KeyHold {
        let scope = Arc::new(scope);
        self.commands.tell(Input::HoldKeys(Arc::clone(&scope)));
        KeyHold { commands: self.commands.clone(), scope }
    }

    /// Lets this node finish its events and hand over its groups and leadership. Returns at once.
    pub fn drain(&self) {
        let (port, _) = tokio::sync::oneshot::channel();
        // This fails only if the node is stopping.
        let _ = self.commands.pubsub.cast(ToPubSub::Drain(port.into()));
    }

    /// Asks another node to take over, if this node leads. Returns at once.
    pub fn transfer_leadership(&self, to: NodeId) {
        self.commands.tell(Input::TransferLeadership { to });
    }

    /// Changes the members of the cluster, and waits until the new voters can do without the old ones.
    ///
    /// # Errors
    /// [`CommandError::NotProposed`] if this node does not lead. After [`CommandError::Unknown`] or
    /// [`CommandError::Call`] the change may have been made.
    pub async fn change_members(&self, change: MembershipChange) -> Result<(), CommandError> {
        self.commands.submit(|reply| Input::ChangeReplicas { change, reply }).await.map(drop)
    }

    /// Sets or removes the state of a key in a stateful group, and waits until that is committed. Returns whether
    /// the key had a state or a timer. The caller has checked the key and the state.
    ///
    /// # Errors
    /// [`CommandError::NotProposed`] if this node does not lead, or is busy. [`CommandError::Refused`] if the group
    /// is not stateful. After other errors the change may have been made.
    pub async fn edit_state(&self, group: GroupId, edit: StateEdit) -> Result<bool, CommandError> {
        let reply = self.commands.submit(|reply| Input::EditState { group, edit, reply }).await?;
        Ok(reply == CommandReply::StateEdited { had_row: true })
    }

    /// If this node has cut off the end of its log, it stops waiting for these nodes before it votes.
    /// Returns whether it has waited for one of them.
    ///
    /// # Errors
    /// If the node has stopped or does not answer.
    pub async fn continue_without(&self, nodes: Vec<NodeId>) -> Result<bool, CallError> {
        let awaited = self.commands.inspect_replica(Replica::awaited).await?;
        let has_waited = awaited.iter().flatten().any(|node| nodes.contains(node));
        if has_waited {
            self.commands.tell(Input::RecoverWithout(nodes));
        }
        Ok(has_waited)
    }

    /// Sets the handler that answers the questions of other admins. An empty answer declines the
    /// question. Later calls have no effect.
    pub fn set_admin_handler(&self, handler: RequestHandler) {
        // The node has one admin.
        let _ = self.shared.admin.set(handler);
    }

    /// Sends a question to the admin of another node, and waits until that admin has answered.
    ///
    /// # Errors
    /// [`CommandError::NotProposed`] if there is no link to the node, or its admin declines. After
    /// other errors the admin may have received the question.
    pub async fn tell_admin(
        &self,
        node: NodeId,
        question: &impl Serialize,
    ) -> Result<(), CommandError> {
        let request = admin_request(question);
        call(&self.commands.pubsub, |port| ToPubSub::AskPeer(node, request, port)).await?.map(drop)
    }

    /// Asks the admins of all linked nodes. Returns the answers that arrive within `wait_max` and one
    /// round trip.
    pub async fn ask_admins<T: DeserializeOwned>(
        &self,
        question: &impl Serialize,
        wait_max: Duration,
    ) -> BTreeMap<NodeId, T> {
        self.ask_peers(&admin_request(question), wait_max).await
    }

    /// As [`Self::ask_admins`], for any request whose reply is JSON.
    pub(crate) async fn ask_peers<T: DeserializeOwned>(
        &self,
        request: &PeerRequest,
        wait_max: Duration,
    ) -> BTreeMap<NodeId, T> {
        let links = self.shared.carrier.as_ref().map(|carrier| carrier.links()).unwrap_or_default();
        let round_trip = links.iter().filter_map(|link| link.round_trip).max().unwrap_or_default();
        let mut pending = Vec::new();
        for link in links.into_iter().filter(|link| link.is_up) {
            let (port, reply) = tokio::sync::oneshot::channel();
            // This fails only if the node is stopping, and then the reply fails too.
            let _ = self.commands.pubsub.cast(ToPubSub::AskPeer(
                link.peer,
                request.clone(),
                port.into(),
            ));
            pending.push((link.peer, reply));
        }
        let deadline = self.shared.clock.now() + wait_max + round_trip.min(ROUND_TRIP_WAIT_MAX);
        let mut answers = BTreeMap::new();
        for (peer, reply) in pending {
            // After the deadline, replies that have arrived still count.
            let left = deadline.saturating_sub(self.shared.clock.now());
            if let Ok(Ok(Ok(PeerReply::Part { part, .. }))) = timeout(left, reply).await {
                answers.extend(parse(peer, &part).map(|answer| (peer, answer)));
            }
        }
        answers
    }
}

fn admin_request(question: &impl Serialize) -> PeerRequest {
    PeerRequest::Admin(serde_json::to_vec(question).expect("questions are plain data").into())
}

fn parse<T: DeserializeOwned>(peer: NodeId, answer: &Bytes) -> Option<T> {
    let parsed = serde_json::from_slice(answer);
    parsed.inspect_err(|error| warn!(%peer, %error, "cannot decode the answer of a node")).ok()
}
