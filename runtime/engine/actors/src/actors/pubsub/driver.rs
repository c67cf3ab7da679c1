//! Carries out the outputs that the core of every process has: it feeds workers, and answers publishers and callers.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use ractor::RpcReplyPort;
use tidings_core::producer::OpenBatches;
use tidings_core::{CommandFailure, Input, Leader, Message, Note, Output, PublishedBatch, member};
use tidings_types::id::{GroupId, NodeId, WorkerId};
use tidings_types::limits::RESUME_BYTES_MAX;
use tidings_types::offset::GroupEpoch;
use tracing::warn;

use crate::actors::pubsub::clocks::Clocks;
use crate::actors::pubsub::links::NodeLinks;
use crate::actors::pubsub::outbox::Outbox;
use crate::catalog::Catalog;
use crate::delivery::worker_inbox::WorkerInbox;
use crate::error::CommandError;
use crate::messages::address::send_reply;
use crate::messages::peer_message::PeerMessage;
use crate::messages::report_sender::ReportSender;
use crate::messages::to_pubsub::CommandPort;
use crate::messages::transport::Transport;
use crate::process::ProcessHandle;
use crate::status::registry::SupervisorState;
use crate::telemetry::metrics::Metrics;
use crate::time::agreed_clock::AgreedClock;
use crate::time::timer::Timer;

/// The state that the PubSub actor has in every role.
pub struct Driver {
    process: ProcessHandle,
    pub links: NodeLinks,
    pub clocks: Clocks,
    batches: Arc<OpenBatches>,
    inboxes: BTreeMap<(GroupId, WorkerId), Arc<WorkerInbox>>,
    /// Inboxes of started workers for which the core has not handled `WorkerUp` yet, in start
    /// order. Batches for an earlier worker with the same id must not reach them.
    new_inboxes: VecDeque<Arc<WorkerInbox>>,
    drain_ports: Vec<RpcReplyPort<()>>,
    pub(crate) timer: Timer,
    outbox: Outbox,
    /// Whether a [`ToPubSub::EndTurn`](crate::messages::to_pubsub::ToPubSub::EndTurn) is in the mailbox.
    pub(crate) is_end_queued: bool,
    /// The time that the actor has spent on messages since it last let the other tasks of its thread run.
    pub(crate) unshared_time: Duration,
    /// Whether read models are behind, as the group member was told last.
    pub(crate) are_read_models_behind: bool,
    /// The epoch of the last batch of each group that has workers here.
    epochs: BTreeMap<GroupId, GroupEpoch>,
}

impl Driver {
    pub(crate) fn new(
        process: ProcessHandle,
        transport: Arc<dyn Transport>,
        clock: Arc<AgreedClock>,
        batches: Arc<OpenBatches>,
    ) -> Self {
        Self {
            links: NodeLinks::new(transport, process.profile().id.incarnation),
            clocks: Clocks::new(clock, Arc::clone(process.condition()), process.metrics()),
            process,
            batches,
            inboxes: BTreeMap::new(),
            new_inboxes: VecDeque::new(),
            drain_ports: Vec::new(),
            timer: Timer::default(),
            outbox: Outbox::default(),
            is_end_queued: false,
            unshared_time: Duration::ZERO,
            are_read_models_behind: false,
            epochs: BTreeMap::new(),
        }
    }

    pub const fn process(&self) -> &ProcessHandle {
        &self.process
    }

    /// Notes a new link to a node, and returns the input for the core.
    pub fn link_up(&mut self, peer: NodeId) -> Input<CommandPort> {
        let version = self.links.transport().version_of(peer);
        self.links.add(peer, self.process.now());
        Input::LinkUp { peer, version }
    }

    /// Notes the end of the link to a node, and returns the input for the core.
    pub fn link_down(&mut self, peer: NodeId) -> Input<CommandPort> {
        self.links.remove(peer);
        self.clocks.forget(peer);
        Input::LinkDown(peer)
    }

    /// Carries out an output of the core, on the thread of the actor.
    pub fn execute(&mut self, output: Output<CommandPort>) {
        match output {
            // Only an instance gets here. A node runs the job on another thread.
            Output::Compress(job) => self.process.pubsub().tell(Input::Compressed(job.run())),
            Output::Published(batch) => self.published(batch),
            Output::Reply { reply, result } => send_reply(reply, result.map_err(command_error)),
            Output::CrashReported => {
                self.process.running_file().reset();
                self.process.condition().set_crash_reported();
            }
            Output::WorkerReady { group, worker } => {
                let inbox = self.new_inboxes.pop_front();
                self.inboxes.insert(
                    (group, worker),
                    inbox.expect("each worker is announced with its inbox"),
                );
            }
            Output::Deliver { group, worker, batch, deliveries } => {
                if let Some(first) = deliveries.first()
                    && self.epochs.insert(group, first.epoch) != Some(first.epoch)
                {
                    self.note_epoch(group, first.epoch);
                }
                if let Some(inbox) = self.inboxes.get(&(group, worker)) {
                    inbox.post(batch, deliveries);
                }
            }
            Output::Recall { group, worker, batch, when } => {
                if let Some(inbox) = self.inboxes.get(&(group, worker)) {
                    let reports = ReportSender::new(group, self.process.pubsub().clone());
                    inbox.recall(batch, when, self.process.now(), |report| {
                        reports.send(worker, report)
                    });
                }
            }
            Output::Cancel { group, worker, batch, events } => {
                if let Some(inbox) = self.inboxes.get(&(group, worker)) {
                    let reports = ReportSender::new(group, self.process.pubsub().clone());
                    inbox.cancel(batch, &events, self.process.now(), |report| {
                        reports.send(worker, report)
                    });
                }
            }
            // Every commit waits for these messages, and they need no order among the others.
            Output::Send { to, message: message @ Message::Raft(_) } => {
                self.links.transport().send_message(to, PeerMessage::Process(message))
            }
            Output::Send { to, message } => {
                self.outbox.push(to, message, &**self.links.transport())
            }
            Output::CloseLink { peer, reason } => {
                self.flush();
                self.links.transport().close_invalid(peer, &reason.to_string())
            }
            Output::Note(note) => self.handle_note(note),
        }
    }

    /// Sends the messages among the outputs so far.
    pub(crate) fn flush(&mut self) {
        self.outbox.flush(&**self.links.transport());
    }

    /// Looks at an input on its way to the core.
    pub(crate) fn note_input(&mut self, input: &Input<CommandPort>) {
        if let Input::Member(member::Input::WorkerDown { group, worker }) = *input {
            self.inboxes.remove(&(group, worker));
        }
    }

    /// Keeps the inbox of a worker until the core has accepted that worker.
    pub(crate) fn expect_worker(&mut self, inbox: Arc<WorkerInbox>) {
        self.new_inboxes.push_back(inbox);
    }

    /// Whether read models are behind, if that has changed since the last call.
    pub(crate) fn take_change_of_read_models(&mut self) -> Option<bool> {
        let are_behind = self.process.read_models().is_any_behind();
        (mem::replace(&mut self.are_read_models_behind, are_behind) != are_behind)
            .then_some(are_behind)
    }

    /// Adds a caller that waits until the process is drained. Returns whether the drain begins with it.
    pub(crate) fn drain(&mut self, port: RpcReplyPort<()>) -> bool {
        self.drain_ports.push(port);
        self.process.condition().set_draining();
        let is_first = !self.links.is_leaving();
        if is_first {
            self.links.leave(false);
            self.process.running_file().blame_no_event();
        }
        is_first
    }

    /// Tells the callers and the nodes that the process is drained.
    pub(crate) fn end_drain(&mut self) {
        self.drain_ports.drain(..).for_each(|port| send_reply(port, ()));
        if self.process.condition().set_drained() {
            self.links.leave(true);
        }
    }

    pub(crate) fn set_leader(&self, leader: Leader) {
        let condition = self.process.condition();
        if condition.leader() != leader {
            condition.set_leader(leader);
            self.links.transport().leader_changed(leader);
        }
    }

    /// Renews the member lease, and notifies the workers that may have found it expired.
    pub(crate) fn set_member_lease_end(&self, end: Duration) {
        let lease = self.process.member_lease();
        let earlier = lease.end();
        if earlier != end {
            lease.set_end(end);
            // Reads the clock after the change: a worker that has found the member lease expired did so
            // before.
            if self.process.now() >= earlier {
                self.inboxes.values().for_each(|inbox| inbox.notify());
            }
        }
    }

    /// Refuses events that were pushed before publishers could see that the actor has stopped.
    pub(crate) fn refuse_open_batches(&self) {
        self.batches.refuse_all();
    }

    /// Lets the read model of a group fall behind before it gets the first events after a seek.
    fn note_epoch(&self, group: GroupId, epoch: GroupEpoch) {
        let Some(name) = self.process.catalog().groups.name(group) else { return };
        let read_models = self.process.read_models();
        read_models.note_epoch(&name, epoch, self.process.now());
        if read_models.behind_since(&name).is_some() {
            // The next message puts the other services on hold.
            self.process.pubsub().tell(Input::Wake);
        }
    }

    fn published(&self, batch: PublishedBatch) {
        let PublishedBatch { cell, result, opened, permit, .. } = batch;
        drop(permit);
        if result.is_ok() {
            Metrics::observe(&self.process.metrics().publish_seconds, self.process.now() - opened);
        }
        cell.complete(result);
    }

    fn handle_note(&self, note: Note) {
        let process = &self.process;
        let Catalog { topics, groups, .. } = &**process.catalog();
        match note {
            Note::TopicNamed(topic, name) => topics.insert_read_only(name, topic),
            Note::RemovedFromGroup(group) => {
                groups.count_removal(group);
                process.read_models().fall_behind(process.now());
                warn!(service = groups.name_of(group), "removed from the service; rejoining");
            }
            Note::Rejoined(group) => process.registry().set_exclusion(group, None),
            Note::RejoinForbidden(group, forbidden) => {
                let exclusion = (SupervisorState::Starting, forbidden.to_string());
                process.registry().set_exclusion(group, Some(exclusion));
                if process.condition().note_error(forbidden.to_string()) {
                    warn!(%forbidden, "cannot join the service again; retrying");
                }
            }
            Note::OutcomesDropped => {
                warn!(
                    "unconfirmed outcomes exceed {RESUME_BYTES_MAX} bytes; their events are handled again"
                );
            }
            Note::GroupDeleted(group) => {
                let reason = "the service was deleted; restart it to create it again";
                let exclusion = (SupervisorState::Stopped, reason.to_owned());
                process.registry().set_exclusion(group, Some(exclusion));
                warn!(service = groups.name_of(group), "{reason}");
            }
        }
    }
}

fn command_error(failure: CommandFailure) -> CommandError {
    match failure {
        CommandFailure::Refused(refused) => CommandError::Refused(refused),
        CommandFailure::NotProposed => CommandError::NotProposed,
        CommandFailure::Unknown => CommandError::Unknown,
    }
}
