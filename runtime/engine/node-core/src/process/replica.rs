//! Runs the replica, and passes its outputs to the parts that wait for them.

use std::sync::Arc;

use tidings_core::message::NotProposed;
use tidings_core::{CommandFailure, Leader, Message, Output, producer};
use tidings_replica::{Input as ReplicaInput, Output as ReplicaOutput, ProposeRefused};
use tidings_types::effect::{Effect, GroupSnapshot};
use tidings_types::id::Token;
use tidings_types::seam::TurnTime;

use crate::dispatcher;
use crate::failure_detector::FailureDetector;
use crate::output::{NodeNote, NodeOutput};
use crate::process::requests::Requester;
use crate::process::screened_batches::ScreenedBatches;
use crate::process::{NodeProcess, Work};
use crate::task::Task;

/// The part that made a proposal.
enum Proposer {
    /// The producer of this node.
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

impl<R> NodeProcess<R> {
    pub(super) fn turn_replica(
        &mut self,
        now: TurnTime,
        input: ReplicaInput,
        out: &mut Vec<NodeOutput<R>>,
    ) {
        let mut outputs = Vec::new();
        self.replica.turn(now, input, &mut outputs);
        self.execute_replica_outputs(now, outputs, out);
    }

    pub(super) fn execute_replica_outputs(
        &mut self,
        now: TurnTime,
        outputs: Vec<ReplicaOutput>,
        out: &mut Vec<NodeOutput<R>>,
    ) {
        self.update_cluster_view();
        for output in outputs {
            self.execute_replica_output(now, output, out);
        }
    }

    fn execute_replica_output(
        &mut self,
        now: TurnTime,
        output: ReplicaOutput,
        out: &mut Vec<NodeOutput<R>>,
    ) {
        match output {
            ReplicaOutput::Write(job) => out.push(NodeOutput::Write(job)),
            ReplicaOutput::Send { to, bytes } => {
                out.push(Output::Send { to, message: Message::Raft(bytes) }.into());
            }
            ReplicaOutput::Applied { effects, .. } => self.applied(now, effects, out),
            ReplicaOutput::CommandApplied { token, .. } if dispatcher::is_proposal(token) => {
                self.delivery.work.push_back(Work::ProposalApplied(token));
            }
            ReplicaOutput::CommandApplied { token, reply } => {
                self.reply(now, token, reply.map_err(CommandFailure::Refused), out);
            }
            ReplicaOutput::OutcomeApplied { token } => match proposer(token) {
                Proposer::Producer => {}
                Proposer::Dispatcher => self.delivery.work.push_back(Work::ProposalApplied(token)),
                Proposer::Request => drop(self.requests.take(token)),
            },
            ReplicaOutput::ProposalRefused { token, reason } => {
                self.lost(now, token, Some(reason), out)
            }
            ReplicaOutput::ProposalUnknown { token } => self.lost(now, token, None, out),
            ReplicaOutput::RoleChanged { is_leader, groups, .. } => {
                out.push(NodeOutput::Note(NodeNote::Role { is_leader, groups: groups.clone() }));
                self.role_changed(now, is_leader, &groups, out);
            }
            ReplicaOutput::SnapshotInstalled => {
                out.push(NodeOutput::Note(NodeNote::SnapshotInstalled))
            }
            ReplicaOutput::Run(task) => out.push(NodeOutput::Run(Task::Replica(task))),
            ReplicaOutput::Corrupted(corruption) => out.push(NodeOutput::Corrupted(corruption)),
        }
    }

    /// Passes on the effects of applied entries. Producers get their results at once. Delivery handles the effects
    /// later, in pieces.
    fn applied(&mut self, now: TurnTime, effects: Vec<Effect>, out: &mut Vec<NodeOutput<R>>) {
        let effects = Arc::new(effects);
        out.push(NodeOutput::Note(NodeNote::Applied(Arc::clone(&effects))));
        for effect in &*effects {
            match effect {
                Effect::Accepted(accepted) => {
                    self.instances.screened_batches.committed(&accepted.records);
                }
                Effect::Erased(_) => self.delivery.sent_sections.forget_backlog(),
                _ => {}
            }
            let Effect::BatchReply(result) = effect else { continue };
            if let Some(to) = self.connected_peers.with_producer(result.producer) {
                out.push(Output::Send { to, message: Message::BatchReply(result.clone()) }.into());
            }
            self.process.batch_replied(now, result.clone());
        }
        if self.leads() {
            self.jobs.apply_effects(&effects, self.replica.state());
        }
        self.delivery.work.push_back(Work::Effects(effects, 0));
    }

    /// Tells its proposer that a proposal was refused, or that leadership ended before its result was known.
    fn lost(
        &mut self,
        now: TurnTime,
        token: Token,
        refused: Option<ProposeRefused>,
        out: &mut Vec<NodeOutput<R>>,
    ) {
        let requester = match proposer(token) {
            Proposer::Producer => Some(Requester::Batch(self.node(), token)),
            // Otherwise the dispatcher could propose the outcome of a later event of the same key first.
            Proposer::Dispatcher if refused.is_some() => {
                return self.delivery.work.push_front(Work::ProposalLost(token));
            }
            Proposer::Dispatcher => return self.delivery.work.push_back(Work::ProposalLost(token)),
            Proposer::Request => self.requests.take(token),
        };
        match requester {
            Some(Requester::Batch(to, id)) => {
                let message = match refused.map(not_proposed) {
                    Some(reason) => Message::BatchRefused { id, reason },
                    None => Message::BatchUnknown { id },
                };
                self.send(now, to, message, out);
            }
            Some(other) => {
                let failure = match refused {
                    Some(_) => CommandFailure::NotProposed,
                    None => CommandFailure::Unknown,
                };
                self.reply_to(now, other, Err(failure), out);
            }
            None => {}
        }
    }

    pub(super) fn role_changed(
        &mut self,
        now: TurnTime,
        is_leader: bool,
        groups: &[GroupSnapshot],
        out: &mut Vec<NodeOutput<R>>,
    ) {
        if let Leader::Peer(to) = self.leader() {
            out.push(Output::Send { to, message: Message::Disconnect }.into());
            self.call_process(now, out, |process, out| process.leader_lost(now, out));
        }
        for to in self.connected_peers.disconnect_all() {
            out.push(Output::Send { to, message: Message::Disconnect }.into());
        }
        // The member keeps its state when the leader changes.
        self.delivery.work.retain(|work| matches!(work, Work::MemberTurn));
        self.delivery.waiting_reads.clear();
        self.delivery.is_advance_queued = false;
        self.delivery.sent_sections.clear();
        self.instances.screened_batches = ScreenedBatches::default();
        self.requests.forget_jobs();
        self.jobs.restart(self.replica.state());
        self.change_step_term();
        if !is_leader {
            self.delivery.dispatcher.stop_leading();
            self.delivery.detector.iter_mut().for_each(FailureDetector::stop_leading);
            return self.leadership_lost(now, out);
        }
        if let Some(detector) = &mut self.delivery.detector {
            detector.start_leading(now.mono, groups);
            detector.next_check(now.mono).into_iter().for_each(|at| self.process.wake_before(at));
        }
        self.dispatch(now, |dispatcher, now| dispatcher.start_leading(now, groups));
        // The member has no session yet, so requests to it may be lost.
        self.exchange_delivery_messages(now, out);
        self.call_process(now, out, |process, out| process.leader_found(now, Leader::This, out));
        self.exchange_delivery_messages(now, out);
        self.invite_instances(out);
    }

    /// Fails the requests that this node has taken as the leader. Then its process looks for the next leader.
    fn leadership_lost(&mut self, now: TurnTime, out: &mut Vec<NodeOutput<R>>) {
        for requester in self.requests.take_all() {
            self.reply_to(now, requester, Err(CommandFailure::Unknown), out);
        }
        self.call_process(now, out, |process, out| process.leader_lost(now, out));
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
