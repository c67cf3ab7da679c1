//! Plan of a run: load, cluster, groups and faults, chosen by the seed or given by a test.

use std::time::Duration;

use tidings_checker::history::RunInfo;
use tidings_node_core::{BatchLimits, SelectionLimits};
use tidings_types::id::{GroupId, NodeId, TopicId};
use tidings_types::limits::DELIVERY_EVENTS_MAX;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::retention::Retention;

use crate::fault::{self, Fault};
use crate::net::Noise;
use crate::rng::SimRng;
use crate::workload::{Defect, Workload};

const SECOND: u64 = 1_000_000;
/// The first group, which is the stateful one if a run has one.
pub(crate) const STATEFUL_GROUP: GroupId = GroupId::new(1);
/// The second group, which gets the requests if the stateful group asks.
pub(crate) const ASKED_GROUP: GroupId = GroupId::new(2);

/// The topic that some runs compact.
pub(crate) const COMPACTED_TOPIC: TopicId = TopicId::new(topic_id(0));

/// Id of the topic with this number.
pub(crate) const fn topic_id(number: u32) -> u32 {
    number + 1
}

pub(crate) fn topic_name(number: u32) -> TopicName {
    TopicName::new(format!("topic-{number}")).expect("the name is valid")
}

pub(crate) fn group_name(number: usize) -> GroupName {
    GroupName::new(format!("group-{number}")).expect("the name is valid")
}

/// The size at which a store flushes its write buffer. In a quarter of the runs, nearly every write is flushed, and a
/// full buffer often holds back entries.
const fn flush_bytes(seed: u64) -> usize {
    match seed % 4 {
        0 => 512,
        1 => 4 << 10,
        _ => 32 << 10,
    }
}

fn random_retention(compacts: bool, rng: &mut SimRng) -> Retention {
    Retention {
        age: rng
            .pick(&[Duration::from_secs(2), Duration::from_secs(9), Duration::MAX])
            .unwrap_or(Duration::MAX),
        bytes: rng.pick(&[0, 100_000]).unwrap_or(0),
        archive_after: if compacts { Duration::from_secs(4) } else { Duration::MAX },
        ..Retention::FOREVER
    }
}

/// How often handlers end in each way, per thousand attempts.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Handlers {
    pub(crate) fail: u64,
    pub(crate) fatal: u64,
    pub(crate) panic: u64,
    pub(crate) hang: u64,
    /// The process crashes.
    pub(crate) kill: u64,
    /// The handler emits an event.
    pub(crate) emit: u64,
    /// Whether most calls take microseconds, so that a batch has many events, and several of one key.
    pub(crate) are_fast: bool,
}

impl Handlers {
    fn random(rng: &mut SimRng) -> Self {
        let mut some = |percent, most| if rng.percent(percent) { rng.below(most) } else { 0 };
        Self {
            fail: some(70, 200),
            fatal: some(40, 30),
            panic: some(40, 40),
            hang: some(30, 20),
            kill: some(20, 4),
            emit: some(50, 200),
            are_fast: false,
        }
    }
}

/// A lack of disk space. Another program takes most of the space of all disks, until the groups have worked off their
/// backlogs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shortage {
    pub(crate) start_us: u64,
    pub(crate) free_bytes: u64,
}

/// Plan of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    pub(crate) seed: u64,
    /// Number of nodes with a replica.
    pub(crate) n_stores: usize,
    /// Number of machines that run a service instance.
    pub(crate) n_instances: usize,
    /// Percentage of the calls and handlers of instances that also write to a topic which is not allowed.
    pub(crate) forbidden_percent: u64,
    /// Whether all instances stop at the end. It can take a minute until they are closed.
    pub(crate) closes_instances: bool,
    /// Length of the phase with load and faults.
    pub(crate) load_us: u64,
    /// Number of publish calls in this phase.
    pub(crate) n_calls: u64,
    /// Percentage of large events. They make leaders busy, so that batches are refused.
    pub(crate) large_percent: u64,
    pub(crate) n_topics: u32,
    pub(crate) n_keys: u64,
    /// Topic numbers of each group.
    pub(crate) groups: Vec<Vec<u32>>,
    /// Whether the first group keeps a state and timers for each key.
    pub(crate) is_stateful: bool,
    /// Whether its handlers read and write entries.
    pub(crate) has_entries: bool,
    /// Whether its handlers ask [`ASKED_GROUP`].
    pub(crate) asks: bool,
    pub(crate) noise: Noise,
    /// Slowest and fastest monotonic clock, relative to 1000.
    pub(crate) clock_rates: (u64, u64),
    pub(crate) segment_bytes: u64,
    pub(crate) tail_bytes_max: usize,
    /// The size at which the write buffer of a store is flushed.
    pub(crate) flush_bytes: usize,
    /// For each group, the nodes that run workers.
    pub(crate) serving: Vec<Vec<usize>>,
    /// When a leader deletes events.
    pub(crate) retention: Retention,
    /// Whether [`COMPACTED_TOPIC`] keeps only the newest event of each key.
    pub(crate) compacts: bool,
    /// Whether the operator erases keys.
    pub(crate) erases: bool,
    /// Whether the operator cancels events, and workers interrupt their handlers.
    pub(crate) cancels: bool,
    /// Whether the instances stand for HTTP clients, which claim their running events.
    pub(crate) has_claims: bool,
    /// When the only group declares its last event type. Publishers of such a run also reuse IDs for other keys.
    pub(crate) late_deploy_us: Option<u64>,
    pub(crate) shortage: Option<Shortage>,
    /// Workers per group and node.
    pub(crate) n_workers: u32,
    pub(crate) handlers: Handlers,
    pub(crate) workload: Workload,
    /// Whether the run has no faults at all and no operator, so that progress can be judged.
    pub(crate) is_steady: bool,
    /// Whether it is steady, and handlers fail only at broken members and in an outage.
    pub(crate) is_healing: bool,
    /// Attempts until an event becomes a dead letter.
    pub(crate) attempts_max: u32,
    /// Percentage of publish calls whose event is published later.
    pub(crate) later_percent: u64,
    /// Share of calls that are followed by a request with chosen ids, some of them repeated.
    pub(crate) chosen_ids_percent: u64,
    /// Lower bound of the first back-off.
    pub(crate) retry_min_ms: u64,
    /// Minimum number of acknowledged calls. With fewer, the run would prove nothing.
    pub(crate) acknowledged_min: u64,
    /// Interval between checkpoints.
    pub(crate) checkpoint_every_us: u64,
    /// Times and faults, in order.
    pub(crate) faults: Vec<(u64, Fault)>,
    /// Whether the trace is written.
    pub(crate) wants_trace: bool,
}

impl Plan {
    /// Creates the plan of a seed.
    pub fn random(n_stores: usize, seed: u64) -> Self {
        let rng = &mut SimRng::new(seed ^ (n_stores as u64).rotate_left(40) ^ 0x7469_6469_6E67);
        let plan = Self::without_rollback(n_stores, seed, rng);
        let plan = match rng.below(100) {
            0..4 if n_stores > 1 => {
                // The incarnations of a restored node repeat, so its workers could handle events
                // again before it finds that out. Only an instance runs workers.
                let serving = plan.groups.iter().map(|_| vec![n_stores]).collect();
                let faults = fault::one_rollback(rng, plan.load_us);
                Self { n_instances: 1, serving, faults, ..plan }
            }
            4..10 if n_stores > 1 => {
                let faults = fault::with_majority_rollback(plan.faults, rng, plan.load_us);
                Self {
                    groups: Vec::new(),
                    serving: Vec::new(),
                    later_percent: 0,
                    chosen_ids_percent: 0,
                    faults,
                    ..plan
                }
            }
            10..20 => plan.steady(),
            20..30 => plan.steady().troubled(rng),
            30..34 if n_stores > 1 => {
                Self { faults: fault::slow_disks(rng), is_steady: false, ..plan.steady() }
            }
            _ => plan,
        };
        let plan = if plan.is_served() && rng.percent(40) { plan.stateful(rng) } else { plan };
        let plan = match rng.below(100) {
            0..35 if plan.is_steady => plan.healing(rng),
            80.. => plan.with_defect(rng),
            _ => plan,
        };
        let has_shortage = matches!(seed % 6, 0 | 1 | 3) && plan.is_served() && !plan.is_steady;
        let plan = if has_shortage { plan.with_shortage(rng) } else { plan };
        let has_claims = seed % 1_000 >= 900 && plan.is_served() && !plan.is_steady;
        let plan = if has_claims { plan.with_claims(rng) } else { plan };
        if (800..900).contains(&(seed % 1_000)) && !plan.has_restore() {
            return plan.with_late_deploy(rng);
        }
        // Tests and planted bugs name seeds from the first half of each thousand.
        if seed % 1_000 >= 500 && !plan.is_healing { plan.with_long_work(rng) } else { plan }
    }

    /// Lets clients serve all groups. A claim bypasses limits and versions, so the workload has none.
    fn with_claims(mut self, rng: &mut SimRng) -> Self {
        self.has_claims = true;
        self.n_instances = self.n_instances.max(rng.between(1, 2) as usize);
        let clients = (self.n_stores..self.n_stores + self.n_instances).collect();
        self.serving = vec![clients; self.groups.len()];
        self.workload = Workload::plain();
        self.handlers.kill = 0;
        self.shortage = None;
        // These runs also kill leaders, which the checks of disk faults do not expect.
        self.without_disk_faults()
    }

    /// Gives the plan one stateless group on all machines, which declares a type in the middle of the run.
    fn with_late_deploy(self, rng: &mut SimRng) -> Self {
        let n_instances = self.n_instances.max(1);
        let plan = Self {
            late_deploy_us: Some(rng.between(self.load_us / 4, self.load_us / 10 * 9)),
            n_instances,
            groups: vec![(0..self.n_topics).collect()],
            serving: vec![(0..self.n_stores + n_instances).collect()],
            n_keys: rng.between(10, 150),
            is_stateful: false,
            has_entries: false,
            asks: false,
            is_healing: false,
            workload: self.workload.for_late_deploy(),
            // A catch-up delivers only the events that are still in their topics.
            retention: Retention {
                archive_after: self.retention.archive_after,
                ..Retention::FOREVER
            },
            compacts: false,
            shortage: None,
            ..self
        };
        // A search that cannot read the log gives up, and counts its events as missed.
        plan.without_disk_faults()
    }

    pub(crate) const fn deploys_late(&self) -> bool {
        self.late_deploy_us.is_some()
    }

    fn without_disk_faults(mut self) -> Self {
        self.faults.retain(|(_, fault)| {
            matches!(
                fault,
                Fault::Kill(..)
                    | Fault::Restart(..)
                    | Fault::Power(..)
                    | Fault::Suspend(..)
                    | Fault::Cut(..)
                    | Fault::Flap(..)
            )
        });
        self
    }

    /// Adds some of these to the plan: steps, cancellations and priorities.
    fn with_long_work(mut self, rng: &mut SimRng) -> Self {
        self.workload.job_percent = if rng.percent(65) { rng.between(3, 12) } else { 0 };
        self.workload.has_priorities = rng.percent(40);
        self.cancels = rng.percent(60);
        self
    }

    /// Whether the disks get so full that groups emit to topics at their share.
    pub const fn has_shortage(&self) -> bool {
        self.shortage.is_some()
    }

    /// Whether disks are restored from old copies.
    pub fn has_restore(&self) -> bool {
        let mut faults = self.faults.iter();
        faults.any(|(_, it)| matches!(it, Fault::Restore(..) | Fault::RestoreFollowers(_)))
    }

    /// Whether all disks are corrupted at once.
    pub fn has_bit_rot(&self) -> bool {
        self.faults.iter().any(|(_, it)| matches!(it, Fault::BitRot(..)))
    }

    fn with_shortage(self, rng: &mut SimRng) -> Self {
        let start_us = rng.between(self.load_us / 3, self.load_us / 10 * 9);
        let free_bytes = rng.between(256, 2_048) << 20;
        Self { shortage: Some(Shortage { start_us, free_bytes }), ..self }
    }

    fn with_defect(mut self, rng: &mut SimRng) -> Self {
        self.workload.defect = Defect::random(rng, self.n_stores + self.n_instances, self.load_us);
        self
    }

    /// Turns the plan into one that checks how a group heals. All machines serve all groups. First some of them are
    /// broken, and then a dependency is down.
    pub(crate) fn healing(self, rng: &mut SimRng) -> Self {
        let n_instances = self.n_instances.max(1);
        let Handlers { emit, are_fast, .. } = self.handlers;
        let plan = Self {
            is_healing: true,
            n_instances,
            serving: vec![(0..self.n_stores + n_instances).collect(); self.groups.len()],
            handlers: Handlers { emit, are_fast, ..Handlers::default() },
            workload: self.workload.healing(rng, self.load_us),
            n_calls: 400,
            n_keys: 40,
            n_workers: 3,
            attempts_max: rng.between(1, 3) as u32,
            ..self
        };
        plan.steady().with_defect(rng)
    }

    pub(crate) fn has_several_members(&self, group: u32) -> bool {
        self.serving.get(group as usize - 1).is_some_and(|machines| machines.len() > 1)
    }

    /// The same load with a stateful group, which can have no handler of batches.
    fn stateful(mut self, rng: &mut SimRng) -> Self {
        self.is_stateful = true;
        self.workload.batching = None;
        self.handlers.are_fast = rng.percent(65);
        self.has_entries = matches!(self.seed % 7, 0 | 2 | 3 | 4);
        self.asks = matches!(self.seed % 7, 0 | 3 | 4 | 6);
        if self.asks && self.groups.len() == 1 {
            self.groups.push((0..self.n_topics).collect());
            self.serving.extend_from_within(..);
        }
        self
    }

    /// Whether the state of a group can have no capacity at some time of the run.
    pub(crate) fn may_lack_capacity(&self) -> bool {
        let fills_disk = |(_, fault): &(u64, Fault)| matches!(fault, Fault::Full(..));
        self.shortage.is_some() || self.faults.iter().any(fills_disk)
    }

    /// The same load without faults.
    fn steady(self) -> Self {
        let handlers = Handlers { kill: 0, ..self.handlers };
        Self { is_steady: true, faults: Vec::new(), noise: Noise::default(), handlers, ..self }
    }

    /// Gives the plan many keys and little capacity, so that circuit breakers open and retries compete for workers.
    fn troubled(self, rng: &mut SimRng) -> Self {
        let workload = self.workload.troubled(rng, self.load_us);
        Self { workload, n_keys: 40, n_workers: rng.between(1, 2) as u32, ..self }
    }

    fn without_rollback(n_stores: usize, seed: u64, rng: &mut SimRng) -> Self {
        let load_us = 20 * SECOND;
        let is_noisy = rng.percent(60) && n_stores > 1;
        let noise = Noise {
            drop_percent: if is_noisy { rng.below(6) } else { 0 },
            double_percent: if is_noisy { rng.below(6) } else { 0 },
            late_percent: if is_noisy { rng.below(8) } else { 0 },
            late_us: 300_000,
        };
        let compacts = seed.is_multiple_of(5);
        let is_busy = rng.percent(10);
        let sizes = [96 << 10, 96 << 10, 128 << 10, 256 << 10];
        let n_instances = rng.pick(&[0, 0, 0, 1, 2, 3]).unwrap_or_default();
        let n_topics = rng.between(2, 3) as u32;
        // Handlers of the first group emit to the last topic, which it does not read. Only a shortage adds cycles.
        let groups = match rng.below(10) {
            0 => Vec::new(),
            1..5 => vec![(0..n_topics - 1).collect()],
            _ => vec![(0..n_topics - 1).collect(), (0..n_topics).collect()],
        };
        let n_nodes = n_stores + n_instances;
        let serving = groups.iter().map(|_: &Vec<u32>| {
            let mut nodes: Vec<usize> = (0..n_nodes).filter(|_| rng.percent(60)).collect();
            if nodes.is_empty() {
                nodes.push(rng.below(n_nodes as u64) as usize);
            }
            nodes
        });
        let serving = serving.collect();
        Self {
            seed,
            n_stores,
            n_instances,
            forbidden_percent: if n_instances > 0 && rng.percent(40) { 5 } else { 0 },
            closes_instances: n_instances > 0 && rng.percent(15),
            load_us,
            n_calls: if is_busy { 600 } else { rng.between(150, 250) },
            large_percent: if is_busy { 30 } else { 1 },
            n_topics,
            n_keys: if rng.percent(50) { rng.between(1, 12) } else { rng.between(12, 60) },
            groups,
            is_stateful: false,
            has_entries: false,
            asks: false,
            serving,
            retention: random_retention(compacts, rng),
            compacts,
            // Half of these seeds also compact.
            erases: matches!(seed % 10, 2 | 5),
            cancels: false,
            has_claims: false,
            late_deploy_us: None,
            shortage: None,
            n_workers: rng.between(1, 3) as u32,
            handlers: Handlers::random(rng),
            workload: Workload::random(rng, load_us),
            is_steady: false,
            is_healing: false,
            noise,
            clock_rates: rng.pick(&[(1_000, 1_000), (990, 1_010)]).unwrap_or((1_000, 1_000)),
            segment_bytes: rng.pick(&sizes).unwrap_or(96 << 10),
            tail_bytes_max: rng.pick(&[8 << 10, 64 << 10, 64 << 20]).unwrap_or(64 << 20),
            flush_bytes: flush_bytes(seed),
            attempts_max: rng.between(2, 5) as u32,
            later_percent: 10,
            chosen_ids_percent: 15,
            retry_min_ms: rng.pick(&[0, 5, 50, 50]).unwrap_or(50),
            acknowledged_min: 20,
            checkpoint_every_us: rng
                .pick(&[SECOND, 3 * SECOND, 7 * SECOND, 3_600 * SECOND])
                .unwrap_or(SECOND),
            faults: fault::schedule(rng, n_stores, n_instances, load_us),
            wants_trace: false,
        }
    }

    /// In two of three runs, members hold few sections, and get even small batches as selections.
    pub(crate) fn selections(&self) -> SelectionLimits {
        let batch_events_min = (self.seed % 3) as usize;
        if batch_events_min == 0 {
            return SelectionLimits::default();
        }
        SelectionLimits {
            batch_events_min,
            members_max: usize::MAX,
            held_bytes_max: 4 << 10,
            sends_uncompressed: true,
        }
    }

    /// In three of four runs, even single events travel in healthy batches and merged transactions.
    pub(crate) fn batches(&self) -> BatchLimits {
        match self.seed % 4 {
            0 => BatchLimits::default(),
            n => BatchLimits {
                healthy_events_min: 1,
                merged_keys_min: n.min(2) as usize,
                window_events_min: if n == 3 { 64 } else { 4_096 },
                small_event_bytes_max: if n == 2 { 256 } else { 32 << 10 },
                overdraft_bytes_min: if n == 2 { 64 << 10 } else { 16 << 20 },
            },
        }
    }

    /// The size at which the write buffer of a store is full.
    pub(crate) const fn buffer_bytes_max(&self) -> usize {
        4 * self.flush_bytes
    }

    pub(crate) fn has_state(&self, group: GroupId) -> bool {
        self.is_stateful && group == STATEFUL_GROUP
    }

    /// Id of the timer topic, if the run has a stateful group.
    pub(crate) const fn timer_topic(&self) -> u32 {
        topic_id(self.n_topics)
    }

    /// Id of the topic that no credential allows, which is created last.
    pub(crate) const fn private_topic(&self) -> u32 {
        topic_id(self.n_topics + self.is_stateful as u32)
    }

    /// The id of each group in the history, with the ids of its topics.
    pub(crate) fn subscriptions(&self) -> Vec<(u32, Vec<u32>)> {
        if self.deploys_late() {
            return Vec::new();
        }
        let with_topics = |(group, reads): (u32, &Vec<u32>)| {
            let timers = self.has_state(GroupId::new(group)).then(|| self.timer_topic());
            (group, reads.iter().map(|topic| topic_id(*topic)).chain(timers).collect())
        };
        (1..).zip(&self.groups).map(with_topics).collect()
    }

    /// For each group, whether this node runs workers.
    pub(crate) fn serves(&self, at: usize) -> Vec<bool> {
        self.serving.iter().map(|nodes| nodes.contains(&at)).collect()
    }

    /// Bytes that a process admits without a result. All of them may be in one section, which must
    /// fit into the size that a leader accepts.
    pub(crate) const fn admitted_bytes_max(&self) -> usize {
        self.segment_bytes as usize / 4
    }

    /// Bytes of proposals that a leader accepts. All of them may be in one entry, which must fit
    /// into a segment together with outcomes.
    pub(crate) const fn uncommitted_bytes_max(&self) -> usize {
        self.segment_bytes as usize / 3
    }

    /// Whether there are groups, and so workers.
    pub(crate) fn is_served(&self) -> bool {
        !self.groups.is_empty()
    }

    /// A plan with only these faults.
    #[cfg(test)]
    pub(crate) fn of(n_stores: usize, seed: u64, faults: Vec<(u64, Fault)>) -> Self {
        let groups = vec![vec![0], vec![0, 1]];
        let serving = groups.iter().map(|_| (0..n_stores).collect()).collect();
        Self {
            seed,
            n_stores,
            n_instances: 1,
            forbidden_percent: 0,
            closes_instances: false,
            load_us: 8 * SECOND,
            n_calls: 200,
            large_percent: 1,
            n_topics: 2,
            n_keys: 6,
            groups,
            is_stateful: false,
            has_entries: false,
            asks: false,
            serving,
            retention: Retention::FOREVER,
            compacts: false,
            erases: false,
            cancels: false,
            has_claims: false,
            late_deploy_us: None,
            shortage: None,
            n_workers: 2,
            handlers: Handlers::default(),
            workload: Workload::plain(),
            is_steady: false,
            is_healing: false,
            noise: Noise::default(),
            clock_rates: (1_000, 1_000),
            segment_bytes: 64 << 10,
            tail_bytes_max: 64 << 10,
            flush_bytes: 4 << 10,
            attempts_max: 3,
            later_percent: 10,
            chosen_ids_percent: 0,
            retry_min_ms: 50,
            acknowledged_min: 50,
            checkpoint_every_us: 3_600 * SECOND,
            faults,
            wants_trace: false,
        }
    }

    /// The information that the checker needs about the run.
    pub(crate) fn grows(&self) -> bool {
        self.faults.iter().any(|(_, fault)| *fault == Fault::Grow)
    }

    pub(crate) fn run(&self) -> RunInfo {
        // Two nodes can be removed; three always remain.
        let shrinks = self.faults.iter().any(|(_, fault)| matches!(fault, Fault::Shrink(_)));
        let n_voters_min = if shrinks { self.n_stores.min(3) } else { self.n_stores };
        RunInfo {
            seed: self.seed,
            n_voters: n_voters_min as u32,
            groups: self.subscriptions(),
            attempts_max: self.attempts_max,
            worker_in_flight_max: DELIVERY_EVENTS_MAX as u64,
            acknowledged_min: self.acknowledged_min,
            faults_min: 0,
            shows_removals_by_epoch: false,
            has_broker: false,
            has_batches: self.workload.batching.is_some(),
            first_instance: (self.n_instances > 0).then(|| NodeId::instance(1).get()),
            ..RunInfo::default()
        }
    }

    /// The same plan with a trace.
    #[must_use]
    pub fn traced(self) -> Self {
        Self { wants_trace: true, ..self }
    }
}
