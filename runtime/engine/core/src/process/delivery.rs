//! Runs the dispatcher, the failure detector and the group member, one piece of work at a time.

use std::sync::Arc;
use std::time::Duration;

use tidings_log::TailRead;
use tidings_replica::StepTime;
use tidings_types::effect::Effect;
use tidings_types::id::{GroupId, NodeId, ProcessId};
use tidings_types::layout::command::Command;
use tidings_types::offset::Offset;
use tidings_types::seam::millis;

use crate::dispatcher::{Clocks, Dispatcher};
use crate::member;
use crate::message::Message;
use crate::output::{Note, Output};
use crate::process::leader::Leader;
use crate::process::{Drain, PIECE_MAX, Process, Work};
use crate::session::{SessionId, ToLeader, ToMember};
use crate::task::{ReadResult, Task};

impl<R> Process<R> {
    /// Does the next piece of delivery work. `false` if there is none.
    pub fn deliver(&mut self, now: StepTime, out: &mut Vec<Output<R>>) -> bool {
        let Some(work) = self.work.pop_front() else { return false };
        match work {
            Work::Effects(effects, first) => self.deliver_effects(now, effects, first),
            Work::ProposalApplied(token) => {
                self.dispatcher
                    .proposer(token)
                    .into_iter()
                    .for_each(|it| self.update_state_room(it));
                self.dispatch(now, |dispatcher, now| dispatcher.proposal_applied(now, token));
            }
            Work::ProposalLost(token) => {
                self.dispatch(now, |dispatcher, now| dispatcher.proposal_lost(now, token));
            }
            Work::EventsRead(read, result) => {
                let result = self.without_erased(read.from, result);
                self.dispatch(now, |dispatcher, now| dispatcher.end_read(now, read, result));
            }
            Work::StoreRead(result) => {
                self.update_state_room(result.group);
                self.dispatch(now, |it, now| it.end_store_read(now, result));
            }
            Work::OfferStateRoom => self.offer_state_room(now),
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
            Work::FromLeader(session, message) => self.pass_to_member(now, session, message, out),
            Work::FromService(input) => self.member.step(now.mono, input, out),
            Work::Joined(group, declaration) => {
                self.member.service_up(now.mono, group, declaration, out);
            }
            Work::JoinRefused { group, n_removals } => {
                self.member.removed(now.mono, group, n_removals, out);
                self.join_again(group, n_removals, out);
            }
            Work::Wake => {
                let removed = self.replica.iter().flat_map(|replica| replica.removed());
                self.dispatcher.set_removed_nodes(removed);
                self.dispatch(now, Dispatcher::wake);
                self.remove_silent_members(now);
                self.member.wake(now.mono, out);
            }
        }
        self.exchange_delivery_messages(now, out);
        self.exchange_messages(now, out);
        true
    }

    fn update_state_room(&mut self, group: GroupId) {
        if let Some(replica) = &self.replica {
            self.dispatcher.set_state_room(group, || replica.state_room_bytes(group));
        }
    }

    fn offer_state_room(&mut self, now: StepTime) {
        for group in self.dispatcher.waiting_for_room().collect::<Vec<_>>() {
            self.update_state_room(group);
            self.dispatch(now, |dispatcher, now| dispatcher.offer_state_room(now, group));
        }
    }

    /// Queues an input of a service or worker, after the effects that came before it.
    pub(super) fn service_input(&mut self, input: member::Input) {
        match &input {
            member::Input::ServiceDraining { group } => self.memberships.leave(*group),
            member::Input::Drain => {
                self.memberships.leave_all();
                self.drain = Drain::Finishing;
            }
            _ => {}
        }
        self.work.push_back(Work::FromService(input));
    }

    fn deliver_effects(&mut self, now: StepTime, effects: Arc<Vec<Effect>>, first: usize) {
        let mut n_pairs = 0;
        let mut end = first;
        while n_pairs < PIECE_MAX
            && let Some(effect) = effects.get(end)
        {
            n_pairs += match effect {
                Effect::Accepted(accepted) => {
                    let n_groups = self.dispatcher.n_subscribers(accepted.offset_range.topic);
                    accepted.offset_range.n_events as usize * n_groups.max(1)
                }
                _ => 1,
            };
            end += 1;
        }
        let piece = effects.get(first..end).unwrap_or_default();
        self.dispatch(now, |dispatcher, now| dispatcher.apply_effects(now, piece));
        // After the dispatcher, so that a removed member learns of its removal before its pings get
        // replies again.
        if let Some(detector) = &mut self.detector {
            detector.apply_effects(now.mono, piece);
        }
        if end < effects.len() {
            self.work.push_front(Work::Effects(effects, end));
        }
    }

    /// Calls the dispatcher with its clocks, takes its proposals, and notes when it must be woken.
    pub(super) fn dispatch<T>(
        &mut self,
        now: StepTime,
        call: impl FnOnce(&mut Dispatcher, Clocks) -> T,
    ) -> T {
        let cluster_ms = self.replica().map_or(0, |replica| replica.cluster_ms(now));
        let clocks = Clocks { cluster_ms, mono_ms: millis(now.mono), wall_ms: now.wall_ms };
        let result = call(&mut self.dispatcher, clocks);
        self.proposals.append(&mut self.dispatcher.outbox().proposals);
        let events = std::mem::take(&mut self.dispatcher.outbox().retracted_crashes);
        if !events.is_empty() {
            self.propose_command(Command::RetractCrash { events });
        }
        if let Some(at_ms) = self.dispatcher.wake_at_ms() {
            self.wake_before(now.mono + Duration::from_millis(at_ms.saturating_sub(cluster_ms)));
        }
        result
    }

    /// Repeats until the member and the dispatcher have no more messages for each other, and then
    /// takes their other results.
    pub(super) fn exchange_delivery_messages(&mut self, now: StepTime, out: &mut Vec<Output<R>>) {
        loop {
            if let Some((session, message)) = self.member.next_message() {
                self.send_to_leader(now, session, message, out);
            } else if let Some((to, session, message)) =
                self.dispatcher.outbox().messages.pop_front()
            {
                self.send_to_member(now, to, session, message, out);
            } else {
                break;
            }
        }
        if let Some(at) = self.member.take_wake_at() {
            self.wake_before(at);
        }
        let notices = self.dispatcher.outbox().notices.drain(..);
        out.extend(notices.map(|notice| Output::Note(Note::Delivery(notice))));
        for (token, result) in std::mem::take(&mut self.dispatcher.outbox().replies) {
            self.reply(now, token, result, out);
        }
        self.start_reads(out);
    }

    fn send_to_leader(
        &mut self,
        now: StepTime,
        session: SessionId,
        message: ToLeader,
        out: &mut Vec<Output<R>>,
    ) {
        match self.leader() {
            Leader::This => self.pass_to_dispatcher(now, self.node, session, message, out),
            Leader::Peer(to) => {
                out.push(Output::Send { to, message: Message::ToLeader { session, message } });
            }
            Leader::Unknown => {}
        }
    }

    fn send_to_member(
        &mut self,
        now: StepTime,
        to: NodeId,
        session: SessionId,
        message: ToMember,
        out: &mut Vec<Output<R>>,
    ) {
        if to == self.node {
            self.pass_to_member(now, session, message, out);
        } else if self.connected_peers.is_connected(to) {
            out.push(Output::Send { to, message: Message::ToMember { session, message } });
        }
    }

    fn pass_to_dispatcher(
        &mut self,
        now: StepTime,
        member: NodeId,
        session: SessionId,
        message: ToLeader,
        out: &mut Vec<Output<R>>,
    ) {
        match self.dispatch(now, |it, now| it.member_message(now, member, session, message)) {
            Ok(None) => {}
            Ok(Some(sent)) => self.reply_to_ping(now, member, session, sent),
            Err(reason) => out.push(Output::CloseLink { peer: member, reason }),
        }
    }

    fn pass_to_member(
        &mut self,
        now: StepTime,
        session: SessionId,
        message: ToMember,
        out: &mut Vec<Output<R>>,
    ) {
        if let Some((group, n_removals)) =
            self.member.leader_message(now.mono, session, message, out)
        {
            self.join_again(group, n_removals, out);
        }
    }

    /// Notes that this process was removed from a group. It joins again if its service still runs.
    fn join_again(&mut self, group: GroupId, n_removals: u32, out: &mut Vec<Output<R>>) {
        if self.memberships.removed(group, n_removals) {
            out.push(Output::Note(Note::RemovedFromGroup(group)));
        }
    }

    /// Starts the reads that the dispatcher has requested. The newest events are in memory. The driver reads older
    /// events, and the store.
    fn start_reads(&mut self, out: &mut Vec<Output<R>>) {
        let Some(reader) = &self.reader else { return };
        let store_reads = self.dispatcher.outbox().store_reads.drain(..);
        self.n_reads += store_reads.len();
        out.extend(store_reads.map(|read| Output::Run(Task::ReadStore(read))));
        for read in self.dispatcher.outbox().reads.drain(..) {
            let result = match reader.read_tail(read.topic, read.from, read.max_bytes) {
                TailRead::Hit(blocks) => ReadResult::Blocks(blocks),
                TailRead::End => ReadResult::End,
                TailRead::Miss => {
                    self.n_reads += 1;
                    out.push(Output::Run(Task::ReadEvents(read)));
                    continue;
                }
            };
            // As a piece of its own: the scan of a long backlog must not delay heartbeats and writes.
            self.work.push_back(Work::EventsRead(read, result));
        }
    }

    /// Applies the erasures that have overtaken a read at `from`.
    fn without_erased(&self, from: Offset, result: ReadResult) -> ReadResult {
        match (result, self.replica()) {
            (ReadResult::Blocks(blocks), Some(replica)) => {
                let mut blocks = replica.reader().without_erased(blocks);
                blocks.retain(|block| from < block.end());
                ReadResult::Blocks(blocks)
            }
            (result, _) => result,
        }
    }

    /// Queues the result of a read that the driver has made.
    pub(super) fn end_read(&mut self, result: Work) {
        self.n_reads = self.n_reads.saturating_sub(1);
        self.work.push_back(result);
    }

    /// Replies to the ping of a member, if the failure detector allows it. The reply renews the member's lease. It
    /// follows all earlier messages to the member.
    fn reply_to_ping(&mut self, now: StepTime, member: NodeId, session: SessionId, sent: Duration) {
        let process = ProcessId { node: member, incarnation: session.incarnation };
        self.retract_crash_of(process);
        let has_leader_lease = self.replica().is_some_and(|replica| replica.has_leader_lease(now));
        if let Some(detector) = &mut self.detector
            && detector.pinged(now.mono, process, has_leader_lease)
        {
            self.dispatcher.outbox().send(member, session, ToMember::Pong { sent });
        }
    }

    /// Proposes to remove the members that the failure detector has found silent. The detector repeats a command until
    /// its member is removed, so the replies are not needed.
    fn remove_silent_members(&mut self, now: StepTime) {
        let Some(detector) = &mut self.detector else { return };
        let Some(next_check) = detector.next_check(now.mono) else { return };
        for command in detector.check_members(now.mono) {
            if let Command::LeaveGroup { group, node, incarnation } = command {
                self.report_crash_of(ProcessId { node, incarnation }, group);
            }
            self.propose_command(command);
        }
        self.wake_before(next_check);
    }
}
