//! Test driver of a dispatcher, with the log, members, workers and leaders around it.
//!
//! The driver uses the real state machine, members, failure detector and worker batches. For each
//! delivered batch and each started event it checks the guarantees of delivery against the state
//! and the reported outcomes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use tidings_core::declaration::Declaration;
use tidings_core::member::{self, Member};
use tidings_core::session::{SessionId, ToLeader, ToMember};
use tidings_core::worker_batches::{BatchId, BatchReport, Delivery, DeliveryResult, WorkerBatches};
use tidings_core::{Note, Output};
use tidings_log::Block;
use tidings_replica::Proposal;
use tidings_state_machine::{EventState, StateMachine};
use tidings_types::claim::ClaimKind;
use tidings_types::effect::{Accepted, Effect, OffsetRange, Refused};
use tidings_types::event::NewEvent;
use tidings_types::id::{
    GroupId, Incarnation, NodeId, ProcessId, ProducerId, Sequence, Token, TopicId, TypeHash,
    WorkerId,
};
use tidings_types::layout::acks::{AckRange, Acks, FailedAttempt, FailureClass, NextAttempt};
use tidings_types::layout::command::{Command, DeadReason, GroupStart};
use tidings_types::layout::entry::{EntryBuilder, SectionKind};
use tidings_types::layout::records::RecordsBuilder;
use tidings_types::layout::transaction::Transaction;
use tidings_types::limits::{DELIVERY_BYTES_MAX, DELIVERY_EVENTS_MAX};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::{LogIndex, Offset, TopicOffset};
use tidings_types::seam::{Rng, SplitMix, millis};
use tidings_types::version::ClusterVersion;

use crate::dispatcher::failures::dead_letters_test::DeadLetterRows;
use crate::dispatcher::{BatchLimits, Clocks, Dispatcher, Outbox};
use crate::failure_detector::FailureDetector;
use crate::output::Notice;
use crate::task::{EventRead, ReadResult, StoreQuery, StoreRead, StoreResult};

pub(super) const NODE: NodeId = NodeId::new(1);

fn n_acked(acks: &Bytes) -> u32 {
    Acks::parse(acks.clone()).unwrap().ranges.iter().map(|range| range.len).sum()
}

/// An event as one group sees it.
type Seen = (GroupId, TopicId, Offset);

#[derive(Debug, Default)]
pub(super) struct TestWorker {
    pub(super) batches: WorkerBatches,
    is_up: bool,
    /// The reports that are on their way to the member.
    reports: VecDeque<BatchReport>,
}

/// A process, and the messages between it and the leader.
#[derive(Debug)]
pub(super) struct Process {
    pub(super) member: Member,
    pub(super) incarnation: u64,
    pub(super) is_linked: bool,
    pub(super) is_suspended: bool,
    pub(super) up: VecDeque<(SessionId, ToLeader)>,
    pub(super) down: VecDeque<(SessionId, ToMember)>,
    session: SessionId,
    wake_at_ms: u64,
    /// Groups to join, with the known number of removals.
    pub(super) joins: BTreeMap<GroupId, u32>,
}

/// A handler that is running.
#[derive(Clone, Copy, Debug)]
struct Running {
    node: NodeId,
    /// The member was removed after its lease had expired.
    is_fenced: bool,
}

#[derive(Clone, Copy, Debug)]
struct InFlight {
    node: NodeId,
    batch: BatchId,
    key_hash: u64,
    position: usize,
}

#[derive(Debug)]
pub(super) struct World {
    pub(super) rng: SplitMix,
    pub(super) now_ms: u64,
    pub(super) state: StateMachine,
    index: u64,
    log: BTreeMap<TopicId, Vec<Block>>,
    pub(super) dispatcher: Dispatcher,
    pub(super) is_leading: bool,
    pub(super) proposals: VecDeque<Proposal>,
    /// Proposals of an earlier term. They are still applied, without a reply.
    pub(super) late: Vec<Proposal>,
    /// Replies take time, so other messages come between an applied entry and its reply.
    pub(super) replies_are_slow: bool,
    /// The dispatcher often takes further inputs before it advances, as in a busy node.
    pub(super) defers_advances: bool,
    /// Applied proposals without a reply.
    replies: VecDeque<Token>,
    pub(super) reads: VecDeque<EventRead>,
    pub(super) store_reads: VecDeque<StoreRead>,
    wake_at_ms: Option<u64>,
    pub(super) processes: BTreeMap<NodeId, Process>,
    pub(super) workers: BTreeMap<(NodeId, GroupId, WorkerId), TestWorker>,
    pub(super) failure_detector: FailureDetector,
    detector_wake_ms: u64,
    /// Messages arrive at once.
    pub(super) is_instant: bool,
    running: BTreeMap<Seen, Vec<Running>>,
    n_workers: u32,
    n_leads: u64,
    draining: BTreeSet<GroupId>,
    /// Commands that are not in the log yet.
    commands: VecDeque<Command>,
    pub(super) notices: Vec<Notice>,
    pub(super) groups: Vec<GroupId>,
    pub(super) topics: Vec<TopicId>,
    /// The topic of emitted events.
    mails: TopicId,
    /// How often handlers fail, in percent.
    pub(super) fail_percent: u64,
    /// All events fail, and can be retried at once.
    pub(super) fails_at_once: bool,
    /// Events of this key always fail, with a back-off of one minute.
    pub(super) poison: Option<u64>,
    /// How many events become dead letters, in percent.
    pub(super) dead_letter_percent: u64,
    pub(super) dead_letter_rows: DeadLetterRows,
    /// Every success of the first group emits an event.
    pub(super) always_emits: bool,
    /// No success emits an event.
    pub(super) has_plain_acks: bool,
    /// Delivered events, in order.
    pub(super) delivered: Vec<Seen>,
    /// Started events, in order.
    pub(super) started: Vec<Seen>,
    /// Offsets of the last delivered batch.
    pub(super) last_batch: Vec<u64>,
    /// The topic that handlers emit to.
    pub(super) emits_to: TopicId,
    /// Approximate payload size.
    pub(super) payload_bytes: u64,
    /// The type of published events.
    pub(super) event_type: &'static str,
    /// Checks each batch completely, which is slow for many events.
    pub(super) is_strict: bool,
    n_failures_reported: usize,
    /// A dead letter becomes a failed attempt first if its event is not read or the quota is used up.
    n_dead_letters_reported: usize,
    n_failures_counted: usize,
    n_settled_elsewhere: usize,
    n_published: u64,
    in_flight: BTreeMap<Seen, InFlight>,
    /// The events of removed members that were not delivered again, and whether they have succeeded since.
    in_doubt: BTreeMap<Seen, (InFlight, Option<bool>)>,
    keys: BTreeMap<u64, Vec<TopicOffset>>,
    succeeded: BTreeSet<Seen>,
    /// How often an event was settled by a reported success, or by a dead letter.
    n_ends: BTreeMap<Seen, usize>,
    n_redriven: BTreeMap<Seen, usize>,
    n_transactions: usize,
    mail_ids: BTreeSet<String>,
    /// A member was removed or a group was moved, so work can have been repeated.
    pub(super) may_repeat: bool,
    pub(super) n_delivered: usize,
    /// How many deliveries were claimed.
    pub(super) n_claimed: usize,
    /// Number of seeks.
    pub(super) n_seeks: usize,
    /// Bytes of payloads and number of events that the dispatcher may hold.
    pools: Option<(usize, usize)>,
    batch_limits: Option<BatchLimits>,
}

impl World {
    /// Two topics, and two groups that read both. The second group also reads the events that the
    /// first group emits.
    pub(super) fn new(seed: u64, n_workers: u32) -> Self {
        let names = ["users", "orders", "mails"].map(|name| TopicName::new(name).unwrap());
        let mut world = Self {
            rng: SplitMix::new(seed),
            now_ms: 1_700_000_000_000,
            state: StateMachine::new(),
            index: 0,
            log: BTreeMap::new(),
            dispatcher: Dispatcher::new(Token::new(1 << 40)),
            is_leading: false,
            proposals: VecDeque::new(),
            late: Vec::new(),
            replies_are_slow: false,
            defers_advances: false,
            replies: VecDeque::new(),
            reads: VecDeque::new(),
            store_reads: VecDeque::new(),
            wake_at_ms: None,
            processes: BTreeMap::new(),
            workers: BTreeMap::new(),
            failure_detector: FailureDetector::new(1),
            detector_wake_ms: 0,
            is_instant: true,
            running: BTreeMap::new(),
            n_workers,
            n_leads: 0,
            draining: BTreeSet::new(),
            commands: VecDeque::new(),
            notices: Vec::new(),
            groups: Vec::new(),
            topics: Vec::new(),
            mails: TopicId::new(0),
            fail_percent: 20,
            fails_at_once: false,
            poison: None,
            dead_letter_percent: 0,
            dead_letter_rows: DeadLetterRows::default(),
            always_emits: false,
            has_plain_acks: false,
            delivered: Vec::new(),
            started: Vec::new(),
            last_batch: Vec::new(),
            emits_to: TopicId::new(0),
            payload_bytes: 60,
            event_type: "t.v1",
            is_strict: true,
            n_failures_reported: 0,
            n_dead_letters_reported: 0,
            n_failures_counted: 0,
            n_settled_elsewhere: 0,
            n_published: 0,
            in_flight: BTreeMap::new(),
            in_doubt: BTreeMap::new(),
            keys: BTreeMap::new(),
            succeeded: BTreeSet::new(),
            n_ends: BTreeMap::new(),
            n_redriven: BTreeMap::new(),
            n_transactions: 0,
            mail_ids: BTreeSet::new(),
            may_repeat: false,
            n_delivered: 0,
            n_claimed: 0,
            n_seeks: 0,
            pools: None,
            batch_limits: None,
        };
        world.create_groups(names);
        world.start(NODE, 1, Member::alone(Incarnation::new(1)));
        for group in world.groups.clone() {
            world.join(group, NODE, 1);
            world.begin(NODE, group);
        }
        world
    }

    /// Gives all dispatchers of this world little memory. Must come before the first term.
    pub(super) fn set_pools(&mut self, payload_bytes: usize, n_events: usize) {
        self.pools = Some((payload_bytes, n_events));
        self.dispatcher = self.new_dispatcher(Token::new(1 << 40));
    }

    /// Lets all dispatchers of this world use healthy batches from one event on. Must come before the first term.
    pub(super) fn use_healthy_batches(&mut self) {
        self.command(Command::RaiseVersion(ClusterVersion::SECOND));
        self.batch_limits = Some(BatchLimits { healthy_events_min: 1, ..BatchLimits::default() });
        self.dispatcher = self.new_dispatcher(Token::new(1 << 40));
    }

    /// Makes nearly every event a large one, of which one fits into the overdraft. Must come before the first term.
    pub(super) fn use_small_overdraft(&mut self) {
        self.command(Command::RaiseVersion(ClusterVersion::SECOND));
        let limits = self.batch_limits.unwrap_or_default();
        self.batch_limits =
            Some(BatchLimits { small_event_bytes_max: 1, overdraft_bytes_min: 1, ..limits });
        self.set_pools(1, 100_000);
    }

    fn new_dispatcher(&self, first: Token) -> Dispatcher {
        let mut dispatcher = Dispatcher::new(first);
        if let Some(limits) = self.batch_limits {
            dispatcher = dispatcher.with_batch_limits(limits);
            dispatcher.set_version(ClusterVersion::SECOND);
        }
        let Some((payload_bytes, n_events)) = self.pools else { return dispatcher };
        dispatcher.with_payload_bytes(payload_bytes).with_tracked_events(n_events)
    }

    fn create_groups(&mut self, names: [TopicName; 3]) {
        for (name, topics) in [("a", &names[..2]), ("b", &names[..])] {
            let name = GroupName::new(name).unwrap();
            let start = GroupStart::Earliest;
            self.command(Command::CreateGroup {
                name,
                topics: topics.to_vec(),
                start,
                types: Default::default(),
                credential: None,
            });
        }
        let [users, orders, mails] = names.map(|name| self.state.topic_id(&name).unwrap());
        self.topics = vec![users, orders];
        self.mails = mails;
        self.emits_to = mails;
        self.groups = self.state.groups().all().map(|group| group.id).collect();
    }

    /// The same with several processes. Messages take time, and leases expire.
    pub(super) fn with_nodes(seed: u64, n_workers: u32, n_nodes: u32) -> Self {
        let mut world = Self::new(seed, n_workers);
        world.is_instant = false;
        for node in (1..=n_nodes).map(NodeId::new) {
            world.add_member(node);
        }
        world.may_repeat = false;
        world
    }

    /// Starts a process that joins all groups.
    pub(super) fn add_member(&mut self, node: NodeId) {
        self.start(node, 1, Member::new(Incarnation::new(1), 1));
        for group in self.groups.clone() {
            self.join(group, node, 1);
            self.begin(node, group);
        }
    }

    fn start(&mut self, node: NodeId, incarnation: u64, member: Member) {
        self.workers.retain(|worker_key, _| worker_key.0 != node);
        let process = Process {
            member,
            incarnation,
            is_linked: false,
            is_suspended: false,
            up: VecDeque::new(),
            down: VecDeque::new(),
            session: SessionId::default(),
            wake_at_ms: u64::MAX,
            joins: BTreeMap::new(),
        };
        self.processes.insert(node, process);
    }

    /// The process serves a group that it has joined.
    fn begin(&mut self, node: NodeId, group: GroupId) {
        self.service_up(node, group);
        for worker in (0..self.n_workers).map(WorkerId::new) {
            self.workers.entry((node, group, worker)).or_default();
            if !self.workers[&(node, group, worker)].is_up {
                self.worker_up_at(node, group, worker);
            }
        }
    }

    /// The process knows its number of removals.
    pub(super) fn join(&mut self, group: GroupId, node: NodeId, incarnation: u64) {
        let snapshots = self.state.groups().snapshots();
        let removals =
            snapshots.into_iter().filter(|of| of.group == group).flat_map(|of| of.removals);
        let incarnation = Incarnation::new(incarnation);
        let n_removals = removals
            .filter(|it| it.process.node == node && it.process.incarnation == incarnation)
            .map(|it| it.n_removals)
            .sum();
        self.command(Command::JoinGroup { group, node, incarnation, n_removals });
    }

    pub(super) fn leave(&mut self, group: GroupId, node: NodeId) {
        let incarnation = self.processes.get(&node).map_or(1, |process| process.incarnation);
        self.may_repeat = true;
        let incarnation = Incarnation::new(incarnation);
        self.command(Command::LeaveGroup { group, node, incarnation });
    }

    /// The epoch changes: the only member leaves, another member joins, and then the two change
    /// back.
    pub(super) fn move_away_and_back(&mut self, group: GroupId) {
        let other = NodeId::new(2);
        self.leave(group, NODE);
        self.join(group, other, 1);
        self.leave(group, other);
        self.join(group, NODE, 1);
    }

    pub(super) fn worker_up_at(&mut self, node: NodeId, group: GroupId, worker: WorkerId) {
        self.workers.get_mut(&(node, group, worker)).unwrap().is_up = true;
        self.turn_member(node, member::Input::WorkerUp { group, worker });
    }

    pub(super) fn chance(&mut self, percent: u64) -> bool {
        self.rng.below(100) < percent
    }

    pub(super) const fn now(&self) -> Duration {
        Duration::from_millis(self.now_ms)
    }

    // The dispatcher.

    pub(super) const fn clocks(&self) -> Clocks {
        Clocks { cluster_ms: self.now_ms, mono_ms: self.now_ms, wall_ms: 0 }
    }

    /// Calls the dispatcher, and carries out the results.
    pub(super) fn turn<T>(&mut self, call: impl FnOnce(&mut Dispatcher, Clocks) -> T) -> T {
        let now = self.clocks();
        let result = call(&mut self.dispatcher, now);
        if self.defers_advances && self.chance(30) {
            self.wake_at_ms = Some(self.now_ms + 1);
        } else {
            self.dispatcher.advance(now);
            self.wake_at_ms = self.dispatcher.wake_at_ms();
        }
        assert!(self.wake_at_ms.is_none_or(|at_ms| self.now_ms < at_ms), "a wake in the past");
        let Outbox {
            messages,
            proposals,
            reads,
            store_reads,
            notices,
            retracted_crashes,
            ended_claims,
            ..
        } = std::mem::take(self.dispatcher.outbox());
        for Proposal { kind, may_wait, body, .. } in &proposals {
            assert!(self.is_leading, "proposed without leading");
            // The acks of gaps are urgent, because delivery waits for them. So are those of healthy batches.
            let has_gaps = || self.log.values().flatten().any(Block::is_gap);
            let may_be_urgent = *kind == SectionKind::Acks
                && (has_gaps() || self.batch_limits.is_some() || n_acked(body) >= 128);
            assert!(*may_wait == (*kind == SectionKind::Acks) || (!may_wait && may_be_urgent));
        }
        assert!(reads.iter().all(|read| read.max_bytes > 0));
        self.proposals.extend(proposals);
        self.reads.extend(reads);
        self.store_reads.extend(store_reads);
        self.notices.extend(notices);
        for (member, session, message) in messages {
            self.notify(member, session, message);
        }
        for command in ended_claims {
            self.command(command);
        }
        if !retracted_crashes.is_empty() {
            self.command(Command::RetractCrash { events: retracted_crashes });
        }
        result
    }

    // Between the dispatcher and the members.

    fn notify(&mut self, node: NodeId, session: SessionId, message: ToMember) {
        if let ToMember::Deliver { group, batch, deliveries, .. } = &message {
            self.check_batch(node, *group, *batch, deliveries);
        }
        if let ToMember::Decided { batch, is_kept: true, .. } = message {
            self.keep(node, batch);
        }
        let Some(process) = self.processes.get_mut(&node) else { return };
        if process.is_linked {
            process.down.push_back((session, message));
        } else {
            self.lose_batch(node, &message);
        }
        if self.is_instant {
            self.transfer_all();
        }
    }

    /// A batch of a member that was removed counts again.
    fn keep(&mut self, node: NodeId, batch: BatchId) {
        let is_running = self.processes[&node].member.running_batches().contains(&batch);
        for (seen, (out, has_succeeded)) in std::mem::take(&mut self.in_doubt) {
            if (out.node, out.batch) != (node, batch) {
                self.in_doubt.insert(seen, (out, has_succeeded));
            } else if has_succeeded == Some(true) {
                self.succeeded.insert(seen);
                *self.n_ends.entry(seen).or_default() += 1;
            } else if has_succeeded.is_none() && is_running {
                self.in_flight.insert(seen, out);
            }
        }
    }

    fn check_members(&mut self) {
        for command in self.failure_detector.check_members(self.now()) {
            let Command::LeaveGroup { node, .. } = &command else { panic!("{command:?}") };
            let may_start = self.now() < self.processes[node].member.member_lease_end();
            assert!(!may_start, "{node} is removed and may still start events");
            self.may_repeat = true;
            self.commands.push_back(command);
        }
        self.wake_detector_later();
    }

    fn wake_detector_later(&mut self) {
        self.detector_wake_ms = millis(self.failure_detector.next_check(self.now()).unwrap());
    }

    fn turn_member(&mut self, node: NodeId, input: member::Input) {
        self.call_member(node, |process, now, out| process.member.turn(now, input, out));
    }

    fn service_up(&mut self, node: NodeId, group: GroupId) {
        self.declare(node, group, Declaration::default());
    }

    pub(super) fn declare(&mut self, node: NodeId, group: GroupId, declaration: Declaration) {
        self.call_member(node, |process, now, out| {
            process.member.service_up(now, group, declaration, out);
        });
    }

    /// Calls the member of a process, and carries out the results.
    fn call_member(
        &mut self,
        node: NodeId,
        call: impl FnOnce(&mut Process, Duration, &mut Vec<Output<()>>),
    ) {
        let now = self.now();
        let mut out = Vec::new();
        let process = self.processes.get_mut(&node).unwrap();
        let held = if self.is_strict { process.member.running_batches() } else { Vec::new() };
        call(process, now, &mut out);
        if let Some(at) = process.member.take_wake_at() {
            process.wake_at_ms = process.wake_at_ms.min(millis(at));
        }
        while let Some((session, message)) = process.member.next_message() {
            process.session = session;
            if process.is_linked {
                process.up.push_back((session, message));
            }
        }
        for output in out {
            match output {
                Output::Deliver { group, worker, batch, deliveries } => {
                    let found = self.workers.get_mut(&(node, group, worker)).unwrap();
                    // The worker has stopped, but the member does not know it yet. The batch is
                    // lost, and returns when the member learns of it.
                    if found.is_up {
                        found.batches.deliver(batch, deliveries);
                    }
                }
                Output::Recall { group, worker, batch, when } => {
                    let found = self.workers.get_mut(&(node, group, worker)).unwrap();
                    found.reports.extend(found.batches.recall(batch, when, now));
                }
                Output::Cancel { group, worker, batch, events } => {
                    let found = self.workers.get_mut(&(node, group, worker)).unwrap();
                    found.reports.extend(found.batches.cancel(batch, &events, now));
                }
                Output::WorkerReady { .. } | Output::Note(Note::TopicNamed(..)) => {}
                other => panic!("{other:?} is no output of a member"),
            }
        }
        // Batches can return from the member's queue, and from workers that have stopped.
        if !held.is_empty() {
            let running = self.processes[&node].member.running_batches();
            let is_returned = |batch: &BatchId| held.contains(batch) && !running.contains(batch);
            self.in_flight.retain(|_, out| out.node != node || !is_returned(&out.batch));
        }
        if self.is_instant {
            self.transfer_all();
        }
    }

    pub(super) fn transfer_all(&mut self) {
        for node in self.processes.keys().copied().collect::<Vec<_>>() {
            while self.transfer_to_leader(node) | self.transfer_to_member(node) {}
        }
    }

    /// The leader gets the next message of the member.
    pub(super) fn transfer_to_leader(&mut self, node: NodeId) -> bool {
        let process = self.processes.get_mut(&node).unwrap();
        let Some((session, message)) = process.up.pop_front() else { return false };
        // Batches for an earlier session of the member are lost.
        let is_lost = |(other, sent): &(SessionId, ToMember)| match (sent, &message) {
            (ToMember::Deliver { .. }, ToLeader::Resume(_)) => *other < session,
            _ => false,
        };
        let lost: Vec<_> = process.down.iter().filter(|sent| is_lost(sent)).cloned().collect();
        lost.iter().for_each(|(_, sent)| self.lose_batch(node, sent));
        let ping = self.turn(|it, now| it.member_message(now, node, session, message));
        let ping = ping.unwrap_or_else(|why| panic!("{node} sent an invalid message: {why}"));
        if let Some(sent) = ping
            && self.failure_detector.pinged(
                self.now(),
                ProcessId { node, incarnation: session.incarnation },
                true,
            )
        {
            self.notify(node, session, ToMember::Pong { sent });
        }
        true
    }

    /// The member gets the next message of the leader.
    pub(super) fn transfer_to_member(&mut self, node: NodeId) -> bool {
        let process = self.processes.get_mut(&node).unwrap();
        if process.is_suspended {
            return false;
        }
        let Some((session, message)) = process.down.pop_front() else { return false };
        let batch = match &message {
            ToMember::Deliver { batch, .. } => Some(*batch),
            _ => None,
        };
        self.call_member(node, |process, now, out| {
            process.joins.extend(process.member.leader_message(now, session, message, out));
        });
        // A member without a session ignores the batch, and a member that drains returns it.
        self.forget_unless_held(node, batch);
        true
    }

    fn forget_unless_held(&mut self, node: NodeId, batch: Option<BatchId>) {
        let member = &self.processes[&node].member;
        if let Some(batch) =
            batch.filter(|&batch| self.is_strict && !member.running_batches().contains(&batch))
        {
            self.in_flight.retain(|_, out| (out.node, out.batch) != (node, batch));
        }
    }

    /// A batch that does not arrive is not in flight.
    fn lose_batch(&mut self, node: NodeId, message: &ToMember) {
        if let ToMember::Deliver { batch, .. } = message {
            self.in_flight.retain(|_, out| out.node != node || out.batch != *batch);
        }
    }

    /// The link between the leader and a process breaks, and both notice it.
    pub(super) fn break_link(&mut self, node: NodeId) {
        let process = self.processes.get_mut(&node).unwrap();
        if !std::mem::take(&mut process.is_linked) {
            return;
        }
        process.up.clear();
        let session = process.session;
        for (_, message) in std::mem::take(&mut process.down) {
            self.lose_batch(node, &message);
        }
        self.call_member(node, |process, _, _| process.member.end_session());
        if self.is_leading {
            self.turn(|it, now| it.member_disconnected(now, node, session));
        }
    }

    pub(super) fn link(&mut self, node: NodeId) {
        let process = self.processes.get_mut(&node).unwrap();
        if self.is_leading
            && !process.is_suspended
            && !std::mem::replace(&mut process.is_linked, true)
        {
            self.call_member(node, |process, now, _| process.member.start_session(now));
        }
    }

    /// The process is killed with everything that it holds, and starts again.
    pub(super) fn kill(&mut self, node: NodeId) {
        self.break_link(node);
        self.in_flight.retain(|_, out| out.node != node);
        self.running.values_mut().for_each(|all| all.retain(|running| running.node != node));
        self.may_repeat = true;
        let incarnation = self.processes[&node].incarnation + 1;
        self.start(node, incarnation, Member::new(Incarnation::new(incarnation), 1));
        self.processes.get_mut(&node).unwrap().joins =
            self.groups.iter().map(|&group| (group, 0)).collect();
        for group in self.groups.clone() {
            for worker in (0..self.n_workers).map(WorkerId::new) {
                self.workers.insert((node, group, worker), TestWorker::default());
            }
        }
    }

    /// Applies pending commands, and lets removed members join again.
    pub(super) fn run_commands(&mut self) {
        if !self.is_leading {
            self.commands.clear();
            return;
        }
        while let Some(command) = self.commands.pop_front() {
            self.command(command);
        }
        for node in self.processes.keys().copied().collect::<Vec<_>>() {
            let process = &self.processes[&node];
            if process.is_suspended {
                continue;
            }
            let incarnation = process.incarnation;
            for (group, n_removals) in process.joins.clone() {
                self.processes.get_mut(&node).unwrap().joins.remove(&group);
                let incarnation = Incarnation::new(incarnation);
                self.command(Command::JoinGroup { group, node, incarnation, n_removals });
                self.begin(node, group);
            }
        }
    }

    /// Time passes, except for paused processes.
    pub(super) fn pass(&mut self, millis: u64) {
        self.now_ms += millis;
        self.wake();
        // A lone node has no failure detector.
        if self.is_leading && !self.is_instant && self.detector_wake_ms <= self.now_ms {
            self.check_members();
        }
        for node in self.processes.keys().copied().collect::<Vec<_>>() {
            let process = &self.processes[&node];
            if !process.is_suspended && process.wake_at_ms <= self.now_ms {
                self.processes.get_mut(&node).unwrap().wake_at_ms = u64::MAX;
                self.call_member(node, |process, now, out| process.member.wake(now, out));
            }
        }
    }

    fn check_batch(
        &mut self,
        node: NodeId,
        group: GroupId,
        batch: BatchId,
        deliveries: &[Delivery],
    ) {
        assert!(self.is_leading, "delivered without leading");
        assert!(!self.draining.contains(&group), "delivered while draining");
        let is_paused = self.state.groups().all().any(|found| found.id == group && found.is_paused);
        if let Some(claimed) = deliveries.iter().find(|delivery| delivery.is_claimed) {
            let claim = self.state.groups().claim(group, claimed.address()).unwrap();
            assert_eq!(
                (claim.kind, claim.instance.node, deliveries.len()),
                (ClaimKind::Take, node, 1)
            );
            // Its handler is already running, and a pause lets running handlers finish.
            self.n_claimed += 1;
        } else {
            assert!(!is_paused, "delivered while paused");
        }
        assert!((1..=DELIVERY_EVENTS_MAX).contains(&deliveries.len()));
        let sizes = deliveries.iter().map(|delivery| delivery.event.encoded_bytes());
        assert!(deliveries.len() == 1 || sizes.sum::<usize>() <= DELIVERY_BYTES_MAX);
        for (position, delivery) in deliveries.iter().enumerate() {
            self.in_doubt.remove(&(group, delivery.topic, delivery.offset));
            if !self.is_strict {
                let out = InFlight { node, batch, key_hash: delivery.event.key_hash, position };
                self.in_flight.insert((group, delivery.topic, delivery.offset), out);
                continue;
            }
            self.check_delivery(node, group, batch, position, delivery);
        }
        self.n_delivered += deliveries.len();
        self.delivered.extend(deliveries.iter().map(|d| (group, d.topic, d.offset)));
        self.last_batch = deliveries.iter().map(|delivery| delivery.offset.get()).collect();
    }

    fn check_delivery(
        &mut self,
        node: NodeId,
        group: GroupId,
        batch: BatchId,
        position: usize,
        d: &Delivery,
    ) {
        let seen = (group, d.topic, d.offset);
        let key_hash = d.event.key_hash;
        let mut is_redriven = false;
        match self.state.subscriptions().event_state(group, d.topic, d.offset) {
            EventState::Waiting { attempts, next, .. } => {
                assert_eq!(d.attempt, attempts + 1, "{seen:?}");
                assert!(
                    next.due_ms().is_some_and(|at_ms| at_ms <= self.now_ms),
                    "{seen:?} started during its back-off"
                );
            }
            EventState::Redriven => is_redriven = true,
            other => panic!("{seen:?} is delivered although it is {other:?}"),
        }
        assert!(!self.in_flight.contains_key(&seen), "{seen:?} is in flight twice");
        for (other, out) in &self.in_flight {
            if other.0 == group && out.key_hash == key_hash {
                assert_eq!((out.node, out.batch), (node, batch), "a key is in two batches");
            }
        }
        // In the order of the log, over all topics of the group.
        let is_earlier =
            |event: &&TopicOffset| !is_redriven && **event != TopicOffset::new(d.topic, d.offset);
        for &TopicOffset { topic, offset } in self.keys[&key_hash].iter().take_while(is_earlier) {
            let other = (group, topic, offset);
            let is_here = self.in_flight.get(&other).is_some_and(|out| out.batch == batch);
            let event_state = self.state.subscriptions().event_state(group, topic, offset);
            let is_settled = !matches!(event_state, EventState::Waiting { .. });
            assert!(
                is_here || is_settled || self.succeeded.contains(&other),
                "{seen:?} is delivered before {other:?} has an outcome"
            );
        }
        self.in_flight.insert(seen, InFlight { node, batch, key_hash, position });
    }

    pub(super) fn wake(&mut self) {
        if self.wake_at_ms.is_some_and(|at_ms| at_ms <= self.now_ms) {
            self.turn(Dispatcher::advance);
        }
    }

    /// Wakes the dispatcher too early. Returns when it wants to be woken next.
    pub(super) fn wake_early(&mut self) -> Option<u64> {
        self.turn(Dispatcher::advance);
        self.wake_at_ms
    }

    // The log.

    pub(super) fn command(&mut self, command: Command) {
        let mut entry = EntryBuilder::with_capacity(0);
        entry.push(SectionKind::Command, &command.encode());
        self.apply(entry, &[]);
    }

    /// Publishes a batch with few keys.
    pub(super) fn publish(&mut self, topic: TopicId, n_events: u64, n_keys: u64) {
        let keys = (0..n_events).map(|_| match self.rng.below(n_keys + 1) {
            0 => String::new(),
            n => format!("k-{n}"),
        });
        let keys: Vec<_> = keys.collect();
        self.publish_keyed(topic, &keys);
    }

    pub(super) fn publish_keyed<K: AsRef<str>>(&mut self, topic: TopicId, keys: &[K]) {
        let mut builder = RecordsBuilder::with_capacity(0);
        for key in keys {
            self.n_published += 1;
            let id = format!("e-{}", self.n_published);
            let key = key.as_ref();
            let payload = vec![b'p'; self.rng.below(self.payload_bytes) as usize];
            builder.push(&NewEvent {
                id: &id,
                kind: self.event_type,
                key: key.as_bytes(),
                time_ms: 0,
                headers: b"",
                payload: &payload,
            });
        }
        let mut entry = EntryBuilder::with_capacity(0);
        let section = builder.finish(topic, ProducerId::NONE, Sequence::new(0));
        entry.push(SectionKind::Records, &section);
        self.apply(entry, &[]);
    }

    /// Applies the oldest `n` proposals in one entry.
    pub(super) fn apply_proposals(&mut self, n: usize) {
        let mut entry = EntryBuilder::with_capacity(0);
        let n = n.min(self.proposals.len());
        let taken: Vec<_> = self.proposals.drain(..n).collect();
        for proposal in &taken {
            if proposal.kind == SectionKind::Transaction {
                let type_hash = Transaction::parse(proposal.body.clone()).unwrap().type_hash;
                assert_ne!(type_hash, TypeHash::default(), "a new leader knows the type too");
            }
            entry.push(proposal.kind, &proposal.body);
        }
        self.apply(entry, &taken);
    }

    pub(super) fn apply_late(&mut self) {
        let late = std::mem::take(&mut self.late);
        if late.is_empty() {
            return;
        }
        let mut entry = EntryBuilder::with_capacity(0);
        for proposal in late {
            entry.push(proposal.kind, &proposal.body);
        }
        self.apply(entry, &[]);
    }

    fn apply(&mut self, entry: EntryBuilder, taken: &[Proposal]) {
        // Entries of an earlier term come before entries of a later term.
        self.apply_late();
        if entry.n_sections() == 0 {
            return;
        }
        self.index += 1;
        let data = entry.finish(NODE, self.now_ms, self.now_ms);
        let mut effects = Vec::new();
        self.state.apply(LogIndex::new(self.index), &data, &mut effects).unwrap();
        for effect in &effects {
            self.note(effect);
        }
        self.turn(|it, now| it.apply_effects(now, &effects));
        self.failure_detector.apply_effects(self.now(), &effects);
        self.replies.extend(taken.iter().map(|proposal| proposal.token));
        if !self.replies_are_slow || (!self.fails_at_once && self.chance(5)) {
            self.reply();
        }
    }

    /// Replies to applied proposals.
    pub(super) fn reply(&mut self) {
        while let Some(token) = self.replies.pop_front() {
            self.turn(|it, now| it.proposal_applied(now, token));
        }
    }

    fn note(&mut self, effect: &Effect) {
        match effect {
            Effect::Accepted(accepted) => {
                let OffsetRange { topic, first, .. } = accepted.offset_range;
                let records = accepted.records.clone();
                for (event, n) in records.events().zip(0..) {
                    let event = event.unwrap();
                    self.keys
                        .entry(event.key_hash)
                        .or_default()
                        .push(TopicOffset::new(topic, first.plus(n)));
                    if topic == self.mails {
                        let is_new = self.mail_ids.insert(event.id().to_owned());
                        assert!(is_new, "a transaction was published twice");
                    }
                }
                let Accepted { offset_range, index, at, .. } = *accepted;
                let block = Block { offset_range, index, at, stored_ms: self.now_ms, records };
                self.log.entry(topic).or_default().push(block);
            }
            Effect::MembersChanged { group, members, .. } => self.fence(*group, members),
            Effect::Write(write) => self.dead_letter_rows.write(write),
            Effect::Failed { .. } => self.n_failures_counted += 1,
            &Effect::Settled { group, topic, range, dead: true } => {
                *self.n_ends.entry((group, topic, range.start)).or_default() += 1;
            }
            Effect::Redriven { group, dead_letter } => {
                let seen = (*group, dead_letter.topic, dead_letter.offset);
                self.succeeded.remove(&seen);
                *self.n_redriven.entry(seen).or_default() += 1;
            }
            Effect::CommandApplied { reply, .. } => {
                // A late join is refused.
                let is_late = matches!(reply, Err(Refused::OutdatedJoin { .. }));
                assert!(reply.is_ok() || is_late || self.emits_to != self.mails, "{reply:?}");
            }
            _ => {}
        }
    }

    /// The events that removed members hold are not in flight any more.
    fn fence(&mut self, group: GroupId, members: &[ProcessId]) {
        let is_member = |node: NodeId| members.iter().any(|member| member.node == node);
        self.in_flight.retain(|&seen, &mut out| {
            let stays = seen.0 != group || is_member(out.node);
            self.in_doubt.extend((!stays).then_some((seen, (out, None))));
            stays
        });
        for (seen, running) in &mut self.running {
            let of_group = running.iter_mut().filter(|_| seen.0 == group);
            of_group.for_each(|it| it.is_fenced |= !is_member(it.node));
        }
    }

    pub(super) fn lose(&mut self, at: usize) {
        if let Some(proposal) = self.proposals.remove(at) {
            self.turn(|it, now| it.proposal_lost(now, proposal.token));
        }
    }

    /// Later reads find gaps instead of these events.
    pub(super) fn remove_events(&mut self, topic: TopicId, is_removed: impl Fn(u64) -> bool) {
        let blocks = self.log.get_mut(&topic).unwrap();
        *blocks =
            blocks.drain(..).flat_map(|it| it.retain(|at, _| !is_removed(at.get()))).collect();
    }

    /// Replies to a read, sometimes with a failure.
    pub(super) fn reply_to_read(&mut self, may_fail: bool) {
        let Some(read @ EventRead { topic, from, .. }) = self.reads.pop_front() else { return };
        let fails = may_fail && self.chance(10);
        let is_after = |Block { offset_range, .. }: &&Block| {
            from < offset_range.first.plus(offset_range.n_events.into())
        };
        let n_blocks = 1 + self.rng.below(4) as usize;
        let blocks = self.log.get(&topic).map_or(&[][..], Vec::as_slice);
        let blocks: Vec<_> = blocks.iter().filter(is_after).take(n_blocks).cloned().collect();
        let result = if fails && self.chance(50) {
            ReadResult::Failed("played".to_owned())
        } else if fails || blocks.is_empty() {
            ReadResult::End
        } else {
            ReadResult::Blocks(blocks)
        };
        self.turn(|it, now| it.end_read(now, read, result));
    }

    /// Replies to a store read as an empty store would.
    pub(super) fn reply_to_store_read(&mut self) {
        let Some(StoreRead { group, id, query }) = self.store_reads.pop_front() else { return };
        let rows = match query {
            StoreQuery::Rows { keys, .. } => {
                keys.into_iter().map(|key| (key, Bytes::new())).collect()
            }
            StoreQuery::Timers { .. } => Vec::new(),
        };
        let result = StoreResult { group, id, rows: Ok(rows), entry_sizes: Vec::new() };
        self.turn(|it, now| it.end_store_read(now, result));
    }

    /// Ends the leadership. Proposals are applied before the next term, later, or never. Some are
    /// reported as lost.
    pub(super) fn follow(&mut self) {
        self.is_leading = false;
        self.turn(|it, _| it.stop_leading());
        self.failure_detector.stop_leading();
        self.commands.clear();
        if self.is_instant || self.chance(70) {
            for node in self.processes.keys().copied().collect::<Vec<_>>() {
                self.break_link(node);
            }
        }
        if self.chance(50) {
            self.n_leads += 1;
            self.dispatcher = self.new_dispatcher(Token::new(self.n_leads << 20));
        }
        // The log takes the first proposals at once, some of the next proposals late, and loses the
        // rest.
        let n_applied = self.rng.below(4) as usize;
        let n_late = self.rng.below(4) as usize;
        for (proposal, n) in std::mem::take(&mut self.proposals).into_iter().zip(0..) {
            if self.chance(50) {
                self.turn(|it, now| it.proposal_lost(now, proposal.token));
            }
            if n < n_applied {
                let mut entry = EntryBuilder::with_capacity(0);
                entry.push(proposal.kind, &proposal.body);
                self.apply(entry, &[]);
            } else if n < n_applied + n_late {
                self.late.push(proposal);
            }
        }
    }

    /// A worker of another leader handles an event.
    pub(super) fn settle_elsewhere(&mut self, group: GroupId, topic: TopicId) {
        assert!(!self.is_leading);
        self.apply_late();
        let end = self.state.topic(topic).unwrap().end.get();
        let offset = Offset::new(self.rng.below(end.max(1)));
        let seen = (group, topic, offset);
        let is_open = matches!(
            self.state.subscriptions().event_state(group, topic, offset),
            EventState::Waiting { .. }
        );
        // As long as no member is removed, no other worker can have an event that is in flight
        // here.
        let is_out = self.in_flight.contains_key(&seen) && !self.may_repeat;
        if !is_open || is_out || self.succeeded.contains(&seen) {
            return;
        }
        let ranges = vec![AckRange { start: offset, len: 1 }];
        let body = Acks {
            group,
            topic,
            ranges,
            failed_attempts: Vec::new(),
            ignored: Vec::new(),
            skipped: Vec::new(),
            handled_types: Vec::new(),
            are_gaps: false,
        }
        .encode();
        let mut entry = EntryBuilder::with_capacity(0);
        entry.push(SectionKind::Acks, &body);
        self.apply(entry, &[]);
        *self.n_ends.entry(seen).or_default() += 1;
        self.n_settled_elsewhere += 1;
    }

    /// Another leader has given up the event with this key.
    pub(super) fn give_up_elsewhere(
        &mut self,
        group: GroupId,
        topic: TopicId,
        at: u64,
        _key: &str,
    ) {
        let snapshots = self.state.groups().snapshots();
        let snapshot = snapshots.iter().find(|snapshot| snapshot.group == group).unwrap();
        let failed_attempt = FailedAttempt {
            offset: Offset::new(at),
            epoch: snapshot.epoch,
            is_counted: true,
            class: FailureClass::Error,
            next: NextAttempt::GivenUp(DeadReason::AttemptsExhausted),
            message: "too often".to_owned(),
        };
        let failed_attempts = vec![failed_attempt];
        let mut entry = EntryBuilder::with_capacity(0);
        let acks = Acks {
            group,
            topic,
            ranges: Vec::new(),
            failed_attempts,
            ignored: Vec::new(),
            skipped: Vec::new(),
            handled_types: Vec::new(),
            are_gaps: false,
        };
        entry.push(SectionKind::Acks, &acks.encode());
        self.apply(entry, &[]);
    }

    pub(super) fn lead(&mut self) {
        // A replica leads only after it has applied all earlier terms.
        self.apply_late();
        self.is_leading = true;
        let snapshots = self.state.groups().snapshots();
        self.failure_detector.start_leading(self.now(), &snapshots);
        self.wake_detector_later();
        self.turn(|it, now| it.start_leading(now, &snapshots));
        if self.is_instant {
            self.link(NODE);
        }
    }

    // The workers.

    /// One small turn of a worker.
    pub(super) fn work_at(&mut self, node: NodeId, group: GroupId, worker: WorkerId) {
        let now = self.now();
        let worker_key = (node, group, worker);
        let process = &self.processes[&node];
        let is_suspended = process.is_suspended;
        let may_start = now < process.member.member_lease_end();
        let Some(found) = self.workers.get_mut(&worker_key) else { return };
        if !found.is_up || is_suspended {
            return;
        }
        if let Some(running) = found.batches.running() {
            let delivery = running.delivery.clone();
            if self.fail_percent > 0 && self.chance(2) {
                self.crash_at(node, group, worker);
                return;
            }
            let result = self.delivery_result(group, &delivery);
            self.ended(node, (group, delivery.topic, delivery.offset));
            let found = self.workers.get_mut(&worker_key).unwrap();
            found.batches.finish(result, now);
        } else if may_start && let Some(delivery) = found.batches.next(now, true) {
            self.started(node, group, &delivery);
        }
        let found = self.workers.get_mut(&worker_key).unwrap();
        if let Some(report) = found.batches.take_report(now) {
            found.reports.push_back(report);
        }
    }

    /// No event may run at two members at the same time, unless one of them was removed after its
    /// lease had expired.
    fn started(&mut self, node: NodeId, group: GroupId, delivery: &Delivery) {
        let seen = (group, delivery.topic, delivery.offset);
        let running = self.running.entry(seen).or_default();
        assert!(running.iter().all(|it| it.is_fenced), "{seen:?} runs at {running:?} and {node}");
        running.push(Running { node, is_fenced: false });
        // A reaction is no attempt.
        if delivery.given_up.is_none() {
            self.started.push(seen);
        }
    }

    fn ended(&mut self, node: NodeId, seen: Seen) {
        let running = self.running.entry(seen).or_default();
        let worker_key = running.iter().position(|it| it.node == node).unwrap();
        running.remove(worker_key);
    }

    /// The worker handles everything that it holds, without reporting it.
    pub(super) fn work_only(&mut self, group: GroupId, worker: WorkerId) {
        while !self.workers[&(NODE, group, worker)].batches.is_idle() {
            self.work_at(NODE, group, worker);
        }
    }

    pub(super) fn work_and_report(&mut self, group: GroupId, worker: WorkerId) {
        self.work_only(group, worker);
        self.take_report_at(NODE, group, worker);
    }

    fn delivery_result(&mut self, group: GroupId, delivery: &Delivery) -> DeliveryResult {
        let message = "played".to_owned();
        if delivery.given_up.is_some() {
            return DeliveryResult::Reacted(Vec::new());
        }
        if self.dead_letter_percent > 0 && self.chance(self.dead_letter_percent) {
            return DeliveryResult::DeadLetter { reason: DeadReason::Fatal, message, trace: None };
        }
        if self.poison == Some(delivery.event.key_hash) {
            let after = Duration::from_secs(60);
            return DeliveryResult::Retry { after, class: FailureClass::Error, message };
        }
        if self.fails_at_once {
            let after = Duration::ZERO;
            return DeliveryResult::Retry { after, class: FailureClass::Error, message };
        }
        if self.chance(self.fail_percent) {
            if delivery.attempt > 4 || self.chance(20) {
                let reason = DeadReason::Fatal;
                return if self.chance(50) {
                    DeliveryResult::DeadLetter { reason, message, trace: None }
                } else {
                    DeliveryResult::GiveUp {
                        reason,
                        class: FailureClass::Error,
                        message,
                        trace: None,
                    }
                };
            }
            // Sometimes the event is retried at once.
            let after = if self.chance(20) { 0 } else { self.rng.below(300) };
            let after = Duration::from_millis(after);
            return DeliveryResult::Retry { after, class: FailureClass::Error, message };
        }
        if group == self.groups[0] && !self.has_plain_acks && (self.always_emits || self.chance(20))
        {
            return DeliveryResult::DoneEmitting(vec![self.mail(group, delivery)]);
        }
        if self.chance(10) { DeliveryResult::Ignored } else { DeliveryResult::Done }
    }

    fn mail(&self, group: GroupId, delivery: &Delivery) -> Bytes {
        let seen = (group, delivery.topic, delivery.offset);
        let n_redriven = self.n_redriven.get(&seen).copied().unwrap_or_default();
        let topic = delivery.topic.get();
        let offset = delivery.offset;
        // After a seek an event is handled again, and may emit again.
        let id = format!("m-{topic}-{offset}-{n_redriven}-{}", self.n_seeks);
        let mut builder = RecordsBuilder::with_capacity(0);
        let key = delivery.event.key();
        let kind = "mail.v1";
        builder.push(&NewEvent { id: &id, kind, key, time_ms: 0, headers: b"", payload: b"" });
        builder.finish(self.emits_to, ProducerId::NONE, Sequence::new(0))
    }

    /// The worker crashes during an event. All its reports arrive before the member learns of it.
    pub(super) fn crash_at(&mut self, node: NodeId, group: GroupId, worker: WorkerId) {
        let now = self.now();
        let worker_key = (node, group, worker);
        let found = self.workers.get_mut(&worker_key).unwrap();
        let running = found.batches.running().map(|running| running.delivery.clone());
        let blame = |_: &Delivery| DeliveryResult::Retry {
            after: Duration::from_millis(100),
            class: FailureClass::Panic,
            message: "played".to_owned(),
        };
        let reports = found.batches.crash(blame, now);
        found.is_up = false;
        found.reports.extend(reports);
        if let Some(delivery) = running {
            self.ended(node, (group, delivery.topic, delivery.offset));
        }
        while !self.workers[&worker_key].reports.is_empty() {
            self.take_report_at(node, group, worker);
        }
        self.worker_stopped(node, group, worker);
    }

    /// The worker stops without a report.
    pub(super) fn lose_worker(&mut self, node: NodeId, group: GroupId, worker: WorkerId) {
        let found = self.workers.get_mut(&(node, group, worker)).unwrap();
        let running = found.batches.running().map(|running| running.delivery.clone());
        *found = TestWorker::default();
        if let Some(delivery) = running {
            self.ended(node, (group, delivery.topic, delivery.offset));
        }
        self.worker_stopped(node, group, worker);
    }

    fn worker_stopped(&mut self, node: NodeId, group: GroupId, worker: WorkerId) {
        self.turn_member(node, member::Input::WorkerDown { group, worker });
    }

    pub(super) fn worker_up_if_down(&mut self, node: NodeId, group: GroupId, worker: WorkerId) {
        let is_up = self.workers.get(&(node, group, worker)).is_none_or(|found| found.is_up);
        let process = &self.processes[&node];
        if !is_up && !process.is_suspended && !process.joins.contains_key(&group) {
            self.worker_up_at(node, group, worker);
        }
    }

    pub(super) fn lose_worker_if_up(&mut self, node: NodeId, group: GroupId, worker: WorkerId) {
        if self.workers.get(&(node, group, worker)).is_some_and(|found| found.is_up) {
            self.lose_worker(node, group, worker);
        }
    }

    /// The member gets the oldest report of a worker.
    pub(super) fn take_report_at(&mut self, node: NodeId, group: GroupId, worker: WorkerId) {
        if self.processes[&node].is_suspended {
            return;
        }
        let Some(found) = self.workers.get_mut(&(node, group, worker)) else { return };
        let Some(report) = found.reports.pop_front() else { return };
        for outcome in report.outcomes.clone().into_vec() {
            let seen = (group, outcome.topic, outcome.offset);
            let is_its = |out: &InFlight| (out.node, out.batch) == (node, report.batch);
            let Some(_) = self.in_flight.get(&seen).filter(|out| is_its(out)) else {
                assert!(self.may_repeat, "{seen:?} was not in flight");
                if let Some(doubted) = self.in_doubt.get_mut(&seen).filter(|it| is_its(&it.0)) {
                    doubted.1 = Some(outcome.result.is_success());
                }
                continue;
            };
            self.in_flight.remove(&seen);
            self.n_failures_reported += usize::from(matches!(
                outcome.result,
                DeliveryResult::Retry { .. } | DeliveryResult::GiveUp { .. }
            ));
            self.n_dead_letters_reported +=
                usize::from(matches!(outcome.result, DeliveryResult::DeadLetter { .. }));
            let is_transaction = matches!(outcome.result, DeliveryResult::DoneEmitting(_));
            if is_transaction
                || matches!(outcome.result, DeliveryResult::Done | DeliveryResult::Ignored)
            {
                self.n_transactions += usize::from(is_transaction);
                self.succeeded.insert(seen);
                *self.n_ends.entry(seen).or_default() += 1;
            }
        }
        if report.n_returned > 0 {
            let of_batch = |out: &InFlight| (out.node, out.batch) == (node, report.batch);
            let held = self.in_flight.values().chain(self.in_doubt.values().map(|(out, _)| out));
            let last = held.filter(|out| of_batch(out)).map(|out| out.position).max();
            let n_kept = last.map_or(0, |last| last + 1).saturating_sub(report.n_returned as usize);
            self.in_flight.retain(|_, out| !of_batch(out) || out.position < n_kept);
            self.in_doubt.retain(|_, (out, _)| !of_batch(out) || out.position < n_kept);
        }
        self.turn_member(node, member::Input::Report { group, worker, report });
    }

    pub(super) fn drain(&mut self, group: GroupId) {
        self.draining.insert(group);
        self.turn_member(NODE, member::Input::ServiceDraining { group });
    }

    pub(super) fn serve(&mut self, group: GroupId) {
        self.draining.remove(&group);
        self.service_up(NODE, group);
    }

    // The end.

    /// Repairs all faults, finishes all work, and checks that each event was settled once.
    pub(super) fn finish(&mut self) {
        self.fail_percent = 0;
        self.fails_at_once = false;
        self.poison = None;
        self.dead_letter_percent = 0;
        if !self.is_leading {
            self.lead();
        }
        self.apply_late();
        for process in self.processes.values_mut() {
            process.is_suspended = false;
        }
        if !self.is_instant {
            self.heal();
        }
        for group in self.groups.clone() {
            self.command(Command::SetPaused { group, is_paused: false });
            self.serve(group);
        }
        let worker_keys: Vec<_> = self.workers.keys().copied().collect();
        for (node, group, worker) in worker_keys {
            self.worker_up_if_down(node, group, worker);
        }
        self.run(|_| false);
        self.check_end();
    }

    /// All links are up, all leases are valid, and removed members have joined again.
    pub(super) fn heal(&mut self) {
        for _ in 0..300 {
            for node in self.processes.keys().copied().collect::<Vec<_>>() {
                self.link(node);
            }
            self.transfer_all();
            self.run_commands();
            self.transfer_all();
            self.pass(10);
        }
    }

    /// Continues without faults until there is nothing to do, or until `is_enough`.
    pub(super) fn run(&mut self, is_enough: impl Fn(&Self) -> bool) {
        for _ in 0..10_000_000_u64 {
            if is_enough(self) {
                return;
            }
            self.apply_proposals(1_000);
            self.run_commands();
            self.reply();
            if self.work_on() && self.proposals.is_empty() {
                let Some(at_ms) = self.wake_at_ms else { return };
                if self.is_instant {
                    self.now_ms = self.now_ms.max(at_ms);
                    self.wake();
                } else {
                    self.pass(10);
                }
            }
        }
        self.give_up();
    }

    /// The same while no time passes and no proposal is applied.
    pub(super) fn run_without_log(&mut self) {
        for _ in 0..10_000_000_u64 {
            if self.work_on() {
                return;
            }
        }
        self.give_up();
    }

    /// One turn of everything except for the log. Returns whether there was nothing to do.
    fn work_on(&mut self) -> bool {
        let mut is_group_idle = true;
        self.reply_to_read(false);
        self.transfer_all();
        let worker_keys: Vec<_> = self.workers.keys().copied().collect();
        for (node, group, worker) in worker_keys {
            self.work_at(node, group, worker);
            self.take_report_at(node, group, worker);
            let found = &self.workers[&(node, group, worker)];
            is_group_idle &= found.batches.is_idle() && found.reports.is_empty();
        }
        let all = self.processes.values();
        is_group_idle &=
            all.clone().all(|process| process.up.is_empty() && process.down.is_empty());
        is_group_idle && self.reads.is_empty()
    }

    /// The ids of all emitted events, in the order of the log.
    pub(super) fn emitted_ids(&self) -> Vec<String> {
        let sections = self.log.get(&self.mails).into_iter().flatten();
        let events = sections.flat_map(|block| block.records.events());
        events.map(|event| event.unwrap().id().to_owned()).collect()
    }

    /// The member that holds an event.
    pub(super) fn holder(&self, group: GroupId, topic: TopicId, at: Offset) -> Option<NodeId> {
        self.in_flight.get(&(group, topic, at)).map(|out| out.node)
    }

    pub(super) fn is_running(
        &self,
        node: NodeId,
        group: GroupId,
        topic: TopicId,
        at: Offset,
    ) -> bool {
        let running = self.running.get(&(group, topic, at));
        running.is_some_and(|all| all.iter().any(|it| it.node == node))
    }

    pub(super) const fn n_failures_reported(&self) -> usize {
        self.n_failures_reported
    }

    fn give_up(&self) {
        panic!(
            "the run does not end: {:?}",
            self.groups.iter().map(|&g| self.dispatcher.observe(g))
        );
    }

    fn check_end(&self) {
        for (node, process) in &self.processes {
            assert!(process.member.is_idle(), "{node} still keeps committed outcomes");
        }
        for group in self.state.groups().all() {
            let observed = self.dispatcher.observe(group.id).unwrap();
            for subscription in &group.subscriptions {
                assert_eq!(subscription.lag, 0, "{subscription:?} {observed:?}");
                for offset in (0..subscription.end.get()).map(Offset::new) {
                    let seen = (group.id, subscription.topic, offset);
                    let n_ends = self.n_ends.get(&seen).copied().unwrap_or_default();
                    let n_redriven = self.n_redriven.get(&seen).copied().unwrap_or_default();
                    assert!(n_redriven < n_ends, "{seen:?} was not settled");
                    if !self.may_repeat {
                        assert_eq!(n_ends, 1 + n_redriven, "{seen:?} was not settled exactly once");
                    }
                }
            }
            assert_eq!(group.n_redriven, 0);
            assert_eq!(observed, Default::default(), "something is still in flight");
        }
        if !self.may_repeat {
            assert_eq!(self.mail_ids.len(), self.n_transactions);
            // Attempts that another node has settled meanwhile do not count.
            let n_most = self.n_failures_reported + self.n_dead_letters_reported;
            let n_least = self.n_failures_reported.saturating_sub(self.n_settled_elsewhere);
            let is_exact = (n_least..=n_most).contains(&self.n_failures_counted);
            assert!(is_exact, "attempts are not counted exactly once");
        }
    }
}
