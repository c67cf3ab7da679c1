//! The PubSub actor: drives the [`Process`] and carries out its outputs.
//!
//! - Owns: the process, with its producer, replica, dispatcher and group member.
//! - Receives from: publishers, supervisors, workers, the log thread, the blocking pool, its timer,
//!   and the PubSub actors of other nodes and of instances. It is the only actor that they can reach.
//! - Supervised by: nothing. A panic aborts the process, and the state is recovered from disk.
//! - Loses when it crashes: nothing that was acknowledged.
//!
//! The actor never waits: the log has its own thread, and other disk work runs on the blocking
//! pool.

mod clocks;
mod instance_answers;
mod instances;
pub(crate) mod log_writer;
mod notes;
mod peers;

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use ractor::{Actor, ActorProcessingErr, ActorRef, RpcReplyPort};
use tidings_core::compression::CompressionJob;
use tidings_core::{
    CommandFailure, Input, Leader, Note, Output, Parts, Process, PublishedBatch, Task, member,
};
use tidings_log::damage_marker::mark;
use tidings_log::{Persisted, WriteJob};
use tidings_replica::{Damage, DiskTask, StepTime, Written};
use tidings_types::id::{GroupId, WorkerId};
use tidings_types::offset::GroupEpoch;
use tracing::error;

use crate::actors::abort_on_panic::AbortOnPanic;
use crate::actors::pubsub::log_writer::LogWriter;
use crate::error::CommandError;
use crate::messages::call::send_reply;
use crate::messages::peer_message::PeerMessage;
use crate::messages::peers::Peers;
use crate::messages::report_sender::ReportSender;
use crate::messages::to_pubsub::{CommandResult, ToPubSub};
use crate::messages::waiters::{Wait, WaitEnd, Waiters};
use crate::messages::worker_inbox::WorkerInbox;
use crate::shared::{Shared, Storage};
use crate::telemetry::metrics::{Metrics, TopicLabel};
use crate::time::agreed_clock::AgreedClock;
use crate::time::clock_agreement::ClockAgreement;
use crate::time::timer::Timer;

type Reply = RpcReplyPort<CommandResult>;

pub(crate) struct PubSubActor {
    pub(crate) shared: Arc<Shared>,
    /// The clock of `shared`. Only this actor sets it.
    pub(crate) clock: Arc<AgreedClock>,
}

/// The parts that the actor takes over when it starts.
pub(crate) struct PubSubStart {
    pub(crate) parts: Parts,
    /// The writer of the log; `None` in an instance.
    pub(crate) writer: Option<LogWriter>,
}

/// A write job that the log writer has taken, and has not synced yet.
struct PendingWrite {
    job: u64,
    n_bytes: i64,
    submitted_at: Duration,
}

pub(crate) struct State {
    process: Process<Reply>,
    outputs: Vec<Output<Reply>>,
    /// The writer of the log; `None` in an instance.
    writer: Option<LogWriter>,
    /// Write jobs that are not synced yet, oldest first.
    submitted: VecDeque<PendingWrite>,
    inboxes: BTreeMap<(GroupId, WorkerId), Arc<WorkerInbox>>,
    /// Inboxes of started workers for which [`Process`] has not handled `WorkerUp` yet, in start
    /// order. Batches for an earlier worker with the same id must not reach them.
    new_inboxes: VecDeque<Arc<WorkerInbox>>,
    drain_ports: Vec<RpcReplyPort<()>>,
    peers: Peers,
    waiters: Waiters,
    clocks: ClockAgreement,
    /// When the other nodes are asked for their time again.
    compare_clocks_at: Duration,
    /// When the links of instances are checked again.
    check_instances_at: Duration,
    timer: Timer,
    /// Whether a [`ToPubSub::Deliver`] is in the mailbox.
    is_deliver_queued: bool,
    /// Whether read models are behind, as the group member was told last.
    are_read_models_behind: bool,
    /// The epoch of the last batch of each group that has workers here.
    epochs: BTreeMap<GroupId, GroupEpoch>,
}

impl State {
    fn add_waiter(&mut self, wait: Wait, port: RpcReplyPort<WaitEnd>) {
        let replica = self.process.replica().expect("an instance waits at the leader");
        self.waiters.add(wait, port, replica.state());
    }
}

/// Longest time that delivery runs before other messages are handled. A longer slice increases
/// delivery throughput; a shorter slice decreases latency while many groups catch up.
const DELIVERY_SLICE: Duration = Duration::from_micros(200);

/// Exit code of a node that must not start on its data directory again.
const EXIT_REPLACE: i32 = 78;

/// How long a node that has halted waits before it exits, so that its links can send the reason.
const HALT_NOTICE_DELAY: Duration = Duration::from_millis(500);

impl Actor for PubSubActor {
    type Msg = ToPubSub;
    type State = State;
    type Arguments = PubSubStart;

    async fn pre_start(
        &self,
        myself: ActorRef<ToPubSub>,
        PubSubStart { parts, writer }: PubSubStart,
    ) -> Result<State, ActorProcessingErr> {
        let mut outputs = Vec::new();
        let peers = Peers::new(parts.incarnation);
        let process = Process::new(parts, self.now(), &mut outputs);
        // Processes the outputs of opening the replica.
        myself.cast(ToPubSub::Input(Input::Wake))?;
        let mut state = State {
            process,
            outputs,
            writer,
            submitted: VecDeque::new(),
            inboxes: BTreeMap::new(),
            new_inboxes: VecDeque::new(),
            drain_ports: Vec::new(),
            peers,
            waiters: Waiters::default(),
            clocks: ClockAgreement::new(self.clock.system_time()),
            compare_clocks_at: Duration::ZERO,
            check_instances_at: Duration::ZERO,
            timer: Timer::default(),
            is_deliver_queued: false,
            are_read_models_behind: false,
            epochs: BTreeMap::new(),
        };
        self.compare_clocks(self.shared.clock.now(), &mut state);
        Ok(state)
    }

    async fn handle(
        &self,
        myself: ActorRef<ToPubSub>,
        msg: ToPubSub,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        let _guard = AbortOnPanic { actor: "pubsub" };
        self.handle_message(&myself, msg, state);
        Ok(())
    }

    /// Refuses events that were pushed before publishers could see that the actor has stopped.
    async fn post_stop(
        &self,
        _: ActorRef<ToPubSub>,
        _: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        self.shared.batches.refuse_all();
        self.shared.instances.close_all("the node has stopped");
        Ok(())
    }
}

impl PubSubActor {
    fn handle_message(&self, myself: &ActorRef<ToPubSub>, msg: ToPubSub, state: &mut State) {
        // This comes first, because the message can bring events, or move the group of a read model back.
        let are_behind = self.shared.read_models.is_any_behind();
        if state.are_read_models_behind != are_behind {
            state.are_read_models_behind = are_behind;
            self.step(myself, Input::Member(member::Input::ReadModels { are_behind }), state);
        }
        match msg {
            ToPubSub::Frame(frame) => {
                let event = self.shared.carrier.as_ref().and_then(|links| links.receive(frame));
                event.into_iter().for_each(|event| self.link_event(myself, event, state));
            }
            ToPubSub::Link(event) => self.link_event(myself, event, state),
            ToPubSub::Instance(link, event) => self.instance_event(myself, link, event, state),
            ToPubSub::FromHosted(link, event) => {
                self.relayed_event(myself, self.shared.identity.node, link, event, state);
            }
            ToPubSub::AskLeader(request, port) => self.ask_leader(request, port, state),
            ToPubSub::AskPeer(peer, request, port) => self.ask_peer(peer, request, port, state),
            ToPubSub::WaitUntilApplied(index, port) => state.peers.wait_until_applied(index, port),
            ToPubSub::WaitForGroup(wait, port) => state.add_waiter(wait, port),
            ToPubSub::WaitForPeers(port) => state.peers.wait_until_drained(port),
            ToPubSub::Input(input) => {
                match &input {
                    Input::Wake => state.timer.fired(self.shared.clock.now()),
                    Input::Written(written) => self.count_written(written, state),
                    &Input::Member(member::Input::WorkerDown { group, worker }) => {
                        state.inboxes.remove(&(group, worker));
                    }
                    Input::Member(member::Input::Report { group, report, .. })
                        if self.shared.is_instance() =>
                    {
                        self.shared.note_report(*group, report);
                    }
                    _ => {}
                }
                self.step(myself, input, state);
            }
            ToPubSub::WorkerUp { group, worker, inbox } => {
                state.new_inboxes.push_back(inbox);
                let input = member::Input::WorkerUp { group, worker };
                self.step(myself, Input::Member(input), state);
            }
            ToPubSub::Drain(port) => {
                state.drain_ports.push(port);
                self.drain(myself, state);
            }
            ToPubSub::Deliver => {
                state.is_deliver_queued = false;
                self.deliver(myself, state);
            }
            ToPubSub::Inspect(query) => query(&state.process),
        }
        if state.process.is_drained() && !self.shared.relay.hosts_instances() {
            state.drain_ports.drain(..).for_each(|port| send_reply(port, ()));
            if !self.shared.is_drained.swap(true, Ordering::Relaxed) {
                self.leave(true, state);
            }
        }
        self.update_shared_state(state);
        let now = self.shared.clock.now();
        self.compare_clocks(now, state);
        self.check_instance_links(now, state);
        let wake = || ToPubSub::Input(Input::Wake);
        state.timer.fire_at(state.process.wake_at(), now, myself, wake);
    }

    /// Lets the services finish their events and hand over. Afterwards this node is only a replica.
    fn drain(&self, myself: &ActorRef<ToPubSub>, state: &mut State) {
        self.shared.is_draining.store(true, Ordering::Relaxed);
        if state.peers.is_drained.is_none() {
            self.leave(false, state);
            self.shared.running.blame_no_event();
            self.step(myself, Input::Member(member::Input::Drain), state);
        }
    }

    fn step(&self, myself: &ActorRef<ToPubSub>, input: Input<Reply>, state: &mut State) {
        let now = self.now();
        if let Some(delay) = now.mono.checked_sub(state.process.wake_at()) {
            Metrics::observe(&self.shared.metrics.timer_delay_seconds, delay);
        }
        state.process.step(now, input, &mut state.outputs);
        self.execute_outputs(myself, state);
        if let Some(replica) = state.process.replica() {
            state.waiters.sweep(now.mono, replica.state());
            self.shared.cluster_time.update(replica.cluster_ms(now), now.mono);
            let n_scheduled = i64::try_from(replica.state().n_scheduled()).unwrap_or(i64::MAX);
            self.shared.metrics.scheduled_events.set(n_scheduled);
            self.shared
                .topics
                .set_limits(replica.state().full_schedules(), replica.state().disk_shares());
        }
        self.deliver(myself, state);
    }

    /// Delivers events for one time slice, then lets other messages be handled first.
    fn deliver(&self, myself: &ActorRef<ToPubSub>, state: &mut State) {
        let mut now = self.now();
        let until = now.mono + DELIVERY_SLICE;
        while state.process.deliver(now, &mut state.outputs) {
            self.execute_outputs(myself, state);
            now = self.now();
            if now.mono >= until {
                if !std::mem::replace(&mut state.is_deliver_queued, true) {
                    // This fails only if the actor is stopping, and then nothing more is delivered.
                    let _ = myself.cast(ToPubSub::Deliver);
                }
                return;
            }
        }
    }

    /// Updates the state that workers and API calls read without asking the actor, and replies to
    /// the callers that wait for a change.
    fn update_shared_state(&self, state: &mut State) {
        if self.shared.timeout_factor.is_some()
            && let Some(replica) = state.process.replica()
        {
            state.peers.reply_to_waiting(replica.status().applied);
            if state.peers.n_removed != replica.removed().count() {
                self.disconnect_removed_nodes(state);
            }
        }
        let leader = state.process.leader();
        if self.shared.leader() != leader {
            *self.shared.leader.lock().unwrap_or_else(PoisonError::into_inner) = leader;
            self.shared
                .uplink
                .iter()
                .for_each(|uplink| uplink.set_has_leader(leader != Leader::Unknown));
            self.link_hosted_instances();
        }
        let earlier = self.shared.member_lease.end();
        let end = state.process.member_lease_end();
        if earlier != end {
            self.shared.member_lease.set_end(end);
            // Reads the clock after the change: a worker that has found the member lease expired did so
            // before.
            if self.shared.clock.now() >= earlier {
                state.inboxes.values().for_each(|inbox| inbox.notify());
            }
        }
    }

    fn now(&self) -> StepTime {
        self.clock.agreed(self.clock.system_time())
    }

    fn execute_outputs(&self, myself: &ActorRef<ToPubSub>, state: &mut State) {
        let mut outputs = std::mem::take(&mut state.outputs);
        for output in outputs.drain(..) {
            match output {
                Output::Write(job) => self.write(job, myself, state),
                Output::Run(task) => self.run(task, myself),
                Output::Compress(job) => self.compress(job, myself),
                Output::Published(batch) => self.published(batch),
                Output::Reply { reply, result } => send_reply(reply, result.map_err(command_error)),
                Output::CrashReported => {
                    self.shared.running.reset();
                    self.shared.is_crash_reported.send_replace(true);
                }
                Output::WorkerReady { group, worker } => {
                    let inbox = state
                        .new_inboxes
                        .pop_front()
                        .expect("each worker is announced with its inbox");
                    state.inboxes.insert((group, worker), inbox);
                }
                Output::Deliver { group, worker, batch, deliveries } => {
                    if let Some(first) = deliveries.first()
                        && state.epochs.insert(group, first.epoch) != Some(first.epoch)
                    {
                        self.note_epoch(myself, group, first.epoch);
                    }
                    if let Some(inbox) = state.inboxes.get(&(group, worker)) {
                        inbox.post(batch, deliveries);
                    }
                }
                Output::Recall { group, worker, batch, when } => {
                    if let Some(inbox) = state.inboxes.get(&(group, worker)) {
                        let reports = ReportSender::new(group, myself.clone());
                        let send = |report| reports.send(worker, report);
                        inbox.recall(batch, when, self.shared.clock.now(), send);
                    }
                }
                Output::Damaged(damage) => self.halt(&damage, state),
                Output::Note(note) => {
                    if matches!(note, Note::SnapshotInstalled) {
                        let replica = state.process.replica().expect("it has the snapshot");
                        self.shared.note_snapshot(replica.state());
                    }
                    if let (Note::Applied(effects), Some(replica)) =
                        (&note, state.process.replica())
                    {
                        self.shared.credentials.update(replica.state());
                        state.waiters.apply_effects(effects, replica.state());
                    }
                    self.shared.handle_note(note);
                }
                Output::Send { to, message } => {
                    self.shared.send(to, PeerMessage::Process(message));
                }
                Output::CloseLink { peer, reason } => self.close_link(peer, &reason.to_string()),
            }
        }
        state.outputs = outputs;
    }

    /// Lets the read model of a group fall behind before it gets the first events after a seek.
    fn note_epoch(&self, myself: &ActorRef<ToPubSub>, group: GroupId, epoch: GroupEpoch) {
        let Some(name) = self.shared.groups.name(group) else { return };
        let read_models = &self.shared.read_models;
        read_models.note_epoch(&name, epoch, self.shared.clock.now());
        if read_models.behind_since(&name).is_some() {
            // The next message puts the other services on hold. This fails only if the actor is stopping.
            let _ = myself.cast(ToPubSub::Input(Input::Wake));
        }
    }

    fn write(&self, job: WriteJob, myself: &ActorRef<ToPubSub>, state: &mut State) {
        let n_bytes = i64::try_from(job.n_bytes()).unwrap_or(i64::MAX);
        self.shared.metrics.write_bytes.inc_by(n_bytes);
        self.shared
            .metrics
            .log_bytes
            .set(i64::try_from(self.shared.storage().reader.log_bytes()).unwrap_or(i64::MAX));
        let submitted_at = self.shared.clock.now();
        state.submitted.push_back(PendingWrite { job: job.id, n_bytes, submitted_at });
        state.writer.as_mut().expect("only a replica writes").submit(job, myself);
    }

    fn count_written(&self, written: &Persisted, state: &mut State) {
        Metrics::observe(&self.shared.metrics.fsync_seconds, written.duration);
        self.shared.observer.synced(written.duration);
        let now = self.shared.clock.now();
        while let Some(&PendingWrite { job, n_bytes, submitted_at }) = state.submitted.front()
            && job <= written.job
        {
            Metrics::observe(&self.shared.metrics.commit_seconds, now.saturating_sub(submitted_at));
            self.shared.metrics.write_bytes.dec_by(n_bytes);
            state.submitted.pop_front();
        }
    }

    fn run(&self, task: Task, myself: &ActorRef<ToPubSub>) {
        let is_flush = matches!(task, Task::Replica(DiskTask::FlushStore));
        // A test that crashes its disk during such a task would end the process.
        let writes_rows = is_flush
            || matches!(task, Task::Replica(DiskTask::ImportRows { .. } | DiskTask::Wipe(_)));
        let is_inline = self.shared.reads_inline
            && matches!(task, Task::ReadEvents(_) | Task::ReadStore(_) | Task::ReadScheduled(_));
        let shared = Arc::clone(&self.shared);
        let myself = myself.clone();
        let work = move || {
            // Without a result, the process would never start another task of this kind.
            let _guard = AbortOnPanic { actor: "disk task" };
            let Storage { disk, reader, store } = shared.storage();
            let began = shared.clock.now();
            let result = task.run(&**disk, reader, store);
            if let Some(error) = result.fatal_error() {
                error!(%error, "aborting; the next start recovers the store from the log");
                std::process::abort();
            }
            if is_flush {
                let elapsed = shared.clock.now().saturating_sub(began);
                Metrics::observe(&shared.metrics.store_flush_seconds, elapsed);
            }
            result.written().inspect(|written| note_written(&shared, written));
            let input = Input::TaskDone(result);
            // This fails only if the node has stopped, and then the result is not needed.
            let _ = myself.cast(ToPubSub::Input(input));
        };
        if is_inline || writes_rows && self.shared.reads_inline {
            work()
        } else {
            drop(self.shared.core.spawn_blocking(work))
        }
    }

    /// Runs a job of compression. The thread of a node limits the rate of the whole cluster, so only an instance runs
    /// the job itself.
    fn compress(&self, job: CompressionJob, myself: &ActorRef<ToPubSub>) {
        let myself = myself.clone();
        // The cast fails only if the node has stopped, and then the batch has failed.
        let work = move || drop(myself.cast(ToPubSub::Input(Input::Compressed(job.run()))));
        if self.shared.is_instance() {
            work();
        } else {
            self.shared.core.spawn(async move { work() });
        }
    }

    fn published(&self, batch: PublishedBatch) {
        let PublishedBatch { cell, result, topic, opened, permit } = batch;
        drop(permit);
        if let Ok(placed) = &result {
            Metrics::observe(
                &self.shared.metrics.publish_seconds,
                self.shared.clock.now() - opened,
            );
            if self.shared.is_instance()
                && let Some(name) = self.shared.topics.name(topic)
            {
                let label = TopicLabel { topic: name.into() };
                self.shared
                    .metrics
                    .published
                    .get_or_create(&label)
                    .inc_by(placed.offset_range.n_events.into());
            }
        }
        cell.complete(result);
    }

    fn halt(&self, damage: &Damage, state: &State) {
        // The replica has logged the damage. The process exits, so the reason is also written to disk
        // for the next start.
        let marked =
            damage.is_loss().then(|| mark(&*self.shared.storage().disk, &damage.to_string()));
        if let Some(Err(error)) = marked {
            error!(%error, "could not mark the directory as damaged");
        }
        self.shared.is_draining.store(true, Ordering::Relaxed);
        // The other nodes would advise replacing a node that only needs a newer program.
        for &peer in state.peers.linked.iter().filter(|_| !matches!(damage, Damage::Version(_))) {
            self.shared.send(peer, PeerMessage::Halted { reason: damage.to_string() });
        }
        self.shared.core.spawn(async {
            tokio::time::sleep(HALT_NOTICE_DELAY).await;
            std::process::exit(EXIT_REPLACE);
        });
    }
}

/// Keeps the error of the last write of each kind for the node's status.
fn note_written(shared: &Shared, written: &Written) {
    let (last_error, error) = match written {
        Written::Checkpoint(outcome) => (&shared.checkpoint_error, outcome.clone().err()),
        Written::Archive(outcome) => (&shared.archive_error, outcome.clone().err()),
        Written::Wipe(outcome) => {
            (&shared.wipe_error, outcome.as_ref().err().map(ToString::to_string))
        }
        Written::Store(outcome) => {
            (&shared.store_error, outcome.as_ref().err().map(ToString::to_string))
        }
    };
    *last_error.lock().unwrap_or_else(PoisonError::into_inner) = error;
}

fn command_error(failure: CommandFailure) -> CommandError {
    match failure {
        CommandFailure::Refused(refused) => CommandError::Refused(refused),
        CommandFailure::NotProposed => CommandError::NotProposed,
        CommandFailure::Unknown => CommandError::Unknown,
    }
}
