//! Outputs of the replica, and the effects of a change of leadership on the other parts.

use std::sync::Arc;

use tidings_replica::{Input, Output as ReplicaOutput, ProposeRefused, StepTime};
use tidings_types::effect::{Effect, GroupSnapshot};
use tidings_types::id::Token;

use crate::dispatcher;
use crate::failure_detector;
use crate::interface::{Note, Output};
use crate::member;
use crate::message::{CommandFailure, Message, NotProposed};
use crate::process::leader::Leader;
use crate::process::requests::Requester;
use crate::process::{Process, Work};
use crate::producer;
use crate::task::Task;

/// Marks tokens of the dispatcher's proposals. Tokens of the producer have the bit above it.
const DISPATCHER_BIT: u64 = 1 << 62;

/// Makes a token of the dispatcher unique in this process.
pub(super) const fn dispatcher_token(number: Token) -> Token {
    Token::new(number.get() | DISPATCHER_BIT)
}

/// The part that made a proposal.
enum Proposer {
    Producer,
    /// With the dispatcher's own token.
    Dispatcher(Token),
    /// A command, or a batch from another process.
    Request,
}

const fn proposer(token: Token) -> Proposer {
    match token {
        token if producer::is_proposal(token) => Proposer::Producer,
        token if token.get() & DISPATCHER_BIT != 0 => {
            Proposer::Dispatcher(Token::new(token.get() & !DISPATCHER_BIT))
        }
        _ => Proposer::Request,
    }
}

impl<R> Process<R> {
    pub(super) fn step_replica(&mut self, now: StepTime, input: Input, out: &mut Vec<Output<R>>) {
        let Some(replica) = &mut self.replica else { return };
        let mut outputs = Vec::new();
        replica.step(now, input, &mut outputs);
        for output in outputs {
            self.execute_replica_outputs(now, output, out);
        }
    }

    pub(super) fn execute_replica_outputs(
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
                Proposer::Dispatcher(token) => {
                    let applied = Work::Dispatcher(dispatcher::Input::ProposalApplied { token });
                    self.work.push_back(applied);
                }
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
                self.role_changed(now, is_leader, groups, out);
            }
            ReplicaOutput::SnapshotInstalled => out.push(Output::Note(Note::SnapshotInstalled)),
            ReplicaOutput::WriteCheckpoint { index, term, consensus, state, local, keep } => {
                let task = Task::WriteCheckpoint { index, term, consensus, state, local, keep };
                out.push(Output::Run(task));
            }
            ReplicaOutput::WriteSnapshot { checkpoint } => {
                out.push(Output::Run(Task::WriteSnapshot(checkpoint)));
            }
            ReplicaOutput::ReadEntries { first, max_bytes } => {
                out.push(Output::Run(Task::ReadEntries { first, max_bytes }));
            }
            ReplicaOutput::ReadCheckpoint { index, at, max_bytes } => {
                out.push(Output::Run(Task::ReadCheckpoint { index, at, max_bytes }));
            }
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
            let input = producer::Input::BatchReply(result.clone());
            self.producer.step(now.mono, input, &mut self.producer_outputs);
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
            Proposer::Producer => {
                let input = match reason {
                    Some(reason) => producer::Input::ProposalRefused { proposal: token, reason },
                    None => producer::Input::ProposalUnknown { proposal: token },
                };
                self.producer.step(now.mono, input, &mut self.producer_outputs);
            }
            Proposer::Dispatcher(token) => {
                self.work.push_back(Work::Dispatcher(dispatcher::Input::ProposalLost { token }));
            }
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
        groups: Vec<GroupSnapshot>,
        out: &mut Vec<Output<R>>,
    ) {
        if let Leader::Peer(to) = self.leader() {
            out.push(Output::Send { to, message: Message::Disconnect });
            self.leader_lost(now, out);
        }
        for to in self.connected_peers.disconnect_all() {
            out.push(Output::Send { to, message: Message::Disconnect });
        }
        self.work.retain(|work| matches!(work, Work::Member(_)));
        if !is_leader {
            self.step_dispatcher(now, dispatcher::Input::Follow);
            self.step_detector(now, failure_detector::Input::Follow);
            return self.leader_lost(now, out);
        }
        self.step_detector(now, failure_detector::Input::Lead(&groups));
        self.step_dispatcher(now, dispatcher::Input::Lead(groups));
        // The member has no session yet, so requests to it may be lost.
        self.exchange_delivery_messages(now, out);
        self.leader_found(now, Leader::This, out);
    }

    /// This process can reach the leader.
    pub(super) fn leader_found(&mut self, now: StepTime, leader: Leader, out: &mut Vec<Output<R>>) {
        self.search.found(leader);
        self.producer.step(now.mono, producer::Input::HasLeader(true), &mut self.producer_outputs);
        self.step_member(now, member::Input::Connected);
        self.exchange_delivery_messages(now, out);
        self.send_waiting(now, out);
        self.memberships.retry_now();
        self.join_due_groups(now, out);
    }

    /// This process can no longer reach the leader, or no longer leads.
    pub(super) fn leader_lost(&mut self, now: StepTime, out: &mut Vec<Output<R>>) {
        self.search.lost(now.mono);
        self.producer.step(now.mono, producer::Input::HasLeader(false), &mut self.producer_outputs);
        self.step_member(now, member::Input::Disconnected);
        self.exchange_delivery_messages(now, out);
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
