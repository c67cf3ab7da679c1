//! Group members: which processes serve a group, and which of them have a free worker.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use tidings_core::declaration::Declaration;
use tidings_core::session::{MemberService, ToMember};
use tidings_core::worker_batches::BatchId;
use tidings_types::claim::ClientKey;
use tidings_types::effect::RemovalCount;
use tidings_types::id::{Incarnation, NodeId, ProcessId, TopicId};
use tidings_types::limits::INSTANCE_SILENT_MAX;
use tidings_types::offset::GroupEpoch;
use tidings_types::seam::millis;

use crate::backlog::{MemberLoad, UnhealthyMember};
use crate::dispatcher::failures::poison_turns::CrashDomain;
use crate::dispatcher::members::event_types::MemberIdx;
use crate::dispatcher::members::handler_speed::HandlerSpeed;
use crate::dispatcher::members::in_flight::InFlightBatches;
use crate::dispatcher::scheduler::{Candidate, Scheduler};
use crate::dispatcher::turn::{Sessions, TurnContext};

/// The number of removals for silence from which a process is reported.
const FLAPPING_REMOVALS: u32 = 3;
/// The time without another removal after which the removals of a process are forgotten.
const FLAPPING_MS: u64 = 600_000;

/// The members of one group.
#[derive(Debug, Default)]
pub(crate) struct GroupMembers {
    /// One entry for each node that is a member, was a member, or runs the service. A
    /// [`MemberIdx`] is an index into this list, so entries are never removed. Instances reuse their ids, so the
    /// list stays short.
    members: Vec<GroupMember>,
    /// How often each process was removed.
    removals: Vec<RemovalCount>,
    /// Members that have not resumed in this term.
    not_resumed: BTreeMap<NodeId, Incarnation>,
    /// The member that got the last batch. If several members are equally busy, the first of them after this member
    /// gets the next batch.
    last_chosen: MemberIdx,
    /// Whether the group is stateful, so that a service without state gets no events.
    needs_state: bool,
}

/// The service of one node.
#[derive(Debug)]
pub(crate) struct GroupMember {
    pub(crate) node: NodeId,
    /// The incarnation of the node that is a member, if any.
    member_incarnation: Option<Incarnation>,
    /// The declaration of its service; `None` unless the service is running and not draining.
    pub(crate) declaration: Option<Declaration>,
    /// The client in its last declaration, which outlasts a drain.
    declared_client: Option<ClientKey>,
    pub(crate) n_workers: usize,
    pub(crate) speed: HandlerSpeed,
    /// The topics whose names it has got in its current session.
    pub(crate) named_topics: BTreeSet<TopicId>,
    /// Since when the node has had no connected process that is a member, in cluster time.
    absent_since_ms: Option<u64>,
    pub(crate) process: MemberProcess,
}

/// The process of a node that is a member, or was the last member.
#[derive(Debug, Default)]
pub(crate) struct MemberProcess {
    incarnation: Option<Incarnation>,
    /// Since when this leader knows the process, in cluster time.
    since_ms: u64,
    /// The batches whose events the leader has taken back since the process last resumed as a member.
    pub(crate) taken_back: BTreeSet<BatchId>,
    /// Whether it has joined again, and gets no events until it has said which events it still has.
    must_resume: bool,
    /// Its recent removals while its service was running, and the time of the last one.
    n_removals: u32,
    removed_ms: u64,
}

impl MemberProcess {
    const fn n_removals_within(&self, span_ms: u64, now_ms: u64) -> u32 {
        if now_ms < self.removed_ms + span_ms { self.n_removals } else { 0 }
    }
}

/// A change of the members.
#[derive(Clone, Copy, Debug)]
pub(crate) enum MemberChange {
    Removed,
    Joined,
}

impl GroupMember {
    /// The process that runs its handlers.
    pub(crate) fn client(&self) -> ClientKey {
        self.declared_client.unwrap_or_else(|| {
            let incarnation = self.process.incarnation.unwrap_or_default();
            ClientKey::of_process(ProcessId { node: self.node, incarnation })
        })
    }

    /// Whether the connected process is the member. The node may have restarted since it joined.
    fn is_member(&self, sessions: &Sessions) -> bool {
        let session = sessions.get(&self.node);
        session.is_some_and(|session| self.member_incarnation == Some(session.id.incarnation))
    }

    fn can_deliver(&self, sessions: &Sessions) -> bool {
        self.declaration.is_some() && !self.process.must_resume && self.is_member(sessions)
    }
}

impl GroupMembers {
    /// Applies the current members. Returns the changes, in their order.
    pub(crate) fn update(
        &mut self,
        members: &[ProcessId],
        removals: &[RemovalCount],
        now_ms: u64,
    ) -> Vec<(MemberIdx, MemberChange)> {
        removals.clone_into(&mut self.removals);
        self.not_resumed
            .retain(|&node, &mut incarnation| members.contains(&ProcessId { node, incarnation }));
        for member in members {
            self.find_or_add(member.node);
        }
        // A node that has left under an earlier leader is still absent.
        for removal in removals {
            self.find_or_add(removal.process.node);
        }
        let mut changes = Vec::new();
        for (member_idx, member) in (0..).zip(&mut self.members) {
            let listed = members.iter().find(|it| it.node == member.node);
            let listed = listed.map(|it| it.incarnation);
            let before = mem::replace(&mut member.member_incarnation, listed);
            if before.is_some() && before != listed {
                changes.push((member_idx, MemberChange::Removed));
                // A service that leaves on purpose has drained before.
                if member.declaration.is_some() {
                    let process = &mut member.process;
                    process.n_removals = process.n_removals_within(FLAPPING_MS, now_ms) + 1;
                    process.removed_ms = now_ms;
                }
            }
            if listed.is_some() && before != listed {
                changes.push((member_idx, MemberChange::Joined));
            }
        }
        changes
    }

    /// Admits a process that has joined. If it was removed before, it is asked for the events that it still has.
    /// Returns whether the process is new to this leader.
    pub(crate) fn admit(&mut self, member_idx: MemberIdx, turn: &mut TurnContext<'_>) -> bool {
        let member = self.get_mut(member_idx);
        let node = member.node;
        let incarnation = member.member_incarnation;
        let is_new = member.process.incarnation != incarnation;
        if is_new {
            member.process =
                MemberProcess { incarnation, since_ms: turn.now_ms, ..MemberProcess::default() };
        }
        if member.is_member(turn.sessions)
            && incarnation.is_some_and(|it| self.n_removals(node, it) > 0)
        {
            self.get_mut(member_idx).process.must_resume = true;
            self.send(member_idx, ToMember::RequestResume, turn);
        }
        is_new
    }

    pub(crate) fn n_members(&self) -> usize {
        self.members.iter().filter(|member| member.member_incarnation.is_some()).count()
    }

    pub(crate) const fn require_state(&mut self) {
        self.needs_state = true;
    }

    /// Sets the declaration of a member's service that has started, or `None` if it is draining.
    pub(crate) fn declare(&mut self, member_idx: MemberIdx, declaration: Option<Declaration>) {
        if let Some(declaration) = &declaration {
            self.get_mut(member_idx).declared_client = declaration.client;
        }
        self.get_mut(member_idx).declaration =
            declaration.filter(|it| !self.needs_state || it.is_stateful());
    }

    /// Forgets a topic that the group no longer reads.
    pub(crate) fn forget_topic(&mut self, topic: TopicId) {
        for member in &mut self.members {
            member.named_topics.remove(&topic);
        }
    }

    /// Requires every member to resume before anything is delivered.
    pub(crate) fn await_resumes(&mut self) {
        self.not_resumed =
            self.members.iter().filter_map(|it| Some((it.node, it.member_incarnation?))).collect();
    }

    pub(crate) fn find(&self, node: NodeId) -> Option<MemberIdx> {
        self.iter().find(|(_, member)| member.node == node).map(|(member_idx, _)| member_idx)
    }

    pub(crate) fn find_or_add(&mut self, node: NodeId) -> MemberIdx {
        self.find(node).unwrap_or_else(|| {
            self.members.push(GroupMember {
                node,
                member_incarnation: None,
                declaration: None,
                declared_client: None,
                n_workers: 0,
                speed: HandlerSpeed::default(),
                named_topics: BTreeSet::new(),
                absent_since_ms: None,
                process: MemberProcess::default(),
            });
            MemberIdx::try_from(self.members.len() - 1).expect("nodes are few")
        })
    }

    pub(crate) fn get(&self, member_idx: MemberIdx) -> &GroupMember {
        self.members.get(member_idx as usize).expect("members are never removed from the list")
    }

    pub(crate) fn get_mut(&mut self, member_idx: MemberIdx) -> &mut GroupMember {
        self.members.get_mut(member_idx as usize).expect("members are never removed from the list")
    }

    /// Whether a process is a member, and this leader knows all events that it holds.
    pub(crate) fn has_resumed(&self, member_idx: MemberIdx, sessions: &Sessions) -> bool {
        let member = self.get(member_idx);
        member.is_member(sessions) && !member.process.must_resume
    }

    /// Whether all members have resumed, and one of them can take events.
    pub(crate) fn can_deliver(&self, sessions: &Sessions) -> bool {
        self.not_resumed.is_empty()
            && self.members.iter().any(|member| member.can_deliver(sessions))
    }

    /// Notes which nodes are absent from the group. Returns when the latest of them went away. A node that
    /// was removed from the cluster does not count, and neither does an instance: it has no vote.
    pub(crate) fn note_absences(&mut self, turn: &TurnContext<'_>) -> Option<u64> {
        let mut latest_ms = None;
        for member in &mut self.members {
            let since_ms = member.absent_since_ms.unwrap_or(turn.now_ms);
            let is_absent = !member.node.is_instance()
                && !member.is_member(turn.sessions)
                && !turn.removed_nodes.contains(&member.node);
            member.absent_since_ms = is_absent.then_some(since_ms);
            latest_ms = latest_ms.max(member.absent_since_ms);
        }
        latest_ms
    }

    /// The declarations of the members whose service runs.
    pub(crate) fn declarations(&self) -> impl Iterator<Item = (MemberIdx, &Declaration)> {
        let members = self.iter().filter(|(_, member)| member.member_incarnation.is_some());
        members.filter_map(|(member_idx, member)| Some((member_idx, member.declaration.as_ref()?)))
    }

    /// The domain of each member. A domain can occur several times.
    pub(crate) fn crash_domains(&self) -> impl Iterator<Item = CrashDomain> {
        self.members.iter().filter_map(|it| {
            Some(CrashDomain::of(ProcessId { node: it.node, incarnation: it.member_incarnation? }))
        })
    }

    /// The number of workers of each member whose service runs.
    pub(crate) fn workers(&self) -> impl Iterator<Item = usize> {
        self.declarations().map(|(member_idx, _)| self.get(member_idx).n_workers)
    }

    /// The events that occupy all workers at once.
    pub(crate) fn n_events_at_workers(&self, batches: &InFlightBatches) -> usize {
        let mut n_events = 0;
        for (member_idx, member) in self.iter().filter(|(_, it)| it.member_incarnation.is_some()) {
            let Some(declaration) = &member.declaration else {
                // A draining member has returned all but its running events.
                n_events += batches.running(member_idx).n_batches;
                continue;
            };
            let adaptive =
                if self.needs_state { member.speed.run_size() } else { member.speed.batch_size() };
            let fixed = if declaration.batched.is_empty() { 0 } else { declaration.batching.size };
            n_events += member.n_workers * adaptive.max(fixed);
        }
        n_events
    }

    /// The size of a batch that suits every member that takes events, if `n_available` events can be delivered. `None` if
    /// there is no such member, or one of them has a handler for whole batches.
    pub(crate) fn common_batch_size(
        &self,
        n_available: usize,
        sessions: &Sessions,
    ) -> Option<usize> {
        if self.declarations().any(|(_, declaration)| !declaration.batched.is_empty()) {
            return None;
        }
        let n_each = n_available.checked_div(self.workers().sum())?;
        let size = |member: &GroupMember| match member.declared_client {
            // The workers of a client share one thread, so its batches wait for each other.
            Some(_) => member.speed.batch_size(),
            None => member.speed.backlog_size(n_each),
        };
        self.candidates(sessions).map(|candidate| size(self.get(candidate.member))).min()
    }

    /// Whether the group has members, but none of them takes events yet.
    pub(crate) fn awaits_workers(&self, sessions: &Sessions) -> bool {
        self.members.iter().any(|member| member.member_incarnation.is_some())
            && (!self.can_deliver(sessions) || self.candidates(sessions).next().is_none())
    }

    /// The members that have workers and take events.
    pub(crate) fn candidates(&self, sessions: &Sessions) -> impl Iterator<Item = Candidate> {
        let able = self.iter().filter(|(_, it)| it.n_workers > 0 && it.can_deliver(sessions));
        able.map(|(member, it)| Candidate { member, since_ms: it.process.since_ms })
    }

    pub(crate) fn unhealthy(&self, scheduler: &Scheduler, now_ms: u64) -> Vec<UnhealthyMember> {
        let mut unhealthy = Vec::new();
        for (member_idx, member) in self.iter().filter(|(_, it)| it.declaration.is_some()) {
            let (ejections, span_ms) = match member.member_incarnation {
                Some(_) => (scheduler.ejections(member_idx), FLAPPING_MS),
                // The process may have ended.
                None => (Vec::new(), millis(INSTANCE_SILENT_MAX)),
            };
            let n_removals = member.process.n_removals_within(span_ms, now_ms);
            let n_removals = if n_removals >= FLAPPING_REMOVALS { n_removals } else { 0 };
            if n_removals > 0 || !ejections.is_empty() {
                unhealthy.push(UnhealthyMember { node: member.node, ejections, n_removals });
            }
        }
        unhealthy
    }

    pub(crate) fn loads(&self, batches: &InFlightBatches) -> Vec<MemberLoad> {
        let mut loads = Vec::new();
        for (member_idx, _) in self.declarations() {
            let &GroupMember { node, n_workers, .. } = self.get(member_idx);
            let n_busy = batches.running(member_idx).n_batches.min(n_workers);
            loads.push(MemberLoad { node, n_workers: n_workers as u32, n_busy: n_busy as u32 });
        }
        loads
    }

    /// Takes the service with which a node has resumed. Returns whether its process is a member.
    pub(crate) fn resume(
        &mut self,
        member_idx: MemberIdx,
        service: Option<MemberService>,
        sessions: &Sessions,
    ) -> bool {
        self.get_mut(member_idx).n_workers = service.as_ref().map_or(0, |it| it.n_workers as usize);
        self.get_mut(member_idx).process.must_resume = false;
        self.get_mut(member_idx).named_topics.clear();
        self.get_mut(member_idx).declared_client =
            service.as_ref().and_then(|it| it.declaration.client);
        self.declare(member_idx, service.filter(|it| !it.is_draining).map(|it| it.declaration));
        let member = self.get(member_idx);
        let resumed = member.node;
        let is_member = member.is_member(sessions);
        // A restarted node does not hold events of its earlier incarnation.
        let incarnation = sessions.get(&resumed).map(|session| session.id.incarnation);
        self.not_resumed.retain(|node, listed| *node != resumed || incarnation < Some(*listed));
        is_member
    }

    /// The least busy member that can take another batch, apart from the members in `skipped`. With
    /// `may_prefetch`, a member with fast handlers takes more batches than it has workers.
    pub(crate) fn least_busy(
        &self,
        batches: &InFlightBatches,
        may_prefetch: bool,
        skipped: &[MemberIdx],
        turn: &TurnContext<'_>,
    ) -> Option<MemberIdx> {
        let sessions = &*turn.sessions;
        let mut best = None;
        for (member_idx, member) in self.iter() {
            let GroupMember { n_workers, speed, .. } = *member;
            let window = n_workers + if may_prefetch { speed.n_prefetched(n_workers) } else { 0 };
            let n_batches = batches.running(member_idx).n_batches;
            let is_free = n_batches < window
                && member.can_deliver(sessions)
                && sessions.get(&member.node).is_some_and(|session| session.has_capacity())
                && !turn.reserved.contains(member.node)
                && !skipped.contains(&member_idx);
            if !is_free {
                continue;
            }
            let had_turn = member_idx <= self.last_chosen;
            let rank = (1_000 * n_batches / n_workers, had_turn, member_idx);
            if best.is_none_or(|best| rank < best) {
                best = Some(rank);
            }
        }
        best.map(|(.., member_idx)| member_idx)
    }

    /// The index of a process, if it is a member.
    pub(crate) fn find_process(&self, process: ProcessId) -> Option<MemberIdx> {
        self.find(process.node)
            .filter(|&it| self.get(it).member_incarnation == Some(process.incarnation))
    }

    /// Whether a member can receive a claimed event, which needs no free worker.
    pub(crate) fn can_receive(&self, member_idx: MemberIdx, sessions: &Sessions) -> bool {
        let member = self.get(member_idx);
        member.can_deliver(sessions)
            && sessions.get(&member.node).is_some_and(|session| session.has_capacity())
    }

    /// The client that each member has declared, by index.
    pub(crate) fn declared_clients(&self) -> impl Iterator<Item = Option<ClientKey>> {
        self.members.iter().map(|member| member.declared_client)
    }

    /// See [`RemovalCount::untaken_from`].
    pub(crate) fn untaken_from(&self, member_idx: MemberIdx) -> Option<GroupEpoch> {
        let node = self.get(member_idx).node;
        self.removals.iter().find(|it| it.process.node == node)?.untaken_from
    }

    /// Notes that a member has got a batch.
    pub(crate) const fn chose(&mut self, member_idx: MemberIdx) {
        self.last_chosen = member_idx;
    }

    /// Sends a message to the node, if it is connected.
    pub(crate) fn send(
        &self,
        member_idx: MemberIdx,
        message: ToMember,
        turn: &mut TurnContext<'_>,
    ) {
        let member = self.get(member_idx).node;
        if let Some(session) = turn.sessions.get_mut(&member) {
            session.unreceived_bytes += message.paced_bytes();
            turn.out.send(member, session.id, message);
        }
    }

    /// Tells the connected process that it was removed from the group. Does nothing if the process
    /// is still a member.
    pub(crate) fn send_removed(&self, member_idx: MemberIdx, turn: &mut TurnContext<'_>) {
        let member = self.get(member_idx);
        let Some(session) = turn.sessions.get(&member.node) else { return };
        if member.is_member(turn.sessions) {
            return;
        }
        let n_removals = self.n_removals(member.node, session.id.incarnation);
        self.send(member_idx, ToMember::Removed { group: turn.group, n_removals }, turn);
    }

    /// Whether the connected process joined the group and is no longer a member.
    pub(crate) fn was_removed(&self, member_idx: MemberIdx, sessions: &Sessions) -> bool {
        let member = self.get(member_idx);
        let session = sessions.get(&member.node);
        !member.is_member(sessions)
            && session.is_some_and(|it| self.n_removals(member.node, it.id.incarnation) > 0)
    }

    fn n_removals(&self, node: NodeId, incarnation: Incarnation) -> u32 {
        let process = ProcessId { node, incarnation };
        self.removals.iter().find(|it| it.process == process).map_or(0, |it| it.n_removals)
    }

    fn iter(&self) -> impl Iterator<Item = (MemberIdx, &GroupMember)> {
        (0..).zip(&self.members)
    }
}
