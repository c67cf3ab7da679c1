//! The simulation of a run: nodes, network and time, driven by one event queue.

mod admin;

mod archive_corruption;

mod asks;

mod cancellations;

mod claims;

mod connect;

mod crash;

mod disk_corruption;

mod disk_quotas;

mod drive;

mod duplicates;

mod entries;

mod erasures;

mod finish;

mod gaps;

mod group_admin;

mod handlers;

mod instances;

mod jobs;

mod late_deploy;

mod members;

mod nemesis;

mod notes;

mod publish;

mod bit_rot;

mod bit_rot_of_state;

mod scheduled;

mod scheduling;

mod services;

mod slow_disks;

mod stall;

mod start_repair;

mod stateful;

mod work;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tidings_checker::history::HistoryEvent;
use tidings_core::{Input, Message};
use tidings_node_core::NodeInput;
use tidings_replica::StartInput;
use tidings_types::id::{GroupId, NodeId, ProcessId, TopicId};
use tidings_types::offset::LogIndex;
use tidings_types::seam::TurnTime;

use crate::check::jobs::Jobs;
use crate::check::{Agreement, Leaders, Steps};
use crate::event_queue::{EventQueue, ProcessEvent, SimEvent};
use crate::links::Links;
use crate::net::Net;
use crate::node::{CLOCK_RATE, Node};
use crate::plan::Plan;
use crate::record::Record;
use crate::rng::SimRng;
use crate::stats::Stats;
use crate::trace::{EngineLog, Trace};
use crate::workers::GroupEvent;

pub(crate) use admin::Admin;
pub(crate) use publish::Calls;

use admin::AdminRequest;
use asks::Asking;
use cancellations::Cancellations;
use claims::Claims;
use disk_quotas::DiskShortage;
use duplicates::ChosenIds;
use erasures::Erasures;
use gaps::StoredEvents;
use instances::Instances;
use late_deploy::LateDeploy;
use scheduled::ScheduledEvents;
use scheduling::Scheduling;
use slow_disks::SlowDisks;
use stateful::Stateful;

pub(crate) const MS: u64 = 1_000;
pub(crate) const SECOND: u64 = 1_000 * MS;
/// Wall time at the start of a run.
const WALL_MS: u64 = 1_700_000_000_000;
/// Time limit for finishing all work after the last fault.
const DRAIN_US: u64 = 30 * SECOND;

/// The whole state of a run.
pub(crate) struct Simulation {
    pub(crate) plan: Plan,
    pub(crate) now_us: u64,
    queue: EventQueue,
    pub(crate) rng: SimRng,
    pub(crate) nodes: Vec<Node>,
    pub(crate) net: Net,
    pub(crate) links: Links,
    pub(crate) record: Record,
    pub(crate) trace: Trace,
    pub(crate) stats: Stats,
    pub(crate) leaders: Leaders,
    pub(crate) agreement: Agreement,
    pub(crate) steps: Steps,
    pub(crate) admin: Admin,
    pub(crate) calls: Calls,
    /// Group, topic and offset of all settled events.
    settled: BTreeSet<(u32, u32, u64)>,
    /// Events that the operator has given up. Their handlers may still succeed.
    pub(crate) forced: BTreeSet<(u32, u32, u64)>,
    /// How many processes the handler of each event has crashed.
    pub(crate) crashes: BTreeMap<GroupEvent, u32>,
    /// The crashes of instances that the leader has not reported yet. The next leader cannot report them.
    unreported_crashes: Vec<(NodeId, GroupEvent)>,
    instances: Instances,
    /// Newest epoch of each group, and its members at that epoch.
    memberships: BTreeMap<GroupId, (u64, Vec<ProcessId>)>,
    n_emitted: u32,
    chosen_ids: ChosenIds,
    shortage: DiskShortage,
    /// The disks that [`Fault::StaysSlow`](crate::fault::Fault::StaysSlow) has hit.
    slow_disks: Option<SlowDisks>,
    erasures: Erasures,
    stored_events: StoredEvents,
    /// The topics with corruption in an archive, each with the index of that node.
    corrupted_topics: BTreeMap<TopicId, usize>,
    scheduled: ScheduledEvents,
    scheduling: Scheduling,
    stateful: Stateful,
    asking: Asking,
    jobs: Jobs,
    cancellations: Cancellations,
    claims: Claims,
    late_deploy: LateDeploy,
    /// Groups that the operator has told to forget the new event type.
    forgetting: BTreeSet<GroupId>,
    /// Whether a wall clock has ever jumped.
    has_jumped: bool,
    /// The newest entry that a replica has included in a checkpoint.
    checkpoint: Option<LogIndex>,
    next_checkpoint_us: u64,
    /// Whether several disks were rolled back, so that nodes may have different histories.
    pub(crate) may_fork: bool,
    /// Whether all faults have ended.
    pub(crate) is_calm: bool,
    /// Whether the run is finished.
    is_done: bool,
    /// Whether each node has published once more after the last fault.
    has_final_calls: bool,
    /// Numbers of these calls.
    final_calls: Vec<u64>,
    /// The first violation that the simulator itself has found.
    pub(crate) broken: Option<String>,
}

/// Result of a simulation, before the history is checked.
pub(crate) struct SimulationEnd {
    pub(crate) stats: Stats,
    pub(crate) record: Record,
    pub(crate) trace: Trace,
    pub(crate) broken: Option<String>,
    pub(crate) may_fork: bool,
}

impl Simulation {
    pub(crate) fn new(plan: Plan) -> Self {
        let mut rng = SimRng::new(plan.seed);
        let voters: Vec<NodeId> = (1..=plan.n_stores as u32).map(NodeId::new).collect();
        let stores = voters.iter().map(|&id| (id, true));
        let machines = (0..plan.n_instances).map(|_| (NodeId::instance(0), false));
        let mut node = |(id, has_store)| {
            // The rate error is a hundred times larger than the rate error of real clocks.
            let clock_rate = rng.between(plan.clock_rates.0, plan.clock_rates.1);
            Node { clock_rate, ..Node::new(id, voters.clone(), has_store) }
        };
        let nodes = stores.chain(machines).map(&mut node).collect();
        let mut net = Net::default();
        net.noise = plan.noise;
        let mut sim = Self {
            now_us: 0,
            queue: EventQueue::default(),
            nodes,
            net,
            links: Links::default(),
            record: Record::default(),
            trace: Trace::new(plan.wants_trace),
            stats: Stats { runs: 1, ..Stats::default() },
            leaders: Leaders::default(),
            agreement: Agreement::default(),
            steps: Steps::default(),
            admin: Admin::new(&plan),
            calls: Calls::default(),
            settled: BTreeSet::new(),
            forced: BTreeSet::new(),
            crashes: BTreeMap::new(),
            unreported_crashes: Vec::new(),
            instances: Instances::default(),
            memberships: BTreeMap::new(),
            n_emitted: 0,
            chosen_ids: ChosenIds::default(),
            shortage: DiskShortage::default(),
            slow_disks: None,
            erasures: Erasures::default(),
            stored_events: StoredEvents::new(),
            corrupted_topics: BTreeMap::new(),
            scheduled: ScheduledEvents::default(),
            scheduling: Scheduling::default(),
            stateful: Stateful::default(),
            asking: Asking::default(),
            jobs: Jobs::default(),
            cancellations: Cancellations::default(),
            claims: Claims::default(),
            late_deploy: LateDeploy::default(),
            forgetting: BTreeSet::new(),
            has_jumped: false,
            checkpoint: None,
            next_checkpoint_us: plan.checkpoint_every_us,
            may_fork: false,
            is_calm: false,
            is_done: false,
            has_final_calls: false,
            final_calls: Vec::new(),
            broken: None,
            rng: SimRng::new(rng.number()),
            plan,
        };
        sim.schedule_events();
        sim
    }

    fn schedule_events(&mut self) {
        let run = self.plan.run();
        self.record(HistoryEvent::Run(run));
        for node in 0..self.nodes.len() {
            self.after(0, SimEvent::Start(node));
        }
        self.after(0, SimEvent::Connect);
        self.after(50 * MS, SimEvent::Operate);
        for _ in 0..self.plan.n_calls {
            let at = self.rng.between(SECOND / 2, self.plan.load_us);
            self.after(at, SimEvent::Call);
        }
        for (at, fault) in self.plan.faults.clone() {
            self.after(at, SimEvent::Fault(fault));
        }
        self.after(self.plan.load_us, SimEvent::Heal);
    }

    /// Runs until all work is done or something fails.
    pub(crate) fn run(&mut self) {
        let log = self.plan.wants_trace.then(EngineLog::collect);
        while self.broken.is_none()
            && !self.is_done
            && let Some((at_us, event)) = self.queue.take()
        {
            self.now_us = at_us;
            self.record.set_time(at_us);
            self.stats.sim_events += 1;
            self.trace.note(at_us);
            let source = event.node().map(|at| self.id(at));
            self.handle_event(event);
            for line in log.iter().flat_map(EngineLog::take) {
                let source = source.map_or("a node".to_owned(), |id| id.to_string());
                self.trace.line(at_us, || format!("{source} logs {line}"));
            }
        }
        self.stats.simulated_us = self.now_us;
        self.stats.leaderships = self.leaders.n_terms();
    }

    /// Returns the result.
    pub(crate) fn simulation_end(self) -> SimulationEnd {
        let Self { stats, record, trace, broken, may_fork, .. } = self;
        SimulationEnd { stats, record, trace, broken, may_fork }
    }

    fn handle_event(&mut self, event: SimEvent) {
        match event {
            SimEvent::To { node, start, event: process_event } => {
                if self.node(node).start == start {
                    self.process_event(node, process_event);
                }
            }
            SimEvent::Arrives { node, from, bytes } if self.node(node).repair.is_some() => {
                self.step_repair(node, StartInput::Message { from, bytes });
            }
            SimEvent::RepairTick { node, start } => self.tick_repair(node, start),
            SimEvent::Scrub(node) => self.scrub(node),
            SimEvent::Arrives { node, from, bytes } => {
                self.process_event(node, ProcessEvent::Raft { from, bytes });
            }
            SimEvent::Start(node) => self.start(node),
            SimEvent::Resume(node) => self.resume(node),
            SimEvent::Call => self.call(),
            SimEvent::Fault(fault) => self.inject(fault),
            SimEvent::EndCut(cut) => {
                self.trace.line(self.now_us, || format!("cut {cut} ends"));
                self.net.end_cut(cut);
            }
            SimEvent::Flap { shape, for_us, left } => self.flap(shape, for_us, left),
            SimEvent::SpaceFreed(node) => self.free_space(node),
            SimEvent::Connect => self.connect(),
            SimEvent::Operate => self.operate(),
            SimEvent::Request(command) => self.admin.request(AdminRequest::Command(*command)),
            SimEvent::Heal => self.heal(),
            SimEvent::CheckFinished => self.check_finished(),
        }
    }

    /// Handles an event for a process, or keeps it until the process is no longer suspended.
    fn process_event(&mut self, at: usize, event: ProcessEvent) {
        let now_us = self.now_us;
        let node = self.node_mut(at);
        if node.running.is_none() {
            return;
        }
        if now_us < node.suspended_until {
            node.deferred.push_back(event);
            return;
        }
        self.handle_process_event(at, event);
    }

    /// Handles an event for a process and everything that follows from it.
    pub(crate) fn handle_process_event(&mut self, at: usize, event: ProcessEvent) {
        self.trace.note(at as u64);
        match event {
            ProcessEvent::Wake => self.wake_process(at),
            ProcessEvent::Deliver => {
                if let Some(running) = self.running_mut(at) {
                    running.is_delivery_postponed = false;
                }
            }
            ProcessEvent::Mark => self.write_mark(at),
            ProcessEvent::Written => self.written(at),
            ProcessEvent::CheckpointWritten => self.checkpoint_written(at),
            ProcessEvent::Read(task) => self.run_now(at, task),
            ProcessEvent::Compressed(batch) => self.send_input(at, Input::Compressed(batch)),
            ProcessEvent::StoreRead(result) => self.send_input(at, NodeInput::TaskDone(result)),
            ProcessEvent::Raft { from, bytes } => {
                self.trace.note(u64::from(crc32c::crc32c(&bytes)));
                self.send_input(at, Input::Message { from, message: Message::Raft(bytes) });
            }
            ProcessEvent::LinkUp { peer, link, admission } => {
                self.link_established(at, peer, admission, link)
            }
            ProcessEvent::Link { link, message } => self.link_message(at, link, message),
            ProcessEvent::LinkDown { link, is_reset } => self.link_down(at, link, is_reset),
            ProcessEvent::Join => self.join_groups(at),
            ProcessEvent::Notify { worker } => self.notify(at, worker),
            ProcessEvent::Handled { worker, run } => self.handled(at, worker, run),
            ProcessEvent::LateHandled { worker, run, place } => {
                self.end_late_handler(at, worker, run, place);
            }
            ProcessEvent::Job { worker, run } => self.continue_job(at, worker, run),
            ProcessEvent::JobOverdue { worker, run } => self.job_overdue(at, worker, run),
            ProcessEvent::Interrupt { worker, run } => self.interrupt(at, worker, run),
            ProcessEvent::WorkerUp { worker } => self.worker_up(at, worker),
            ProcessEvent::StopDrained { until_us, down_us } => {
                self.stop_drained(at, until_us, down_us)
            }
        }
        self.run_process(at);
    }

    /// Schedules an event after a delay.
    pub(crate) fn after(&mut self, delay_us: u64, event: SimEvent) {
        self.queue.put(self.now_us + delay_us, event);
    }

    /// Schedules an event for the current process of a node.
    pub(crate) fn schedule(&mut self, at: usize, delay_us: u64, event: ProcessEvent) {
        let start = self.node(at).start;
        self.after(delay_us, SimEvent::To { node: at, start, event });
    }

    pub(crate) fn node(&self, at: usize) -> &Node {
        self.nodes.get(at).expect("nodes are never removed from the list")
    }

    pub(crate) fn node_mut(&mut self, at: usize) -> &mut Node {
        self.nodes.get_mut(at).expect("nodes are never removed from the list")
    }

    /// Index of the node with this id.
    pub(crate) fn node_index(&self, id: NodeId) -> Option<usize> {
        self.nodes.iter().position(|node| node.id == id)
    }

    /// Indexes of the nodes with a replica that were not removed.
    pub(crate) fn stores(&self) -> Vec<usize> {
        let is_store = |(_, node): &(usize, &Node)| node.disk.is_some() && !node.is_gone;
        self.nodes.iter().enumerate().filter(is_store).map(|(at, _)| at).collect()
    }

    pub(crate) fn now(&self, at: usize) -> TurnTime {
        let wall_ms = self.wall_ms().saturating_add_signed(self.node(at).wall_skew_ms);
        TurnTime { mono: self.mono(at), wall_ms }
    }

    /// Monotonic clock of a node, which may run fast or slow.
    pub(crate) fn mono(&self, at: usize) -> Duration {
        let rate = self.node(at).clock_rate;
        Duration::from_micros(self.now_us * rate / CLOCK_RATE)
    }

    /// Time until a node's monotonic clock reaches `wake`.
    pub(crate) fn until(&self, at: usize, wake: Duration) -> u64 {
        let wake_us = wake.as_micros() as u64 * CLOCK_RATE;
        wake_us.div_ceil(self.node(at).clock_rate).saturating_sub(self.now_us)
    }

    pub(crate) fn record(&mut self, seen: HistoryEvent) {
        let is_of_group = matches!(
            seen,
            HistoryEvent::Floor { .. }
                | HistoryEvent::DeadLetter { .. }
                | HistoryEvent::Removed { .. }
                | HistoryEvent::Uncounted { .. }
        );
        if is_of_group && self.plan.deploys_late() {
            return;
        }
        self.follow(&seen);
        self.record.add(seen);
    }

    /// Reports a violation and stops the run.
    pub(crate) fn fail(&mut self, what: String) {
        self.trace.line(self.now_us, || format!("BROKEN: {what}"));
        self.broken.get_or_insert(what);
    }

    /// Reports a failed check of the promises of Raft, unless they no longer hold.
    pub(crate) fn require(&mut self, result: Result<(), String>) {
        if let (Err(what), false) = (result, self.may_fork) {
            self.fail(what);
        }
    }
}
