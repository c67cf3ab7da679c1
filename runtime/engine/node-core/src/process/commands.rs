//! The requests that the leader takes, and their replies.

use tidings_core::{CommandFailure, CommandResult, Leader, Message, Output};
use tidings_replica::{Input as ReplicaInput, MembershipChange};
use tidings_types::effect::{CommandReply, Refused};
use tidings_types::id::{GroupId, Token};
use tidings_types::layout::command::Command;
use tidings_types::layout::entry::SectionKind;
use tidings_types::leader_request::LeaderRequest;
use tidings_types::seam::TurnTime;

use crate::input::StateEdit;
use crate::key_edit::KeyEdit;
use crate::output::NodeOutput;
use crate::process::requests::Requester;
use crate::process::step_calls::StepCall;
use crate::process::{NodeProcess, Work};
use crate::task::scheduled::ScheduledId;

impl<R> NodeProcess<R> {
    /// Takes a request, while this process leads.
    pub(super) fn take_request(
        &mut self,
        now: TurnTime,
        token: Token,
        request: LeaderRequest,
        out: &mut Vec<NodeOutput<R>>,
    ) {
        let needed = request.since();
        match request {
            _ if self.replica.state().version() < needed => {
                self.reply(
                    now,
                    token,
                    Err(CommandFailure::Refused(Refused::NeedsUpgrade { needed })),
                    out,
                );
            }
            LeaderRequest::CancelScheduled { topic, id, key, credential } => {
                let id = ScheduledId::new(topic, id, key);
                self.cancel_scheduled(now, token, id, credential, out)
            }
            LeaderRequest::Cron(request) => self.request_cron(now, token, *request, out),
            LeaderRequest::CountPublished { credential, n_events } => {
                let result = match self.count_published(now, &credential, n_events, None, out) {
                    Ok(()) => Ok(CommandReply::Done),
                    Err(exceeded) => Err(CommandFailure::Refused(exceeded.into())),
                };
                self.reply(now, token, result, out);
            }
            LeaderRequest::Steps(request) => {
                let sender = self.requests.sender_of(token).expect("only a process sends it");
                self.delivery.work.push_back(Work::StepCall(StepCall { token, sender, request }));
            }
            LeaderRequest::CancelRuns(request) => {
                let group = request.group;
                let edit = KeyEdit::CancelRuns { request, wall_ms: now.wall_ms };
                self.delivery.work.push_back(Work::EditState(token, group, edit));
            }
            // Each start of a service declares this, and few starts change it.
            LeaderRequest::Propose(Command::DeclareHandlers {
                group,
                handled,
                cancellable,
                workflows,
            }) if self.replica.state().cancellations().has_declared(
                group,
                &handled,
                &cancellable,
                &workflows,
            ) =>
            {
                self.reply(now, token, Ok(CommandReply::Done), out);
            }
            LeaderRequest::Propose(mut command) => {
                if let Command::Cancel(cancel) = &mut command {
                    let dispatcher = &self.delivery.dispatcher;
                    for it in &mut cancel.events {
                        it.is_running = dispatcher.is_event_in_flight(cancel.group, it.event);
                    }
                }
                self.propose(token, SectionKind::Command, command.encode().into())
            }
        }
    }

    pub(super) fn change_replicas(
        &mut self,
        now: TurnTime,
        change: MembershipChange,
        reply: R,
        out: &mut Vec<NodeOutput<R>>,
    ) {
        let token = self.requests.issue_for(Requester::Caller(reply));
        match self.leader() {
            Leader::This => {
                self.turn_replica(now, ReplicaInput::ChangeMembership { token, change }, out)
            }
            _ => self.reply(now, token, Err(CommandFailure::NotProposed), out),
        }
    }

    pub(super) fn edit_state(
        &mut self,
        now: TurnTime,
        group: GroupId,
        edit: StateEdit,
        reply: R,
        out: &mut Vec<NodeOutput<R>>,
    ) {
        let token = self.requests.issue_for(Requester::Caller(reply));
        match self.leader() {
            Leader::This => {
                self.delivery.work.push_back(Work::EditState(token, group, KeyEdit::State(edit)))
            }
            _ => self.reply(now, token, Err(CommandFailure::NotProposed), out),
        }
    }

    /// Passes the result of a request to its requester.
    pub(super) fn reply(
        &mut self,
        now: TurnTime,
        token: Token,
        result: CommandResult,
        out: &mut Vec<NodeOutput<R>>,
    ) {
        if let Some(requester) = self.requests.take(token) {
            self.reply_to(now, requester, result, out);
        }
    }

    pub(super) fn reply_to(
        &mut self,
        now: TurnTime,
        requester: Requester<R>,
        result: CommandResult,
        out: &mut Vec<NodeOutput<R>>,
    ) {
        match requester {
            Requester::Caller(reply) => out.push(Output::Reply { reply, result }.into()),
            Requester::Job(work) => {
                let failure = result.err();
                self.call_jobs(now, out, |jobs, cx, out| jobs.end_proposal(work, failure, cx, out));
            }
            Requester::Step { caller, group, n_bytes, substitute } => {
                self.steps.release(group, n_bytes);
                let result = result.map(|reply| match reply {
                    CommandReply::StepRecorded { earlier } => {
                        CommandReply::StepRecorded { earlier: earlier.or(substitute) }
                    }
                    other => other,
                });
                self.reply(now, caller, result, out);
            }
            Requester::Request(to, id) => {
                self.send(now, to, Message::CommandReply { id, result }, out);
            }
            // Batches are answered by an effect. Only a malformed section has no effect, and our
            // sections are valid.
            Requester::Batch(..) => {}
        }
    }
}
