//! Drives a process like the PubSub actor of a real node: inputs in, outputs executed.

use std::time::Duration;

use bytes::Bytes;
use tidings_checker::history::HistoryEvent;
use tidings_core::{Input, Message, Output};
use tidings_log::{DiskSpace, WriteError};
use tidings_node_core::task::EventRead;
use tidings_node_core::{NodeInput, NodeOutput, Task};
use tidings_replica::{DiskTask, Replica, Role};
use tidings_types::id::NodeId;
use tidings_types::limits::TICK;

use crate::event_queue::{ProcessEvent, SimEvent};
use crate::node::{Caller, Running};
use crate::simulation::{MS, Simulation};
use crate::workers::WorkerKey;

/// Bytes per read of entries for a follower. Small, so that it needs several rounds.
const ENTRIES_BYTES: usize = 32 * 1024;
/// Bytes per read of a snapshot. Small, so that it has several parts.
const PART_BYTES: usize = 1_000;
/// Bytes per page of rows, so that a small store takes many pages.
const ROWS_BYTES: usize = 512;
/// The time for which an entry gathers sections. It stands for the inputs that wait at a busy node.
const GATHERING_US: u64 = 50;
/// The average number of steps between two postponements of delivery.
const STEPS_PER_PAUSE: u64 = 60;
/// Maximum postponement. One in `LONG_POSTPONEMENTS` has the higher, long maximum.
const POSTPONED_US_MAX: u64 = 5 * MS;
const LONG_POSTPONEMENTS: u64 = 40;
const LONG_POSTPONED_US_MAX: u64 = 3_000 * MS;

impl Simulation {
    /// Queues an input for a process.
    pub(crate) fn send_input(&mut self, at: usize, input: impl Into<NodeInput<Caller>>) {
        if let Some(running) = self.running_mut(at) {
            running.inputs.push_back(input.into());
        }
    }

    /// Handles all inputs of a process, and lets it deliver in between.
    pub(crate) fn run_process(&mut self, at: usize) {
        let start = self.node(at).start;
        loop {
            let now = self.now(at);
            // The last output may have ended the process.
            let Some(running) = self.running_mut(at) else { return };
            let input = running.inputs.pop_front();
            let is_done = input.is_none();
            if let Some(input) = input {
                let out = running.process.turn(now, input);
                // The step may begin or end a leadership.
                self.note_leader_time(at, now.wall_ms);
                self.execute_outputs(at, out);
                self.note_leader_time(at, now.wall_ms);
            }
            self.invalidate_without_capacity(at);
            let has_delivered = self.deliver(at);
            self.update_member_lease(at);
            if !has_delivered && is_done {
                break;
            }
        }
        if self.node(at).start == start {
            self.after_inputs(at);
        }
        self.watch_buffers();
    }

    /// Workers that have found the member lease expired are notified once there is a new member lease.
    fn update_member_lease(&mut self, at: usize) {
        let now = self.mono(at);
        let Some(running) = self.running_mut(at) else { return };
        let earlier =
            std::mem::replace(&mut running.member_lease_end, running.process.member_lease_end());
        if earlier != running.member_lease_end && earlier <= now {
            let workers: Vec<_> = running.workers.keys().copied().collect();
            for worker in workers {
                self.schedule(at, 0, ProcessEvent::Notify { worker });
            }
        }
    }

    /// Lets a process deliver until it has nothing left or delivery is postponed. Returns whether
    /// it delivered anything.
    fn deliver(&mut self, at: usize) -> bool {
        let now = self.now(at);
        let mut has_worked = false;
        while let Some(running) = self.nodes.get_mut(at).and_then(|node| node.running.as_mut()) {
            if running.is_delivery_postponed {
                break;
            }
            if self.rng.below(STEPS_PER_PAUSE) == 0 {
                running.is_delivery_postponed = true;
                let is_long = !self.is_steady() && self.rng.below(LONG_POSTPONEMENTS) == 0;
                let max_us = if is_long { LONG_POSTPONED_US_MAX } else { POSTPONED_US_MAX };
                let delay = self.rng.below(max_us);
                self.schedule(at, delay, ProcessEvent::Deliver);
                if is_long {
                    self.disturb_for(delay);
                }
                break;
            }
            if running.store.as_ref().is_some_and(|store| store.leads) {
                self.stateful.leader_wall_ms = self.stateful.leader_wall_ms.max(now.wall_ms);
            }
            let Some(out) = running.process.deliver(now) else { break };
            has_worked = true;
            self.execute_outputs(at, out);
        }
        has_worked
    }

    pub(crate) fn execute_outputs(&mut self, at: usize, out: Vec<NodeOutput<Caller>>) {
        for output in out {
            match output {
                NodeOutput::Write(job) => {
                    if let Some(store) = self.node_mut(at).store_mut() {
                        store.queued.push_back(job);
                    }
                }
                NodeOutput::Run(task) => self.run_task(at, task),
                NodeOutput::Process(output) => self.execute_process_output(at, output),
                NodeOutput::Corrupted(corruption) => return self.corrupted(at, &corruption),
                NodeOutput::Note(note) => self.node_note(at, note),
            }
        }
        if self.plan.is_stateful {
            self.check_state();
        }
        self.start_write(at);
    }

    fn execute_process_output(&mut self, at: usize, output: Output<Caller>) {
        match output {
            Output::Compress(job) => {
                let delay = self.rng.below(MS);
                self.schedule(at, delay, ProcessEvent::Compressed(job.run()));
            }
            Output::Published(batch) => self.batch_completed(at, batch),
            Output::Reply { reply: Caller::Operator(request), result } => {
                self.operator_reply(request, result);
            }
            Output::Reply { reply: Caller::Service(group), result } => {
                self.service_reply(at, group, result.is_ok());
            }
            Output::Reply { reply: Caller::Publisher(event), result } => {
                self.event_scheduled(event, &result);
            }
            Output::Reply { reply: Caller::Handler { worker, run }, result } => {
                self.job_reply(at, worker, run, result);
            }
            Output::Reply { reply: Caller::Nobody, .. } => {}
            Output::CrashReported => {
                let poison_events = std::mem::take(&mut self.node_mut(at).poison_events);
                let id = self.id(at);
                self.trace.line(self.now_us, || format!("{id} has reported {poison_events:?}"));
            }
            Output::WorkerReady { group, worker } => {
                self.worker_ready(at, WorkerKey { group, worker })
            }
            Output::Deliver { group, worker, batch, deliveries } => {
                self.deliver_batch(at, WorkerKey { group, worker }, batch, deliveries);
            }
            Output::Recall { group, worker, batch, when } => {
                self.recall(at, WorkerKey { group, worker }, batch, when)
            }
            Output::Cancel { group, worker, batch, events } => {
                self.cancel_in_batch(at, WorkerKey { group, worker }, batch, &events)
            }
            Output::Send { to, message: Message::Raft(bytes) } => self.send_raft(at, to, &bytes),
            Output::Send { to, message } => self.send(at, to, message),
            Output::CloseLink { peer, reason } => {
                self.fail(format!("{} closes the link to {peer}: {reason}", self.id(at)));
            }
            Output::Note(note) => self.note(at, note),
        }
    }

    /// Starts the next log write, if the disk is idle and has space.
    pub(crate) fn start_write(&mut self, at: usize) {
        let Some(store) = self.node_mut(at).store_mut() else { return };
        if !store.writing.is_empty() {
            return;
        }
        let jobs = loop {
            match store.writer.next_batch(&mut store.queued) {
                Some(jobs) => break jobs,
                None if store.queued.is_empty() => return,
                None => {}
            }
            if store.writer.prepare().is_err() {
                return self.abort(at, "preparing a segment failed");
            }
            if store.writer.space() != DiskSpace::Available {
                // The jobs wait until the fault of the full disk ends.
                return;
            }
        };
        store.writing = jobs;
        let delay = self.disk_delay(at);
        if let Some(store) = self.node_mut(at).store_mut() {
            store.write_time = Duration::from_micros(delay);
        }
        self.schedule(at, delay, ProcessEvent::Written);
    }

    fn disk_delay(&mut self, at: usize) -> u64 {
        let usual = 500 + self.rng.below(4 * MS);
        let hiccup = if !self.is_steady() && self.rng.percent(1) { 100 * MS } else { 0 };
        let (until, by) = self.node(at).slow;
        let extra = hiccup + if self.now_us < until { by } else { 0 };
        if extra > 0 {
            self.disturb_for(extra);
        }
        usual + extra
    }

    /// Completes the current log write: the bytes are written and synced.
    pub(crate) fn written(&mut self, at: usize) {
        let Some(store) = self.node_mut(at).store_mut() else { return };
        let jobs = std::mem::take(&mut store.writing);
        if jobs.is_empty() {
            return;
        }
        let mut done = store.writer.write(jobs);
        if let Ok(done) = &mut done {
            done.duration = store.write_time;
        }
        let prepared = store.writer.prepare();
        self.record_durable(at);
        match (done, prepared) {
            (Ok(done), Ok(())) => self.send_input(at, NodeInput::Written(done)),
            (Err(WriteError::StorageFull), _) => {
                self.fail(format!("{} has accepted what its full disk cannot take", self.id(at)));
            }
            (Err(error), _) | (_, Err(error)) => self.abort(at, &error.to_string()),
        }
    }

    /// Writes a mark if the log thread has been idle, as a real log thread does.
    pub(crate) fn write_mark(&mut self, at: usize) {
        self.schedule(at, TICK.as_micros() as u64, ProcessEvent::Mark);
        if let Some(store) = self.node_mut(at).store_mut()
            && store.writing.is_empty()
            && store.writer.wants_mark()
            && store.writer.idle_mark().is_err()
        {
            self.abort(at, "writing a mark failed");
        }
    }

    fn run_task(&mut self, at: usize, mut task: Task) {
        let delay = match &mut task {
            Task::Replica(
                DiskTask::WriteCheckpoint { .. }
                | DiskTask::WriteSnapshot { .. }
                | DiskTask::FlushStore
                | DiskTask::ImportRows { .. }
                | DiskTask::RepairStore(_)
                | DiskTask::Wipe(_),
            ) => {
                self.record_checkpoint(at, &task);
                let delay = MS + self.disk_delay(at);
                if let Some(store) = self.node_mut(at).store_mut() {
                    store.checkpoints.push_back(task);
                    self.schedule(at, delay, ProcessEvent::CheckpointWritten);
                }
                return;
            }
            Task::Replica(DiskTask::ReadEntries { max_bytes, .. }) => {
                self.stats.fetches += 1;
                *max_bytes = ENTRIES_BYTES.min(*max_bytes);
                self.rng.below(5 * MS)
            }
            Task::Replica(DiskTask::ReadCheckpoint { max_bytes, .. }) => {
                *max_bytes = PART_BYTES.min(*max_bytes);
                self.rng.below(10 * MS)
            }
            Task::Replica(DiskTask::ReadEvents { max_bytes, .. }) => {
                self.stats.event_fetches += 1;
                *max_bytes = ENTRIES_BYTES.min(*max_bytes);
                self.rng.below(10 * MS)
            }
            Task::Replica(DiskTask::ExportRows { max_bytes, .. }) => {
                self.stats.row_fetches += 1;
                *max_bytes = ROWS_BYTES.min(*max_bytes);
                self.rng.below(10 * MS)
            }
            Task::Replica(
                DiskTask::UpdateArchive { .. }
                | DiskTask::Compact { .. }
                | DiskTask::StoreEvents { .. }
                | DiskTask::SalvageEvents(_)
                | DiskTask::RepairArchive { .. }
                | DiskTask::RebuildIndex { .. }
                | DiskTask::AnswerRepair { .. },
            ) => {
                self.stats.archive_writes += 1;
                MS + self.disk_delay(at)
            }
            Task::ReadEvents(EventRead { group, topic, from, .. }) => {
                self.count_reload(group.get(), topic.get(), from.get());
                100 + self.rng.below(4 * MS)
            }
            Task::ReadStore(_)
            | Task::ReadScheduled(_)
            | Task::ReadAsks(_)
            | Task::ReadAskPages(_)
            | Task::ReadPassedOver(_)
            | Task::ReadSteps(_)
            | Task::SweepJournals(_) => 100 + self.rng.below(4 * MS),
        };
        self.schedule(at, delay, ProcessEvent::Read(task));
    }

    fn record_checkpoint(&mut self, at: usize, task: &Task) {
        let Task::Replica(DiskTask::WriteCheckpoint { index, state, .. }) = task else { return };
        let node = self.id(at);
        let digest = state.digest();
        let agrees = self.agreement.state(node, index.get(), digest);
        self.require(agrees);
        self.record(HistoryEvent::Digest { node: node.get(), index: index.get(), digest });
        self.checkpoint = self.checkpoint.max(Some(*index));
        self.compare_rows(at);
    }

    /// Completes the oldest pending checkpoint.
    pub(crate) fn checkpoint_written(&mut self, at: usize) {
        let Some(task) =
            self.node_mut(at).store_mut().and_then(|store| store.checkpoints.pop_front())
        else {
            return;
        };
        self.stats.checkpoints +=
            u64::from(matches!(task, Task::Replica(DiskTask::WriteCheckpoint { .. })));
        self.stats.flushes += u64::from(matches!(task, Task::Replica(DiskTask::FlushStore)));
        self.run_now(at, task);
    }

    /// Runs a task at the end of its simulated duration.
    pub(crate) fn run_now(&mut self, at: usize, task: Task) {
        let node = self.node(at);
        let (Some(disk), Some(store)) = (&node.disk, node.store()) else { return };
        let is_store_read = matches!(task, Task::ReadStore(_));
        let result = task.run(disk, &store.reader, &store.rows);
        if let Some(error) = result.fatal_error() {
            return self.abort(at, &error.to_string());
        }
        if is_store_read {
            let is_slow = !self.is_steady() && self.rng.percent(5);
            let delay = self.rng.below(if is_slow { 50 * MS } else { MS });
            return self.schedule(at, delay, ProcessEvent::StoreRead(result));
        }
        self.send_input(at, NodeInput::TaskDone(result));
    }

    pub(crate) fn send_raft(&mut self, at: usize, to: NodeId, bytes: &Bytes) {
        let Some(target) = self.node_index(to) else { return };
        let from = self.id(at);
        for delay in self.net.copies(at, target, &mut self.rng).into_iter().flatten() {
            let bytes = bytes.clone();
            self.after(delay, SimEvent::Arrives { node: target, from, bytes });
        }
    }

    /// Schedules the next wake-up of a process, and checks the state of its replica.
    fn after_inputs(&mut self, at: usize) {
        let now_us = self.now_us;
        let Some(wake) = self.node(at).running.as_ref().map(|running| running.process.wake_at())
        else {
            return;
        };
        let delay = self.until(at, wake);
        let delay = if self.is_gathering(at) { delay.min(GATHERING_US) } else { delay };
        let Some(running) = self.running_mut(at) else { return };
        if running.wakes_at_us.is_none_or(|at_us| now_us + delay < at_us) {
            running.wakes_at_us = Some(now_us + delay);
            self.schedule(at, delay, ProcessEvent::Wake);
        }
        self.check_replica(at);
        self.check_erasures(at);
    }

    pub(crate) fn wake_process(&mut self, at: usize) {
        let now_us = self.now_us;
        let Some(running) = self.running_mut(at) else { return };
        running.wakes_at_us = running.wakes_at_us.filter(|at_us| *at_us > now_us);
        self.send_input(at, Input::Wake);
        if self.is_gathering(at) {
            self.send_input(at, NodeInput::Gathered);
        }
    }

    fn is_gathering(&self, at: usize) -> bool {
        self.node(at).replica().is_some_and(Replica::is_gathering)
    }

    fn check_replica(&mut self, at: usize) {
        let node = self.node(at);
        let id = node.id;
        let start = node.start;
        let is_rolled_back = node.is_rolled_back;
        let (Some(store), Some(replica)) = (node.store(), node.replica()) else { return };
        let is_durable = store.is_written();
        let status = replica.status();
        if !is_rolled_back {
            let is_progress = self.steps.record(id, start, &status, is_durable);
            self.require(is_progress);
        }
        if status.role == Role::Leader {
            let is_only_leader = self.leaders.leads(id, status.term.get());
            self.require(is_only_leader);
        }
    }

    pub(crate) fn running_mut(&mut self, at: usize) -> Option<&mut Running> {
        self.node_mut(at).running.as_mut()
    }

    pub(crate) fn status(&self, at: usize) -> Option<tidings_replica::ReplicaStatus> {
        self.node(at).replica().map(Replica::status)
    }

    pub(crate) fn record_status(&mut self, at: usize) {
        let (Some(store), Some(status)) = (self.node(at).store(), self.status(at)) else { return };
        // A term that is not durable may be lost, but no other node knows it yet.
        if !store.is_written() {
            return;
        }
        self.record(HistoryEvent::Status {
            node: self.id(at).get(),
            term: status.term.get(),
            leads: status.role == Role::Leader,
            commit: status.commit.get(),
            applied: status.applied.get(),
            last: status.last_index.get(),
        });
    }
}
