//! The process: passes messages between its parts, and I/O to its driver.
//!
//! ```text
//!   callers ─▶ producer ─▶ replica ─▶ log          `step`: at once, with each input
//!                             │
//!                             ▼
//!   workers ◀─▶ member ◀─▶ dispatcher              `deliver`: afterwards, in pieces
//! ```
//!
//! If another process leads, the producer, the member and commands reach it over the connection to
//! the leader.
//!
//! Invariants:
//! - Time is checked in every step. No heartbeat has to wait for other inputs.
//! - The log goes first: its next write is output before any delivery work is done.
//! - A change of leadership reaches all parts in the same step. Pending delivery work is dropped,
//!   because the leader's snapshot has it. So nothing that was decided in one term is proposed in
//!   another.

mod commands;

mod connected_peers;

mod delivery;

mod drain;

mod instance_monitor;

mod instances;

mod leader;

mod memberships;

mod next_work;

mod peers;

mod publish_rates;

mod requests;

mod scheduled;

mod screened_batches;

mod releaser;

mod ticker;

mod throttling;

mod upgrade;

#[cfg(test)]
mod process_test;

#[cfg(test)]
mod releaser_test;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tidings_log::Reader;
use tidings_replica::{
    Input as ReplicaInput, Output as ReplicaOutput, Proposal, ProposeRefused, Replica, StepTime,
};
use tidings_types::effect::{Effect, GroupSnapshot};
use tidings_types::erasure::ErasureScope;
use tidings_types::id::{GroupId, Incarnation, NodeId, Token};
use tidings_types::layout::command::{Command, PoisonEvent};
use tidings_types::layout::entry::SectionKind;
use tidings_types::limits::TICK;
use tidings_types::seam::{Rng, SplitMix};

use crate::backlog::Backlog;
use crate::declaration::Declaration;
use crate::dispatcher::{self, Dispatcher, GroupCounts};
use crate::failure_detector::FailureDetector;
use crate::input::{Input, StateEdit};
use crate::member::{self, Member};
use crate::message::{CommandFailure, Message, NotProposed};
use crate::output::{Note, Output};
use crate::process::connected_peers::ConnectedPeers;
use crate::process::instance_monitor::InstanceMonitor;
use crate::process::leader::LeaderSearch;
use crate::process::memberships::GroupMemberships;
use crate::process::publish_rates::PublishRates;
use crate::process::releaser::Releaser;
use crate::process::requests::{Requester, Requests};
use crate::process::screened_batches::ScreenedBatches;
use crate::process::ticker::Ticker;
use crate::producer::{self, BatchSender, OpenBatches, Producer};
use crate::screening::{Screened, screen};
use crate::session::{SessionId, ToLeader, ToMember};
use crate::task::{Done, EventRead, ReadResult, StoreResult, Task};

pub use leader::Leader;
pub use next_work::NextWork;

/// The stage that a stopping process has reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Drain {
    /// The process is not stopping.
    No,
    /// Events are in flight, or outcomes are not committed.
    Finishing,
    /// The process is handing over, until this time at most.
    HandingOver(Duration),
    Done,
}

/// The parts that a process starts with.
pub struct Parts {
    pub node: NodeId,
    /// How often the node has started, including this start.
    pub incarnation: Incarnation,
    /// The replica, and the outputs of opening it. A service instance has no replica.
    pub replica: Option<(Box<Replica>, Vec<ReplicaOutput>)>,
    /// Scales the member leases: 1, or more for longer timeouts. `None` if there are no
    /// other processes, so that member leases are not needed.
    pub timeout_factor: Option<u32>,
    /// The events that the last process of this node was handling when it crashed.
    pub poison_events: Vec<PoisonEvent>,
    /// Bytes of events that the dispatcher may hold, over all groups.
    pub payload_bytes: usize,
    /// Unsettled events that the dispatcher may track, over all groups.
    pub tracked_events: usize,
    /// The batches that callers fill.
    pub batches: Arc<OpenBatches>,
    /// Generates producer ids, so its seed must be random.
    pub rng: SplitMix,
}

/// The time after which all services of this process have had the chance to join their groups.
const FORMER_GROUPS_AFTER: Duration = Duration::from_secs(10);

/// One process of the cluster. `R` is the value that its driver needs to reply to a caller.
pub struct Process<R> {
    node: NodeId,
    incarnation: Incarnation,
    replica: Option<Box<Replica>>,
    reader: Option<Reader>,
    producer: Producer<SplitMix>,
    sender: BatchSender,
    requests: Requests<R>,
    search: LeaderSearch,
    connected_peers: ConnectedPeers,
    /// Connected nodes that have asked to be added to the cluster.
    joining: BTreeSet<NodeId>,
    instances: InstanceMonitor,
    publish_rates: PublishRates,
    screened_batches: ScreenedBatches,
    memberships: GroupMemberships<R>,
    drain: Drain,
    /// The events that the last process of this node was handling when it crashed. Until the log has them, no group is
    /// joined: a possible poison event must not be delivered with other events.
    poison_events: Vec<PoisonEvent>,
    /// When they are reported again, unless there is a reply.
    report_crash_at: Duration,
    /// The time before which no higher cluster version is proposed.
    raise_version_at: Duration,
    releaser: Releaser,
    ticker: Ticker,
    /// When the last process of this node is removed from the groups that this process has not
    /// joined. `None` if that is done, or if the failure detector does it.
    leave_former_at: Option<Duration>,
    dispatcher: Dispatcher,
    /// The failure detector; `None` if there are no other processes.
    detector: Option<FailureDetector>,
    member: Member,
    /// Pending delivery work, in order.
    work: VecDeque<Work>,
    /// The reads of the dispatcher that the driver has not finished.
    n_reads: usize,
    tick_at: Duration,
    /// The earliest time that delivery or the scheduled events have requested.
    wake_at: Duration,
    is_stopping: bool,
    /// Sections for the replica. Empty between steps.
    proposals: Vec<Proposal>,
}

/// A piece of delivery work, which waits until the log has had its turn.
#[derive(Debug)]
enum Work {
    /// Applied entries, from the effect with this index on.
    Effects(Arc<Vec<Effect>>, usize),
    ProposalApplied(Token),
    ProposalLost(Token),
    EventsRead(EventRead, ReadResult),
    StoreRead(StoreResult),
    OfferStateRoom,
    EditState(Token, GroupId, StateEdit),
    /// A message from the member of another process.
    FromMember(NodeId, SessionId, ToLeader),
    MemberDisconnected(NodeId, SessionId),
    HoldDelivery {
        group: GroupId,
        is_on_hold: bool,
    },
    ReleaseKeys(Arc<ErasureScope>),
    Throttle {
        group: GroupId,
        is_throttled: bool,
    },
    /// A message from the dispatcher of another process.
    FromLeader(SessionId, ToMember),
    /// An input from a service or a worker.
    FromService(member::Input),
    /// This process has joined a group.
    Joined(GroupId, Declaration),
    /// The log refused the command to join, because this process was removed without knowing it.
    JoinRefused {
        group: GroupId,
        n_removals: u32,
    },
    Wake,
}

impl Work {
    /// Whether the work is for the member, which keeps its state when the leader changes.
    const fn is_for_member(&self) -> bool {
        matches!(
            self,
            Self::FromLeader(..)
                | Self::FromService(_)
                | Self::Joined(..)
                | Self::JoinRefused { .. }
        )
    }
}

/// Maximum delivery work in one piece, as events × groups: about 150 µs. One entry can bring a
/// hundred times as much, and heartbeats and writes must not wait for that.
const PIECE_MAX: usize = 1_000;

/// The maximum number of rounds in one exchange of messages. The parts of a process exchange a few messages per step.
/// More than this is an endless loop.
const ROUNDS_MAX: usize = 10_000;

impl<R> Process<R> {
    /// Starts a process, and appends its first outputs to `out`.
    pub fn new(parts: Parts, now: StepTime, out: &mut Vec<Output<R>>) -> Self {
        let Parts {
            node,
            incarnation,
            replica,
            timeout_factor,
            poison_events,
            batches,
            mut rng,
            payload_bytes,
            tracked_events,
        } = parts;
        let (replica, opened) = replica.unzip();
        let search = LeaderSearch::new(SplitMix::new(rng.next_u64()));
        let member = match timeout_factor {
            Some(factor) => Member::new(incarnation, factor),
            None => Member::alone(incarnation),
        };
        let mut process = Self {
            node,
            incarnation,
            reader: replica.as_deref().map(Replica::reader),
            replica,
            producer: Producer::new(rng),
            sender: BatchSender::new(batches),
            requests: Requests::new(),
            search,
            connected_peers: ConnectedPeers::default(),
            joining: BTreeSet::new(),
            instances: InstanceMonitor::default(),
            publish_rates: PublishRates::default(),
            screened_batches: ScreenedBatches::default(),
            memberships: GroupMemberships::new(),
            drain: Drain::No,
            poison_events,
            raise_version_at: Duration::ZERO,
            report_crash_at: now.mono,
            releaser: Releaser::default(),
            ticker: Ticker::default(),
            leave_former_at: timeout_factor.is_none().then(|| now.mono + FORMER_GROUPS_AFTER),
            dispatcher: Dispatcher::new(Token::new(1))
                .with_payload_bytes(payload_bytes)
                .with_tracked_events(tracked_events),
            detector: timeout_factor.map(FailureDetector::new),
            member,
            work: VecDeque::new(),
            n_reads: 0,
            tick_at: now.mono,
            wake_at: Duration::MAX,
            is_stopping: false,
            proposals: Vec::new(),
        };
        for output in opened.into_iter().flatten() {
            process.execute_replica_output(now, output, out);
        }
        process.exchange_messages(now, out);
        process
    }

    /// The replica, for status and reads. `None` if the process only runs services.
    pub fn replica(&self) -> Option<&Replica> {
        self.replica.as_deref()
    }

    /// Which process leads.
    pub const fn leader(&self) -> Leader {
        self.search.leader()
    }

    /// When [`Input::Wake`] is needed, by the monotonic clock.
    pub fn wake_at(&self) -> Duration {
        let replica = self.replica.as_deref().and_then(Replica::wake_at);
        let send_at = self.sender.send_at().filter(|_| !self.is_stopping);
        let others = [replica, self.producer.wake_at(), send_at].into_iter().flatten();
        others.fold(self.tick_at.min(self.wake_at), Duration::min)
    }

    /// Until when workers may start events, because this process has a member lease from the leader.
    pub fn member_lease_end(&self) -> Duration {
        self.member.member_lease_end()
    }

    /// Whether no event of a group is in flight and every outcome is committed. Dead letters that
    /// wait for free quota do not count. `None` if this process does not lead.
    pub fn is_group_idle(&self, group: GroupId) -> Option<bool> {
        let leads = self.leader() == Leader::This;
        leads.then(|| self.work.is_empty() && self.dispatcher.is_group_idle(group))
    }

    /// Number of a group's events in each state, if this process leads.
    pub fn observe(&self, group: GroupId) -> Option<GroupCounts> {
        self.dispatcher.observe(group)
    }

    /// Which events of a group wait, and why, if this process leads. It visits every key.
    pub fn backlog(&self, group: GroupId) -> Option<Backlog> {
        self.dispatcher.backlog(group)
    }

    /// Handles one input, and appends its outputs to `out`, in order.
    ///
    /// Then call [`Process::deliver`] until it returns `false`. Other inputs may come in between.
    pub fn step(&mut self, now: StepTime, input: Input<R>, out: &mut Vec<Output<R>>) {
        self.wake(now, out);
        match input {
            Input::Wake => {}
            Input::BatchReady(topic) => self.sender.batch_ready(topic),
            Input::Compressed(batch) => self.producer.batch_compressed(now.mono, batch),
            Input::Request { request, reply } => self.request(now, request, reply, out),
            Input::JoinGroup { group, declaration, reply } => {
                self.join_group(now, group, declaration, reply, out);
            }
            Input::ChangeReplicas { change, reply } => {
                self.change_replicas(now, change, reply, out)
            }
            Input::EditState { group, edit, reply } => {
                self.edit_state(now, group, edit, reply, out)
            }
            Input::AnnounceCommit => self.step_replica(now, ReplicaInput::AnnounceCommit, out),
            Input::TransferLeadership { to } => {
                self.step_replica(now, ReplicaInput::TransferLeadership { to }, out);
            }
            Input::RecoverWithout(nodes) => {
                self.step_replica(now, ReplicaInput::RecoverWithout(nodes), out);
            }
            Input::Written(written) => {
                self.step_replica(now, ReplicaInput::Persisted(written), out);
            }
            Input::TaskDone(result) => match result.0 {
                Done::Replica(input, _) => self.step_replica(now, input, out),
                Done::StoreRead(result) => self.end_read(Work::StoreRead(result)),
                Done::EventsRead(read, result) => self.end_read(Work::EventsRead(read, result)),
                Done::ScheduledRead(found) => self.scheduled_read(now, found, out),
            },
            Input::Member(input) => self.service_input(input),
            Input::HandlersBlocked(group) => self.handlers_blocked(group),
            Input::HandlersUnblocked(group) => self.memberships.unblock(group),
            Input::HoldDelivery { group, is_on_hold } => {
                self.work.push_back(Work::HoldDelivery { group, is_on_hold });
            }
            // A hold starts before any waiting work, and ends after the effects of its erasure.
            Input::HoldKeys(scope) => {
                self.dispatch(now, |it, now| it.hold_keys(now, &scope, true));
                self.exchange_delivery_messages(now, out);
            }
            Input::ReleaseKeys(scope) => self.work.push_back(Work::ReleaseKeys(scope)),
            Input::LinkUp { peer, .. } if peer.is_instance() => self.instance_link_up(peer, out),
            Input::LinkUp { peer, version } => self.search.link_up(peer, version),
            Input::LinkDown(peer) => self.link_down(now, peer, false, out),
            Input::LinkBroken(peer) => self.link_down(now, peer, true, out),
            Input::Message { from, message } if from.is_instance() => {
                self.instance_message(now, from, message, screen, out);
            }
            Input::Screened { from, message: Screened { message, findings } } => {
                self.instance_message(now, from, message, |_| findings, out);
            }
            Input::Message { from, message } => self.message(now, from, message, out),
            Input::Stop => {
                self.is_stopping = true;
                self.producer.stop();
            }
        }
        self.exchange_messages(now, out);
    }

    /// Does everything that is due.
    fn wake(&mut self, now: StepTime, out: &mut Vec<Output<R>>) {
        let replica_at = self.replica.as_deref().and_then(Replica::wake_at);
        if now.mono >= self.tick_at {
            self.tick_at = now.mono + TICK;
            self.step_replica(now, ReplicaInput::Tick, out);
            self.find_leader(now, out);
            self.join_due_groups(now, out);
            self.leave_former_groups(now);
            self.check_instances(now);
            self.advance_publish_rates(now);
            self.run_ticker(now, out);
            self.hand_over(now, out);
            self.join_cluster(now, out);
            self.raise_version(now);
            self.refuse_expired(now, out);
            self.work
                .extend(self.dispatcher.waiting_for_room().next().map(|_| Work::OfferStateRoom));
        } else if replica_at.is_some_and(|at| at <= now.mono) {
            self.step_replica(now, ReplicaInput::Wake, out);
        }
        if self.producer.wake_at().is_some_and(|at| at <= now.mono) {
            self.producer.advance(now.mono);
        }
        if now.mono >= self.wake_at {
            // Each part requests its next wake-up again.
            self.wake_at = Duration::MAX;
            self.work.push_back(Work::Wake);
        }
    }

    fn wake_before(&mut self, at: Duration) {
        self.wake_at = self.wake_at.min(at);
    }

    /// Repeats until the producer and the replica have no more messages for each other. Then the
    /// releaser has its turn.
    fn exchange_messages(&mut self, now: StepTime, out: &mut Vec<Output<R>>) {
        for _ in 0..ROUNDS_MAX {
            if !self.is_stopping {
                self.sender.send(now.mono, &mut self.producer);
            }
            self.flush_producer(now, out);
            if self.proposals.is_empty() {
                return self.run_releaser(now, out);
            }
            let proposals = std::mem::take(&mut self.proposals);
            self.step_replica(now, ReplicaInput::Propose(proposals), out);
        }
        unreachable!("a refused proposal was repeated without a pause");
    }

    /// Sends the producer's batches to the leader, and their results to the callers.
    fn flush_producer(&mut self, now: StepTime, out: &mut Vec<Output<R>>) {
        while let Some((id, section)) = self.producer.next_proposal() {
            match self.leader() {
                Leader::This => self.propose(id, SectionKind::Records, section),
                Leader::Peer(to) => {
                    let producer = self.producer.producer();
                    let message = Message::Propose { id, producer, section };
                    out.push(Output::Send { to, message });
                }
                // The leader was lost in this step.
                Leader::Unknown => {
                    self.producer.proposal_refused(now.mono, id, NotProposed::NotLeader);
                }
            }
        }
        out.extend(self.producer.take_compressions().map(Output::Compress));
        out.extend(self.producer.take_published().map(Output::Published));
    }

    fn propose(&mut self, token: Token, kind: SectionKind, body: bytes::Bytes) {
        self.proposals.push(Proposal { token, kind, body, may_wait: false });
    }

    /// Proposes a command of the leader whose reply is not needed.
    fn propose_command(&mut self, command: Command) {
        let token = self.requests.issue();
        self.propose(token, SectionKind::Command, command.encode().into());
    }
}

/// The part that made a proposal.
enum Proposer {
    Producer,
    Dispatcher,
    /// A command, or a batch from another process.
    Request,
}

const fn proposer(token: Token) -> Proposer {
    match token {
        token if producer::is_proposal(token) => Proposer::Producer,
        token if dispatcher::is_proposal(token) => Proposer::Dispatcher,
        _ => Proposer::Request,
    }
}

impl<R> Process<R> {
    fn step_replica(&mut self, now: StepTime, input: ReplicaInput, out: &mut Vec<Output<R>>) {
        let Some(replica) = &mut self.replica else { return };
        let mut outputs = Vec::new();
        replica.step(now, input, &mut outputs);
        for output in outputs {
            self.execute_replica_output(now, output, out);
        }
    }

    fn execute_replica_output(
        &mut self,
        now: StepTime,
        output: ReplicaOutput,
        out: &mut Vec<Output<R>>,
    ) {
        match output {
            ReplicaOutput::Write(job) => out.push(Output::Write(job)),
            ReplicaOutput::Send { to, bytes } => {
                out.push(Output::Send { to, message: Message::Raft(bytes) });
            }
            ReplicaOutput::Applied { effects, .. } => self.applied(now, effects, out),
            ReplicaOutput::CommandApplied { token, .. } if dispatcher::is_proposal(token) => {
                self.work.push_back(Work::ProposalApplied(token));
            }
            ReplicaOutput::CommandApplied { token, reply } => {
                self.reply(now, token, reply.map_err(CommandFailure::Refused), out);
            }
            ReplicaOutput::OutcomeApplied { token } => match proposer(token) {
                Proposer::Producer => {}
                Proposer::Dispatcher => self.work.push_back(Work::ProposalApplied(token)),
                Proposer::Request => drop(self.requests.take(token)),
            },
            ReplicaOutput::ProposalRefused { token, reason } => {
                self.lost(now, token, Some(reason), out)
            }
            ReplicaOutput::ProposalUnknown { token } => self.lost(now, token, None, out),
            ReplicaOutput::RoleChanged { is_leader, groups, .. } => {
                out.push(Output::Note(Note::Role { is_leader, groups: groups.clone() }));
                self.role_changed(now, is_leader, &groups, out);
            }
            ReplicaOutput::SnapshotInstalled => out.push(Output::Note(Note::SnapshotInstalled)),
            ReplicaOutput::Run(task) => out.push(Output::Run(Task::Replica(task))),
            ReplicaOutput::Damaged(damage) => out.push(Output::Damaged(damage)),
        }
    }

    /// Passes on the effects of applied entries. Producers get their results at once. Delivery handles the effects
    /// later, in pieces.
    fn applied(&mut self, now: StepTime, effects: Vec<Effect>, out: &mut Vec<Output<R>>) {
        let effects = Arc::new(effects);
        out.push(Output::Note(Note::Applied(Arc::clone(&effects))));
        for effect in &*effects {
            if let Effect::Accepted(accepted) = effect {
                self.screened_batches.committed(&accepted.records);
            }
            let Effect::BatchReply(result) = effect else { continue };
            if let Some(to) = self.connected_peers.with_producer(result.producer) {
                out.push(Output::Send { to, message: Message::BatchReply(result.clone()) });
            }
            self.producer.batch_replied(now.mono, result.clone());
        }
        if self.leader() == Leader::This {
            self.releaser.apply_effects(&effects);
        }
        self.work.push_back(Work::Effects(effects, 0));
    }

    /// Tells its proposer that a proposal was refused, or that leadership ended before its result was known.
    fn lost(
        &mut self,
        now: StepTime,
        token: Token,
        refused: Option<ProposeRefused>,
        out: &mut Vec<Output<R>>,
    ) {
        let reason = refused.map(not_proposed);
        match proposer(token) {
            Proposer::Producer => match reason {
                Some(reason) => self.producer.proposal_refused(now.mono, token, reason),
                None => self.producer.proposal_unknown(now.mono, token),
            },
            Proposer::Dispatcher => self.work.push_back(Work::ProposalLost(token)),
            Proposer::Request => {
                let failure = match reason {
                    Some(_) => CommandFailure::NotProposed,
                    None => CommandFailure::Unknown,
                };
                match self.requests.take(token) {
                    Some(Requester::PeerBatch(to, id)) => {
                        let message = match reason {
                            Some(reason) => Message::BatchRefused { id, reason },
                            None => Message::BatchUnknown { id },
                        };
                        out.push(Output::Send { to, message });
                    }
                    Some(other) => self.reply_to(now, token, other, Err(failure), out),
                    None => {}
                }
            }
        }
    }

    fn role_changed(
        &mut self,
        now: StepTime,
        is_leader: bool,
        groups: &[GroupSnapshot],
        out: &mut Vec<Output<R>>,
    ) {
        if let Leader::Peer(to) = self.leader() {
            out.push(Output::Send { to, message: Message::Disconnect });
            self.leader_lost(now, out);
        }
        for to in self.connected_peers.disconnect_all() {
            out.push(Output::Send { to, message: Message::Disconnect });
        }
        self.work.retain(Work::is_for_member);
        self.screened_batches = ScreenedBatches::default();
        if let Some(replica) = &self.replica {
            self.releaser.reset(replica.state());
            self.ticker.reset();
        }
        if !is_leader {
            self.dispatcher.stop_leading();
            self.detector.iter_mut().for_each(FailureDetector::stop_leading);
            return self.leader_lost(now, out);
        }
        if let Some(detector) = &mut self.detector {
            detector.start_leading(now.mono, groups);
            detector.next_check(now.mono).into_iter().for_each(|at| self.wake_before(at));
        }
        self.dispatch(now, |dispatcher, now| dispatcher.start_leading(now, groups));
        // The member has no session yet, so requests to it may be lost.
        self.exchange_delivery_messages(now, out);
        self.leader_found(now, Leader::This, out);
        self.invite_instances(out);
    }

    /// Resumes all parts, now that this process can reach the leader.
    fn leader_found(&mut self, now: StepTime, leader: Leader, out: &mut Vec<Output<R>>) {
        self.search.found(leader);
        self.producer.set_has_leader(now.mono, true);
        if leader != Leader::This && self.member.shrink_resume(now.mono, out) {
            out.push(Output::Note(Note::OutcomesDropped));
        }
        self.member.start_session(now.mono);
        self.exchange_delivery_messages(now, out);
        self.send_waiting(now, out);
        self.memberships.retry_now();
        self.join_due_groups(now, out);
    }

    /// Tells all parts that this process can no longer reach the leader, or no longer leads.
    fn leader_lost(&mut self, now: StepTime, out: &mut Vec<Output<R>>) {
        self.search.lost(now.mono);
        self.producer.set_has_leader(now.mono, false);
        self.member.end_session();
        for (token, requester) in self.requests.take_all() {
            self.reply_to(now, token, requester, Err(CommandFailure::Unknown), out);
        }
    }
}

const fn not_proposed(reason: ProposeRefused) -> NotProposed {
    match reason {
        ProposeRefused::NotLeader => NotProposed::NotLeader,
        ProposeRefused::StorageFull => NotProposed::StorageFull,
        // A section is never too large, because batches are limited, and only commands change the
        // replicas.
        ProposeRefused::Busy
        | ProposeRefused::TooLarge { .. }
        | ProposeRefused::ChangeNotPossible => NotProposed::Busy,
    }
}
