//! Runs the dispatcher, the failure detector and the group member, one piece of work at a time.

use std::sync::Arc;
use std::time::Duration;

use tidings_log::TailRead;
use tidings_replica::{Proposal, Replica, StepTime};
use tidings_types::effect::Effect;
use tidings_types::id::{GroupId, NodeId, TopicId};
use tidings_types::layout::entry::SectionKind;
use tidings_types::offset::Offset;

use crate::dispatcher::{self, ReadResult};
use crate::failure_detector;
use crate::interface::{Note, Output};
use crate::member;
use crate::message::Message;
use crate::process::leader::Leader;
use crate::process::replica::dispatcher_token;
use crate::process::{Drain, PIECE_MAX, Process, Work};
use crate::session::{SessionId, ToLeader, ToMember};
use crate::task::{Task, found};

impl<R> Process<R> {
    /// Does the next piece of delivery work. `false` if there is none.
    pub fn deliver(&mut self, now: StepTime, out: &mut Vec<Output<R>>) -> bool {
        let Some(work) = self.work.pop_front() else { return false };
        match work {
            Work::Effects(effects, first) => self.deliver_effects(now, effects, first),
            Work::Dispatcher(input) => self.step_dispatcher(now, input),
            Work::Member(input) => {
                if let member::Input::WorkerUp { group, worker } = input {
                    out.push(Output::WorkerReady { group, worker });
                }
                self.step_member(now, input);
            }
            Work::Wake => {
                self.step_dispatcher(now, dispatcher::Input::Wake);
                self.step_detector(now, failure_detector::Input::Wake);
                self.step_member(now, member::Input::Wake);
            }
        }
        self.exchange_delivery_messages(now, out);
        self.exchange_messages(now, out);
        true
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
        self.work.push_back(Work::Member(input));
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
        self.step_dispatcher(now, dispatcher::Input::Effects(piece));
        // After the dispatcher, so that a removed member learns of it before its pings get replies
        // again.
        self.step_detector(now, failure_detector::Input::Effects(piece));
        if end < effects.len() {
            self.work.push_front(Work::Effects(effects, end));
        }
    }

    pub(super) fn step_dispatcher(&mut self, now: StepTime, input: dispatcher::Input<'_>) {
        let cluster_now = self.cluster_now(now);
        self.dispatcher.set_wall_clock(now.wall_ms);
        self.dispatcher.set_monotonic_clock(now.mono);
        self.dispatcher.step(cluster_now, input, &mut self.dispatcher_outputs);
    }

    pub(super) fn step_detector(&mut self, now: StepTime, input: failure_detector::Input<'_>) {
        if let Some(detector) = &mut self.detector {
            detector.step(now.mono, input, &mut self.detector_outputs);
        }
    }

    pub(super) fn step_member(&mut self, now: StepTime, input: member::Input) {
        self.member.step(now.mono, input, &mut self.member_outputs);
    }

    /// The dispatcher uses cluster time, because the log stores the retry times in cluster
    /// time.
    fn cluster_now(&self, now: StepTime) -> Duration {
        let cluster_ms = self.replica.as_ref().map(|replica| replica.cluster_ms(now));
        Duration::from_millis(cluster_ms.unwrap_or_default())
    }

    /// Repeats until the three parts have no more messages for each other.
    pub(super) fn exchange_delivery_messages(&mut self, now: StepTime, out: &mut Vec<Output<R>>) {
        loop {
            let member_outputs = std::mem::take(&mut self.member_outputs);
            let dispatcher_outputs = std::mem::take(&mut self.dispatcher_outputs);
            let detector_outputs = std::mem::take(&mut self.detector_outputs);
            if member_outputs.is_empty()
                && dispatcher_outputs.is_empty()
                && detector_outputs.is_empty()
            {
                return;
            }
            for output in member_outputs {
                self.execute_member_outputs(now, output, out);
            }
            for output in dispatcher_outputs {
                self.execute_dispatcher_outputs(now, output, out);
            }
            for output in detector_outputs {
                self.execute_detector_outputs(now, output, out);
            }
        }
    }

    fn execute_member_outputs(
        &mut self,
        now: StepTime,
        output: member::Output,
        out: &mut Vec<Output<R>>,
    ) {
        match output {
            member::Output::Send { session, message } => {
                self.notify_leader(now, session, message, out)
            }
            member::Output::Deliver { group, worker, batch, deliveries } => {
                out.push(Output::Deliver { group, worker, batch, deliveries });
            }
            member::Output::Recall { group, worker, batch, when } => {
                out.push(Output::Recall { group, worker, batch, when });
            }
            member::Output::Removed { group, n_removals } => {
                if self.memberships.removed(group, n_removals) {
                    out.push(Output::Note(Note::RemovedFromGroup(group)));
                }
            }
            member::Output::WakeAt(at) => self.wake_before(at),
        }
    }

    fn notify_leader(
        &mut self,
        now: StepTime,
        session: SessionId,
        message: ToLeader,
        out: &mut Vec<Output<R>>,
    ) {
        match self.leader() {
            Leader::This => {
                let member = self.node;
                self.step_dispatcher(
                    now,
                    dispatcher::Input::MemberMessage { member, session, message },
                );
            }
            Leader::Peer(to) => {
                out.push(Output::Send { to, message: Message::ToLeader { session, message } });
            }
            Leader::Unknown => {}
        }
    }

    fn notify_member(
        &mut self,
        now: StepTime,
        to: NodeId,
        (session, message): (SessionId, ToMember),
        out: &mut Vec<Output<R>>,
    ) {
        if to == self.node {
            self.step_member(now, member::Input::LeaderMessage { session, message });
        } else if self.connected_peers.is_connected(to) {
            out.push(Output::Send { to, message: Message::ToMember { session, message } });
        }
    }

    fn execute_dispatcher_outputs(
        &mut self,
        now: StepTime,
        output: dispatcher::Output,
        out: &mut Vec<Output<R>>,
    ) {
        match output {
            dispatcher::Output::Send { member, session, message } => {
                self.notify_member(now, member, (session, message), out);
            }
            dispatcher::Output::Pinged { member, session, sent } => {
                let has_lease = |replica: &Replica| replica.has_leader_lease(now);
                let has_leader_lease = self.replica().is_some_and(has_lease);
                let input =
                    failure_detector::Input::Pinged { member, session, sent, has_leader_lease };
                self.step_detector(now, input);
            }
            dispatcher::Output::InvalidMessage { member: peer, reason, .. } => {
                out.push(Output::CloseLink { peer, reason });
            }
            dispatcher::Output::Read { group, topic, from, max_bytes } => {
                self.read((group, topic), (from, max_bytes), out);
            }
            dispatcher::Output::Propose { token, kind, body, may_wait } => {
                let token = dispatcher_token(token);
                self.proposals.push(Proposal { token, kind, body, may_wait });
            }
            dispatcher::Output::WakeAt(at) => {
                let after = at.saturating_sub(self.cluster_now(now));
                self.wake_before(now.mono + after);
            }
            dispatcher::Output::Notify(notice) => out.push(Output::Note(Note::Delivery(notice))),
        }
    }

    /// The newest events are in memory. The driver reads older events.
    fn read(
        &mut self,
        (group, topic): (GroupId, TopicId),
        (from, max_bytes): (Offset, usize),
        out: &mut Vec<Output<R>>,
    ) {
        let Some(reader) = &self.reader else { return };
        let result = match reader.read_tail(topic, from, max_bytes) {
            TailRead::Hit(blocks) => found(blocks),
            TailRead::End => ReadResult::End,
            TailRead::Miss => {
                let task = Task::ReadEvents { group, topic, from, max_bytes };
                return out.push(Output::Run(task));
            }
        };
        // As a piece of its own: the scan of a long backlog must not delay heartbeats and writes.
        let input = dispatcher::Input::ReadDone { group, topic, from, result };
        self.work.push_back(Work::Dispatcher(input));
    }

    fn execute_detector_outputs(
        &mut self,
        now: StepTime,
        output: failure_detector::Output,
        out: &mut Vec<Output<R>>,
    ) {
        match output {
            failure_detector::Output::Pong { member, session, sent } => {
                self.notify_member(now, member, (session, ToMember::Pong { sent }), out);
            }
            // The detector repeats the command until the member is removed, so the reply is not
            // needed.
            failure_detector::Output::Propose(command) => {
                let token = self.requests.issue();
                self.propose(token, SectionKind::Command, command.encode().into());
            }
            failure_detector::Output::WakeAt(at) => self.wake_before(at),
        }
    }
}
