//! The process: passes messages between its parts and the leader, and work to its driver.
//!
//! ```text
//!   callers ─▶ producer, commands ─▶ leader        `turn`: at once, with each input
//!
//!   workers ◀─▶ member ◀───────────▶ leader        `deliver`: afterwards, in pieces
//! ```
//!
//! The leader is reached in one way, wherever it runs: each message for it is an [`Output::Send`].
//!
//! Invariants:
//! - Time is checked in every turn. No heartbeat has to wait for other inputs.
//! - It asks to be woken for a tick only while there is something to repeat.
//! - Publishing goes first: the next batch is output before any delivery work is done.
//! - A change of the leader reaches all parts in the same turn.

mod commands;

mod delivery;

mod drain;

mod leader;

mod memberships;

mod peers;

mod requests;

#[cfg(test)]
mod process_test;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tidings_types::id::{GroupId, Incarnation, NodeId, ProcessId};
use tidings_types::layout::command::PoisonEvent;
use tidings_types::limits::TICK;
use tidings_types::seam::{Rng, SplitMix, TurnTime};

use crate::declaration::Declaration;
use crate::input::Input;
use crate::member::{self, Member};
use crate::message::{Message, NotProposed};
use crate::output::Output;
use crate::process::leader::LeaderSearch;
use crate::process::memberships::GroupMemberships;
use crate::process::requests::Requests;
use crate::producer::{BatchSender, OpenBatches, Producer};
use crate::selection::HeldSections;
use crate::session::{SessionId, ToMember};

pub use leader::{ClusterView, Leader};

/// How long a tick may wait for an input if it has nothing to repeat.
const NEEDLESS_TICK_DELAY: Duration = Duration::from_secs(10);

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
    /// Scales the member leases: 1, or more for longer timeouts. `None` if there are no
    /// other processes, so that member leases are not needed.
    pub timeout_factor: Option<u32>,
    /// The events that the last process of this node was handling when it crashed.
    pub poison_events: Vec<PoisonEvent>,
    /// The batches that callers fill.
    pub batches: Arc<OpenBatches>,
    /// Generates producer ids, so its seed must be random.
    pub rng: SplitMix,
}

/// The part that every process of the cluster has: it publishes, sends commands, and is a member of groups. `R` is
/// the value that its driver needs to reply to a caller.
///
/// It is a whole instance, whose driver calls [`turn`](Self::turn) and [`deliver`](Self::deliver). A node calls the
/// stages of these two methods one by one, and does the work of the server between them.
pub struct Process<R> {
    node: NodeId,
    incarnation: Incarnation,
    /// Whether there are no other processes, which could take over its groups.
    is_alone: bool,
    cluster_view: ClusterView,
    search: LeaderSearch,
    producer: Producer<SplitMix>,
    sender: BatchSender,
    requests: Requests<R>,
    memberships: GroupMemberships<R>,
    /// The events that the last process of this node was handling when it crashed. Until the log has them, no group is
    /// joined: a possible poison event must not be delivered with other events.
    poison_events: Vec<PoisonEvent>,
    /// When they are reported again, unless there is a reply.
    report_crash_at: Duration,
    member: Member,
    sections: HeldSections,
    /// Pending work of the member, in order.
    work: VecDeque<Work>,
    drain: Drain,
    tick_at: Duration,
    /// The earliest time that delivery work has requested.
    wake_at: Duration,
    is_stopping: bool,
}

/// A piece of work for the member, which waits until publishing has had its turn.
#[derive(Debug)]
enum Work {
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

impl<R> Process<R> {
    /// Starts a process, which knows no leader yet.
    pub fn new(parts: Parts, now: TurnTime) -> Self {
        let Parts { node, incarnation, timeout_factor, poison_events, batches, mut rng } = parts;
        let search = LeaderSearch::new(SplitMix::new(rng.next_u64()));
        let member = match timeout_factor {
            Some(factor) => Member::new(incarnation, factor),
            None => Member::alone(incarnation),
        };
        Self {
            node,
            incarnation,
            is_alone: timeout_factor.is_none(),
            cluster_view: ClusterView::default(),
            search,
            producer: Producer::new(rng),
            sender: BatchSender::new(batches),
            requests: Requests::new(),
            memberships: GroupMemberships::new(),
            poison_events,
            report_crash_at: now.mono,
            member,
            sections: HeldSections::default(),
            work: VecDeque::new(),
            drain: Drain::No,
            tick_at: now.mono,
            wake_at: Duration::MAX,
            is_stopping: false,
        }
    }

    /// Makes this an instance that a node hosts. While it is idle, the pings of that node stand in for its own.
    #[must_use]
    pub fn hosted(mut self) -> Self {
        self.member.set_hosted();
        self
    }

    /// The id of this process.
    pub const fn id(&self) -> ProcessId {
        ProcessId { node: self.node, incarnation: self.incarnation }
    }

    /// Which process leads.
    pub const fn leader(&self) -> Leader {
        self.search.leader()
    }

    /// When [`Input::Wake`] is needed, by the monotonic clock.
    pub fn wake_at(&self) -> Duration {
        let send_at = if self.is_stopping { None } else { self.sender.send_at() };
        let others = [self.producer.wake_at(), send_at].into_iter().flatten();
        let delay = if self.needs_ticks() { Duration::ZERO } else { NEEDLESS_TICK_DELAY };
        others.fold(self.wake_at.min(self.tick_at + delay), Duration::min)
    }

    /// Whether [`Process::tick`] or [`Process::hand_over`] has something to repeat. Commands wait only while the leader
    /// is unknown.
    fn needs_ticks(&self) -> bool {
        self.leader() == Leader::Unknown
            || self.drain != Drain::No
            || !self.poison_events.is_empty()
            || self.memberships.is_changing()
    }

    /// Until when workers may start events, because this process has a member lease from the leader.
    pub fn member_lease_end(&self) -> Duration {
        self.member.member_lease_end()
    }

    /// Whether a batch waits for its time to be sent, or for its result.
    pub fn is_publishing(&self) -> bool {
        self.producer.wake_at().or(self.sender.send_at()).is_some()
    }

    /// Whether the process has got [`Input::Stop`].
    pub const fn is_stopping(&self) -> bool {
        self.is_stopping
    }

    /// Handles one input, and appends its outputs to `out`, in order.
    ///
    /// Then call [`Process::deliver`] until it returns `false`. Other inputs may come in between.
    pub fn turn(&mut self, now: TurnTime, input: Input<R>, out: &mut Vec<Output<R>>) {
        if self.is_tick_due(now) {
            self.tick(now, out);
            self.hand_over(now, false, out);
        }
        if self.advance(now) {
            self.work.push_back(Work::Wake);
        }
        self.handle(now, input, out);
        self.send_batches(now, out);
    }

    /// When [`Process::tick`] is due.
    pub const fn tick_at(&self) -> Duration {
        self.tick_at
    }

    /// Whether [`Process::tick`] is due.
    pub fn is_tick_due(&self, now: TurnTime) -> bool {
        now.mono >= self.tick_at
    }

    /// Repeats the attempts to find the leader and to join groups, and refuses the commands that have waited too long.
    pub fn tick(&mut self, now: TurnTime, out: &mut Vec<Output<R>>) {
        self.tick_at = now.mono + TICK;
        self.find_leader(now, out);
        self.join_due_groups(now, out);
        self.refuse_expired(now, out);
    }

    /// Lets the producer do what is due. Returns whether the time of a [`Process::wake_before`] has come. Each part
    /// must then be woken, and requests its next wake-up again.
    pub fn advance(&mut self, now: TurnTime) -> bool {
        if self.producer.wake_at().is_some_and(|at| at <= now.mono) {
            self.producer.advance(now.mono);
        }
        let is_due = now.mono >= self.wake_at;
        if is_due {
            self.wake_at = Duration::MAX;
        }
        is_due
    }

    /// Requests a wake-up for delivery work, at this time at the latest.
    pub fn wake_before(&mut self, at: Duration) {
        self.wake_at = self.wake_at.min(at);
    }

    /// Passes an input to the part that it is for.
    pub fn handle(&mut self, now: TurnTime, input: Input<R>, out: &mut Vec<Output<R>>) {
        match input {
            Input::Wake => {}
            Input::BatchReady(topic) => self.sender.batch_ready(topic),
            Input::Compressed(batch) => self.producer.batch_compressed(now.mono, batch),
            Input::Request { request, reply } => self.request(now, request, reply, out),
            Input::JoinGroup { group, declaration, reply } => {
                self.join_group(now, group, *declaration, reply, out);
            }
            Input::Member(input) => self.service_input(input),
            Input::HandlersBlocked(group) => self.handlers_blocked(group),
            Input::HandlersUnblocked(group) => self.memberships.unblock(group),
            Input::LinkUp { peer, version } => self.search.link_up(peer, version),
            Input::LinkDown(peer) | Input::LinkBroken(peer) => {
                self.search.link_down(peer);
                self.disconnected(now, peer, out);
            }
            Input::Message { from, message } => self.message(now, from, message, out),
            Input::Stop => {
                self.is_stopping = true;
                self.producer.stop();
            }
        }
    }

    /// Sends the batches that are due to the leader, and the results of batches to the callers.
    pub fn send_batches(&mut self, now: TurnTime, out: &mut Vec<Output<R>>) {
        if !self.is_stopping {
            self.sender.send(now.mono, &mut self.producer);
        }
        while let Some((id, section)) = self.producer.next_proposal() {
            match self.leader_id() {
                Some(to) => {
                    let producer = self.producer.producer();
                    let message = Message::Propose { id, producer, section };
                    out.push(Output::Send { to, message });
                }
                // The leader was lost in this turn.
                None => self.producer.proposal_refused(now.mono, id, NotProposed::NotLeader),
            }
        }
        out.extend(self.producer.take_compressions().map(Output::Compress));
        out.extend(self.producer.take_published().map(Output::Published));
    }
}
