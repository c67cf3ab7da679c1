//! The instances that are linked to this node: which of their messages get in, and when their links end.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tidings_actors::actors::pubsub::clocks::Clocks;
use tidings_actors::cluster::{
    BoxFuture, CancelRequest, CancelScheduled, Goal, NewSchema, OldReader, RunQuery, StoreQuery,
    Wait, WaitEnd, WatchQuery,
};
use tidings_actors::instance::rpcs::{RPC_BYTES_MAX, ReadStoredTimes};
use tidings_actors::messages::peer_message::{PeerMessage, PeerRequest, RelayedEvent, RelayedLink};
use tidings_actors::messages::rpc::{Rpc, RpcRequest};
use tidings_actors::messages::to_pubsub::CommandPort;
use tidings_actors::messages::transport::Transport;
use tidings_actors::process::ProcessHandle;
use tidings_actors::telemetry::incidents::IncidentKind;
use tidings_core::{Input, Leader};
use tidings_link::instances::End;
use tidings_node_core::{NodeInput, NodeProcess};
use tidings_replica::{Replica, Stall};
use tidings_state_machine::StateMachine;
use tidings_types::codec::decode_shared;
use tidings_types::id::{NodeId, ProcessId};
use tidings_types::limits::{INSTANCE_READS_MAX, INSTANCE_WAITS_MAX, WAITING_WATCHERS_MAX};
use tidings_types::name::CredentialName;
use tidings_types::quota::Quota;
use tidings_types::seam::millis;
use tidings_types::version::ClusterVersion;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tracing::debug;

use crate::bridges::Bridges;
use crate::credentials::quotas::Quotas;
use crate::instances::Instances;
use crate::instances::answers::{Answer, Sources, answer, authorize_read};
use crate::instances::links::{InstanceEvent, InstanceLink, LinkSender};
use crate::peers::leaving::LeavingProcesses;
use crate::storage::Storage;
use crate::storage::keyed_state::Found;
use crate::waiters::Waiters;

/// How often the links are compared with the credentials. Each message is checked too.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long the leader holds a wait. An instance does not tell it when a caller gives up.
const WAIT_HELD_MAX: Duration = Duration::from_secs(2);

/// The part of the PubSub actor that talks to instances. The inputs that it lets in wait until the actor takes them.
pub(crate) struct Gate {
    process: ProcessHandle,
    instances: Arc<Instances>,
    transport: Arc<dyn Transport>,
    storage: Arc<Storage>,
    bridges: Arc<Bridges>,
    quotas: Quotas,
    inputs: Vec<NodeInput<CommandPort>>,
    /// When the links are checked again.
    check_at: Duration,
}

/// The other parts of the PubSub actor, as far as the message of an instance needs them.
pub(crate) struct GateContext<'a> {
    pub(crate) core: &'a NodeProcess<CommandPort>,
    pub(crate) clocks: &'a Clocks,
    pub(crate) waiters: &'a mut Waiters,
    pub(crate) leaving: &'a mut LeavingProcesses,
}

impl Gate {
    pub(crate) const fn new(
        process: ProcessHandle,
        instances: Arc<Instances>,
        transport: Arc<dyn Transport>,
        storage: Arc<Storage>,
        bridges: Arc<Bridges>,
        quotas: Quotas,
    ) -> Self {
        Self {
            process,
            instances,
            transport,
            storage,
            bridges,
            quotas,
            inputs: Vec::new(),
            check_at: Duration::ZERO,
        }
    }

    /// Takes the inputs for the core, in order.
    pub(crate) fn take_inputs(&mut self) -> Vec<NodeInput<CommandPort>> {
        mem::take(&mut self.inputs)
    }

    pub(crate) fn link_event(
        &mut self,
        link: &Arc<InstanceLink>,
        event: InstanceEvent,
        cx: GateContext<'_>,
    ) {
        let instance = link.instance;
        let links = &self.instances.links;
        let check = || link.check(cx.core.replica().state(), self.process.wall_ms());
        match event {
            InstanceEvent::Up => {
                if let Err(reason) = check() {
                    return link.sender.close(reason);
                }
                if let Some(replaced) = links.insert(link) {
                    replaced.sender.close("the instance reconnected");
                    self.inputs.push(Input::LinkDown(instance).into());
                }
                debug!(%instance, address = link.address, "instance connected");
                let input = Input::LinkUp { peer: instance, version: ClusterVersion::FIRST };
                self.inputs.push(input.into());
            }
            _ if !links.is_up(link) => {}
            InstanceEvent::Message(message) => match check() {
                Ok(()) => self.message(instance, *message, cx),
                Err(reason) => link.sender.close(reason),
            },
            InstanceEvent::Screened(messages) => match check() {
                Ok(()) => {
                    for message in messages {
                        self.inputs.push(NodeInput::Screened { from: instance, message });
                    }
                }
                Err(reason) => link.sender.close(reason),
            },
            InstanceEvent::Down(end) => {
                links.set_down(instance);
                cx.leaving.forget(instance);
                debug!(%instance, reason = end.reason, "instance disconnected");
                if end.is_broken && cx.core.leader() == Leader::This {
                    let message = format!(
                        "instance {instance} at {} has crashed or lost its connection",
                        link.address
                    );
                    self.process.note_incident(IncidentKind::InstanceLost, None, message);
                }
                let input = if end.is_broken {
                    Input::LinkBroken(instance)
                } else {
                    Input::LinkDown(instance)
                };
                self.inputs.push(input.into());
            }
        }
    }

    /// Treats a link that `host` relays like a connection of its instance.
    pub(crate) fn relayed_event(
        &mut self,
        host: NodeId,
        id: RelayedLink,
        event: RelayedEvent,
        cx: GateContext<'_>,
    ) {
        let ProcessId { node: instance, incarnation } = id.process;
        let open = self.instances.links.get(instance);
        let (link, event) = match (event, open.filter(|it| it.sender.relayed() == Some((host, id))))
        {
            (RelayedEvent::Open, _) => {
                let relay = Arc::clone(&self.instances.relay);
                let sender = LinkSender::Relay { relay, host, link: id };
                let address = format!("HTTP via {host}");
                let link = InstanceLink { instance, incarnation, verifier: None, address, sender };
                (Arc::new(link), InstanceEvent::Up)
            }
            (RelayedEvent::Message(body), Some(link)) => match decode_shared(&body) {
                Ok(message) => (link, InstanceEvent::Message(Box::new(message))),
                Err(error) => return self.transport.close_invalid(instance, &error.to_string()),
            },
            // Only the host can tell whether the client has crashed.
            (RelayedEvent::Close, Some(link)) => {
                let reason = format!("{host} no longer relays the link");
                (link, InstanceEvent::Down(End { reason, is_broken: false }))
            }
            (_, None) => return,
        };
        self.link_event(&link, event, cx);
    }

    /// Closes the links of instances that are closed, or whose secret is no longer valid, if that is due. It also
    /// reports a stall to the publishers of this process and of the instances.
    pub(crate) fn check_links_and_stall(&mut self, now: Duration, replica: &Replica) {
        if now < self.check_at {
            return;
        }
        self.check_at = now + CHECK_INTERVAL;
        self.instances.relay.follow(self.process.condition().leader());
        let state = replica.state();
        let stall = replica.stall().map(Stall::explanation);
        for link in self.instances.links.sweep(state) {
            if let Err(reason) = link.check(state, self.process.wall_ms()) {
                link.sender.close(reason);
            } else if let Some(explanation) = stall.clone() {
                self.transport.send_message(link.instance, PeerMessage::Stall { explanation });
            }
        }
        if let Some(explanation) = stall {
            self.process.condition().note_stall(explanation);
        }
    }

    /// Handles a message from an instance, which can send only some kinds of messages. The core authorizes each
    /// `PeerMessage::Process`.
    fn message(&mut self, from: NodeId, message: PeerMessage, cx: GateContext<'_>) {
        match message {
            PeerMessage::Process(message) => {
                self.inputs.push(Input::Message { from, message }.into())
            }
            PeerMessage::Bundle(messages) => {
                for message in messages {
                    self.inputs.push(Input::Message { from, message }.into());
                }
            }
            PeerMessage::ShuttingDown { is_drained } => cx.leaving.set_drained(from, is_drained),
            PeerMessage::AskTime { asked } => {
                self.transport.send_message(from, cx.clocks.tell_time(asked))
            }
            PeerMessage::Request { id, request: PeerRequest::Rpc(request) } => {
                self.answer(from, id, &request, cx)
            }
            _ => self.transport.close_invalid(from, "only nodes may send this message"),
        }
    }

    fn answer(&self, from: NodeId, id: u64, request: &RpcRequest, cx: GateContext<'_>) {
        if cx.core.leader() != Leader::This {
            return self.transport.decline(from, id);
        }
        if let Some((query, _)) = request.parse::<StoreQuery>() {
            return self.read_store(from, id, query, &cx);
        }
        if request.body.len() > RPC_BYTES_MAX {
            let reason = format!("an RPC must have at most {RPC_BYTES_MAX} bytes");
            return self.transport.close_invalid(from, &reason);
        }
        let leader = cx.core.replica();
        let sources = Sources {
            links: &self.instances.links,
            bridges: &self.bridges,
            erased_at_ms: self.process.condition().erased_at_ms(),
        };
        let credential = || leader.state().instance(from)?.credential.clone();
        match answer(&sources, leader, from, request) {
            Some(Answer::Ready(answer)) => self.transport.reply(from, id, answer),
            Some(Answer::Later(wait)) => {
                self.answer_later(from, id, wait, leader.state(), cx.waiters)
            }
            Some(Answer::Cancel(request)) => {
                let cluster = Arc::clone(self.process.cluster());
                let by = request.by.clone();
                self.answer_with(from, id, by, async move {
                    CancelRequest::encode_reply(&cluster.cancel(*request).await)
                });
            }
            Some(Answer::CancelScheduled(request)) => {
                let cluster = Arc::clone(self.process.cluster());
                let by = request.by.clone();
                let result = async move {
                    CancelScheduled::encode_reply(
                        &cluster.cancel_scheduled_elsewhere(request).await,
                    )
                };
                self.answer_with(from, id, by, result);
            }
            Some(Answer::Run(mut query)) => {
                let cluster = Arc::clone(self.process.cluster());
                query.wait_ms = query.wait_ms.min(millis(WAIT_HELD_MAX));
                self.answer_with(from, id, query.by.clone(), async move {
                    RunQuery::encode_reply(&cluster.run_result(query).await)
                });
            }
            Some(Answer::RenamedField(new)) => {
                let cluster = Arc::clone(self.process.cluster());
                self.answer_with(from, id, new.schema.credential.clone(), async move {
                    NewSchema::encode_reply(&cluster.find_renamed_field(new).await)
                });
            }
            Some(Answer::Watch(query)) => {
                let cluster = Arc::clone(self.process.cluster());
                self.answer_within(
                    from,
                    id,
                    credential(),
                    Quota::Watchers,
                    WAITING_WATCHERS_MAX,
                    async move {
                        let updates = cluster.watch(query, WAIT_HELD_MAX).await;
                        WatchQuery::encode_reply(&!updates.is_ok_and(|updates| updates.is_empty()))
                    },
                );
            }
            Some(Answer::StoredTimes(event)) => {
                let cluster = Arc::clone(self.process.cluster());
                self.answer_with(from, id, credential(), async move {
                    ReadStoredTimes::encode_reply(&cluster.stored_times(event).await)
                });
            }
            Some(Answer::OldReader(reader)) => {
                self.process.cluster().note_old_reader(reader);
                self.transport.reply(from, id, OldReader::encode_reply(&()));
            }
            // A newer instance may know more RPCs. Its link stays open, because its deliveries use it too.
            None => self.transport.decline(from, id),
        }
    }

    /// Answers an RPC with the result of a future. The instance asks again if too many calls of its
    /// credential wait.
    fn answer_with(
        &self,
        to: NodeId,
        id: u64,
        by: Option<CredentialName>,
        result: impl Future<Output = Bytes> + Send + 'static,
    ) {
        self.answer_within(to, id, by, Quota::WaitingCalls, INSTANCE_WAITS_MAX, result);
    }

    /// As [`Self::answer_with`], for a call that counts towards this quota and its capacity.
    fn answer_within(
        &self,
        to: NodeId,
        id: u64,
        by: Option<CredentialName>,
        quota: Quota,
        capacity: usize,
        result: impl Future<Output = Bytes> + Send + 'static,
    ) {
        let Some((credential, link)) = by.as_ref().zip(self.instances.links.get(to)) else {
            return;
        };
        let mut held = self.quotas.reservation(credential, quota, capacity);
        if held.grow(1).is_err() {
            return self.transport.decline(to, id);
        }
        let instances = Arc::clone(&self.instances);
        let transport = Arc::clone(&self.transport);
        self.process.core().spawn(async move {
            let result = result.await;
            // Another instance may have its id by now.
            if instances.links.is_up(&link) {
                transport.reply(to, id, result);
            }
            drop(held);
        });
    }

    /// Answers an RPC when its wait has ended. The instance asks again if the wait has not ended in time, or if too
    /// many calls of its credential wait.
    fn answer_later(
        &self,
        to: NodeId,
        id: u64,
        wait: Wait,
        state: &StateMachine,
        waiters: &mut Waiters,
    ) {
        let credential = state.instance(to).and_then(|instance| instance.credential.as_ref());
        let Some((credential, link)) = credential.zip(self.instances.links.get(to)) else { return };
        let mut held = self.quotas.reservation(credential, Quota::WaitingCalls, INSTANCE_WAITS_MAX);
        if held.grow(1).is_err() {
            return self.transport.decline(to, id);
        }
        let may_be_foreign = state.cell().is_some() && matches!(wait.goal, Goal::Settled(_));
        let may_need_run = matches!(wait.goal, Goal::Answered { .. })
            && state
                .groups()
                .stateful(&wait.group)
                .is_some_and(|it| state.groups().has_workflows(it));
        let ended: BoxFuture<'static, Option<WaitEnd>> = if may_be_foreign || may_need_run {
            let cluster = Arc::clone(self.process.cluster());
            Box::pin(async move { cluster.wait(wait).await.ok() })
        } else {
            let (port, ended) = oneshot::channel();
            waiters.add(wait, port.into(), state);
            Box::pin(async { ended.await.ok() })
        };
        let instances = Arc::clone(&self.instances);
        let transport = Arc::clone(&self.transport);
        self.process.core().spawn(async move {
            let end = timeout(WAIT_HELD_MAX, ended).await.ok().flatten();
            // Another instance may have its id by now.
            if instances.links.is_up(&link) {
                transport.reply(to, id, Wait::encode_reply(&end));
            }
            drop(held);
        });
    }

    /// Answers a query from the store. The instance asks again if this node cannot be sure of the result, or if too many
    /// reads of its credential are under way.
    fn read_store(&self, to: NodeId, id: u64, query: StoreQuery, cx: &GateContext<'_>) {
        let leader = cx.core.replica();
        let state = leader.state();
        // An instance without a credential is hosted, and its node reads for its client.
        let credential = state.instance(to).and_then(|it| it.credential.as_ref());
        let (Some(credential), Some(link)) = (credential, self.instances.links.get(to)) else {
            return self.transport.decline(to, id);
        };
        let is_self_checking = query.is_self_checking();
        let lookup = match authorize_read(state, credential, query) {
            Ok(lookup) => lookup,
            Err(error) => {
                return self.transport.reply(to, id, StoreQuery::encode_reply(&Err(error)));
            }
        };
        // Without the lease, another leader may have committed more.
        let commit = leader.has_leader_lease(cx.clocks.now()).then(|| leader.status().commit);
        let mut read = self.quotas.reservation(credential, Quota::StateReads, INSTANCE_READS_MAX);
        if (commit.is_none() && !is_self_checking) || read.grow(1).is_err() {
            return self.transport.decline(to, id);
        }
        let may_be_foreign = state.cell().is_some() && !is_self_checking;
        let is_final = move |found: &Found| {
            let is_current = commit.is_some_and(|commit| found.applied >= commit);
            is_current || (is_self_checking && found.result.is_ok())
        };
        if !may_be_foreign {
            let reply = self.instances.thread_share.try_run(|| {
                let found = lookup.read_in_memory(&self.storage.store)?;
                is_final(&found).then(|| StoreQuery::encode_reply(&found.result))
            });
            // Otherwise the share is used up, or the rows are not in memory.
            if let Some(Some(reply)) = reply {
                return self.transport.reply(to, id, reply);
            }
        }
        let cluster = Arc::clone(self.process.cluster());
        let storage = Arc::clone(&self.storage);
        let instances = Arc::clone(&self.instances);
        let transport = Arc::clone(&self.transport);
        self.process.core().spawn(async move {
            let result = if may_be_foreign {
                Some(cluster.read_store(Arc::unwrap_or_clone(lookup.query)).await)
            } else {
                match lookup.read_on_pool(&storage).await {
                    Ok(found) if is_final(&found) => Some(found.result),
                    Ok(_) => None,
                    Err(error) => Some(Err(error)),
                }
            };
            match result {
                // Another instance may have its id by now.
                _ if !instances.links.is_up(&link) => {}
                Some(result) => transport.reply(to, id, StoreQuery::encode_reply(&result)),
                None => transport.decline(to, id),
            }
            drop(read);
        });
    }
}
