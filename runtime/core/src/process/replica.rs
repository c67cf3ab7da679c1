//! Outputs of the replica, and the effects of a change of leadership on the other parts.

use std::sync::Arc;

use tidings_replica::{Input, Output as ReplicaOutput, ProposeRefused, StepTime};
use tidings_types::effect::{Effect, GroupSnapshot};
use tidings_types::id::Token;

use crate::dispatcher;
use crate::failure_detector::FailureDetector;
use crate::message::{CommandFailure, Message, NotProposed};
use crate::output::{Note, Output};
use crate::process::leader::Leader;
use crate::process::requests::Requester;
use crate::process::{Process, Work};
use crate::producer;
use crate::task::Task;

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
    pub(super) fn step_replica(&mut self, now: StepTime, input: Input, out: &mut Vec<Output<R>>) {
        let Some(replica) = &mut self.replica else { return };
        let mut outputs = Vec::new();
        replica.step(now, input, &mut outputs);
        for output in outputs {
            self.execute_replica_output(now, output, out);
        }
    }

    pub(super) fn execute_replica_output(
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
            ReplicaOutput::CommandApplied { token, reply } => {
                self.reply(now, token, reply.map_err(CommandFailure::Refused), out);
            }
            ReplicaOutput::OutcomeApplied { token } => match proposer(token) {
                Proposer::Producer => {}
                Proposer::Dispatcher => self.work.push_back(Work::ProposalApplied(token)),
                Proposer::Request => {
                    if let Some(Requester::Scheduler) = self.requests.take(token) {
                        self.scheduled_appended();
                        self.append_scheduled(now, out);
                    }
                }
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

    /// Producers get their results at once. Delivery handles the effects later, in pieces.
    fn applied(&mut self, now: StepTime, effects: Vec<Effect>, out: &mut Vec<Output<R>>) {
        let effects = Arc::new(effects);
        out.push(Output::Note(Note::Applied(Arc::clone(&effects))));
        for effect in &*effects {
            let Effect::BatchReply(result) = effect else { continue };
            if let Some(to) = self.connected_peers.with_producer(result.producer) {
                out.push(Output::Send { to, message: Message::BatchReply(result.clone()) });
            }
            self.producer.batch_replied(now.mono, result.clone());
        }
        self.work.push_back(Work::Effects(effects, 0));
    }

    /// A proposal was refused, or leadership ended before its result was known.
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

    pub(super) fn role_changed(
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
    }

    /// This process can reach the leader.
    pub(super) fn leader_found(&mut self, now: StepTime, leader: Leader, out: &mut Vec<Output<R>>) {
        self.search.found(leader);
        self.producer.set_has_leader(now.mono, true);
        self.member.start_session(now.mono);
        self.exchange_delivery_messages(now, out);
        self.send_waiting(now, out);
        self.memberships.retry_now();
        self.join_due_groups(now, out);
    }

    /// This process can no longer reach the leader, or no longer leads.
    pub(super) fn leader_lost(&mut self, now: StepTime, out: &mut Vec<Output<R>>) {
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
