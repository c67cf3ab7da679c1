//! The PubSub actor in the role of a node: its core has a replica, and it also talks to peers and instances.
//!
//! The actor itself is in `tidings-actors`. This module routes the messages that only a node gets to the parts that
//! own their subjects, and carries out the outputs that only a node has.

mod notes;
mod peers;
pub(crate) mod transport;

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use tidings_actors::actors::pubsub::Role;
use tidings_actors::actors::pubsub::driver::Driver;
use tidings_actors::messages::address::send_reply;
use tidings_actors::messages::peer_message::PeerMessage;
use tidings_actors::messages::to_pubsub::{CommandPort, ToPubSub};
use tidings_core::compression::CompressionJob;
use tidings_core::{Input, Leader, Output};
use tidings_link::LinkEvent;
use tidings_link::cluster::remote::{BoxedDowncastErr, SerializedMessage, frame};
use tidings_log::corruption_marker::mark;
use tidings_node_core::{NodeInput, NodeOutput, NodeParts, NodeProcess};
use tidings_replica::{Corruption, Stall};
use tidings_types::seam::TurnTime;
use tokio::time::sleep;
use tracing::error;

use crate::handle::NodeHandle;
use crate::handle::parts::ServerParts;
use crate::instances::FromInstance;
use crate::instances::gate::{Gate, GateContext};
use crate::peers::ToPeers;
use crate::peers::answers::PeerAnswers;
use crate::peers::leaving::LeavingProcesses;
use crate::replica::ToReplica;
use crate::replica::backlogs::Backlogs;
use crate::storage::disk_work::DiskWork;
use crate::storage::log_writer::LogWriter;
use crate::waiters::Waiters;

/// Exit code of a node that must not start on its data directory again.
const EXIT_REPLACE: i32 = 78;

/// How long a node that has halted waits before it exits, so that its links can send the reason.
const HALT_NOTICE_DELAY: Duration = Duration::from_millis(500);

/// A message to the PubSub actor of a node.
pub(crate) enum ToNode {
    /// A message that the actor of an instance takes too.
    Common(ToPubSub),
    Replica(ToReplica),
    Peers(ToPeers),
    Instance(FromInstance),
}

impl ractor::Message for ToNode {
    fn serializable() -> bool {
        true
    }

    fn deserialize(message: SerializedMessage) -> Result<Self, BoxedDowncastErr> {
        frame(message).map(|frame| Self::Peers(ToPeers::Frame(frame)))
    }
}

impl From<ToPubSub> for ToNode {
    fn from(message: ToPubSub) -> Self {
        Self::Common(message)
    }
}

impl From<ToReplica> for ToNode {
    fn from(message: ToReplica) -> Self {
        Self::Replica(message)
    }
}

impl From<ToPeers> for ToNode {
    fn from(message: ToPeers) -> Self {
        Self::Peers(message)
    }
}

impl From<FromInstance> for ToNode {
    fn from(message: FromInstance) -> Self {
        Self::Instance(message)
    }
}

/// The state of the PubSub actor of a node.
pub(crate) struct NodeRole {
    driver: Driver,
    node: NodeHandle,
    core: NodeProcess<CommandPort>,
    outputs: Vec<NodeOutput<CommandPort>>,
    disk: DiskWork,
    waiters: Waiters,
    backlogs: Backlogs,
    gate: Gate,
    answers: PeerAnswers,
    leaving: LeavingProcesses,
    /// How many nodes were removed from the cluster when that was last looked at.
    n_removed: usize,
    /// When this node last told its leader that callers wait for commits here.
    awaiting_commits_at: Option<Duration>,
    /// The stall that the handle of the node shows.
    stall: Option<Stall>,
}

impl NodeRole {
    pub(crate) fn new(
        driver: Driver,
        node: NodeHandle,
        core_parts: NodeParts,
        writer: LogWriter,
    ) -> Self {
        let ServerParts { replica, storage, peers, instances, bridges, quotas, metrics, .. } =
            &*node.parts;
        let transport = driver.links.transport();
        let write_bytes = node.metrics().write_bytes.clone();
        let disk = DiskWork::new(
            writer,
            Arc::clone(storage),
            Arc::clone(replica),
            Arc::clone(metrics),
            write_bytes,
        );
        let gate = Gate::new(
            node.process().clone(),
            Arc::clone(instances),
            Arc::clone(transport),
            Arc::clone(storage),
            Arc::clone(bridges),
            quotas.clone(),
        );
        let waiters = Waiters::new(Arc::clone(storage));
        let handle = node.clone();
        let answers = PeerAnswers {
            other_rpcs: Box::new(move |request| {
                let node = handle.clone();
                Box::pin(async move { node.serve_peer(request).await })
            }),
            process: node.process().clone(),
            peers: Arc::clone(peers),
            bridges: Arc::clone(bridges),
            transport: Arc::clone(transport),
        };
        let mut outputs = Vec::new();
        let core = NodeProcess::new(core_parts, driver.clocks.now(), &mut outputs);
        let role = Self {
            driver,
            node,
            core,
            outputs,
            disk,
            waiters,
            backlogs: Backlogs::default(),
            gate,
            answers,
            leaving: LeavingProcesses::default(),
            n_removed: 0,
            awaiting_commits_at: None,
            stall: None,
        };
        role.set_own_endpoints(None);
        role
    }

    fn receive_for_replica(&mut self, message: ToReplica) {
        match message {
            ToReplica::Input(input) => {
                if let NodeInput::Written(written) = &input {
                    self.node.parts.observer.synced(written.duration);
                    self.disk.count_written(written);
                }
                self.take(input);
            }
            ToReplica::Inspect(query) => query(&self.core),
            ToReplica::AskCommitIndex(port) => self.ask_commit_index(port),
            ToReplica::WaitUntilApplied(index, port) => {
                self.waiters.wait_until_applied(index, port)
            }
            ToReplica::WaitForGroup(wait, port) => {
                self.waiters.add(wait, port, self.core.replica().state())
            }
            ToReplica::WaitForEntry(group, key, port) => {
                self.waiters.wait_until_written(group, key, port)
            }
            ToReplica::DescribeBacklogs(groups, port) => {
                send_reply(port, self.backlogs.describe(&self.core, groups, self.node.now()))
            }
        }
    }

    fn receive_from_instance(&mut self, message: FromInstance) {
        match message {
            FromInstance::Linked { link, event, permits } => {
                self.pass_gate(|gate, cx| gate.link_event(&link, event, cx));
                drop(permits);
            }
            FromInstance::Hosted(link, event) => {
                let host = self.node.id();
                self.pass_gate(|gate, cx| gate.relayed_event(host, link, event, cx));
            }
        }
    }

    /// Lets the gate handle news from an instance, and gives the core the inputs that have got in.
    fn pass_gate(&mut self, handle: impl FnOnce(&mut Gate, GateContext<'_>)) {
        let Self { gate, core, driver, waiters, leaving, .. } = self;
        handle(gate, GateContext { core, clocks: &driver.clocks, waiters, leaving });
        let inputs = self.gate.take_inputs();
        if !inputs.is_empty() {
            self.take_all(inputs);
        }
    }

    fn execute_outputs(&mut self) {
        let mut outputs = mem::take(&mut self.outputs);
        for output in outputs.drain(..) {
            match output {
                NodeOutput::Process(Output::Compress(job)) => self.compress(job),
                NodeOutput::Process(output) => self.driver.execute(output),
                NodeOutput::Write(job) => self.disk.write(job),
                NodeOutput::Run(task) => self.disk.run(task),
                NodeOutput::Corrupted(corruption) => self.halt(&corruption),
                NodeOutput::Note(note) => self.handle_note(&note),
            }
        }
        self.outputs = outputs;
    }

    /// Compresses a batch on the core runtime, because the thread of this actor limits the rate of the whole cluster.
    fn compress(&self, job: CompressionJob) {
        let pubsub = self.node.pubsub().clone();
        self.node.core().spawn(async move { pubsub.tell(Input::Compressed(job.run())) });
    }

    fn halt(&self, corruption: &Corruption) {
        // The replica has logged the corruption. The process exits, so the reason is also written to disk
        // for the next start.
        if corruption.is_loss()
            && let Err(error) = mark(&*self.node.parts.storage.disk, &corruption.to_string())
        {
            error!(%error, "could not mark the directory as corrupted");
        }
        self.node.condition().set_draining();
        // The other nodes would advise replacing a node that only needs a newer program.
        if !matches!(corruption, Corruption::Version(_)) {
            self.driver.links.send_to_all(&PeerMessage::Halted { reason: corruption.to_string() });
        }
        self.node.core().spawn(async {
            sleep(HALT_NOTICE_DELAY).await;
            std::process::exit(EXIT_REPLACE);
        });
    }
}

impl Role for NodeRole {
    type Msg = ToNode;
    type Input = NodeInput<CommandPort>;

    fn driver(&mut self) -> &mut Driver {
        &mut self.driver
    }

    fn receive(&mut self, message: ToNode) {
        match message {
            ToNode::Common(message) => self.receive_common(message),
            ToNode::Replica(message) => self.receive_for_replica(message),
            ToNode::Peers(message) => self.receive_for_peers(message),
            ToNode::Instance(message) => self.receive_from_instance(message),
        }
    }

    fn link_event(&mut self, event: LinkEvent) {
        match event {
            LinkEvent::Up(peer) => self.peer_linked(peer),
            LinkEvent::Down(peer) => self.peer_lost(peer),
            LinkEvent::Message { from, body } => {
                if let Some(message) = self.driver.links.decode(from, &body) {
                    self.peer_message(from, message);
                }
            }
        }
    }

    fn apply(&mut self, now: TurnTime, input: NodeInput<CommandPort>) {
        self.core.turn(now, input, &mut self.outputs);
        self.execute_outputs();
        let replica = self.core.replica();
        let state = replica.state();
        let parts = &self.node.parts;
        self.waiters.sweep(now.mono, state);
        parts.replica.cluster_time.update(replica.cluster_ms(now), now.mono);
        parts
            .metrics
            .scheduled_events
            .set(i64::try_from(state.scheduled().n_events()).unwrap_or(i64::MAX));
        parts.metrics.current_fsync_seconds.set(replica.sync_time().as_secs_f64());
        self.node.condition().set_disk_outlier(replica.disk_speed().is_outlier());
        self.node.condition().set_caught_up(replica.is_caught_up(now.mono));
        parts.catalog.topics.set_limits(state.scheduled().full(), state.disk().disk_quotas());
    }

    fn deliver_some(&mut self, now: TurnTime) -> bool {
        let has_delivered = self.core.deliver(now, &mut self.outputs);
        if has_delivered {
            self.execute_outputs();
        }
        has_delivered
    }

    fn has_deferred_work(&self) -> bool {
        self.core.has_delivery_work() || self.core.replica().is_gathering()
    }

    fn end_turn(&mut self) {
        if self.core.replica().is_gathering() {
            self.take(NodeInput::Gathered);
        }
    }

    fn agree_on_time(&mut self) {
        let replica = self.core.replica();
        let is_only_voter =
            replica.is_voter() && replica.members().values().filter(|&&votes| votes).count() == 1;
        self.driver.clocks.agree(is_only_voter, self.node.parts.storage.reader.newest_stored_ms());
    }

    fn wake_at(&self) -> Duration {
        self.core.wake_at()
    }

    fn leader(&self) -> Leader {
        self.core.leader()
    }

    fn member_lease_end(&self) -> Duration {
        self.core.member_lease_end()
    }

    fn is_drained(&self) -> bool {
        self.core.is_drained() && !self.node.parts.instances.relay.hosts_instances()
    }

    fn after_message(&mut self, now: Duration) {
        self.ask_for_commit_notices(now);
        let replica = self.core.replica();
        if self.stall.as_ref() != replica.stall() {
            self.stall = replica.stall().cloned();
            self.node.parts.replica.lock_stall().clone_from(&self.stall);
        }
        self.gate.check_links_and_stall(now, replica);
        if self.node.parts.peers.carrier.is_some() {
            self.waiters.note_applied(replica.status().applied);
            if self.n_removed != replica.removed().count() {
                self.disconnect_removed_nodes();
            }
        }
    }

    fn stopped(&mut self) {
        self.node.parts.instances.links.close_all("the node has stopped");
    }
}
