//! Dispatcher: delivers the events of the log to the workers of each group, in order per key.
//!
//! The dispatcher runs beside the leading replica. These modules handle an event from the log to
//! its ack:
//!
//! ```text
//!   1 read      events/log_scan              taken from the log, in its order across all topics
//!   2 queue     events/key_table, scheduler  waits behind the earlier events of its key, and at the gates
//!   3 deliver   group/delivery               sent in a batch to any member with a free worker
//!   4 report    group/reports                the worker's result decides: ack, retry or dead letter
//!   5 propose   outcomes/outcome_queue       the outcome goes to the log
//!   6 settle    group/effects                the outcome is committed, the event is forgotten
//!   7 confirm   members/in_flight            the member may forget the outcome
//! ```
//!
//! The scheduler's gates enforce the rules in `failures` and `fairness`. In a stateful group, an event also waits for
//! its key's row (`scheduler/rows`), and `keyed_state` commits its success and fires timers.
//!
//! Under a heavy load, most events take these steps together in `events/healthy_batch`, and never enter a queue.
//!
//! Inputs only change a group. [`Dispatcher::advance`] then delivers and proposes for all of them at once, so inputs
//! that arrive together share batches, sections and confirmations.
//!
//! The dispatcher has no durable state and keeps nothing from one term to the next. A new leader
//! starts with a [`GroupSnapshot`] of each group, and members report the events that they hold when
//! they resume.
//!
//! Guarantees, if the caller keeps the rules that the methods state:
//! - Every event of a subscription is delivered until an outcome settles it. An outcome is kept
//!   here until the log has applied or refused it, and by its member until it is confirmed.
//! - An event is delivered only together with the earlier events of its key, or after their
//!   outcome. After a dead letter, that outcome must be committed. A failing key blocks no other
//!   key.
//! - A key is in one batch at a time, unless a committed command has removed its member.
//! - An event that was [claimed](tidings_types::claim) goes only to its client, and its key waits for it.
//! - An event that a version of the service has declared, by its topic and type, goes only to a member that handles it
//!   or ignores it on purpose.
//! - Events in memory stay within the [`limits`](tidings_types::limits).

mod attempts;
mod cancellation;
#[cfg(test)]
mod cancellation_test;
mod catch_up;
#[cfg(test)]
mod driver_test;
mod erasure;
mod events;
mod failures;
mod fairness;
mod group;
#[cfg(test)]
mod healthy_test;
mod keyed_state;
mod member_messages;
mod members;
mod outcomes;
#[cfg(test)]
mod promises_test;
mod scheduler;
mod turn;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::mem;

use tidings_core::message::CommandFailure;
use tidings_core::session::{Resume, SessionId, ToMember};
use tidings_types::cron::DeclaredSchedules;
use tidings_types::effect::{Effect, GroupSnapshot, Refused};
use tidings_types::id::{GroupId, NodeId, Token, TopicId};
use tidings_types::layout::command::PoisonEvent;
use tidings_types::layout::row::RowTimer;
use tidings_types::limits::{PAYLOAD_BYTES_DEFAULT, TRACKED_POOL_EVENTS};
use tidings_types::name::CredentialName;
use tidings_types::offset::TopicOffset;
use tidings_types::store::{StoreWrite, Table};
use tidings_types::version::ClusterVersion;

use crate::backlog::Backlog;
use crate::dispatcher::events::tracked_events::Stage;
use crate::dispatcher::failures::poison_turns::PoisonTurns;
use crate::dispatcher::failures::reservations::ReservedProcesses;
use crate::dispatcher::fairness::budget::Budget;
use crate::dispatcher::fairness::overdraft::{Demand, Overdraft};
use crate::dispatcher::group::GroupDispatcher;
use crate::dispatcher::outcomes::pending_proposals::PendingProposals;
use crate::dispatcher::turn::{BatchIds, Sessions, TurnContext};
use crate::held_keys::HeldKeys;
use crate::key_edit::KeyEdit;
use crate::task::{EventRead, ReadResult, StoreResult};
use crate::work::{EventWait, InFlightEvent, UnsettledEvent};

pub(crate) use attempts::AttemptState;
pub(crate) use catch_up::CatchUpHold;
pub(crate) use members::event_types::Handling;
pub(crate) use outcomes::pending_proposals::is_proposal;
pub(crate) use scheduler::EarlierEvents;
pub use turn::{BatchLimits, Clocks, Outbox};

/// Delivers the events of all groups. Works only while this node leads.
#[derive(Debug)]
pub struct Dispatcher {
    is_leading: bool,
    groups: BTreeMap<GroupId, GroupDispatcher>,
    subscribers: BTreeMap<TopicId, Vec<GroupId>>,
    /// The newest session of each node that has sent a message in this term.
    member_sessions: BTreeMap<NodeId, MemberSession>,
    sessions: Sessions,
    proposals: PendingProposals,
    batch_ids: BatchIds,
    poison_turns: PoisonTurns,
    reserved: ReservedProcesses,
    held_keys: HeldKeys,
    /// The nodes that were removed from the cluster, and so will never restart.
    removed_nodes: Vec<NodeId>,
    /// The memory that all groups share, and how much of it they use.
    pools: Budget,
    used: Budget,
    /// The sections that all scans have fetched. They get as much memory as the overdraft.
    fetched_bytes: usize,
    overdraft: Overdraft,
    limits: BatchLimits,
    version: ClusterVersion,
    /// The time of the current turn.
    now: Clocks,
    /// The groups that have changed since they last advanced.
    dirty: Vec<GroupId>,
    /// When groups want to be woken, in ms of cluster time. Outdated entries are harmless.
    wakes: BinaryHeap<Reverse<(u64, GroupId)>>,
    outbox: Outbox,
}

/// The newest session of a member, and how far it has resumed.
#[derive(Debug, Default)]
struct MemberSession {
    /// The id of the session. Messages of older sessions are ignored.
    session: SessionId,
    /// The parts of the resume that have arrived.
    parts: Vec<Resume>,
    /// Number of parts, services and batches, to limit their size.
    n_items: usize,
    /// Size of the parts.
    n_bytes: usize,
    /// The base of the member's batch ids. See [`Session::batch_base`](turn::Session::batch_base). It outlives a
    /// session, but not a process.
    batch_base: u64,
}

/// Number of a group's events in each state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GroupCounts {
    /// The number of events that are read, and wait for a worker or for an earlier event of their key.
    pub n_queued: usize,
    pub n_in_flight: usize,
    /// The number of events whose key waits for something else, such as a retry or a limit.
    pub n_blocked: usize,
    /// The number of events that a worker has reported, but whose outcome is not committed. A drained service may stop
    /// when this and `n_in_flight` are 0.
    pub n_uncommitted: usize,
}

impl Dispatcher {
    /// A dispatcher that does not lead. Its tokens and batch ids count up from `first`. A
    /// dispatcher that replaces another dispatcher in the same process must start above it, so that
    /// late replies to the old dispatcher match nothing.
    pub fn new(first: Token) -> Self {
        Self {
            is_leading: false,
            groups: BTreeMap::new(),
            subscribers: BTreeMap::new(),
            member_sessions: BTreeMap::new(),
            sessions: BTreeMap::new(),
            proposals: PendingProposals::new(first),
            batch_ids: BatchIds::new(first),
            poison_turns: PoisonTurns::default(),
            reserved: ReservedProcesses::default(),
            held_keys: HeldKeys::default(),
            removed_nodes: Vec::new(),
            pools: Budget { payload_bytes: PAYLOAD_BYTES_DEFAULT, n_events: TRACKED_POOL_EVENTS },
            used: Budget::default(),
            fetched_bytes: 0,
            overdraft: Overdraft::default(),
            limits: BatchLimits::default(),
            version: ClusterVersion::FIRST,
            now: Clocks::default(),
            dirty: Vec::new(),
            wakes: BinaryHeap::new(),
            outbox: Outbox::default(),
        }
    }

    /// Sets the bytes of events that all groups together may have in memory. The default is
    /// [`PAYLOAD_BYTES_DEFAULT`].
    #[must_use]
    pub(crate) const fn with_payload_bytes(mut self, n_bytes: usize) -> Self {
        self.pools.payload_bytes = n_bytes;
        self
    }

    /// Sets the number of events that all groups together may have read and not settled. The default
    /// is [`TRACKED_POOL_EVENTS`], for which checkpoints have capacity.
    #[must_use]
    pub(crate) const fn with_tracked_events(mut self, n_events: usize) -> Self {
        self.pools.n_events = n_events;
        self
    }

    #[must_use]
    pub(crate) const fn with_batch_limits(mut self, limits: BatchLimits) -> Self {
        self.limits = limits;
        self
    }

    /// Sets the cluster version, which decides what it may propose. Until the first call, that is the first version.
    pub const fn set_version(&mut self, version: ClusterVersion) {
        self.version = version;
    }

    /// The messages, proposals, reads and notices of the turns so far. The caller takes them out.
    pub const fn outbox(&mut self) -> &mut Outbox {
        &mut self.outbox
    }

    /// The cluster time at which [`Dispatcher::advance`] must be called if nothing else happens.
    pub(crate) fn wake_at_ms(&self) -> Option<u64> {
        self.wakes.peek().map(|&Reverse((at_ms, _))| at_ms)
    }

    /// Starts a term in which this node leads, once all entries of earlier leaders are applied. `snapshots` has all
    /// groups. Must be the first call of a term.
    pub fn start_leading(&mut self, now: Clocks, snapshots: &[GroupSnapshot]) {
        self.stop_leading();
        self.is_leading = true;
        self.turn(now, |this| {
            let mut members = BTreeSet::new();
            for snapshot in snapshots {
                this.apply_snapshot(snapshot);
                this.mark_dirty(snapshot.group).members.await_resumes();
                members.extend(snapshot.members.iter().map(|member| member.node));
            }
            // A member that is already connected may not notice the new leader by itself.
            for member in members {
                this.outbox.send(member, SessionId::default(), ToMember::RequestResume);
            }
        });
    }

    /// Ends the term in which this node has led. All state is dropped, and late calls of the old term are ignored.
    pub(crate) fn stop_leading(&mut self) {
        self.is_leading = false;
        self.groups.clear();
        self.subscribers.clear();
        self.member_sessions.clear();
        self.sessions.clear();
        self.proposals.clear();
        self.poison_turns = PoisonTurns::default();
        self.reserved = ReservedProcesses::default();
        self.held_keys = HeldKeys::default();
        self.used = Budget::default();
        self.fetched_bytes = 0;
        self.overdraft = Overdraft::default();
        self.dirty.clear();
        self.wakes.clear();
    }

    /// Takes the effects of applied entries, in log order. They must come before the reply to a
    /// proposal in the same entry, and before messages that a member sent after the reply to its
    /// command.
    pub fn apply_effects(&mut self, now: Clocks, effects: &[Effect]) {
        // The next snapshot contains the entries that were applied under another leader.
        if self.is_leading {
            self.turn(now, |this| effects.iter().for_each(|effect| this.apply_effect(effect)));
        }
    }

    /// Takes the result of a read. A result that does not match a current read is ignored. A read
    /// of an earlier term is still valid, because committed events never change.
    pub(crate) fn end_read(&mut self, now: Clocks, read: EventRead, result: ReadResult) {
        self.turn(now, |this| {
            if this.groups.contains_key(&read.group) {
                this.with_group(read.group, |group, turn| {
                    group.end_read(TopicOffset::new(read.topic, read.from), result, turn);
                });
            }
        });
    }

    /// Takes the result of a read of the store. A result that does not match a current read is ignored.
    pub(crate) fn end_store_read(&mut self, now: Clocks, result: StoreResult) {
        self.turn(now, |this| {
            if this.groups.contains_key(&result.group) {
                this.with_group(result.group, |group, turn| group.end_store_read(result, turn));
            }
        });
    }

    /// Edits a key's row. The [reply](Outbox::replies) comes unless leadership ends.
    pub(crate) fn edit_state(&mut self, now: Clocks, token: Token, group: GroupId, edit: KeyEdit) {
        self.turn(now, |this| {
            let failure = match this.groups.get(&group) {
                None => CommandFailure::Refused(Refused::NoSuchGroup { group }),
                Some(found) if !found.is_stateful() => {
                    CommandFailure::Refused(Refused::NotStateful)
                }
                // A removal may be the only way to get capacity.
                Some(found) if !edit.is_removal() && !found.commits.has_capacity() => {
                    CommandFailure::NotProposed
                }
                Some(_) => {
                    return this.with_tracked_group(group, |group, _| {
                        group.commits.add_edit(token, edit, &mut group.scheduler);
                    });
                }
            };
            this.outbox.replies.push((token, Err(failure)));
        });
    }

    /// Tells a group by how many bytes its state may grow. Until the first call, it has no limit.
    pub(crate) fn set_state_capacity(&mut self, group: GroupId, n_bytes: impl FnOnce() -> u64) {
        if let Some(found) = self.groups.get_mut(&group).filter(|it| it.is_stateful()) {
            found.commits.capacity.set(n_bytes());
        }
    }

    /// The groups with keys that wait for capacity.
    pub(crate) fn waiting_for_capacity(&self) -> impl Iterator<Item = GroupId> {
        self.groups
            .iter()
            .filter(|(_, it)| it.scheduler.waits_for_capacity())
            .map(|(&group, _)| group)
    }

    /// Lets the keys of such a group start again for which there is capacity now.
    pub(crate) fn offer_state_capacity(&mut self, now: Clocks, group: GroupId) {
        let offer =
            self.groups.get_mut(&group).and_then(|it| it.commits.capacity.offer(now.mono_ms));
        if let Some(n_bytes) = offer {
            self.turn(now, |this| {
                this.with_tracked_group(group, |it, _| it.scheduler.offer_capacity(n_bytes))
            });
        }
    }

    /// The group that has made a proposal without a reply.
    pub(crate) fn proposer(&self, token: Token) -> Option<GroupId> {
        self.proposals.group_of(token)
    }

    /// Stops delivery to a group until it is released, moved by a seek, or a new term starts. Used
    /// to wait until nothing is in flight.
    pub(crate) fn set_on_hold(&mut self, now: Clocks, group: GroupId, is_on_hold: bool) {
        self.turn(now, |this| {
            if this.groups.contains_key(&group) {
                this.mark_dirty(group).is_on_hold = is_on_hold;
            }
        });
    }

    /// Stops or continues delivery to a group that emits faster than its credential may publish.
    pub(crate) fn set_throttled(&mut self, now: Clocks, group: GroupId, is_throttled: bool) {
        self.turn(now, |this| {
            if this.groups.contains_key(&group) {
                this.mark_dirty(group).is_throttled = is_throttled;
            }
        });
    }

    /// Takes the reply that a proposal was applied.
    pub fn proposal_applied(&mut self, now: Clocks, token: Token) {
        self.turn(now, |this| {
            if let Some((group, pending)) = this.proposals.take(token) {
                this.with_group(group, |group, turn| group.proposal_applied(pending, turn));
            }
        });
    }

    /// Takes the reply that a proposal was refused, or may be lost. It is proposed again.
    pub(crate) fn proposal_lost(&mut self, now: Clocks, token: Token) {
        self.turn(now, |this| {
            if let Some((group, pending)) = this.proposals.take(token) {
                this.with_group(group, |group, turn| group.proposal_lost(pending, turn));
            }
        });
    }

    /// Does everything that earlier inputs have made possible, and everything that is due. The caller must call it
    /// after each input, but may pass further inputs first. An early call is harmless.
    pub fn advance(&mut self, now: Clocks) {
        self.turn(now, Self::advance_groups);
    }

    /// Sets the nodes that were removed from the cluster. From the next turn on, no possible poison event
    /// waits for them.
    pub(crate) fn set_removed_nodes(&mut self, nodes: impl Iterator<Item = NodeId>) {
        let nodes: Vec<_> = nodes.collect();
        if nodes != self.removed_nodes {
            self.removed_nodes = nodes;
            self.wake_poison_events();
        }
    }

    /// The state of a group's events; `None` if the group is unknown.
    pub(crate) fn observe(&self, group: GroupId) -> Option<GroupCounts> {
        let scheduler = &self.groups.get(&group)?.scheduler;
        let events = scheduler.events();
        let n_blocked = scheduler.n_blocked();
        Some(GroupCounts {
            n_queued: events.count(Stage::Waiting).saturating_sub(n_blocked),
            n_in_flight: events.count(Stage::InFlight),
            n_blocked,
            n_uncommitted: events.n_delivered() - events.count(Stage::InFlight),
        })
    }

    /// The groups of which a running member declares a cron schedule.
    pub(crate) fn groups_with_schedules(&self) -> impl Iterator<Item = GroupId> {
        self.groups.iter().filter_map(|(&id, group)| {
            group.members.declarations().any(|(_, it)| !it.schedules.is_empty()).then_some(id)
        })
    }

    /// The cron schedules of each member. `None` if the group has no member, or a member that has not said which
    /// version it runs.
    pub(crate) fn declared_schedules(&self, group: GroupId) -> Option<Vec<&DeclaredSchedules>> {
        let members = &self.groups.get(&group)?.members;
        let declared: Vec<_> = members.declarations().map(|(_, it)| &it.schedules).collect();
        (!declared.is_empty() && declared.len() == members.n_members()).then_some(declared)
    }

    /// Which events of a group wait, and why; `None` if the group is unknown.
    pub(crate) fn backlog(&self, group: GroupId) -> Option<Backlog> {
        self.groups.get(&group).map(|found| found.backlog(self.now.cluster_ms))
    }

    /// The unsettled events of a group that are at its members.
    pub(crate) fn in_flight(&self, group: GroupId) -> Vec<InFlightEvent> {
        self.groups.get(&group).map(|found| found.in_flight().collect()).unwrap_or_default()
    }

    /// Why an event that does not run waits; `None` if the group is unknown.
    pub(crate) fn wait_of(&self, group: GroupId, event: UnsettledEvent) -> Option<EventWait> {
        self.groups.get(&group).map(|found| found.wait_of(event, &self.sessions))
    }

    /// The events of a group that a member has got and not reported. There are none if its service was stopping:
    /// then the end of a grace period has probably killed the process.
    pub(crate) fn crash_suspects(&self, group: GroupId, member: NodeId) -> Vec<PoisonEvent> {
        let Some(found) = self.groups.get(&group) else { return Vec::new() };
        let member_idx =
            found.members.find(member).filter(|&it| found.members.get(it).declaration.is_some());
        let events = member_idx.into_iter().flat_map(|idx| found.unreported(idx));
        let suspect = |(TopicOffset { topic, offset }, n_crashes)| PoisonEvent {
            group,
            topic,
            offset,
            n_crashes,
        };
        events.map(suspect).collect()
    }

    /// Whether a member has got events of a group that it has not reported.
    pub(crate) fn awaits_report(&self, group: GroupId, member: NodeId) -> bool {
        let Some(found) = self.groups.get(&group) else { return false };
        let Some(idx) = found.members.find(member) else { return false };
        found.unreported(idx).next().is_some()
    }

    /// The events of a group that its running members have got and not reported.
    pub(crate) fn running_events(&self, group: GroupId) -> Vec<TopicOffset> {
        let Some(found) = self.groups.get(&group) else { return Vec::new() };
        let events = found.members.declarations().flat_map(|(idx, _)| found.unreported(idx));
        events.map(|(event, _)| event).collect()
    }

    /// For how long each group has nothing to do, without the groups to which time alone brings no work.
    pub(crate) fn idle_ms(&self, now: Clocks) -> impl Iterator<Item = (GroupId, u64)> {
        self.groups.iter().filter_map(move |(&group, found)| {
            let is_proposing = self.proposals.has_any_of(group);
            Some((group, if is_proposing { 0 } else { found.idle_ms(now, &self.sessions)? }))
        })
    }

    /// The number of processes that are members of a group.
    pub(crate) fn n_members(&self, group: GroupId) -> usize {
        self.groups.get(&group).map_or(0, |found| found.members.n_members())
    }

    /// Number of groups that subscribe to a topic.
    pub(crate) fn n_subscribers(&self, topic: TopicId) -> usize {
        self.subscribers.get(&topic).map_or(0, Vec::len)
    }

    /// Whether no event of the group is in flight and all outcomes are committed. Dead letters that
    /// wait for free quota do not count.
    pub(crate) fn is_group_idle(&self, group: GroupId) -> bool {
        self.groups.get(&group).is_none_or(GroupDispatcher::is_group_idle)
    }

    fn apply_snapshot(&mut self, snapshot: &GroupSnapshot) {
        let known = self
            .groups
            .get(&snapshot.group)
            .into_iter()
            .flat_map(|it| it.scheduler.types.topics().keys());
        for &left in known.filter(|it| !snapshot.topic_names.contains_key(it)) {
            self.subscribers.entry(left).or_default().retain(|&it| it != snapshot.group);
        }
        for subscription in &snapshot.subscriptions {
            let subscribers = self.subscribers.entry(subscription.topic).or_default();
            if !subscribers.contains(&snapshot.group) {
                subscribers.push(snapshot.group);
            }
        }
        self.mark_dirty(snapshot.group).scheduler.held_keys = self.held_keys.clone();
        self.with_tracked_group(snapshot.group, |group, turn| group.apply_snapshot(snapshot, turn));
    }

    /// Restarts a group that a seek has moved. All its state is dropped, and the processes that run its service report
    /// the events that they hold, as to a new leader.
    fn restart_group(&mut self, snapshot: &GroupSnapshot) {
        let mut sessions = self.sessions.clone();
        let before = self.groups.get(&snapshot.group);
        sessions.retain(|&node, _| before.is_none_or(|it| it.members.find(node).is_some()));
        self.remove_group(snapshot.group);
        self.apply_snapshot(snapshot);
        let first_batch = self.batch_ids.next();
        let group = self.mark_dirty(snapshot.group);
        group.first_batch = Some(first_batch);
        group.members.await_resumes();
        for (member, session) in sessions {
            self.disconnect(member, session.id);
            self.outbox.send(member, SessionId::default(), ToMember::RequestResume);
        }
    }

    fn remove_group(&mut self, group: GroupId) {
        self.subscribers.values_mut().for_each(|groups| groups.retain(|of| *of != group));
        self.proposals.remove_group(group);
        self.dirty.retain(|dirty| *dirty != group);
        if let Some(removed) = self.groups.remove(&group) {
            self.used = self.used - removed.scheduler.usage();
            self.fetched_bytes -= removed.fetched_bytes;
            self.overdraft.remove(group);
            let callers = removed.commits.callers().into_iter();
            self.outbox.replies.extend(callers.map(|token| (token, Err(CommandFailure::Unknown))));
        }
        self.poison_turns.release(group);
        self.poison_turns.set_waiting(group, false);
        self.reserved.release(group);
        debug_assert_eq!(
            self.used,
            self.groups.values().fold(Budget::default(), |sum, it| sum + it.scheduler.usage()),
            "the memory in use is the sum over all groups"
        );
    }

    /// Marks the groups whose possible poison events wait for their turn.
    fn wake_poison_events(&mut self) {
        let waiting = self.groups.iter().filter(|(_, it)| it.scheduler.has_waiting_poison_events());
        for group in waiting.map(|(&group, _)| group).collect::<Vec<_>>() {
            self.mark_dirty(group);
        }
    }

    fn apply_effect(&mut self, effect: &Effect) {
        match effect {
            Effect::Accepted(accepted) => {
                // Groups that fall behind must not take the read-ahead of all others.
                let may_keep = self.fetched_bytes < self.overdraft_bytes() / 2;
                let subscribers = self.subscribers.get(&accepted.offset_range.topic);
                for &group in subscribers.into_iter().flatten() {
                    if let Some(found) = self.groups.get_mut(&group) {
                        let is_served = found.members.can_deliver(&self.sessions);
                        found.scan.accept(accepted, is_served && may_keep);
                        found.scheduler.note_appended(&accepted.records);
                        if found.mark_dirty() {
                            self.dirty.push(group);
                        }
                    }
                }
            }
            &Effect::GroupRemoved { group } => self.remove_group(group),
            Effect::Write(StoreWrite::Put { table: Table::Timers(group), key, .. }) => {
                if self.groups.contains_key(group)
                    && let Some(timers) = &mut self.mark_dirty(*group).timers
                {
                    timers.note(RowTimer::due_ms_in(key));
                }
            }
            Effect::TopicRemoved { topic } => drop(self.subscribers.remove(topic)),
            Effect::Erased(erasure) => self.forget_erased(&erasure.scope),
            Effect::GroupChanged(snapshot) => self.apply_snapshot(snapshot),
            Effect::SeekApplied(snapshot) => self.restart_group(snapshot),
            Effect::MembersChanged { group, .. }
            | Effect::Settled { group, .. }
            | Effect::Cancelled { group, .. }
            | Effect::Cancelling { group, .. }
            | Effect::Failed { group, .. }
            | Effect::CrashCounted { group, .. }
            | Effect::AskDeferred { group, .. }
            | Effect::AttemptsRenewed { group, .. }
            | Effect::Claimed { group, .. }
            | Effect::ClaimsEnded { group, .. }
            | Effect::MovedAway { group, .. }
            | Effect::OutcomeRefused { group, .. }
            | Effect::Redriven { group, .. }
            | Effect::RetryNow { group, .. }
            | Effect::Discarded { group }
            | Effect::Paused { group, .. } => {
                // An outcome can reach the log after its group was removed.
                if self.groups.contains_key(group) {
                    self.with_group(*group, |group, turn| group.apply_effect(effect, turn));
                }
            }
            Effect::BatchReply(_)
            | Effect::TopicCreated { .. }
            | Effect::CommandApplied { .. }
            | Effect::Checkpoint
            | Effect::Lost { .. }
            | Effect::Missed { .. }
            | Effect::MissedCompacted { .. }
            | Effect::RetentionChanged
            | Effect::SchemasChanged
            | Effect::GroupRenamed { .. }
            | Effect::QuotaExceeded(..)
            | Effect::Write(_)
            | Effect::DuplicateEmitted { .. }
            | Effect::TicketClosed { .. }
            | Effect::AnswerArrived { .. }
            | Effect::CellChanged
            | Effect::TicketMissed { .. }
            | Effect::Purge { .. } => {}
        }
    }

    /// Marks the group, so that the next [`Dispatcher::advance`] visits it.
    fn mark_dirty(&mut self, group: GroupId) -> &mut GroupDispatcher {
        let found = self.groups.entry(group).or_default();
        if found.mark_dirty() {
            self.dirty.push(group);
        }
        found
    }

    /// Makes a change at the time `now`.
    fn turn<T>(&mut self, now: Clocks, change: impl FnOnce(&mut Self) -> T) -> T {
        self.now = now;
        let result = change(self);
        assert!(self.is_leading || self.groups.is_empty(), "only a leader has groups");
        result
    }

    /// Changes one group, after all its events have become tracked events.
    fn with_tracked_group<T>(
        &mut self,
        group: GroupId,
        change: impl FnOnce(&mut GroupDispatcher, &mut TurnContext<'_>) -> T,
    ) -> T {
        self.with_group(group, |group, turn| {
            group.take_all_apart(turn);
            change(group, turn)
        })
    }

    /// Changes one group, within its memory quota. The change must take its healthy batches into account.
    fn with_group<T>(
        &mut self,
        group: GroupId,
        change: impl FnOnce(&mut GroupDispatcher, &mut TurnContext<'_>) -> T,
    ) -> T {
        self.mark_dirty(group);
        let read_ahead_bytes_max = self.overdraft_bytes();
        let Self {
            groups,
            proposals,
            batch_ids,
            sessions,
            poison_turns,
            reserved,
            removed_nodes,
            outbox,
            ..
        } = self;
        let Clocks { cluster_ms: now_ms, mono_ms, wall_ms } = self.now;
        let found = groups.get_mut(&group).expect("just marked");
        let others = self.used - found.scheduler.usage();
        let budget = self.pools.share(others);
        self.fetched_bytes -= found.fetched_bytes;
        found.scheduler.start_turn(now_ms, mono_ms, budget, self.limits.small_event_bytes_max);
        let mut turn = TurnContext {
            group,
            now_ms,
            wall_ms,
            proposals,
            batch_ids,
            sessions,
            budget,
            is_read_ahead_full: self.fetched_bytes >= read_ahead_bytes_max,
            limits: self.limits,
            may_merge: self.version >= ClusterVersion::SECOND,
            poison_turns,
            reserved,
            removed_nodes,
            out: outbox,
        };
        let result = change(found, &mut turn);
        self.used = others + found.scheduler.usage();
        found.fetched_bytes = found.scan.fetched_bytes();
        self.fetched_bytes += found.fetched_bytes;
        let demand = Demand {
            in_flight_bytes: found.scheduler.events().delivered_bytes(),
            has_permit: found.scheduler.has_permit(),
            wants_permit: found.wants_permit,
        };
        self.overdraft.update(group, demand);
        result
    }

    /// Advances each group that has changed or whose wake-up is due.
    fn advance_groups(&mut self) {
        while let Some(&Reverse((at_ms, group))) = self.wakes.peek() {
            if self.now.cluster_ms < at_ms {
                break;
            }
            self.wakes.pop();
            if self.groups.contains_key(&group) {
                self.mark_dirty(group);
            }
        }
        loop {
            self.advance_dirty();
            if self.poison_turns.take_has_freed() {
                self.wake_poison_events();
            }
            self.wake_for_isolations();
            self.grant_permits();
            if self.dirty.is_empty() {
                return;
            }
        }
    }

    fn overdraft_bytes(&self) -> usize {
        self.pools.payload_bytes.max(self.limits.overdraft_bytes_min)
    }

    /// Notes the credential with which a group runs; `None` if it runs without one.
    pub(crate) fn set_credential(&mut self, group: GroupId, credential: Option<CredentialName>) {
        if self.groups.contains_key(&group) {
            self.overdraft.set_owner(group, credential);
            self.mark_dirty(group);
        }
    }

    fn grant_permits(&mut self) {
        /// The memory for large events that have used a permit, and wait for something else, such as a rate limit.
        const HELD_BACK_BYTES_MAX: usize = 32 << 20;
        let bytes_max = self.pools.payload_bytes + self.overdraft_bytes();
        while self.used.payload_bytes < 2 * bytes_max + HELD_BACK_BYTES_MAX
            && let Some(group) = self.overdraft.next(bytes_max)
        {
            self.with_group(group, |found, _| {
                found.wants_permit = false;
                found.scheduler.grant_permit();
            });
        }
    }

    /// Marks the groups for which a reserved process has become idle or free. A group waits until its reserved process
    /// is idle, and all other groups wait until that process is free.
    fn wake_for_isolations(&mut self) {
        let is_idle = |process| !self.groups.values().any(|group| group.has_events_at(process));
        let mut woken = self.reserved.note_idle(is_idle, self.now.cluster_ms);
        if self.reserved.take_has_freed() {
            woken.extend(self.groups.keys());
        }
        for group in woken {
            self.mark_dirty(group);
        }
    }

    fn advance_dirty(&mut self) {
        let mut dirty = mem::take(&mut self.dirty);
        for group in dirty.drain(..) {
            if let Some(wake_ms) = self.with_group(group, GroupDispatcher::advance) {
                self.wakes.push(Reverse((wake_ms, group)));
            }
        }
        // Keeps the memory of the list.
        self.dirty = dirty;
    }
}
