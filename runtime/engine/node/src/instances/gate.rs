//! The instances that are linked to this node: which of their messages get in, and when their links end.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use ractor::ActorRef;
use tidings_core::{Input, Leader};
use tidings_link::instances::End;
use tidings_replica::Replica;
use tidings_types::codec::decode_shared;
use tidings_types::id::{NodeId, ProcessId};
use tidings_types::limits::{INSTANCE_READS_MAX, INSTANCE_WAITS_MAX};
use tidings_types::share::Share;
use tidings_types::version::ClusterVersion;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tracing::debug;

use crate::actors::pubsub::instance_answers::{Answer, answer};
use crate::actors::pubsub::peers::send_parts;
use crate::actors::pubsub::{PubSubActor, State};
use crate::handle::keyed_state::KeyLookup;
use crate::messages::instance_links::{InstanceEvent, InstanceLink, LinkSender};
use crate::messages::instance_question::QUESTION_BYTES_MAX;
use crate::messages::peer_message::{PeerMessage, PeerRequest, RelayedEvent, RelayedLink};
use crate::messages::to_pubsub::ToPubSub;
use crate::messages::waiters::Wait;
use crate::telemetry::observer::IncidentKind;

/// How often the links are compared with the credentials. Each message is checked too.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long the leader holds a wait. An instance does not tell it when a caller gives up.
const WAIT_HELD_MAX: Duration = Duration::from_secs(2);

impl PubSubActor {
    pub(super) fn instance_event(
        &self,
        myself: &ActorRef<ToPubSub>,
        link: Arc<InstanceLink>,
        event: InstanceEvent,
        state: &mut State,
    ) {
        let instance = link.instance;
        let links = &self.shared.instances;
        match event {
            InstanceEvent::Up => {
                if let Err(reason) = self.check_link(&link, state) {
                    return link.sender.close(reason);
                }
                if let Some(replaced) = links.insert(&link) {
                    replaced.sender.close("the instance has connected again");
                    self.step(myself, Input::LinkDown(instance), state);
                }
                debug!(%instance, address = link.address, "instance connected");
                self.step(
                    myself,
                    Input::LinkUp { peer: instance, version: ClusterVersion::FIRST },
                    state,
                );
            }
            _ if !links.is_up(&link) => {}
            InstanceEvent::Message(message, _permits) => match self.check_link(&link, state) {
                Ok(()) => self.instance_message(myself, instance, message, state),
                Err(reason) => link.sender.close(reason),
            },
            InstanceEvent::Screened(message, _permits) => match self.check_link(&link, state) {
                Ok(()) => self.step(myself, Input::Screened { from: instance, message }, state),
                Err(reason) => link.sender.close(reason),
            },
            InstanceEvent::Down(end) => {
                links.set_down(instance);
                state.peers.leaving.remove(&instance);
                debug!(%instance, reason = end.reason, "instance disconnected");
                if end.is_broken && state.process.leader() == Leader::This {
                    let message = format!(
                        "instance {instance} at {} has crashed or lost its connection",
                        link.address
                    );
                    self.shared.note_incident(IncidentKind::InstanceLost, None, message);
                }
                let input = if end.is_broken {
                    Input::LinkBroken(instance)
                } else {
                    Input::LinkDown(instance)
                };
                self.step(myself, input, state);
            }
        }
    }

    /// Treats a link that `host` relays like a connection of its instance.
    pub(super) fn relayed_event(
        &self,
        myself: &ActorRef<ToPubSub>,
        host: NodeId,
        id: RelayedLink,
        event: RelayedEvent,
        state: &mut State,
    ) {
        let ProcessId { node: instance, incarnation } = id.process;
        let open = self.shared.instances.get(instance);
        let (link, event) = match (event, open.filter(|it| it.sender.relayed() == Some((host, id))))
        {
            (RelayedEvent::Open, _) => {
                let sender =
                    LinkSender::Relay { relay: Arc::clone(&self.shared.relay), host, link: id };
                let address = format!("HTTP via {host}");
                let link = InstanceLink { instance, incarnation, verifier: None, address, sender };
                (Arc::new(link), InstanceEvent::Up)
            }
            (RelayedEvent::Message(body), Some(link)) => match decode_shared(&body) {
                Ok(message) => (link, InstanceEvent::Message(message, None)),
                Err(error) => return self.close_link(instance, &error.to_string()),
            },
            // Only the host can tell whether the client has crashed.
            (RelayedEvent::Close, Some(link)) => {
                let reason = format!("{host} no longer relays the link");
                (link, InstanceEvent::Down(End { reason, is_broken: false }))
            }
            (_, None) => return,
        };
        self.instance_event(myself, link, event, state);
    }

    /// Links the instances that this node hosts to the leader.
    pub(super) fn link_hosted_instances(&self) {
        self.shared.relay.follow(match self.shared.leader() {
            Leader::This => Some(self.shared.identity.node),
            Leader::Peer(leader) => Some(leader),
            Leader::Unknown => None,
        });
    }

    /// Handles a message from an instance, which can send only some kinds of messages. The process authorizes each
    /// `PeerMessage::Process`.
    fn instance_message(
        &self,
        myself: &ActorRef<ToPubSub>,
        from: NodeId,
        message: PeerMessage,
        state: &mut State,
    ) {
        match message {
            PeerMessage::Process(message) => {
                self.step(myself, Input::Message { from, message }, state)
            }
            PeerMessage::ShuttingDown { is_drained } => state.peers.set_drained(from, is_drained),
            PeerMessage::AskTime { asked } => self.tell_time(from, asked, state),
            PeerMessage::Request { id, request: PeerRequest::Instance(question) } => {
                self.answer_instance(from, id, &question, state);
            }
            _ => self.close_link(from, "only nodes may send this message"),
        }
    }

    fn answer_instance(&self, from: NodeId, id: u64, question: &[u8], state: &mut State) {
        if question.len() > QUESTION_BYTES_MAX {
            let reason = format!("a question must have at most {QUESTION_BYTES_MAX} bytes");
            return self.close_link(from, &reason);
        }
        // A newer instance may know more questions. Its link stays, because its deliveries use the link too.
        let Ok(question) = serde_json::from_slice(question) else {
            return self.shared.send(from, PeerMessage::Reply { id, reply: None });
        };
        let replica = state.process.replica().filter(|_| state.process.leader() == Leader::This);
        let answer = replica.and_then(|replica| answer(&self.shared, replica, from, question));
        match (answer, replica.filter(|replica| replica.has_leader_lease(self.now()))) {
            (Some(Answer::Ready(answer)), _) => {
                send_parts(&self.shared, from, id, Bytes::from(answer.to_string()));
            }
            (Some(Answer::Later(wait)), _) => self.answer_later(from, id, wait, state),
            (Some(Answer::Key(lookup)), Some(leader)) => {
                self.answer_from_store(from, id, lookup, leader);
            }
            _ => self.shared.send(from, PeerMessage::Reply { id, reply: None }),
        }
    }

    /// Answers a question when its wait has ended. The instance asks again if the wait has not ended in time, or if too
    /// many calls of its credential wait.
    fn answer_later(&self, to: NodeId, id: u64, wait: Wait, state: &mut State) {
        let shared = Arc::clone(&self.shared);
        let instance = state.process.replica().and_then(|leader| leader.state().instance(to));
        let credential = instance.and_then(|instance| instance.credential.as_ref());
        let Some((credential, link)) = credential.zip(shared.instances.get(to)) else { return };
        let mut held =
            shared.shares.reservation(credential, Share::WaitingCalls, INSTANCE_WAITS_MAX);
        if held.grow(1).is_err() {
            return shared.send(to, PeerMessage::Reply { id, reply: None });
        }
        let (port, ended) = oneshot::channel();
        state.add_waiter(wait, port.into());
        self.shared.core.spawn(async move {
            let end = timeout(WAIT_HELD_MAX, ended).await.ok().and_then(Result::ok);
            // Another instance may have its id by now.
            if shared.instances.is_up(&link) {
                send_parts(&shared, to, id, serde_json::json!(end).to_string().into());
            }
            drop(held);
        });
    }

    /// Answers a question with the state of a key from the store. The instance asks again if the store has not reached
    /// the entry that is committed now, or if too many reads of its credential are under way.
    fn answer_from_store(&self, to: NodeId, id: u64, lookup: KeyLookup, leader: &Replica) {
        let shared = Arc::clone(&self.shared);
        let commit = leader.status().commit;
        let credential = leader.state().instance(to).and_then(|it| it.credential.as_ref());
        let credential = credential.expect("it has got an answer");
        let mut read = shared.shares.reservation(credential, Share::StateReads, INSTANCE_READS_MAX);
        if read.grow(1).is_err() {
            return shared.send(to, PeerMessage::Reply { id, reply: None });
        }
        self.shared.core.spawn(async move {
            match lookup.read(&shared).await {
                Ok((applied, _)) if applied < commit => {
                    shared.send(to, PeerMessage::Reply { id, reply: None });
                }
                result => {
                    let answer = serde_json::json!(result.map(|(_, reading)| reading));
                    send_parts(&shared, to, id, answer.to_string().into());
                }
            }
            drop(read);
        });
    }

    /// Closes the links of instances that are closed, or whose secret is no longer valid.
    pub(super) fn check_instance_links(&self, now: Duration, state: &mut State) {
        let Some(replica) = state.process.replica().filter(|_| now >= state.check_instances_at)
        else {
            return;
        };
        state.check_instances_at = now + CHECK_INTERVAL;
        self.link_hosted_instances();
        for link in self.shared.instances.sweep(replica.state()) {
            if let Err(reason) = self.check_link(&link, state) {
                link.sender.close(reason);
            }
        }
    }

    fn check_link(&self, link: &InstanceLink, state: &State) -> Result<(), &'static str> {
        let replica = state.process.replica().expect("only nodes admit instances");
        link.check(replica.state(), self.shared.clock.wall_ms())
    }
}
