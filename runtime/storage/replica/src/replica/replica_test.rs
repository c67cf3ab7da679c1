//! Replicas with memory disks in one thread, on a network that loses and reorders messages.
//!
//! A seed decides everything. A failure prints its seed, and `run` repeats it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft::eraftpb::{EntryType, Message, MessageType};
use tidings_log::{
    Checkpoint, Disk, Identity, LogOptions, MemoryDisk, TailRead, WriteJob, Writer, checkpoint,
};
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::effect::{CommandReply, Effect, OffsetRange};
use tidings_types::event::NewEvent;
use tidings_types::id::{ClusterId, Incarnation, NodeId, ProducerId, Sequence, Token, TopicId};
use tidings_types::layout::command::Command;
use tidings_types::layout::entry::SectionKind;
use tidings_types::layout::records::RecordsBuilder;
use tidings_types::name::TopicName;
use tidings_types::offset::{LogIndex, Offset};
use tidings_types::retention::Retention;
use tidings_types::seam::{Rng, SplitMix, TurnTime};

use crate::interface::{Corruption, DiskTask, Input, Output, Proposal, ProposeRefused};
use crate::membership::{MembershipChange, MembershipStep};
use crate::open::{OpenError, RecoveredLog};
use crate::options::ReplicaOptions;
use crate::repair_wire::is_repair_message;
use crate::replica::Replica;
use crate::snapshot_wire;
use crate::status::Role;
use crate::wire::{self, Lineage};

mod archive_repair_test;

mod catch_up_test;

mod commit_notice_test;

mod faults_test;

mod history_test;

mod holes_test;

mod log_corruption_test;

mod row_repair_test;

mod slow_disk_test;

mod snapshot_test;

mod stall_test;

mod store_test;

mod wipe_test;

const TOPIC: TopicId = TopicId::new(1);
const SEGMENT_BYTES: u64 = 256 * 1024;
/// Entries that are kept in memory.
const TAIL_BYTES: usize = 64 * 1024;
/// The limit of the write buffer of a store.
const BUFFER_BYTES_MAX: usize = 16 * 1024;
const MS: u64 = 1_000;

/// The state of a running process. It is lost in a crash.
struct Running {
    replica: Replica,
    writer: Writer,
    jobs: Vec<WriteJob>,
    tasks: Vec<DiskTask>,
    is_writing: bool,
}

struct Node {
    id: u32,
    voters: Vec<u32>,
    disk: MemoryDisk,
    running: Option<Running>,
    /// Counts the starts. Inputs that were meant for an earlier start are dropped.
    start: u32,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SimEvent {
    Tick(usize, u32),
    Wake(usize, u32),
    Arrives {
        to: usize,
        from: u32,
        bytes: Bytes,
    },
    Written(usize, u32),
    CheckpointWritten(usize, u32, LogIndex),
    CheckpointFailed(usize, u32, LogIndex),
    CheckpointRead(usize, u32, LogIndex, u64, usize),
    Installed(usize, u32, LogIndex, u64),
    InstallFailed(usize, u32, LogIndex),
    Fetched(usize, u32, LogIndex, usize),
    /// The oldest pending task for the archive or for events runs.
    RunTask(usize, u32),
    Publish(usize),
    Nonsense(usize),
    Crash(usize),
    Restart(usize),
}

/// Where an installation of a snapshot is disturbed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Disturbance {
    /// A crash before anything is written.
    BeforeWrite,
    /// The write fails.
    WriteFails,
    /// A crash when the file is written, and the replica does not know it yet.
    BeforeInstalled,
    /// A crash before the Reset is written.
    BeforeReset,
    /// A crash after the Reset is written, and before the hard state is.
    BehindReset,
    /// A crash when everything is written, and the replica does not know it yet.
    BeforePersisted,
    /// One byte of the next part is changed.
    BadPart,
}

/// A publisher. It sends one batch after the other, and each of them until it has a reply.
struct Client {
    producer: ProducerId,
    sequence: u64,
    results: BTreeMap<u64, OffsetRange>,
}

struct World {
    now_us: u64,
    n_events: u64,
    queue: BinaryHeap<Reverse<(u64, u64, SimEvent)>>,
    rng: SplitMix,
    seed: u64,
    is_reliable: bool,
    /// Whether corruption may be found. Otherwise it fails the test.
    may_halt: bool,
    nodes: Vec<Node>,
    clients: Vec<Client>,
    topic_exists: bool,
    /// Results of the proposals of each node.
    outputs: Vec<(usize, String)>,
    results: BTreeMap<u64, bool>,
    checkpoints: u64,
    /// Number of further checkpoints that cannot be written.
    checkpoints_to_fail: u64,
    n_fetched: u64,
    /// The newest checkpoint that any node had to write.
    newest_checkpoint: LogIndex,
    /// Whether publishers propose purges, too.
    purges: bool,
    /// Messages from the first node to the second one are lost.
    cuts: BTreeSet<(u32, u32)>,
    /// Whether all messages are lost, except for those of repairs.
    drops_raft_messages: bool,
    /// The messages of repairs that were sent to a node whose replica does not run, with that node and their senders.
    for_start_repair: Vec<(usize, u32, Bytes)>,
    /// Processes that are suspended. Their messages wait.
    paused: BTreeSet<usize>,
    /// Parts of snapshots that were sent: sender, receiver and message.
    parts: Vec<(u32, NodeId, Bytes)>,
    n_leases: u64,
    /// Corruption that was found, and the node that has found it.
    corruptions: Vec<(usize, Corruption)>,
    /// Snapshots that have replaced the state of a replica.
    n_restored: u64,
    /// The node, and where its installation is to be disturbed.
    disturb: Option<(usize, Disturbance)>,
    n_parts: u64,
    /// The leader of each term.
    leaders: BTreeMap<u64, usize>,
    /// A hash of all sent messages.
    trace: u64,
    /// The time that each sync of a log takes longer than usual.
    slow_sync_us: u64,
    /// The reserve of the logs that are opened from now on.
    free_bytes_kept: u64,
}

impl World {
    fn new(seed: u64, n_nodes: u32, voters: &[u32]) -> Self {
        let node = |id| Node {
            id,
            voters: voters.to_vec(),
            disk: MemoryDisk::new(),
            running: None,
            start: 0,
        };
        let client = |id: u8| Client {
            producer: ProducerId::new([id; 16]),
            sequence: 0,
            results: BTreeMap::new(),
        };
        let mut world = Self {
            now_us: 0,
            n_events: 0,
            queue: BinaryHeap::new(),
            rng: SplitMix::new(seed),
            seed,
            is_reliable: true,
            may_halt: false,
            nodes: (1..=n_nodes).map(node).collect(),
            clients: (1..=3).map(client).collect(),
            topic_exists: false,
            outputs: Vec::new(),
            results: BTreeMap::new(),
            checkpoints: 0,
            checkpoints_to_fail: 0,
            n_fetched: 0,
            newest_checkpoint: LogIndex::ZERO,
            purges: false,
            cuts: BTreeSet::new(),
            drops_raft_messages: false,
            for_start_repair: Vec::new(),
            paused: BTreeSet::new(),
            parts: Vec::new(),
            n_leases: 0,
            corruptions: Vec::new(),
            n_restored: 0,
            disturb: None,
            n_parts: 0,
            leaders: BTreeMap::new(),
            trace: 0,
            slow_sync_us: 0,
            free_bytes_kept: 0,
        };
        for idx in 0..world.nodes.len() {
            world.start(idx);
        }
        world
    }

    fn now(&self) -> TurnTime {
        // Elsewhere each node has a wrong wall clock. Here only time itself matters.
        TurnTime {
            mono: Duration::from_micros(self.now_us),
            wall_ms: 1_700_000_000_000 + self.now_us / MS,
        }
    }

    fn after(&mut self, delay_us: u64, event: SimEvent) {
        self.n_events += 1;
        self.queue.push(Reverse((self.now_us + delay_us, self.n_events, event)));
    }

    fn below(&mut self, end: u64) -> u64 {
        self.rng.below(end)
    }

    fn percent(&mut self, chance: u64) -> bool {
        self.rng.below(100) < chance
    }

    fn open(&self, idx: usize, out: &mut Vec<Output>) -> Result<(Replica, Writer), OpenError> {
        let seed = self.seed;
        let node = &self.nodes[idx];
        let fresh = Identity {
            cluster: ClusterId::new([7; 16]),
            node: NodeId::new(node.id),
            incarnation: Incarnation::new(0),
        };
        let disk: Arc<dyn Disk> = Arc::new(node.disk.clone());
        let first_voters = node.voters.iter().copied().map(NodeId::new).collect();
        let options = LogOptions {
            tail_bytes_max: TAIL_BYTES,
            first_voters,
            free_bytes_kept: self.free_bytes_kept,
            ..LogOptions::small(SEGMENT_BYTES)
        };
        let opened = tidings_log::open(disk, options, fresh);
        let opened = opened.unwrap_or_else(|error| panic!("seed {seed}: n{}: {error}", node.id));
        let recovered = RecoveredLog {
            log: opened.log,
            checkpoint: opened.checkpoint,
            hard_state: opened.hard_state,
            purged: opened.purged,
            replay: opened.replay,
        };
        let options = ReplicaOptions::new(NodeId::new(node.id), seed ^ u64::from(node.start));
        let flush_bytes = BUFFER_BYTES_MAX / 4;
        let buffer_bytes_max = BUFFER_BYTES_MAX;
        let options = ReplicaOptions { flush_bytes, buffer_bytes_max, ..options };
        Ok((Replica::open(options, recovered, self.now(), out)?, opened.writer))
    }

    fn start(&mut self, idx: usize) {
        if self.nodes[idx].running.is_some() {
            return;
        }
        self.nodes[idx].start += 1;
        let seed = self.seed;
        let mut out = Vec::new();
        let opened = self.open(idx, &mut out);
        let node = &mut self.nodes[idx];
        let (replica, writer) =
            opened.unwrap_or_else(|error| panic!("seed {seed}: n{}: {error}", node.id));
        node.running = Some(Running {
            replica,
            writer,
            jobs: Vec::new(),
            tasks: Vec::new(),
            is_writing: false,
        });
        let start = node.start;
        let phase = self.below(50 * MS);
        self.after(phase, SimEvent::Tick(idx, start));
        self.take(idx, out);
    }

    /// A power cut. Jobs may have reached the disk without a reply.
    fn crash(&mut self, idx: usize) {
        let reaches_disk = self.percent(50);
        let node = &mut self.nodes[idx];
        let Some(mut running) = node.running.take() else { return };
        if reaches_disk && !running.jobs.is_empty() {
            running.writer.write(running.jobs).unwrap();
        }
        drop(running.writer);
        node.disk.crash();
    }

    /// A power cut after the first `n_jobs` waiting jobs were written.
    fn crash_after(&mut self, idx: usize, n_jobs: usize) {
        let node = &mut self.nodes[idx];
        let Some(mut running) = node.running.take() else { return };
        let written: Vec<WriteJob> = running.jobs.drain(..).take(n_jobs).collect();
        if !written.is_empty() {
            running.writer.write(written).unwrap();
        }
        drop(running);
        node.disk.crash();
    }

    /// Whether the installation is to be disturbed here. Returns `true` only once.
    fn is_disturbed(&mut self, idx: usize, disturb: Disturbance) -> bool {
        self.disturb.take_if(|it| *it == (idx, disturb)).is_some()
    }

    fn install(&mut self, idx: usize, written: &Checkpoint) {
        let start = self.nodes[idx].start;
        let index = written.index;
        if self.is_disturbed(idx, Disturbance::BeforeWrite) {
            return self.crash_and_restart(idx, 0);
        }
        if self.is_disturbed(idx, Disturbance::WriteFails) {
            return self.after(5 * MS, SimEvent::InstallFailed(idx, start, index));
        }
        let digest = checkpoint::write_installed(&self.nodes[idx].disk, written).unwrap();
        if self.is_disturbed(idx, Disturbance::BeforeInstalled) {
            return self.crash_and_restart(idx, 0);
        }
        let delay = self.below(20 * MS);
        self.after(delay, SimEvent::Installed(idx, start, index, digest));
    }

    fn restored(&mut self, idx: usize) {
        self.n_restored += 1;
        if self.is_disturbed(idx, Disturbance::BeforeReset) {
            self.crash_and_restart(idx, 0);
        } else if self.is_disturbed(idx, Disturbance::BehindReset) {
            // Jobs that were waiting come first. The Reset is the last but one.
            let n_jobs = self.nodes[idx].running.as_ref().unwrap().jobs.len();
            self.crash_and_restart(idx, n_jobs - 1);
        } else if self.is_disturbed(idx, Disturbance::BeforePersisted) {
            self.crash_and_restart(idx, usize::MAX);
        }
    }

    fn crash_and_restart(&mut self, idx: usize, n_jobs: usize) {
        self.crash_after(idx, n_jobs);
        self.after(300 * MS, SimEvent::Restart(idx));
    }

    fn turn(&mut self, idx: usize, input: Input) {
        let now = self.now();
        let mut out = Vec::new();
        let Some(running) = &mut self.nodes[idx].running else { return };
        running.replica.turn(now, input, &mut out);
        self.take(idx, out);
    }

    fn take(&mut self, idx: usize, out: Vec<Output>) {
        let id = self.nodes[idx].id;
        let start = self.nodes[idx].start;
        for output in out {
            match output {
                Output::Write(job) => {
                    let Some(running) = self.nodes[idx].running.as_mut() else { return };
                    running.jobs.push(job);
                    if !std::mem::replace(&mut running.is_writing, true) {
                        let delay = MS + self.below(5 * MS) + self.slow_sync_us;
                        self.after(delay, SimEvent::Written(idx, start));
                    }
                }
                Output::Send { to, bytes } => self.send(id, to, bytes),
                Output::Run(DiskTask::ReadEntries { first, max_bytes }) => {
                    self.n_fetched += 1;
                    let delay = self.below(5 * MS);
                    self.after(delay, SimEvent::Fetched(idx, start, first, max_bytes));
                }
                Output::Applied { effects, .. } => self.applied(&effects),
                Output::CommandApplied { token, reply } => {
                    self.outputs.push((idx, format!("replied {reply:?}")));
                    self.results.insert(token.get(), reply.is_ok());
                    self.topic_exists |= matches!(reply, Ok(CommandReply::Topic { .. }));
                }
                Output::Run(DiskTask::WriteCheckpoint { index, .. })
                    if self.checkpoints_to_fail > 0 =>
                {
                    self.checkpoints_to_fail -= 1;
                    self.after(5 * MS, SimEvent::CheckpointFailed(idx, start, index));
                }
                Output::Run(DiskTask::WriteCheckpoint {
                    index,
                    term,
                    consensus,
                    state,
                    local,
                    keep,
                }) => {
                    let state = state.encode();
                    let written = Checkpoint { index, term, consensus, state, local };
                    let disk = &self.nodes[idx].disk;
                    checkpoint::write_keeping(disk, &written, &keep).unwrap();
                    checkpoint::write_local_copy(disk, &written);
                    self.newest_checkpoint = self.newest_checkpoint.max(index);
                    self.checkpoints += 1;
                    let delay = self.below(20 * MS);
                    self.after(delay, SimEvent::CheckpointWritten(idx, start, index));
                }
                Output::Run(DiskTask::ReadCheckpoint { index, at, max_bytes }) => {
                    let delay = self.below(2 * MS);
                    let read = SimEvent::CheckpointRead(idx, start, index, at, max_bytes);
                    self.after(delay, read);
                }
                Output::Run(DiskTask::WriteSnapshot { checkpoint }) => {
                    self.install(idx, &checkpoint)
                }
                Output::Run(task) => {
                    let Some(running) = self.nodes[idx].running.as_mut() else { return };
                    running.tasks.push(task);
                    let delay = self.below(5 * MS);
                    self.after(delay, SimEvent::RunTask(idx, start));
                }
                Output::SnapshotInstalled => self.restored(idx),
                Output::RoleChanged { is_leader, .. } => {
                    self.outputs.push((idx, format!("leads {is_leader}")));
                }
                Output::OutcomeApplied { token } | Output::ProposalUnknown { token } => {
                    self.results.insert(token.get(), true);
                }
                Output::ProposalRefused { token, .. } => {
                    self.results.insert(token.get(), false);
                }
                Output::Corrupted(corruption) if self.may_halt => {
                    self.corruptions.push((idx, corruption))
                }
                Output::Corrupted(corruption) => panic!("seed {}: n{id}: {corruption}", self.seed),
            }
        }
        self.check_node(idx);
    }

    /// The running nodes that have a leader lease.
    fn lease_holders(&self) -> impl Iterator<Item = u32> {
        let now = self.now();
        let nodes = self.nodes.iter().enumerate().filter(|(idx, _)| !self.paused.contains(idx));
        let running = nodes.filter_map(|(_, node)| Some((node.id, node.running.as_ref()?)));
        let lease_holders =
            running.filter(move |(_, running)| running.replica.has_leader_lease(now));
        lease_holders.map(|(id, _)| id)
    }

    fn check_node(&mut self, idx: usize) {
        let start = self.nodes[idx].start;
        let Some(running) = &self.nodes[idx].running else { return };
        let status = running.replica.status();
        if status.role == Role::Leader {
            let led = *self.leaders.entry(status.term.get()).or_insert(idx);
            assert_eq!(led, idx, "seed {}: two leaders in term {}", self.seed, status.term);
        }
        let lease_holders: Vec<u32> = self.lease_holders().collect();
        self.n_leases += lease_holders.len() as u64;
        assert!(
            lease_holders.len() < 2,
            "seed {}: {lease_holders:?} both have a leader lease",
            self.seed
        );
        if let Some(at) = running.replica.wake_at() {
            let delay = u64::try_from(at.as_micros()).unwrap().saturating_sub(self.now_us);
            self.after(delay, SimEvent::Wake(idx, start));
        }
    }

    fn send(&mut self, from: u32, to: NodeId, bytes: Bytes) {
        let to = to.get() as usize - 1;
        if to >= self.nodes.len() || self.drops_raft_messages && !is_repair_message(&bytes) {
            return;
        }
        if self.nodes[to].running.is_none() && is_repair_message(&bytes) {
            return self.for_start_repair.push((to, from, bytes));
        }
        let mut bytes = bytes;
        if snapshot_wire::is_snapshot_message(&bytes) {
            self.n_parts += 1;
            self.parts.push((from, NodeId::new(to as u32 + 1), bytes.clone()));
            if bytes.len() > 100 && self.is_disturbed(to, Disturbance::BadPart) {
                let mut bad = bytes.to_vec();
                bad[90] ^= 1;
                bytes = bad.into();
            }
        }
        for byte in &bytes {
            self.trace = (self.trace ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        }
        let (n_copies, is_slow) = if self.is_reliable {
            (1, false)
        } else {
            let n_copies = if self.percent(5) { 0 } else { 1 + u64::from(self.percent(5)) };
            (n_copies, self.percent(5))
        };
        for _ in 0..n_copies {
            let slow = if is_slow { self.below(300 * MS) } else { 0 };
            let delay = 200 + self.below(3 * MS) + slow;
            self.after(delay, SimEvent::Arrives { to, from, bytes: bytes.clone() });
        }
    }

    fn applied(&mut self, effects: &[Effect]) {
        for effect in effects {
            let Effect::BatchReply(published) = effect else { continue };
            let client = self.clients.iter_mut().find(|it| it.producer == published.producer);
            let client = client.unwrap();
            let sequence = published.sequence.get();
            let Ok(offset_range) = published.result else {
                panic!("seed {}: {:?}", self.seed, published.result);
            };
            // Replicas that apply the entry later report it again, always with the same result.
            let known = *client.results.entry(sequence).or_insert(offset_range);
            assert_eq!(known, offset_range, "seed {}: a batch has two offsets", self.seed);
            client.sequence = client.sequence.max(sequence + 1);
        }
    }

    fn publish(&mut self, idx: usize) {
        let leads = |&idx: &usize| self.is_leader(idx) && !self.paused.contains(&idx);
        let leaders: Vec<usize> = (0..self.nodes.len()).filter(leads).collect();
        if let Some(&leader) = leaders.get(self.rng.below(leaders.len().max(1) as u64) as usize) {
            self.n_events += 1;
            let token = Token::new(self.n_events);
            let mut proposals = vec![if self.topic_exists {
                let client = &self.clients[idx];
                batch(token, client.producer, client.sequence)
            } else {
                create_topic(token)
            }];
            if self.percent(5) {
                proposals.push(command(token, Command::Checkpoint));
            }
            if self.purges && self.n_events.is_multiple_of(150) {
                proposals.push(command(token, Command::Trim { retention: Retention::NONE }));
            }
            if self.purges && self.percent(5) {
                let index = self.newest_checkpoint;
                proposals.push(command(token, Command::Purge { index }));
            }
            if self.percent(20) {
                let kind = SectionKind::Acks;
                proposals.push(Proposal { token, kind, body: Bytes::new(), may_wait: true });
            }
            self.turn(leader, Input::Propose(proposals));
        }
        let delay = 5 * MS + self.below(30 * MS);
        self.after(delay, SimEvent::Publish(idx));
    }

    fn is_leader(&self, idx: usize) -> bool {
        let running = self.nodes[idx].running.as_ref();
        running.is_some_and(|running| running.replica.status().role == Role::Leader)
    }

    /// The leader of the newest term that has one.
    fn leader(&self) -> Option<usize> {
        let leaders = (0..self.nodes.len()).filter(|&idx| self.is_leader(idx));
        leaders.max_by_key(|&idx| self.replica(idx).status().term)
    }

    fn replica(&self, idx: usize) -> &Replica {
        &self.nodes[idx].running.as_ref().unwrap().replica
    }

    /// Whether this start of the node is still running.
    fn is_current(&self, idx: usize, start: u32) -> bool {
        self.nodes[idx].start == start && self.nodes[idx].running.is_some()
    }

    fn run_until(&mut self, end_us: u64) {
        while let Some(Reverse((at, ..))) = self.queue.peek() {
            if *at > end_us {
                break;
            }
            let Some(Reverse((at, _, event))) = self.queue.pop() else { break };
            self.now_us = at;
            self.handle(event);
        }
        self.now_us = end_us;
    }

    fn run_for(&mut self, span_us: u64) {
        self.run_until(self.now_us + span_us);
    }

    fn is_paused(&self, event: &SimEvent) -> bool {
        let idx = match *event {
            SimEvent::Tick(idx, _)
            | SimEvent::Wake(idx, _)
            | SimEvent::Arrives { to: idx, .. }
            | SimEvent::Written(idx, _)
            | SimEvent::CheckpointWritten(idx, ..)
            | SimEvent::CheckpointFailed(idx, ..)
            | SimEvent::CheckpointRead(idx, ..)
            | SimEvent::Installed(idx, ..)
            | SimEvent::InstallFailed(idx, ..)
            | SimEvent::RunTask(idx, ..)
            | SimEvent::Fetched(idx, ..) => idx,
            _ => return false,
        };
        self.paused.contains(&idx)
    }

    fn handle(&mut self, event: SimEvent) {
        if self.is_paused(&event) {
            return self.after(5 * MS, event);
        }
        match event {
            SimEvent::Tick(idx, start) if self.is_current(idx, start) => {
                self.turn(idx, Input::Tick);
                self.after(50 * MS, SimEvent::Tick(idx, start));
            }
            SimEvent::Wake(idx, start) if self.is_current(idx, start) => {
                self.turn(idx, Input::Wake);
            }
            SimEvent::Arrives { to, from, .. } if self.cuts.contains(&(from, to as u32 + 1)) => {}
            SimEvent::Arrives { to, from, bytes } => {
                self.turn(to, Input::Message { from: NodeId::new(from), bytes });
            }
            SimEvent::Written(idx, start) if self.is_current(idx, start) => {
                let running = self.nodes[idx].running.as_mut().unwrap();
                running.is_writing = false;
                let jobs = std::mem::take(&mut running.jobs);
                let mut done = running.writer.write(jobs).unwrap();
                done.duration += Duration::from_micros(self.slow_sync_us);
                running.writer.prepare().unwrap();
                self.turn(idx, Input::Persisted(done));
            }
            SimEvent::CheckpointWritten(idx, start, index) if self.is_current(idx, start) => {
                self.turn(idx, Input::CheckpointWritten { index });
            }
            SimEvent::CheckpointFailed(idx, start, index) if self.is_current(idx, start) => {
                self.turn(idx, Input::CheckpointFailed { index });
            }
            SimEvent::CheckpointRead(idx, start, index, at, max) if self.is_current(idx, start) => {
                let part = checkpoint::read_part(&self.nodes[idx].disk, index, at, max).unwrap();
                let total = part.as_ref().map_or(0, |&(_, total)| total);
                let bytes = part.map(|(bytes, _)| bytes.into());
                self.turn(idx, Input::CheckpointRead { index, at, bytes, total });
            }
            SimEvent::RunTask(idx, start) if self.is_current(idx, start) => {
                let task = self.nodes[idx].running.as_mut().unwrap().tasks.remove(0);
                let replica = self.replica(idx);
                let input =
                    task.run(&self.nodes[idx].disk, &replica.reader(), replica.store()).input;
                self.turn(idx, input);
            }
            SimEvent::Installed(idx, start, index, digest) if self.is_current(idx, start) => {
                self.turn(idx, Input::SnapshotWritten { index, digest });
            }
            SimEvent::InstallFailed(idx, start, index) if self.is_current(idx, start) => {
                self.turn(idx, Input::SnapshotFailed { index });
            }
            SimEvent::Fetched(idx, start, first, max_bytes) if self.is_current(idx, start) => {
                let reader = self.replica(idx).reader();
                let entries = reader.read_entries(first, max_bytes.min(20_000)).unwrap();
                self.turn(idx, Input::EntriesRead(entries));
            }
            SimEvent::Publish(idx) => self.publish(idx),
            SimEvent::Nonsense(idx) => {
                let len = self.below(200) as usize;
                let bytes: Vec<u8> = (0..len).map(|_| self.rng.next_u64() as u8).collect();
                self.turn(idx, Input::Message { from: NodeId::new(9), bytes: bytes.into() });
            }
            SimEvent::Crash(idx) => {
                self.crash(idx);
                let delay = 50 * MS + self.below(1_500 * MS);
                self.after(delay, SimEvent::Restart(idx));
            }
            SimEvent::Restart(idx) => self.start(idx),
            // The input was meant for a process that is no longer running.
            _ => {}
        }
    }
}

fn command(token: Token, command: Command) -> Proposal {
    let kind = SectionKind::Command;
    Proposal { token, kind, body: command.encode().into(), may_wait: false }
}

fn create_topic(token: Token) -> Proposal {
    command(token, Command::CreateTopic { name: TopicName::new("users").unwrap(), creator: None })
}

fn batch(token: Token, producer: ProducerId, sequence: u64) -> Proposal {
    batch_of(token, producer, sequence, b"{}")
}

fn batch_of(token: Token, producer: ProducerId, sequence: u64, payload: &[u8]) -> Proposal {
    let mut records = RecordsBuilder::with_capacity(200);
    let id = format!("{producer}-{sequence}");
    for _ in 0..=sequence % 2 {
        let kind = "user.signed_up.v1";
        let key = &b"user-1"[..];
        records.push(&NewEvent { id: &id, kind, key, time_ms: 1, headers: &[], payload });
    }
    let body = records.finish(TOPIC, producer, Sequence::new(sequence));
    Proposal { token, kind: SectionKind::Records, body, may_wait: false }
}

/// A batch of a producer, and the offsets that it has got.
#[derive(Debug, PartialEq)]
struct StoredBatch {
    producer: ProducerId,
    sequence: u64,
    offset_range: OffsetRange,
}

/// All batches of the topic, as a reader of this replica sees them.
fn stored(replica: &Replica) -> Vec<StoredBatch> {
    let reader = replica.reader();
    let start = replica.state().topics().all().find(|topic| topic.id == TOPIC);
    let mut from = start.map_or(0, |topic| topic.start.get());
    let mut batches = Vec::new();
    loop {
        let blocks = match reader.read_tail(TOPIC, Offset::new(from), 64 * 1024) {
            TailRead::Hit(blocks) => blocks,
            TailRead::End => return batches,
            TailRead::Miss => reader.read_disk(TOPIC, Offset::new(from), 64 * 1024).unwrap(),
        };
        assert!(!blocks.is_empty(), "there is an event at {from}");
        for block in blocks {
            block.records.check().unwrap();
            assert_eq!(block.offset_range.first.get(), from, "offsets have no gap");
            from += u64::from(block.offset_range.n_events);
            let producer = block.records.producer;
            let sequence = block.records.sequence.get();
            batches.push(StoredBatch { producer, sequence, offset_range: block.offset_range });
        }
    }
}

/// The seeds of a test, or only the first one in a debug build. `TIDINGS_SEEDS` sets another number.
#[expect(clippy::disallowed_methods, reason = "only how long a test takes")]
fn seeds(n_seeds: u64) -> std::ops::Range<u64> {
    let asked = std::env::var("TIDINGS_SEEDS").ok().and_then(|it| it.parse().ok());
    0..asked.unwrap_or(if cfg!(debug_assertions) { 1 } else { n_seeds })
}

/// Checks that these nodes agree, and that they have every acknowledged batch that was not purged.
fn check(world: &World, nodes: &[usize]) {
    let seed = world.seed;
    let states: Vec<_> = nodes.iter().map(|&idx| world.replica(idx).state()).collect();
    for state in &states {
        assert_eq!(
            state.applied(),
            states[0].applied(),
            "seed {seed}: a replica has not caught up"
        );
        assert_eq!(state.digest(), states[0].digest(), "seed {seed}: states differ");
    }
    for &idx in nodes {
        let topic = states[0].topics().all().find(|topic| topic.id == TOPIC);
        let start = topic.map_or(Offset::ZERO, |topic| topic.start);
        let mut batches = BTreeMap::new();
        for StoredBatch { producer, sequence, offset_range } in stored(world.replica(idx)) {
            let earlier = batches.insert((producer, sequence), offset_range);
            assert_eq!(earlier, None, "seed {seed}: a batch is in the log twice");
        }
        for client in &world.clients {
            for (&sequence, offset_range) in &client.results {
                let detected = batches.get(&(client.producer, sequence));
                let is_purged = offset_range.first < start;
                assert!(
                    detected == Some(offset_range) || is_purged && detected.is_none(),
                    "seed {seed}: an acknowledged batch is lost"
                );
            }
        }
    }
}

/// Cuts off all messages from and to a node.
fn cut_off(world: &mut World, idx: usize) {
    let id = idx as u32 + 1;
    for other in 1..=world.nodes.len() as u32 {
        world.cuts.extend([(id, other), (other, id)]);
    }
}

fn stop_publishing(world: &mut World) {
    world.queue.retain(|Reverse((_, _, event))| !matches!(event, SimEvent::Publish(_)));
}

fn change(world: &mut World, token: u64, steps: &[(MembershipStep, u32)]) -> Option<bool> {
    let steps: Vec<_> = steps.iter().map(|&(step, node)| (step, NodeId::new(node))).collect();
    for _ in 0..20 {
        world.results.remove(&token);
        if let Some(leader) = world.leader() {
            let change = MembershipChange::new(steps.clone());
            world.turn(leader, Input::ChangeMembership { token: Token::new(token), change });
        }
        world.run_for(500 * MS);
        if world.results.get(&token) == Some(&true) {
            return Some(true);
        }
    }
    world.results.get(&token).copied()
}

/// Results of a run.
#[derive(Debug, Default, PartialEq, Eq)]
struct RunReport {
    trace: u64,
    n_results: usize,
    n_checkpoints: u64,
    n_fetched: u64,
    n_terms: usize,
    n_restored: u64,
}

/// Runs three nodes with all faults, then without any, and checks the guarantees.
fn run(seed: u64, seconds: u64) -> RunReport {
    let mut world = World::new(seed, 3, &[1, 2, 3]);
    world.is_reliable = false;
    world.purges = seed % 2 == 1;
    for idx in 0..world.clients.len() {
        world.after(0, SimEvent::Publish(idx));
    }
    for _ in 0..seconds {
        let at = world.below(seconds * 1_000 * MS);
        let idx = world.below(3) as usize;
        world.after(at, SimEvent::Crash(idx));
        let at = world.below(seconds * 1_000 * MS);
        let idx = world.below(3) as usize;
        world.after(at, SimEvent::Nonsense(idx));
    }
    world.run_until(seconds * 1_000 * MS);

    // All nodes are running, the network is reliable, and pending proposals get their results.
    world.is_reliable = true;
    world.run_for(4_000 * MS);
    world.queue.retain(|Reverse((_, _, event))| !matches!(event, SimEvent::Publish(_)));
    world.run_for(2_000 * MS);

    check(&world, &[0, 1, 2]);
    RunReport {
        trace: world.trace,
        n_results: world.clients.iter().map(|client| client.results.len()).sum(),
        n_checkpoints: world.checkpoints,
        n_fetched: world.n_fetched,
        n_terms: world.leaders.len(),
        n_restored: world.n_restored,
    }
}

/// A seed must repeat a run to the last byte that was sent. Otherwise a failure could not be
/// reproduced.
#[test]
#[ignore = "takes seconds"]
fn seed_repeats_a_run() {
    let report = run(77, 4);
    assert_eq!(report, run(77, 4));
    assert_ne!(report.trace, run(78, 4).trace);
}

/// A lone voter must lead without a tick. After a crash, everything that was acknowledged must have
/// the same offset.
#[test]
fn lone_voter_leads_at_once_and_keeps_its_offsets() {
    let mut world = World::new(1, 1, &[1]);
    let n_batches = 20;
    for round in 0..4 {
        // Less than a tick, so only the disk can take time.
        let ticks = |event: &SimEvent| matches!(event, SimEvent::Tick(..));
        world.queue.retain(|Reverse((_, _, event))| !ticks(event));
        world.run_for(40 * MS);
        assert_eq!(world.leader(), Some(0), "round {round}");
        if round == 0 {
            world.turn(0, Input::Propose(vec![create_topic(Token::new(1))]));
            world.run_for(40 * MS);
        }
        for sequence in round * n_batches..(round + 1) * n_batches {
            let producer = world.clients[0].producer;
            let proposal = batch(Token::new(100 + sequence), producer, sequence);
            world.turn(0, Input::Propose(vec![proposal]));
        }
        world.run_for(100 * MS);
        assert_eq!(world.clients[0].results.len() as u64, (round + 1) * n_batches);
        let before = stored(world.replica(0));
        world.crash(0);
        world.start(0);
        world.run_for(20 * MS);
        assert_eq!(stored(world.replica(0)), before);
    }
}

/// A lone node must grow to three without a migration, and shrink again. New nodes start with an
/// empty log and the existing voters, first as learners.
#[test]
fn membership_grows_and_shrinks() {
    let mut world = World::new(5, 3, &[1]);
    world.run_for(100 * MS);
    world.turn(0, Input::Propose(vec![create_topic(Token::new(1))]));
    world.after(0, SimEvent::Publish(0));
    world.run_for(500 * MS);
    assert_eq!(
        change(&mut world, 901, &[(MembershipStep::Learner, 2), (MembershipStep::Learner, 3)]),
        Some(true)
    );
    assert_eq!(world.replica(2).status().leader, Some(NodeId::new(1)));
    assert_eq!(
        change(&mut world, 902, &[(MembershipStep::Voter, 2), (MembershipStep::Voter, 3)]),
        Some(true)
    );
    assert_eq!(change(&mut world, 903, &[(MembershipStep::Gone, 1)]), Some(false), "it leads");

    // The first node goes down. The other nodes continue, and all start again with the membership
    // in the log.
    world.crash(0);
    world.run_for(3_000 * MS);
    let leader = world.leader().expect("two of three can elect a leader");
    assert_ne!(leader, 0);
    assert_eq!(change(&mut world, 904, &[(MembershipStep::Gone, 1)]), Some(true));
    for idx in [1, 2] {
        world.crash(idx);
        world.start(idx);
    }
    world.run_for(3_000 * MS);
    assert!(world.leader().is_some());
    world.queue.retain(|Reverse((_, _, event))| !matches!(event, SimEvent::Publish(_)));
    world.run_for(1_000 * MS);
    assert_eq!(world.replica(1).state().digest(), world.replica(2).state().digest());
    assert_eq!(world.clients[0].results.len(), stored(world.replica(1)).len());
}

/// The last node of a cluster must not need the votes of removed nodes when it starts again, not
/// even if it has written nothing since.
#[test]
fn the_last_voter_starts_again() {
    for seed in seeds(20) {
        let mut world = World::new(seed, 3, &[1, 2, 3]);
        world.run_for(3_000 * MS);
        let last = world.leader().expect("three nodes elect a leader");
        let others = (0..3).filter(|idx| *idx != last);
        let gone = |idx| (MembershipStep::Gone, NodeId::new(idx as u32 + 1));
        let change = MembershipChange::new(others.map(gone).collect());
        world.turn(last, Input::ChangeMembership { token: Token::new(901), change });
        while !world.results.contains_key(&901) {
            world.run_for(MS / 10);
        }
        assert_eq!(world.results.get(&901), Some(&true), "seed {seed}");
        (0..3).for_each(|idx| world.crash(idx));
        world.start(last);
        world.run_for(3_000 * MS);
        assert_eq!(world.leader(), Some(last), "seed {seed}");
    }
}

/// A checkpoint must be made some time after a change, and the replica must start from it.
#[test]
fn checkpoint_is_made_after_a_change_and_used_at_the_next_start() {
    let mut world = World::new(6, 1, &[1]);
    world.run_for(50 * MS);
    world.turn(0, Input::Propose(vec![create_topic(Token::new(1))]));
    world.run_for(599_000 * MS);
    assert_eq!(world.checkpoints, 0);
    world.run_for(2_000 * MS);
    assert_eq!(world.checkpoints, 1);
    world.run_for(1_300_000 * MS);
    assert_eq!(world.checkpoints, 1, "there were no changes");
    let digest = world.replica(0).state().digest();
    world.crash(0);
    world.start(0);
    assert!(world.replica(0).state().ts_ms() > 0);
    world.run_for(50 * MS);
    assert_ne!(world.replica(0).state().digest(), digest, "the new term's entry is applied");
    assert_eq!(world.replica(0).state().topics().all().count(), 1);
}

/// Whether a lone node keeps space for a checkpoint. The question ends that reserve.
fn has_reserve_for_checkpoint(world: &World) -> bool {
    let reader = &world.replica(0).reader;
    let spare_bytes = reader.spare_bytes();
    reader.reserve_for_checkpoint(0);
    reader.spare_bytes() > spare_bytes
}

/// A lone node with a topic, which measures its spare space and has no checkpoint.
fn world_with_reserve() -> World {
    let mut world = World::new(6, 1, &[1]);
    world.run_for(50 * MS);
    world.free_bytes_kept = 1;
    world.crash(0);
    world.start(0);
    world.run_for(1_000 * MS);
    world.turn(0, Input::Propose(vec![create_topic(Token::new(1))]));
    world.run_for(1_000 * MS);
    assert!(!has_reserve_for_checkpoint(&world));
    world
}

#[test]
fn the_reserve_for_a_checkpoint_outlasts_a_restart() {
    let mut world = world_with_reserve();
    world.turn(0, Input::Propose(vec![command(Token::new(2), Command::Checkpoint)]));
    world.run_for(1_000 * MS);
    assert_eq!(world.checkpoints, 1);
    world.crash(0);
    world.start(0);
    world.run_for(1_000 * MS);
    assert!(has_reserve_for_checkpoint(&world));
}

#[test]
fn the_reserve_for_a_checkpoint_grows_with_the_ids() {
    let mut world = world_with_reserve();
    let event =
        NewEvent { id: "e", kind: "t.v1", key: b"", time_ms: 1, headers: b"", payload: b"" };
    let mut records = RecordsBuilder::with_capacity(0);
    records.push_with(&event, DuplicateCheck::Id);
    let body = records.finish(TOPIC, ProducerId::NONE, Sequence::new(0));
    let token = Token::new(2);
    let proposal = Proposal { token, kind: SectionKind::Records, body, may_wait: false };
    world.turn(0, Input::Propose(vec![proposal]));
    world.run_for(1_000 * MS);
    assert_eq!(world.checkpoints, 0);
    assert!(has_reserve_for_checkpoint(&world));
}

/// A checkpoint that cannot be written must be followed by another checkpoint, but not at once.
#[test]
fn failed_checkpoint_is_followed_by_another() {
    let mut world = World::new(6, 1, &[1]);
    world.checkpoints_to_fail = 1;
    world.run_for(50 * MS);
    world.turn(0, Input::Propose(vec![create_topic(Token::new(1))]));
    world.run_for(601_000 * MS);
    assert_eq!((world.checkpoints, world.checkpoints_to_fail), (0, 0), "the first one has failed");
    world.run_for(590_000 * MS);
    assert_eq!(world.checkpoints, 0);
    world.run_for(20_000 * MS);
    assert_eq!(world.checkpoints, 1);
}

/// A follower whose disk was wiped must not vote. The leader's first heartbeat proves the loss.
#[test]
fn wiped_disk_is_detected() {
    let mut world = World::new(8, 3, &[1, 2, 3]);
    world.run_for(2_000 * MS);
    let leader = world.leader().unwrap();
    world.turn(leader, Input::Propose(vec![create_topic(Token::new(1))]));
    world.run_for(500 * MS);
    let wiped = (leader + 1) % 3;
    world.crash(wiped);
    world.nodes[wiped].disk = MemoryDisk::new();
    let detected = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        world.start(wiped);
        world.run_for(1_000 * MS);
    }));
    let message = *detected.unwrap_err().downcast::<String>().unwrap();
    assert!(message.contains("its directory was wiped"), "{message}");
    let replica = &mut world.nodes[wiped].running.as_mut().unwrap().replica;
    assert_eq!(replica.status().role, Role::Halted);
    let mut out = Vec::new();
    let now = TurnTime { mono: Duration::from_secs(99), wall_ms: 0 };
    replica.turn(now, Input::Tick, &mut out);
    assert!(out.is_empty(), "a halted replica does nothing");
    replica.turn(now, Input::Propose(vec![create_topic(Token::new(3))]), &mut out);
    let reason = ProposeRefused::NotLeader;
    assert!(matches!(out.as_slice(), [Output::ProposalRefused { reason: r, .. }] if *r == reason));
    let _: fn(&Corruption) -> _ = Corruption::retry;
}

/// Any message that a peer could send. Its numbers are small, so that they often match.
fn any_message(rng: &mut SplitMix, last: u64, term: u64) -> Option<Bytes> {
    const KINDS: [MessageType; 9] = [
        MessageType::MsgAppend,
        MessageType::MsgAppendResponse,
        MessageType::MsgRequestVote,
        MessageType::MsgRequestVoteResponse,
        MessageType::MsgRequestPreVote,
        MessageType::MsgRequestPreVoteResponse,
        MessageType::MsgHeartbeat,
        MessageType::MsgHeartbeatResponse,
        MessageType::MsgTimeoutNow,
    ];
    let mut message = Message::default();
    message.set_msg_type(KINDS[rng.below(9) as usize]);
    message.from = 2 + rng.below(3);
    message.to = 1;
    message.term = (term + rng.below(4)).saturating_sub(1);
    message.index = rng.below(last + 3);
    message.log_term = rng.below(term + 2);
    // Rarely too high: that is corruption, and ends the run.
    message.commit = rng.below(last + 1) + rng.below(20) / 19;
    message.commit_term = rng.below(term + 2);
    message.reject_hint = match message.get_msg_type() {
        MessageType::MsgAppendResponse => rng.below(last + 3),
        // Rarely too high: that is corruption, too.
        _ => rng.below(last + 1) + rng.below(20) / 19,
    };
    message.reject = rng.below(2) == 0;
    if let Some(sent) = [MessageType::MsgTimeoutNow, MessageType::MsgHeartbeat]
        .contains(&message.get_msg_type())
        .then(|| Duration::from_millis(rng.below(9)))
    {
        wire::put_stamp(&mut message, sent);
        wire::put_voter(&mut message, rng.below(2) == 0);
    }
    if message.get_msg_type() == MessageType::MsgAppend {
        let entry = |entry_term: u64, kind: u64| match kind {
            0 => wire::entry(EntryType::EntryConfChangeV2, entry_term, Bytes::new()),
            1 => {
                let steps = vec![(MembershipStep::Learner, NodeId::new(4))];
                let change = MembershipChange::new(steps).encode();
                wire::entry(EntryType::EntryConfChangeV2, entry_term, change.into())
            }
            _ => wire::entry(EntryType::EntryNormal, entry_term, Bytes::new()),
        };
        let n_entries = rng.below(4);
        let mut entries = Vec::new();
        let mut entry_term = message.log_term.max(1);
        for _ in 0..n_entries {
            entry_term += rng.below(2);
            entries.push(entry(entry_term, rng.below(6)));
        }
        message.set_entries(entries.into());
    }
    wire::encode(&message, &Lineage::default())
}

/// Correct peers vote for the replica, and acknowledge the entries that it sends then.
fn elect(world: &mut World) {
    for (kind, from) in [
        (MessageType::MsgRequestPreVoteResponse, 2),
        (MessageType::MsgRequestPreVoteResponse, 3),
        (MessageType::MsgRequestVoteResponse, 2),
        (MessageType::MsgRequestVoteResponse, 3),
        (MessageType::MsgAppendResponse, 2),
    ] {
        let status = world.replica(0).status();
        let mut message = Message::default();
        message.set_msg_type(kind);
        message.from = from;
        message.to = 1;
        message.term = status.term.get();
        match kind {
            MessageType::MsgRequestPreVoteResponse => message.term += 1,
            MessageType::MsgAppendResponse => message.index = status.last_index.get(),
            _ => {}
        }
        let bytes = wire::encode(&message, &Lineage::default()).unwrap();
        world.turn(0, Input::Message { from: wire::node(from), bytes });
        world.run_for(20 * MS);
    }
}

/// No message of a peer may cause a panic. Three peers send random messages that can be decoded.
/// Meanwhile the disk is fast or slow, and the replica votes, leads and follows.
#[test]
fn messages_of_peers_never_cause_a_panic() {
    let mut n_led = 0;
    let mut n_halted = 0;
    for seed in 0..80 {
        let mut rng = SplitMix::new(seed);
        let mut world = World::new(seed, 3, &[1, 2, 3]);
        // The peers are not running. Their messages come from this test.
        world.nodes[1].running = None;
        world.nodes[2].running = None;
        for _ in 0..400 {
            let status = world.replica(0).status();
            n_led += usize::from(status.role == Role::Leader);
            if status.role == Role::Halted {
                n_halted += 1;
                break;
            }
            let last = status.last_index.get();
            let term = status.term.get();
            match rng.below(12) {
                0 => world.run_for(60 * MS),
                1 => world.run_for(3 * MS),
                2 => world.run_for(1_000 * MS),
                3 => world.turn(0, Input::Propose(vec![create_topic(Token::new(1))])),
                // Peers behave correctly from time to time, because otherwise the replica never
                // leads.
                4 => {
                    world.run_for(1_100 * MS);
                    elect(&mut world);
                }
                _ => {
                    let Some(bytes) = any_message(&mut rng, last, term) else { continue };
                    let Ok(from) = wire::decode(bytes.clone()).map(|(message, _)| message.from)
                    else {
                        continue;
                    };
                    world.may_halt = true;
                    let from = wire::node(from);
                    world.turn(0, Input::Message { from, bytes });
                }
            }
        }
    }
    assert!(n_led > 50, "it led only {n_led} times");
    assert!(n_halted > 5, "it halted only {n_halted} times");
}

mod slow {
    use super::*;

    /// Acknowledged batches must survive. Three replicas crash again and again, lose their unsynced
    /// data, and communicate over a network that loses, repeats and reorders messages.
    #[test]
    #[ignore = "slow"]
    fn acknowledged_batches_survive_crashes_and_a_bad_network() {
        let mut sum = RunReport::default();
        // The sums need all ten seeds, also in a debug build.
        for seed in 0..seeds(10).end.max(10) {
            let report = run(seed, 12);
            sum.n_results += report.n_results;
            sum.n_checkpoints += report.n_checkpoints;
            sum.n_fetched += report.n_fetched;
            sum.n_terms += report.n_terms;
            sum.n_restored += report.n_restored;
        }
        // The faults must have had an effect.
        assert!(sum.n_results > 1_000, "{sum:?}");
        assert!(sum.n_checkpoints > 50, "{sum:?}");
        assert!(sum.n_fetched > 2, "{sum:?}");
        assert!(sum.n_terms > 20, "{sum:?}");
        assert!(sum.n_restored > 0, "{sum:?}");
        println!("{sum:?}");
    }
}
