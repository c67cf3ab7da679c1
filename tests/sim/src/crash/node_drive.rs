//! Drives the process and the log writer of a single node, in one thread.
//!
//! The group has one worker. Batches come from a producer in another process, which survives the
//! node's crashes and resends batches without a result.

use std::time::Duration;

use tidings_core::worker_batches::{DeliveryResult, WorkerBatches};
use tidings_core::{CommandResult, Input, Leader, Message, Output, Parts, member};
use tidings_log::{MemoryDisk, OpenedLog, Reader, WriteJob, Writer};
use tidings_node_core::BatchLimits;
use tidings_node_core::{
    NodeInput, NodeNote, NodeOutput, NodeParts, NodeProcess, SelectionLimits, Task, TaskResult,
};
use tidings_replica::{DiskTask, OpenError, RecoveredLog, Replica, ReplicaOptions};
use tidings_store::ExportedPage;
use tidings_types::effect::Effect;
use tidings_types::id::{GroupId, NodeId, ProducerId, Token, WorkerId};
use tidings_types::layout::entry::CommitMark;
use tidings_types::limits::{PAYLOAD_BYTES_DEFAULT, TRACKED_POOL_EVENTS};
use tidings_types::seam::{SplitMix, TurnTime};
use tidings_types::version::ClusterVersion;

use crate::crash::node_promises::{NodePromises, Sent};
use crate::crash::subject::Stop;

const NODE: NodeId = NodeId::new(1);
/// Process of the producer.
const CLIENT: NodeId = NodeId::new(2);
const WORKER: WorkerId = WorkerId::new(0);
/// The size at which the store is flushed. It is small, so that the store is also flushed between checkpoints.
const FLUSH_BYTES: usize = 2 << 10;

/// A running node.
pub(crate) struct Node<'a> {
    pub(crate) promises: &'a mut NodePromises,
    process: NodeProcess<()>,
    reader: Reader,
    disk: &'a MemoryDisk,
    writer: Writer,
    jobs: Vec<WriteJob>,
    /// A checkpoint task that is not executed yet.
    checkpoint: Option<Task>,
    now: Duration,
    n_sent: u64,
    worker: WorkerBatches,
    /// The result of the last command.
    result: Option<CommandResult>,
}

impl<'a> Node<'a> {
    /// Starts the process. It leads once its first entry is durable.
    pub(crate) fn open(
        promises: &'a mut NodePromises,
        disk: &'a MemoryDisk,
        opened: OpenedLog,
    ) -> Result<Self, Stop> {
        let OpenedLog { identity, log, writer, checkpoint, hard_state, purged, replay } = opened;
        let recovered = RecoveredLog { log, checkpoint, hard_state, purged, replay };
        let now = turn_time(Duration::ZERO);
        let mut opened = Vec::new();
        let options = ReplicaOptions { flush_bytes: FLUSH_BYTES, ..ReplicaOptions::new(NODE, 1) };
        let replica =
            Replica::open(options, recovered, now, &mut opened).map_err(|error| match error {
                OpenError::Store(error) => error.into(),
                error => Stop::Refused(error.to_string()),
            })?;
        let reader = replica.reader();
        let parts = NodeParts {
            process: Parts {
                node: NODE,
                incarnation: identity.incarnation,
                timeout_factor: None,
                poison_events: Vec::new(),
                batches: std::sync::Arc::default(),
                rng: SplitMix::new(identity.incarnation.get()),
            },
            replica: Box::new(replica),
            replica_outputs: opened,
            payload_bytes: PAYLOAD_BYTES_DEFAULT,
            tracked_events: TRACKED_POOL_EVENTS,
            selections: SelectionLimits::default(),
            batches: BatchLimits::default(),
        };
        let mut out = Vec::new();
        let process = NodeProcess::new(parts, now, &mut out);
        let mut node = Self {
            promises,
            process,
            reader,
            disk,
            writer,
            jobs: Vec::new(),
            checkpoint: None,
            now: Duration::ZERO,
            n_sent: 0,
            worker: WorkerBatches::new(),
            result: None,
        };
        node.execute_outputs(out)?;
        if node.process.leader() != Leader::This {
            return Err(Stop::wrong("a lone voter does not lead"));
        }
        node.input(Input::LinkUp { peer: CLIENT, version: ClusterVersion::NEWEST })?;
        node.input(Input::Message {
            from: CLIENT,
            message: Message::FindLeader(CommitMark::default()),
        })?;
        Ok(node)
    }

    pub(crate) fn replica(&self) -> &Replica {
        self.process.replica()
    }

    /// All rows of the store.
    pub(crate) fn rows(&self) -> Result<ExportedPage, Stop> {
        let export = |start| self.replica().store().export(start, usize::MAX);
        let page = export(bytes::Bytes::new())?;
        // A page ends before corruption, and the read of the next page reports it.
        if let Some(start) = page.next() {
            export(start)?;
            return Err(Stop::wrong(
                "a page of rows has ended early, although no corruption follows",
            ));
        }
        Ok(page)
    }

    /// Stops cleanly.
    pub(crate) fn close(mut self) -> Result<(), Stop> {
        Ok(self.writer.close()?)
    }

    /// Sends an input to the process and executes all outputs that follow.
    pub(crate) fn input(&mut self, input: impl Into<NodeInput<()>>) -> Result<(), Stop> {
        self.now += Duration::from_millis(50);
        let mut out = Vec::new();
        self.process.turn(turn_time(self.now), input.into(), &mut out);
        self.execute_outputs(out)
    }

    /// Sends a batch from the producer.
    pub(crate) fn send(&mut self, producer: ProducerId, section: bytes::Bytes) -> Result<(), Stop> {
        self.n_sent += 1;
        let message = Message::Propose { id: Token::new(self.n_sent), producer, section };
        self.input(Input::Message { from: CLIENT, message })
    }

    /// Runs a command, which may be refused.
    pub(crate) fn command(
        &mut self,
        input: impl Into<NodeInput<()>>,
    ) -> Result<CommandResult, Stop> {
        self.result = None;
        self.input(input)?;
        self.result.take().ok_or_else(|| Stop::wrong("a command has no reply"))
    }

    /// Joins the group and starts its worker.
    pub(crate) fn serve(&mut self, group: GroupId) -> Result<(), Stop> {
        let joined =
            self.command(Input::JoinGroup { group, declaration: Box::default(), reply: () })?;
        joined.map_err(|failure| Stop::wrong(format!("the service cannot join: {failure:?}")))?;
        self.input(Input::Member(member::Input::WorkerUp { group, worker: WORKER }))
    }

    /// Handles all delivered events, with the given result for each.
    pub(crate) fn handle(
        &mut self,
        group: GroupId,
        mut ending: impl FnMut(u64) -> DeliveryResult,
    ) -> Result<(), Stop> {
        let mut n_handled = 0;
        while !self.worker.is_idle() {
            if self.worker.next(self.now, true).is_some() {
                self.worker.finish(ending(n_handled), self.now);
                n_handled += 1;
            }
            if let Some(report) = self.worker.take_report(self.now) {
                let report = member::Input::Report { group, worker: WORKER, report };
                self.input(Input::Member(report))?;
            }
        }
        Ok(())
    }

    /// Runs the maintenance tasks of the log.
    pub(crate) fn maintain(&mut self, is_idle: bool) -> Result<(), Stop> {
        if is_idle {
            self.writer.idle_mark()?;
        }
        Ok(self.writer.prepare()?)
    }

    /// Writes the pending checkpoint, if there is one.
    pub(crate) fn write_checkpoint(&mut self) -> Result<(), Stop> {
        let Some(task) = self.checkpoint.take() else { return Ok(()) };
        let Task::Replica(DiskTask::WriteCheckpoint { index, .. }) = task else { return Ok(()) };
        let result = self.run(task)?;
        if result.is_ok() {
            self.promises.checkpoint = index;
        }
        self.input(NodeInput::TaskDone(result))
    }

    fn run(&self, task: Task) -> Result<TaskResult, Stop> {
        let result = task.run(self.disk, &self.reader, self.replica().store());
        result.fatal_error().cloned().map_or(Ok(result), |error| Err(error.into()))
    }

    fn execute_outputs(&mut self, mut out: Vec<NodeOutput<()>>) -> Result<(), Stop> {
        loop {
            let mut inputs = Vec::new();
            for output in std::mem::take(&mut out) {
                self.execute(output, &mut inputs)?;
            }
            let state = self.replica().state().clone();
            let term = self.replica().status().term;
            if state.applied() > self.promises.state.applied() {
                if self.promises.last_write != self.replica().store().newest() {
                    let ExportedPage { rows, last_write, .. } = self.rows()?;
                    self.promises.rows = rows;
                    self.promises.last_write = last_write;
                }
                self.promises.state = state;
                self.promises.term = self.promises.term.max(term);
            }
            if !self.jobs.is_empty() {
                let done = self.writer.write(std::mem::take(&mut self.jobs))?;
                let unsynced = self.promises.unsynced.unsynced();
                if unsynced > 0 {
                    let what = format!("{unsynced} bytes are acknowledged and not synced");
                    return Err(Stop::wrong(what));
                }
                inputs.push(NodeInput::Written(done));
            }
            let now = turn_time(self.now);
            let has_inputs = !inputs.is_empty();
            inputs.into_iter().for_each(|input| self.process.turn(now, input, &mut out));
            let has_delivered = self.process.deliver(now, &mut out);
            if !has_inputs && !has_delivered {
                return Ok(());
            }
        }
    }

    fn execute(
        &mut self,
        output: NodeOutput<()>,
        inputs: &mut Vec<NodeInput<()>>,
    ) -> Result<(), Stop> {
        match output {
            NodeOutput::Write(job) => self.jobs.push(job),
            NodeOutput::Run(task @ Task::Replica(DiskTask::WriteCheckpoint { .. })) => {
                self.checkpoint = Some(task)
            }
            NodeOutput::Run(task) => inputs.push(NodeInput::TaskDone(self.run(task)?)),
            NodeOutput::Note(NodeNote::Applied(effects)) => {
                effects.iter().try_for_each(|effect| self.applied(effect))?;
            }
            NodeOutput::Note(_) => {}
            NodeOutput::Corrupted(corruption) => return Err(Stop::wrong(corruption.to_string())),
            NodeOutput::Process(output) => {
                inputs.extend(self.execute_of_process(output)?.map(NodeInput::Process))
            }
        }
        Ok(())
    }

    /// Executes an output that every process has, and returns the input that follows from it.
    fn execute_of_process(&mut self, output: Output<()>) -> Result<Option<Input<()>>, Stop> {
        match output {
            Output::Compress(job) => return Ok(Some(Input::Compressed(job.run()))),
            Output::Reply { result, .. } => self.result = Some(result),
            Output::Deliver { batch, deliveries, .. } => self.worker.deliver(batch, deliveries),
            Output::Recall { group, worker, batch, when } => {
                let report = self.worker.recall(batch, when, self.now);
                let report = report.map(|report| member::Input::Report { group, worker, report });
                return Ok(report.map(Input::Member));
            }
            Output::Send { message: Message::BatchRefused { reason, .. }, .. } => {
                return Err(Stop::wrong(format!("a batch was refused: {reason:?}")));
            }
            Output::CloseLink { reason, .. } => return Err(Stop::wrong(reason.to_string())),
            Output::Send { .. }
            | Output::Published(_)
            | Output::CrashReported
            | Output::Cancel { .. }
            | Output::WorkerReady { .. }
            | Output::Note(_) => {}
        }
        Ok(None)
    }

    fn applied(&mut self, effect: &Effect) -> Result<(), Stop> {
        let Effect::BatchReply(published) = effect else { return Ok(()) };
        let producer = published.producer;
        let sequence = published.sequence.get();
        let placed = match &published.result {
            Ok(placed) => *placed,
            Err(refused) => {
                return Err(Stop::wrong(format!("batch {sequence} of {producer}: {refused}")));
            }
        };
        if let Some(known) = self.promises.sent.get(&(producer, sequence)) {
            // A resent batch must get the same offsets.
            return if known.offset_range == placed {
                Ok(())
            } else {
                let first = known.offset_range.first;
                let then = placed.first;
                Err(Stop::wrong(format!("batch {sequence} has offset {first} and offset {then}")))
            };
        }
        let unanswered = self.promises.unanswered.get(&producer);
        let Some((_, section)) = unanswered.filter(|it| it.0 == sequence).cloned() else {
            return Err(Stop::wrong(format!("batch {sequence} of {producer} was never sent")));
        };
        self.promises.unanswered.remove(&producer);
        self.promises.sent.insert((producer, sequence), Sent { section, offset_range: placed });
        Ok(())
    }
}

fn turn_time(mono: Duration) -> TurnTime {
    let wall_ms = 1_700_000_000_000 + mono.as_millis() as u64;
    TurnTime { mono, wall_ms }
}
