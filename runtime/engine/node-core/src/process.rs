//! The node: the server around a [`Process`]. It passes messages between its parts, and I/O to its driver.
//!
//! ```text
//!   producers, commands ─▶ replica ─▶ log          `turn`: at once, with each input
//!                             │
//!                             ▼
//!   members ◀────────────▶ dispatcher              `deliver`: afterwards, in pieces
//! ```
//!
//! Producers and members belong to processes: to the process of this node, or to peers and instances, which reach
//! the leader over their links.
//!
//! Invariants:
//! - Time is checked in every turn. No heartbeat has to wait for other inputs.
//! - The log goes first: its next write waits for no delivery work, only for the inputs that the driver already has.
//! - A change of leadership reaches all parts in the same turn. Pending delivery work is dropped,
//!   because the leader's snapshot has it. So nothing that was decided in one term is proposed in
//!   another.

mod asks;
mod backlog_sections;
mod cancellations;
mod commands;
mod connected_peers;
mod delivery;
mod instance_monitor;
mod instances;
mod jobs;
mod next_work;
mod own_process;
mod peers;
#[cfg(test)]
mod process_test;
mod publish_rates;
mod replica;
mod requests;
mod rest;
mod screened_batches;
mod sent_sections;
mod step_calls;
mod steps;
mod throttling;
mod upgrade;

use std::collections::{BTreeSet, VecDeque};
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tidings_core::session::{SessionId, ToLeader};
use tidings_core::{Input, Leader, Output, Parts, Process};
use tidings_log::Reader;
use tidings_replica::{Input as ReplicaInput, Output as ReplicaOutput, Proposal, Replica};
use tidings_types::effect::Effect;
use tidings_types::erasure::ErasureScope;
use tidings_types::id::{GroupId, NodeId, Token};
use tidings_types::layout::command::Command;
use tidings_types::layout::entry::SectionKind;
use tidings_types::seam::TurnTime;

use crate::backlog::Backlog;
use crate::dispatcher::BatchLimits;
use crate::dispatcher::{Dispatcher, GroupCounts};
use crate::failure_detector::FailureDetector;
use crate::input::NodeInput;
use crate::jobs::{JobId, JobRunner};
use crate::key_edit::KeyEdit;
use crate::long_jobs::LongJobs;
use crate::output::NodeOutput;
use crate::process::connected_peers::ConnectedPeers;
use crate::process::instance_monitor::InstanceMonitor;
use crate::process::publish_rates::PublishRates;
use crate::process::requests::Requests;
use crate::process::rest::Rest;
use crate::process::screened_batches::ScreenedBatches;
use crate::process::sent_sections::SentSections;
use crate::process::step_calls::{StepCall, StepCalls};
use crate::screening::{Screened, screen};
use crate::task::{Done, EventRead, ReadResult, StoreResult};
use crate::work::{EventWait, InFlightEvent, UnsettledEvent};

pub use next_work::NextWork;
pub use sent_sections::SelectionLimits;

/// The parts that a node starts with.
pub struct NodeParts {
    pub process: Parts,
    pub replica: Box<Replica>,
    /// The outputs of opening the replica.
    pub replica_outputs: Vec<ReplicaOutput>,
    /// Bytes of events that the dispatcher may hold, over all groups.
    pub payload_bytes: usize,
    /// Unsettled events that the dispatcher may track, over all groups.
    pub tracked_events: usize,
    pub selections: SelectionLimits,
    pub batches: BatchLimits,
}

/// The time after which all services of this process have had the chance to join their groups.
const FORMER_GROUPS_AFTER: Duration = Duration::from_secs(10);

/// The process of a node: a [`Process`], a replica of the log, and the parts that work while it leads. `R` is the
/// value that its driver needs to reply to a caller.
pub struct NodeProcess<R> {
    process: Process<R>,
    /// The buffer for the outputs of `process`. Empty between calls.
    process_outputs: Vec<Output<R>>,
    replica: Box<Replica>,
    /// Sections for the replica. Empty between turns.
    proposals: Vec<Proposal>,
    requests: Requests<R>,
    connected_peers: ConnectedPeers,
    publish_rates: PublishRates,
    cluster: ClusterChanges,
    instances: Instances,
    jobs: JobRunner,
    delivery: Delivery,
    rest: Rest,
    steps: StepCalls,
}

/// The state with which the leader adds nodes and raises the cluster version.
#[derive(Debug, Default)]
struct ClusterChanges {
    /// Connected nodes that have asked to be added to the cluster.
    joining: BTreeSet<NodeId>,
    /// The time before which no higher cluster version is proposed.
    raise_version_at: Duration,
}

/// The parts that serve instances.
#[derive(Debug, Default)]
struct Instances {
    monitor: InstanceMonitor,
    screened_batches: ScreenedBatches,
}

/// The parts that deliver events to the members of groups, and their pending work.
struct Delivery {
    dispatcher: Dispatcher,
    /// The failure detector; `None` if there are no other processes.
    detector: Option<FailureDetector>,
    long_jobs: LongJobs,
    /// When the last process of this node is removed from the groups that this process has not
    /// joined. `None` if that is done, or if the failure detector does it.
    leave_former_at: Option<Duration>,
    reader: Reader,
    /// The reads of the dispatcher that the driver has not finished.
    n_reads: usize,
    /// The reads of stored events that wait until fewer are under way.
    waiting_reads: VecDeque<EventRead>,
    /// The reads of stored events whose results have not arrived.
    n_event_reads: usize,
    /// Pending delivery work, in order.
    work: VecDeque<Work>,
    /// The number of [`Work::MemberTurn`] in `work`.
    n_member_turns: usize,
    /// Whether `work` has a [`Work::Advance`].
    is_advance_queued: bool,
    /// The new events and outcomes that the dispatcher has taken since it last advanced.
    n_unadvanced_events: usize,
    /// The stored sections that the members of other processes hold.
    sent_sections: SentSections,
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
    OfferStateCapacity,
    EditState(Token, GroupId, KeyEdit),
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
    /// The next piece of work of this node's member. The process keeps the piece itself.
    MemberTurn,
    /// Lets the dispatcher act on all work before it.
    Advance,
    Wake,
    StepCall(StepCall),
}

/// Maximum delivery work in one piece, as events × groups: about 150 µs. One entry can bring a
/// hundred times as much, and heartbeats and writes must not wait for that.
const PIECE_MAX: usize = 1_000;

/// The maximum number of rounds in one exchange of messages. The parts of a process exchange a few messages per turn.
/// More than this is an endless loop.
const ROUNDS_MAX: usize = 10_000;

impl<R> NodeProcess<R> {
    /// Starts a node, and appends its first outputs to `out`.
    pub fn new(parts: NodeParts, now: TurnTime, out: &mut Vec<NodeOutput<R>>) -> Self {
        let NodeParts {
            process,
            replica,
            replica_outputs,
            payload_bytes,
            tracked_events,
            selections,
            batches,
        } = parts;
        let timeout_factor = process.timeout_factor;
        let delivery = Delivery {
            dispatcher: Dispatcher::new(Token::new(1))
                .with_payload_bytes(payload_bytes)
                .with_tracked_events(tracked_events)
                .with_batch_limits(batches),
            detector: timeout_factor.map(FailureDetector::new),
            leave_former_at: timeout_factor.is_none().then(|| now.mono + FORMER_GROUPS_AFTER),
            reader: replica.reader(),
            long_jobs: LongJobs::default(),
            n_reads: 0,
            waiting_reads: VecDeque::new(),
            n_event_reads: 0,
            work: VecDeque::new(),
            n_member_turns: 0,
            is_advance_queued: false,
            n_unadvanced_events: 0,
            sent_sections: SentSections::new(selections),
        };
        let mut node = Self {
            process: Process::new(process, now),
            process_outputs: Vec::new(),
            replica,
            proposals: Vec::new(),
            requests: Requests::new(),
            connected_peers: ConnectedPeers::default(),
            publish_rates: PublishRates::default(),
            cluster: ClusterChanges::default(),
            instances: Instances::default(),
            jobs: JobRunner::default(),
            delivery,
            rest: Rest::Busy,
            steps: StepCalls::default(),
        };
        node.execute_replica_outputs(now, replica_outputs, out);
        node.exchange_messages(now, out);
        node
    }

    /// The replica, for status and reads.
    pub fn replica(&self) -> &Replica {
        &self.replica
    }

    /// Which process leads.
    pub const fn leader(&self) -> Leader {
        self.process.leader()
    }

    const fn leads(&self) -> bool {
        matches!(self.leader(), Leader::This)
    }

    const fn node(&self) -> NodeId {
        self.process.id().node
    }

    /// When [`Input::Wake`] is needed, by the monotonic clock.
    pub fn wake_at(&self) -> Duration {
        let tick_at = self.rest.put_off(self.process.tick_at());
        self.process.wake_at().min(tick_at).min(self.replica.wake_at().unwrap_or(Duration::MAX))
    }

    /// Until when workers may start events, because this process has a member lease from the leader.
    pub fn member_lease_end(&self) -> Duration {
        self.process.member_lease_end()
    }

    /// Whether this node can stop after a drain. See [`Process::is_drained`].
    pub fn is_drained(&self) -> bool {
        self.process.is_drained()
    }

    /// Whether [`NodeProcess::deliver`] has something to do.
    pub fn has_delivery_work(&self) -> bool {
        !self.delivery.work.is_empty()
    }

    /// Whether no event of a group is in flight and every outcome is committed. Dead letters that
    /// wait for free quota do not count. `None` if this process does not lead.
    pub fn is_group_idle(&self, group: GroupId) -> Option<bool> {
        self.leads()
            .then(|| self.delivery.work.is_empty() && self.delivery.dispatcher.is_group_idle(group))
    }

    /// Number of a group's events in each state, if this process leads.
    pub fn observe(&self, group: GroupId) -> Option<GroupCounts> {
        self.delivery.dispatcher.observe(group)
    }

    /// Which events of a group wait, and why, if this process leads. It visits every key.
    pub fn backlog(&self, group: GroupId) -> Option<Backlog> {
        self.delivery.dispatcher.backlog(group)
    }

    /// The unsettled events of a group that are at its members; none unless this process leads.
    pub fn in_flight(&self, group: GroupId) -> Vec<InFlightEvent> {
        self.delivery.dispatcher.in_flight(group)
    }

    /// Why an event that does not run waits, if this process leads.
    pub fn wait_of(&self, group: GroupId, event: UnsettledEvent) -> Option<EventWait> {
        self.delivery.dispatcher.wait_of(group, event)
    }

    /// Handles one input, and appends its outputs to `out`, in order.
    ///
    /// Then call [`NodeProcess::deliver`] until it returns `false`. Other inputs may come in between.
    pub fn turn(&mut self, now: TurnTime, input: NodeInput<R>, out: &mut Vec<NodeOutput<R>>) {
        self.wake(now, out);
        self.rest.note_input(&input);
        match input {
            NodeInput::Process(input) => self.process_input(now, input, out),
            NodeInput::ChangeReplicas { change, reply } => {
                self.change_replicas(now, change, reply, out)
            }
            NodeInput::EditState { group, edit, reply } => {
                self.edit_state(now, group, edit, reply, out)
            }
            NodeInput::Gathered => self.turn_replica(now, ReplicaInput::Gathered, out),
            NodeInput::LowOnMemory(is_low) => {
                self.turn_replica(now, ReplicaInput::LowOnMemory(is_low), out);
            }
            NodeInput::FollowerWaits(follower) => {
                self.turn_replica(now, ReplicaInput::FollowerWaits(follower), out);
            }
            NodeInput::LongJobs { group, instance, claims } => {
                self.delivery.long_jobs.set(now.mono, group, instance, claims);
            }
            NodeInput::TransferLeadership { to } => {
                self.turn_replica(now, ReplicaInput::TransferLeadership { to }, out);
            }
            NodeInput::RecoverWithout(nodes) => {
                self.turn_replica(now, ReplicaInput::RecoverWithout(nodes), out);
            }
            NodeInput::Written(written) => {
                self.turn_replica(now, ReplicaInput::Persisted(written), out);
            }
            NodeInput::TaskDone(result) => match result.0 {
                Done::Replica(input, _) => self.turn_replica(now, input, out),
                Done::StoreRead(result) => self.end_read(Work::StoreRead(result)),
                Done::EventsRead(read, result) => self.end_read(Work::EventsRead(read, result)),
                Done::StepsRead(token, page) => self.end_step_read(now, token, page, out),
                Done::JobRead(read) => {
                    self.call_jobs(now, out, |jobs, cx, out| jobs.end_read(read, cx, out));
                }
            },
            NodeInput::HoldDelivery { group, is_on_hold } => {
                self.delivery.work.push_back(Work::HoldDelivery { group, is_on_hold });
            }
            // A hold starts before any waiting work, and ends after the effects of its erasure.
            NodeInput::HoldKeys(scope) => {
                self.dispatch(now, |it, now| it.hold_keys(now, &scope, true));
                self.exchange_delivery_messages(now, out);
            }
            NodeInput::ReleaseKeys(scope) => self.delivery.work.push_back(Work::ReleaseKeys(scope)),
            NodeInput::Screened { from, message: Screened { message, findings } } => {
                self.instance_message(now, from, message, |_| findings, out);
            }
        }
        self.exchange_messages(now, out);
    }

    /// Handles an input that every process has. The server sees links and messages first.
    fn process_input(&mut self, now: TurnTime, input: Input<R>, out: &mut Vec<NodeOutput<R>>) {
        match input {
            Input::LinkUp { peer, .. } if peer.is_instance() => self.instance_link_up(peer, out),
            Input::LinkDown(peer) | Input::LinkBroken(peer) => {
                self.link_down(peer, matches!(input, Input::LinkBroken(_)));
                self.pass_to_process(now, input, out);
            }
            Input::Message { from, message } if from.is_instance() => {
                self.instance_message(now, from, message.upgraded(), screen, out);
            }
            Input::Message { from, message } => self.message(now, from, message.upgraded(), out),
            input => self.pass_to_process(now, input, out),
        }
    }

    /// Does everything that is due.
    fn wake(&mut self, now: TurnTime, out: &mut Vec<NodeOutput<R>>) {
        if self.process.is_tick_due(now) {
            self.turn_replica(now, ReplicaInput::Tick, out);
            self.call_process(now, out, |process, out| process.tick(now, out));
            self.leave_former_groups(now);
            self.check_instances(now);
            self.advance_publish_rates(now);
            if !self.process.is_stopping() {
                self.run_job(now, JobId::Ticker, out);
            }
            self.hand_over(now, out);
            self.join_cluster(now, out);
            self.release_sections(now, out);
            if self.delivery.dispatcher.waiting_for_capacity().next().is_some() {
                self.delivery.work.push_back(Work::OfferStateCapacity);
            }
            self.plan_rest(now);
        } else if self.replica.wake_at().is_some_and(|at| at <= now.mono) {
            self.turn_replica(now, ReplicaInput::Wake, out);
        }
        // This doesn't wait for a tick, or a new cluster would apply its first events by the first version's rules.
        self.raise_version(now);
        if self.process.advance(now) {
            self.delivery.work.push_back(Work::Wake);
        }
    }

    /// Decides after a tick when the next one is needed. A busy node does not search for its deadlines.
    fn plan_rest(&mut self, now: TurnTime) {
        let may_rest = matches!(self.rest, Rest::Until(_)) && !self.needs_ticks();
        self.rest = Rest::Until(if may_rest { self.next_deadline(now) } else { now.mono });
    }

    fn needs_ticks(&self) -> bool {
        self.replica.needs_ticks()
            || !self.cluster.joining.is_empty()
            || !self.publish_rates.is_empty()
            || self.delivery.dispatcher.waiting_for_capacity().next().is_some()
    }

    /// When a schedule, a scheduled event, a ticket or the check of the instances is due.
    fn next_deadline(&self, now: TurnTime) -> Duration {
        let check_at = self.instances.monitor.check_at();
        match self.jobs.next_work(&self.delivery.job_context(now, &self.replica)) {
            Some(after) => check_at.min(now.mono.saturating_add(after)),
            None => check_at,
        }
    }

    /// Repeats until the producer and the replica have no more messages for each other. The answerer
    /// takes part in each round, and then the sweeper and the releaser run.
    fn exchange_messages(&mut self, now: TurnTime, out: &mut Vec<NodeOutput<R>>) {
        for _ in 0..ROUNDS_MAX {
            self.call_process(now, out, |process, out| process.send_batches(now, out));
            // Before the proposals leave, so that answers share their entry.
            self.run_job(now, JobId::Answerer, out);
            self.run_job(now, JobId::CatchUp, out);
            if self.proposals.is_empty() {
                self.run_job(now, JobId::AskLoader, out);
                self.run_job(now, JobId::Sweeper, out);
                self.run_job(now, JobId::JournalSweeper, out);
                return self.run_job(now, JobId::Releaser, out);
            }
            let proposals = mem::take(&mut self.proposals);
            self.turn_replica(now, ReplicaInput::Propose(proposals), out);
        }
        unreachable!("a refused proposal was repeated without a pause");
    }

    fn propose(&mut self, token: Token, kind: SectionKind, body: Bytes) {
        self.proposals.push(Proposal { token, kind, body, may_wait: false });
    }

    /// Proposes a command of the leader whose reply is not needed.
    fn propose_command(&mut self, command: Command) {
        let token = self.requests.issue();
        self.propose(token, SectionKind::Command, command.encode().into());
    }
}
