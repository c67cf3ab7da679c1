//! The other nodes: messages to and from them, and requests.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use ractor::{ActorRef, RpcReplyPort};
use tidings_core::{Input, Leader};
use tidings_link::LinkEvent;
use tidings_log::damage_marker::mark;
use tidings_replica::CommitMark;
use tidings_types::codec::decode_shared;
use tidings_types::id::NodeId;
use tidings_types::layout::acks::cut_message;
use tracing::{error, warn};

use crate::actors::pubsub::{EXIT_REPLACE, PubSubActor, State};
use crate::error::CommandError;
use crate::messages::call::send_reply;
use crate::messages::peer_message::{PeerMessage, PeerReply, PeerRequest, RelayedEvent};
use crate::messages::peers::PeerResult;
use crate::messages::to_pubsub::ToPubSub;
use crate::shared::{RequestHandler, Shared};
use crate::telemetry::observer::IncidentKind;

/// Size of one part of a reply.
const PART_BYTES: usize = 1 << 20;

impl PubSubActor {
    pub(super) fn link_event(
        &self,
        myself: &ActorRef<ToPubSub>,
        event: LinkEvent,
        state: &mut State,
    ) {
        match event {
            LinkEvent::Up(peer) => {
                let version =
                    self.shared.carrier.as_ref().map(|it| it.version_of(peer)).unwrap_or_default();
                state.peers.linked.insert(peer);
                self.shared.relay.reset_window(peer);
                self.ask_for_time(peer);
                self.shared.lock_halted().remove(&peer);
                let message = format!("{peer} is reachable");
                self.shared.note_incident(IncidentKind::NodeReachable, None, message);
                if let Some(is_drained) = state.peers.is_drained {
                    self.shared.send(peer, PeerMessage::ShuttingDown { is_drained });
                }
                self.step(myself, Input::LinkUp { peer, version }, state);
                self.disconnect_removed_nodes(state);
            }
            LinkEvent::Down(peer) => {
                state.peers.linked.remove(&peer);
                state.clocks.forget(peer);
                let message = format!("{peer} is unreachable");
                self.shared.note_incident(IncidentKind::NodeUnreachable, None, message);
                state.peers.leaving.remove(&peer);
                state.peers.requests.link_down(peer);
                self.shared.relay.reset_window(peer);
                for link in self.shared.instances.relayed_by(peer) {
                    self.relayed_event(myself, peer, link, RelayedEvent::Close, state);
                }
                self.step(myself, Input::LinkDown(peer), state);
                self.disconnect_removed_nodes(state);
            }
            LinkEvent::Message { from, body } => match decode_shared(&body) {
                Ok(message) => self.peer_message(myself, from, message, state),
                Err(error) => {
                    self.close_link(from, &format!("invalid message from the peer: {error}"))
                }
            },
        }
    }

    fn peer_message(
        &self,
        myself: &ActorRef<ToPubSub>,
        from: NodeId,
        message: PeerMessage,
        state: &mut State,
    ) {
        match message {
            PeerMessage::Process(message) => {
                self.step(myself, Input::Message { from, message }, state);
            }
            PeerMessage::Request { id, request } => {
                if matches!(request, PeerRequest::CommitIndex(_)) {
                    self.step(myself, Input::AnnounceCommit, state);
                }
                self.answer(from, id, request, state);
            }
            PeerMessage::Reply { id, reply } => state.peers.requests.replied(from, id, reply),
            PeerMessage::ShuttingDown { is_drained } => state.peers.set_drained(from, is_drained),
            PeerMessage::Removed => self.removed(from),
            PeerMessage::AskTime { asked } => self.tell_time(from, asked, state),
            PeerMessage::Time { asked, reading } => self.time_told(from, asked, reading, state),
            PeerMessage::Halted { reason } => {
                self.shared.lock_halted().insert(from, cut_message(&reason).to_owned());
            }
            PeerMessage::FromHosted(link, event) => {
                self.shared.relay.received(from, &event);
                self.relayed_event(myself, from, link, event, state);
            }
            PeerMessage::ToHosted(link, event) => {
                self.shared.relay.received(from, &event);
                self.shared.relay.pass_to_instance(link, event);
            }
            PeerMessage::RelayReceived { n_bytes } => self.shared.relay.confirmed(from, n_bytes),
        }
    }

    pub(super) fn ask_leader(
        &self,
        mut request: PeerRequest,
        port: RpcReplyPort<PeerResult>,
        state: &mut State,
    ) {
        if let (PeerRequest::CommitIndex(mark), Some(replica)) =
            (&mut request, state.process.replica())
        {
            *mark = replica.commit_mark();
        }
        match (state.process.leader(), &request) {
            (Leader::Peer(leader), _) => {
                let id = state.peers.requests.add(leader, port);
                self.shared.send(leader, PeerMessage::Request { id, request });
            }
            (Leader::This, PeerRequest::CommitIndex(mark)) => {
                send_reply(port, self.commit_index(*mark, state).ok_or(CommandError::NotProposed));
            }
            // This node has just become the leader, and its caller finds that out.
            (Leader::This | Leader::Unknown, _) => {
                send_reply(port, Err(CommandError::NotProposed));
            }
        }
    }

    pub(super) fn ask_peer(
        &self,
        peer: NodeId,
        request: PeerRequest,
        port: RpcReplyPort<PeerResult>,
        state: &mut State,
    ) {
        if !state.peers.linked.contains(&peer) {
            return send_reply(port, Err(CommandError::NotProposed));
        }
        let id = state.peers.requests.add(peer, port);
        self.shared.send(peer, PeerMessage::Request { id, request });
    }

    /// Disconnects the nodes that were removed from the cluster. A removed node that is still
    /// linked is told of its removal, and a removed node without a link is forgotten.
    pub(super) fn disconnect_removed_nodes(&self, state: &mut State) {
        let (Some(replica), Some(carrier)) = (state.process.replica(), &self.shared.carrier) else {
            return;
        };
        let removed: BTreeSet<NodeId> = replica.removed().collect();
        state.peers.n_removed = removed.len();
        for link in carrier.links().into_iter().filter(|link| removed.contains(&link.peer)) {
            if state.peers.linked.contains(&link.peer) {
                self.shared.send(link.peer, PeerMessage::Removed)
            } else {
                carrier.forget(link.peer)
            }
        }
    }

    /// Handles the news that this node was removed from its cluster. This node was removed, so no node sends it events
    /// any more. It must not start again either.
    fn removed(&self, from: NodeId) {
        let node = self.shared.identity.node;
        let why = format!(
            "{node} was removed from its cluster; start a new node with an id that was never used"
        );
        error!(%from, "{why}");
        if let Err(error) = mark(&*self.shared.storage().disk, &why) {
            error!(%error, "could not mark the directory");
        }
        std::process::exit(EXIT_REPLACE);
    }

    fn answer(&self, from: NodeId, id: u64, request: PeerRequest, state: &State) {
        match request {
            PeerRequest::CommitIndex(mark) => {
                let reply = self.commit_index(mark, state);
                self.shared.send(from, PeerMessage::Reply { id, reply });
            }
            PeerRequest::Http(request) => {
                let is_leader = state.process.leader() == Leader::This;
                self.pass_on(from, id, request, self.shared.http.get().filter(|_| is_leader));
            }
            PeerRequest::HttpForPeer(request) => {
                self.pass_on(from, id, request, self.shared.http.get());
            }
            PeerRequest::Admin(question) => {
                self.pass_on(from, id, question, self.shared.admin.get())
            }
            PeerRequest::Instance(_) => {
                self.shared.send(from, PeerMessage::Reply { id, reply: None })
            }
            PeerRequest::ServedGroups => {
                let groups = serde_json::to_vec(&self.shared.served_groups());
                send_parts(&self.shared, from, id, groups.expect("names are strings").into());
            }
            PeerRequest::TopicsBehindBroker => {
                let topics = serde_json::to_vec(&self.shared.topics_behind_broker());
                send_parts(&self.shared, from, id, topics.expect("names are strings").into());
            }
        }
    }

    /// Lets a handler answer on the core runtime. Without a handler, the request is declined.
    fn pass_on(&self, from: NodeId, id: u64, request: Bytes, handler: Option<&RequestHandler>) {
        let Some(handler) = handler else {
            return self.shared.send(from, PeerMessage::Reply { id, reply: None });
        };
        let response = handler(request);
        let shared = Arc::clone(&self.shared);
        self.shared.core.spawn(async move {
            let response = response.await;
            if response.is_empty() {
                return shared.send(from, PeerMessage::Reply { id, reply: None });
            }
            send_parts(&shared, from, id, response.into());
        });
    }

    /// The last committed entry. `None` unless it is certain that no other node leads, and that
    /// the asking node has the same history.
    fn commit_index(&self, asker: CommitMark, state: &State) -> Option<PeerReply> {
        let replica = state.process.replica().filter(|replica| replica.contains(asker))?;
        let has_leader_lease = replica.has_leader_lease(self.now());
        has_leader_lease.then(|| PeerReply::CommitIndex(replica.status().commit))
    }

    /// Tells the other nodes whether this node still needs them for its shutdown.
    pub(super) fn leave(&self, is_drained: bool, state: &mut State) {
        state.peers.is_drained = Some(is_drained);
        for &peer in &state.peers.linked {
            self.shared.send(peer, PeerMessage::ShuttingDown { is_drained });
        }
    }

    pub(super) fn close_link(&self, peer: NodeId, reason: &str) {
        warn!(%peer, reason, "closing the link");
        if let Some(link) = self.shared.instances.get(peer) {
            link.sender.close(reason);
        } else if let Some(carrier) = &self.shared.carrier {
            carrier.close(peer, reason);
        }
    }
}

/// Splits a reply, because it can be larger than a message.
pub(super) fn send_parts(shared: &Shared, to: NodeId, id: u64, reply: Bytes) {
    let n_parts = reply.len().div_ceil(PART_BYTES).max(1);
    for part_no in 1..=n_parts {
        let start = (part_no - 1) * PART_BYTES;
        let part = reply.slice(start..reply.len().min(start + PART_BYTES));
        let reply = Some(PeerReply::Part { part, is_last: part_no == n_parts });
        shared.send(to, PeerMessage::Reply { id, reply });
    }
}
