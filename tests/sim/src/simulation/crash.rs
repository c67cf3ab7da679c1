//! Starts a node's process, and ends it by crashes and power failures.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use tidings_checker::history::HistoryEvent;
use tidings_core::producer::OpenBatches;
use tidings_core::{Parts, Process};
use tidings_log::disk::{CrashOutcome, Survivors};
use tidings_log::{Disk, Identity, OpenError};
use tidings_node_core::{NodeParts, NodeProcess, Task};
use tidings_replica::{DiskTask, Output, RecoveredLog, Replica, ReplicaOptions, StartFailure};
use tidings_store::StoreError;
use tidings_types::id::{ClusterId, Incarnation, NodeId};
use tidings_types::layout::command::PoisonEvent;
use tidings_types::limits::TICK;
use tidings_types::sync::ByteGate;

use crate::event_queue::{ProcessEvent, SimEvent};
use crate::node::{Exit, Running, Store};
use crate::process::AnyProcess;
use crate::simulation::disk_quotas::scaled_limits;
use crate::simulation::{MS, SECOND, Simulation};
use crate::workers::GroupEvent;

const CLUSTER: ClusterId = ClusterId::new([7; 16]);
/// The time within which a replica wipes erased data. It is short, so that most wipes meet faults.
const WIPE_WITHIN: Duration = Duration::from_secs(4);

/// What a node opens from its disk when it starts.
struct Opened {
    store: Store,
    /// The replica and the outputs of opening it.
    replica: (Box<Replica>, Vec<Output>),
    incarnation: Incarnation,
}

impl Simulation {
    /// Starts a node's process, unless it is running or the node was removed. An instance first needs its id.
    pub(crate) fn start(&mut self, at: usize) {
        let node = self.node(at);
        if node.running.is_some() || node.repair.is_some() || node.is_gone {
            return;
        }
        if node.is_instance() { self.start_dialling(at) } else { self.start_process(at) }
    }

    pub(crate) fn start_process(&mut self, at: usize) {
        let node = self.node(at);
        let id = node.id;
        let admission = node.admission;
        self.node_mut(at).start += 1;
        self.trace.note(at as u64 | 1 << 40);
        let (store, incarnation) = match self.open(at) {
            Ok(Some(Opened { store, replica, incarnation })) => {
                (Some((store, replica)), incarnation)
            }
            Ok(None) => (None, admission.map(|it| it.incarnation).unwrap_or_default()),
            Err(failure) => return self.refused(at, failure),
        };
        let (store, replica) = store.unzip();
        let batches = Arc::<OpenBatches>::default();
        let parts = Parts {
            node: id,
            incarnation,
            timeout_factor: (self.nodes.len() > 1 || self.plan.grows()).then_some(1),
            poison_events: self.node(at).poison_events.clone(),
            batches: Arc::clone(&batches),
            rng: self.rng.generator(),
        };
        let mut out = Vec::new();
        let process = match replica {
            Some((replica, replica_outputs)) => {
                let parts = NodeParts {
                    process: parts,
                    replica,
                    replica_outputs,
                    payload_bytes: self.plan.workload.payload_bytes,
                    tracked_events: self.plan.workload.tracked_events,
                    selections: self.plan.selections(),
                    batches: self.plan.batches(),
                };
                AnyProcess::Node(Box::new(NodeProcess::new(parts, self.now(at), &mut out)))
            }
            None => AnyProcess::Instance(Box::new(Process::new(parts, self.now(at)))),
        };
        self.node_mut(at).running = Some(Running {
            member_lease_end: process.member_lease_end(),
            process,
            inputs: VecDeque::new(),
            wakes_at_us: None,
            is_delivery_postponed: false,
            links: BTreeMap::new(),
            admissions: BTreeMap::new(),
            store,
            publisher: (at as u32 + 1) * 1_000 + self.node(at).start,
            n_calls: 0,
            batches,
            gate: ByteGate::new(self.plan.admitted_bytes_max()),
            open_calls: Vec::new(),
            services: BTreeSet::new(),
            workers: BTreeMap::new(),
            new_workers: VecDeque::new(),
            delivered: BTreeSet::new(),
        });
        self.trace.line(self.now_us, || format!("{id} starts, {incarnation}"));
        self.record(HistoryEvent::Up { node: id.get() });
        if self.node(at).disk.is_some() {
            let phase = self.rng.below(TICK.as_micros() as u64);
            self.schedule(at, phase, ProcessEvent::Mark);
        }
        self.record_durable(at);
        self.execute_outputs(at, out);
        self.join_groups(at);
        self.run_process(at);
    }

    /// Handles a start that has failed.
    fn refused(&mut self, at: usize, failure: StartFailure) {
        let id = self.id(at);
        match self.begin_repair(at, failure) {
            Ok(()) => {}
            Err(failure) if is_temporary(&failure) => {
                self.trace.line(self.now_us, || format!("{id} cannot start: {failure}"));
                self.after(SECOND, SimEvent::Start(at));
            }
            Err(StartFailure::Log(OpenError::MustBeReplaced { why })) => {
                self.trace.line(self.now_us, || format!("{id} does not start: {why}"));
            }
            Err(failure) => self.fail(format!("{id} does not start: {failure}")),
        }
    }

    pub(crate) fn log_options(&self, at: usize) -> tidings_log::LogOptions {
        let mut options = tidings_log::LogOptions::small(self.plan.segment_bytes);
        options.tail_bytes_max = self.plan.tail_bytes_max;
        // With a reserve, the log measures its spare space.
        options.free_bytes_kept = u64::from(self.plan.shortage.is_some());
        options.first_voters.clone_from(&self.node(at).voters);
        options
    }

    /// Opens log and replica. Returns `None` for an instance.
    fn open(&mut self, at: usize) -> Result<Option<Opened>, StartFailure> {
        let now = self.now(at);
        let seed = self.rng.number();
        let node = self.node(at);
        let Some(disk) = node.disk.clone() else { return Ok(None) };
        let fresh = Identity { cluster: CLUSTER, node: node.id, incarnation: Incarnation::new(0) };
        let disk: Arc<dyn Disk> = Arc::new(disk);
        let options = self.log_options(at);
        let opened = tidings_log::open(disk, options, fresh)?;
        let tidings_log::OpenedLog {
            identity,
            log,
            writer,
            checkpoint,
            hard_state,
            purged,
            replay,
        } = opened;
        let recovered = RecoveredLog { log, checkpoint, hard_state, purged, replay };
        let node = self.node(at).id;
        let uncommitted_bytes_max = self.plan.uncommitted_bytes_max();
        let retention = self.plan.retention;
        let options = ReplicaOptions::new(node, seed);
        let flush_bytes = self.plan.flush_bytes;
        let buffer_bytes_max = self.plan.buffer_bytes_max();
        let quota_limits =
            if self.plan.shortage.is_some() { scaled_limits } else { options.quota_limits };
        let options = ReplicaOptions {
            quota_limits,
            uncommitted_bytes_max,
            gathers_sections: true,
            retention,
            wipe_within: WIPE_WITHIN,
            flush_bytes,
            buffer_bytes_max,
            ..options
        };
        let mut out = Vec::new();
        match Replica::open(options, recovered, now, &mut out) {
            Ok(replica) => {
                let applied = replica.status().applied;
                self.node_mut(at).batches.retain(|_, (index, _)| *index <= applied);
                let is_cut =
                    replica.tail_cut().is_some_and(|it| it.incarnation == identity.incarnation);
                self.stats.tail_cuts += u64::from(is_cut);
                let store = Store {
                    reader: replica.reader(),
                    rows: replica.store().clone(),
                    writer,
                    queued: VecDeque::new(),
                    writing: Vec::new(),
                    write_time: Duration::ZERO,
                    checkpoints: VecDeque::new(),
                    leads: false,
                    settled: BTreeSet::new(),
                    closed_tickets: BTreeSet::new(),
                };
                let replica = (Box::new(replica), out);
                Ok(Some(Opened { store, replica, incarnation: identity.incarnation }))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Kills the process. Written data stays in the page cache, and the current write may be
    /// incomplete.
    pub(crate) fn kill(&mut self, at: usize) {
        self.end_process(at, Exit::Reset);
    }

    /// Ends the process, and loses a random part of the data that is not synced.
    pub(crate) fn power_failure(&mut self, at: usize) {
        self.end_process(at, Exit::Silence);
        if self.rng.percent(50) {
            // The notes were never synced, so these crashes do not count.
            for PoisonEvent { group, topic, offset, .. } in
                mem::take(&mut self.node_mut(at).poison_events)
            {
                if let Some(n_crashes) = self.crashes.get_mut(&GroupEvent { group, topic, offset })
                {
                    *n_crashes = n_crashes.saturating_sub(1);
                }
            }
        }
        let Some(disk) = self.node(at).disk.clone() else { return };
        let mut survivors = |of: &[Survivors]| self.rng.pick(of).unwrap_or(Survivors::Nothing);
        let bytes = survivors(&[
            Survivors::Nothing,
            Survivors::Nothing,
            Survivors::Some,
            Survivors::Torn,
            Survivors::All,
        ]);
        let names = survivors(&[Survivors::Nothing, Survivors::Some, Survivors::All]);
        let seed = self.rng.number();
        disk.memory().crash_as(CrashOutcome { bytes, names, seed });
    }

    /// Ends the process. A node notes the events that it was handling, and an instance forgets everything.
    pub(crate) fn end_process(&mut self, at: usize, exit: Exit) {
        self.compare_rows(at);
        let node = self.node_mut(at);
        node.repair = None;
        node.nonce = None;
        node.admission = None;
        let Some(running) = node.running.take() else { return };
        let id = self.node(at).id;
        self.trace.line(self.now_us, || format!("{id} ends"));
        let in_flight = self.in_flight(&running);
        let busy = running.workers.values().filter(|worker| worker.batches.running().is_some());
        let noted = busy.filter(|_| !id.is_instance());
        let poison_events: Vec<_> = noted.flat_map(|worker| worker.started.clone()).collect();
        self.note_crash(poison_events.iter().map(|event| event.group));
        if id.is_instance() && exit == Exit::Reset {
            self.note_crash(running.services.iter().copied());
        }
        if let Some(store) = running.store {
            self.interrupt_writes(at, store);
        }
        self.record_durable(at);
        self.record(HistoryEvent::Down { node: id.get(), in_flight });
        self.fail_open_calls(at);
        self.close_links(at, exit);
        let node = self.node_mut(at);
        // Events for this start must not reach the next start.
        node.start += 1;
        node.deferred.clear();
        node.suspended_until = 0;
        node.poison_events.extend(poison_events);
    }

    /// Executes a random part of the writes that were running when the process ended.
    fn interrupt_writes(&mut self, at: usize, mut store: Store) {
        let Some(disk) = self.node(at).disk.clone() else { return };
        if !store.writing.is_empty() {
            let n_changes = self.rng.below(6);
            disk.memory().fail_after_torn(n_changes, self.rng.number());
            // The result does not matter, because the process has ended.
            drop(store.writer.write(store.writing));
        }
        if let Some(task) = store.checkpoints.pop_front() {
            let is_store = matches!(
                task,
                Task::Replica(
                    DiskTask::FlushStore
                        | DiskTask::ImportRows { .. }
                        | DiskTask::RepairStore(_)
                        | DiskTask::Wipe(_)
                )
            );
            disk.memory().fail_after(self.rng.below(if is_store { 40 } else { 12 }));
            drop(task.run(&disk, &store.reader, &store.rows));
        }
        disk.memory().fail_after(u64::MAX);
    }

    /// A process aborts after a disk error, and restarts later.
    pub(crate) fn abort(&mut self, at: usize, why: &str) {
        let id = self.node(at).id;
        self.trace.line(self.now_us, || format!("{id} aborts: {why}"));
        self.kill(at);
        let down_us = 100 * MS + self.rng.below(SECOND);
        self.after(down_us, SimEvent::Start(at));
    }

    /// Adds events that have become durable to the history.
    pub(crate) fn record_durable(&mut self, at: usize) {
        let Some(disk) = &self.node(at).disk else { return };
        let events = disk.take_durable();
        if !events.is_empty() && mem::take(&mut self.node_mut(at).awaits_flip) {
            self.flip_after_ack(at);
        }
        let node = self.node(at).id.get();
        for event in events {
            self.record(HistoryEvent::Durable { node, event });
        }
    }

    pub(crate) fn id(&self, at: usize) -> NodeId {
        self.node(at).id
    }
}

/// Whether a start can succeed later, once disk errors or a full disk are gone.
fn is_temporary(failure: &StartFailure) -> bool {
    matches!(
        failure,
        StartFailure::Log(OpenError::NotEnoughSpace { .. } | OpenError::Io { .. })
            | StartFailure::Replica(tidings_replica::OpenError::Store(
                StoreError::Io { .. } | StoreError::SyncFailed { .. }
            ))
    )
}
