//! Runs the dispatcher, the failure detector and this node's member, one piece of work at a time.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use tidings_core::session::{SessionId, ToLeader, ToMember};
use tidings_core::{Message, Output};
use tidings_log::TailRead;
use tidings_types::effect::Effect;
use tidings_types::id::{GroupId, NodeId, ProcessId};
use tidings_types::layout::command::Command;
use tidings_types::offset::{Offset, TopicOffset};
use tidings_types::seam::{TurnTime, millis};
use tidings_types::version::ClusterVersion;

use crate::dispatcher::{Clocks, Dispatcher};
use crate::output::{NodeNote, NodeOutput};
use crate::process::{NodeProcess, PIECE_MAX, Work};
use crate::task::{ReadResult, Task};

/// The reads of all groups that may be under way or unprocessed. Each may bring a megabyte.
const READS_MAX: usize = 32;

impl<R> NodeProcess<R> {
    /// Does the next piece of delivery work. `false` if there is none.
    pub fn deliver(&mut self, now: TurnTime, out: &mut Vec<NodeOutput<R>>) -> bool {
        let Some(work) = self.delivery.work.pop_front() else { return false };
        // The work of members comes once for each opening, and commits nothing.
        let may_end_openings =
            !matches!(work, Work::StepCall(_) | Work::FromMember(..) | Work::MemberTurn);
        match work {
            Work::Effects(effects, first) => self.deliver_effects(now, effects, first),
            Work::ProposalApplied(token) => {
                if let Some(group) = self.delivery.dispatcher.proposer(token) {
                    self.update_state_capacity(group);
                }
                self.dispatch(now, |dispatcher, now| dispatcher.proposal_applied(now, token));
            }
            Work::ProposalLost(token) => {
                self.dispatch(now, |dispatcher, now| dispatcher.proposal_lost(now, token));
            }
            Work::EventsRead(read, result) => {
                let result = self.without_erased(read.from, result);
                if let ReadResult::Blocks(blocks) = &result
                    && self.delivery.reader.read_tail(read.topic, read.from, 0) == TailRead::Miss
                {
                    let n_members = self.delivery.dispatcher.n_members(read.group);
                    self.delivery.sent_sections.keep_backlog(now.mono, blocks, n_members);
                }
                self.dispatch(now, |dispatcher, now| dispatcher.end_read(now, read, result));
            }
            Work::StoreRead(result) => {
                self.update_state_capacity(result.group);
                self.dispatch(now, |it, now| it.end_store_read(now, result));
            }
            Work::OfferStateCapacity => self.offer_state_capacity(now),
            Work::EditState(token, group, edit) => {
                self.dispatch(now, |it, now| it.edit_state(now, token, group, edit));
            }
            Work::FromMember(member, session, message) => {
                self.pass_to_dispatcher(now, member, session, message, out);
            }
            Work::MemberDisconnected(member, session) => {
                self.dispatch(now, |it, now| it.member_disconnected(now, member, session));
            }
            Work::Throttle { group, is_throttled } => {
                self.dispatch(now, |it, now| it.set_throttled(now, group, is_throttled));
            }
            Work::HoldDelivery { group, is_on_hold } => {
                self.dispatch(now, |it, now| it.set_on_hold(now, group, is_on_hold));
            }
            Work::ReleaseKeys(scope) => {
                self.dispatch(now, |it, now| it.hold_keys(now, &scope, false))
            }
            Work::StepCall(call) => self.take_step_call(now, call, out),
            Work::MemberTurn => {
                self.delivery.n_member_turns -= 1;
                self.call_process(now, out, |process, out| process.run_member(now, out));
            }
            Work::Advance => {
                self.delivery.is_advance_queued = false;
                self.advance_dispatcher(now);
            }
            Work::Wake => {
                self.delivery.dispatcher.set_removed_nodes(self.replica.removed());
                self.advance_dispatcher(now);
                self.remove_silent_members(now);
                self.call_process(now, out, |process, out| process.wake_member(now, out));
            }
        }
        // More events would save nothing by waiting, and would make the next piece too long.
        if self.delivery.n_unadvanced_events >= PIECE_MAX {
            self.advance_dispatcher(now);
        }
        self.exchange_delivery_messages(now, out);
        self.exchange_messages(now, out);
        if may_end_openings {
            self.continue_openings(now, out);
        }
        self.hurry_openings(now, out);
        true
    }

    fn update_state_capacity(&mut self, group: GroupId) {
        self.delivery
            .dispatcher
            .set_state_capacity(group, || self.replica.state_capacity_bytes(group));
    }

    fn offer_state_capacity(&mut self, now: TurnTime) {
        for group in self.delivery.dispatcher.waiting_for_capacity().collect::<Vec<_>>() {
            self.update_state_capacity(group);
            self.dispatch(now, |dispatcher, now| dispatcher.offer_state_capacity(now, group));
        }
    }

    /// Gives each new piece of the member's work a turn, behind the work that came before it.
    pub(super) fn queue_member_turns(&mut self) {
        while self.delivery.n_member_turns < self.process.n_member_pieces() {
            self.delivery.n_member_turns += 1;
            self.delivery.work.push_back(Work::MemberTurn);
        }
    }

    fn deliver_effects(&mut self, now: TurnTime, effects: Arc<Vec<Effect>>, first: usize) {
        let mut n_pairs = 0;
        let mut end = first;
        while n_pairs < PIECE_MAX
            && let Some(effect) = effects.get(end)
        {
            n_pairs += match effect {
                Effect::Accepted(accepted) => {
                    let n_groups =
                        self.delivery.dispatcher.n_subscribers(accepted.offset_range.topic);
                    accepted.offset_range.n_events as usize * n_groups.max(1)
                }
                _ => 1,
            };
            end += 1;
        }
        self.delivery.n_unadvanced_events += n_pairs;
        let piece = effects.get(first..end).unwrap_or_default();
        self.dispatch(now, |dispatcher, now| dispatcher.apply_effects(now, piece));
        // After the dispatcher, so that a removed member learns of its removal before its pings get
        // replies again.
        if let Some(detector) = &mut self.delivery.detector {
            detector.apply_effects(now.mono, piece);
        }
        if end < effects.len() {
            self.delivery.work.push_front(Work::Effects(effects, end));
        }
    }

    /// Gives the dispatcher an input. It acts on that input after the work that is already waiting.
    pub(super) fn dispatch<T>(
        &mut self,
        now: TurnTime,
        call: impl FnOnce(&mut Dispatcher, Clocks) -> T,
    ) -> T {
        let clocks = self.clocks(now);
        let result = call(&mut self.delivery.dispatcher, clocks);
        self.take_proposals();
        if self.leads() && !mem::replace(&mut self.delivery.is_advance_queued, true) {
            self.delivery.work.push_back(Work::Advance);
        }
        result
    }

    /// Lets the dispatcher act on its inputs so far, and notes when it must be woken.
    fn advance_dispatcher(&mut self, now: TurnTime) {
        let clocks = self.clocks(now);
        self.delivery.n_unadvanced_events = 0;
        self.delivery.dispatcher.set_version(self.replica.state().version());
        self.delivery.dispatcher.advance(clocks);
        self.take_proposals();
        if let Some(at_ms) = self.delivery.dispatcher.wake_at_ms() {
            let delay = Duration::from_millis(at_ms.saturating_sub(clocks.cluster_ms));
            self.process.wake_before(now.mono + delay);
        }
    }

    pub(super) fn clocks(&self, now: TurnTime) -> Clocks {
        let cluster_ms = self.replica.cluster_ms(now);
        Clocks { cluster_ms, mono_ms: millis(now.mono), wall_ms: now.wall_ms }
    }

    fn take_proposals(&mut self) {
        self.proposals.append(&mut self.delivery.dispatcher.outbox().proposals);
        for batch in mem::take(&mut self.delivery.dispatcher.outbox().decompressed) {
            self.keep_until_committed(batch);
        }
        let events = mem::take(&mut self.delivery.dispatcher.outbox().retracted_crashes);
        if !events.is_empty() {
            self.propose_command(Command::RetractCrash { events });
        }
        for command in mem::take(&mut self.delivery.dispatcher.outbox().ended_claims) {
            self.propose_command(command);
        }
    }

    /// Repeats until the member and the dispatcher have no more messages for each other, and then
    /// takes their other results.
    pub(super) fn exchange_delivery_messages(
        &mut self,
        now: TurnTime,
        out: &mut Vec<NodeOutput<R>>,
    ) {
        while let Some((to, session, mut message)) =
            self.delivery.dispatcher.outbox().messages.pop_front()
        {
            if to == self.node() || self.connected_peers.is_connected(to) {
                self.mark_steps(&mut message);
                let message = self.refer_to_sections(now, to, session, message);
                self.send(now, to, message, out);
                if let Some(message) = self.delivery.sent_sections.release_excess(to) {
                    self.send(now, to, message, out);
                }
            }
        }
        let notices = self.delivery.dispatcher.outbox().notices.drain(..);
        out.extend(notices.map(|notice| NodeOutput::Note(NodeNote::Delivery(notice))));
        for (token, result) in mem::take(&mut self.delivery.dispatcher.outbox().replies) {
            self.reply(now, token, result, out);
        }
        self.start_reads(out);
    }

    /// Turns a large batch for another process into a selection from the log's compressed sections, if that saves
    /// bytes.
    fn refer_to_sections(
        &mut self,
        now: TurnTime,
        to: NodeId,
        session: SessionId,
        message: ToMember,
    ) -> Message {
        let is_worthwhile = match &message {
            ToMember::Deliver { group, deliveries, .. } => {
                let n_members = self.delivery.dispatcher.n_members(*group);
                self.delivery.sent_sections.is_worthwhile(deliveries.len(), n_members)
                    && !self.is_local(to)
            }
            _ => false,
        };
        if !is_worthwhile {
            return Message::ToMember { session, message };
        }
        let reader = &self.delivery.reader;
        let read = |event: TopicOffset| match reader.read_tail(event.topic, event.offset, 0) {
            TailRead::Hit(blocks) => blocks.into_iter().next(),
            TailRead::End | TailRead::Miss => None,
        };
        self.delivery.sent_sections.select(now.mono, to, session, message, read)
    }

    /// Tells members to drop the sections that no recent batch has used.
    pub(super) fn release_sections(&mut self, now: TurnTime, out: &mut Vec<NodeOutput<R>>) {
        for (to, message) in self.delivery.sent_sections.release_unused(now.mono) {
            self.send(now, to, message, out);
        }
    }

    pub(super) fn pass_to_dispatcher(
        &mut self,
        now: TurnTime,
        member: NodeId,
        session: SessionId,
        mut message: ToLeader,
        out: &mut Vec<NodeOutput<R>>,
    ) {
        if let ToLeader::Report { report, .. } = &message {
            self.delivery.n_unadvanced_events += report.outcomes.len();
        }
        if matches!(message, ToLeader::Resume(_) | ToLeader::ServiceUp { .. }) {
            self.note_credential_of(member);
        }
        self.check_successes(now, &mut message);
        let missed = self.missed_interruptions(&message);
        match self.dispatch(now, |it, now| it.member_message(now, member, session, message)) {
            Ok(None) => {}
            Ok(Some(sent)) => self.reply_to_ping(now, member, session, sent),
            Err(reason) => out.push(Output::CloseLink { peer: member, reason }.into()),
        }
        if !missed.is_empty() {
            self.dispatch(now, |it, now| it.apply_effects(now, &missed));
        }
    }

    /// Lets a member's groups count as those of its credential.
    fn note_credential_of(&mut self, member: NodeId) {
        let state = self.replica.state();
        let credential = state.instance(member).and_then(|instance| instance.credential.as_ref());
        for (group, process) in state.groups().memberships() {
            if process.node == member {
                self.delivery.dispatcher.set_credential(group, credential.cloned());
            }
        }
    }

    /// Starts the reads that the dispatcher has requested. The newest events are in memory. The driver reads older
    /// events, and the store.
    fn start_reads(&mut self, out: &mut Vec<NodeOutput<R>>) {
        let reader = &self.delivery.reader;
        let store_reads = self.delivery.dispatcher.outbox().store_reads.drain(..);
        self.delivery.n_reads += store_reads.len();
        out.extend(store_reads.map(|read| NodeOutput::Run(Task::ReadStore(read))));
        for read in self.delivery.dispatcher.outbox().reads.drain(..) {
            let result = match reader.read_tail(read.topic, read.from, read.max_bytes) {
                TailRead::Hit(blocks) => ReadResult::Blocks(blocks),
                TailRead::End => ReadResult::End,
                TailRead::Miss => {
                    self.delivery.waiting_reads.push_back(read);
                    continue;
                }
            };
            // As a piece of its own: the scan of a long backlog must not delay heartbeats and writes.
            self.delivery.work.push_back(Work::EventsRead(read, result));
        }
        if self.delivery.waiting_reads.is_empty() {
            return;
        }
        let is_result = |work: &&Work| matches!(work, Work::EventsRead(..));
        let n_results = self.delivery.work.iter().filter(is_result).count();
        // Results from the tail are among them, and must not keep all other reads from starting.
        while self.delivery.n_event_reads + n_results.min(READS_MAX - 1) < READS_MAX
            && let Some(read) = self.delivery.waiting_reads.pop_front()
        {
            self.delivery.n_reads += 1;
            self.delivery.n_event_reads += 1;
            out.push(NodeOutput::Run(Task::ReadEvents(read)));
        }
    }

    /// Applies the erasures that have overtaken a read at `from`.
    fn without_erased(&self, from: Offset, result: ReadResult) -> ReadResult {
        let ReadResult::Blocks(blocks) = result else { return result };
        let mut blocks = self.delivery.reader.without_erased(blocks);
        blocks.retain(|block| from < block.end());
        ReadResult::Blocks(blocks)
    }

    /// Queues the result of a read that the driver has made.
    pub(super) fn end_read(&mut self, result: Work) {
        self.delivery.n_reads = self.delivery.n_reads.saturating_sub(1);
        if matches!(result, Work::EventsRead(..)) {
            self.delivery.n_event_reads = self.delivery.n_event_reads.saturating_sub(1);
        }
        self.delivery.work.push_back(result);
    }

    /// Replies to the ping of a member, if the failure detector allows it. The reply renews the member's lease. It
    /// follows all earlier messages to the member.
    fn reply_to_ping(&mut self, now: TurnTime, member: NodeId, session: SessionId, sent: Duration) {
        let process = ProcessId { node: member, incarnation: session.incarnation };
        self.share_ping(now, process);
        let has_leader_lease = self.replica.has_leader_lease(now);
        if let Some(detector) = &mut self.delivery.detector
            && detector.pinged(now.mono, process, has_leader_lease)
        {
            self.delivery.dispatcher.outbox().send(member, session, ToMember::Pong { sent });
        }
    }

    /// Proposes to remove the members that the failure detector has found silent. The detector repeats a command until
    /// its member is removed, so the replies are not needed.
    fn remove_silent_members(&mut self, now: TurnTime) {
        let Some(detector) = &mut self.delivery.detector else { return };
        let Some(next_check) = detector.next_check(now.mono) else { return };
        for command in detector.check_members(now.mono) {
            if let Command::LeaveGroup { group, node, incarnation } = command {
                self.report_crash_of(ProcessId { node, incarnation }, group);
                self.suspect_host_of(node);
                self.hold_long_jobs(now, ProcessId { node, incarnation }, group);
            }
            self.propose_command(command);
        }
        self.process.wake_before(next_check);
    }

    /// Holds the long jobs of a silent member for its client, which may be healthy and on its way to another node.
    fn hold_long_jobs(&mut self, now: TurnTime, member: ProcessId, group: GroupId) {
        let claims = self.delivery.long_jobs.take(now.mono, group, member);
        if !claims.is_empty() && self.replica.state().version() >= ClusterVersion::SECOND {
            self.propose_command(Command::Claim { group, claims });
        }
    }

    /// Removes the last process of this node from the groups that this process has not joined. It also
    /// removes the instances in other processes, which cannot reach a node without a failure detector.
    pub(super) fn leave_former_groups(&mut self, now: TurnTime) {
        let is_due = self.delivery.leave_former_at.is_some_and(|at| at <= now.mono);
        if !is_due || !self.leads() {
            return;
        }
        self.delivery.leave_former_at = None;
        let ProcessId { node, incarnation: current } = self.process.id();
        let state = self.replica.state();
        let former =
            state.groups().memberships().filter(|&(_, ProcessId { node: member, incarnation })| {
                state.instance(member).is_some_and(|it| it.host.is_none())
                    || (member == node && incarnation < current)
            });
        for (group, ProcessId { node, incarnation }) in former.collect::<Vec<_>>() {
            self.propose_command(Command::LeaveGroup { group, node, incarnation });
        }
    }
}
