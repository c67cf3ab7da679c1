//! Commands and group joins of this process: sends them to the leader, and passes on the results.

use std::mem;

use tidings_replica::{Input as ReplicaInput, MembershipChange, StepTime};
use tidings_types::effect::{CommandReply, Refused};
use tidings_types::id::{GroupId, ProcessId, Token};
use tidings_types::layout::command::Command;
use tidings_types::layout::entry::SectionKind;
use tidings_types::leader_request::LeaderRequest;

use crate::declaration::Declaration;
use crate::input::StateEdit;
use crate::message::{CommandFailure, CommandResult, Message};
use crate::output::{Note, Output};
use crate::process::leader::Leader;
use crate::process::memberships::{JoinOutcome, REPLY_TIMEOUT, RETRY_INTERVAL};
use crate::process::requests::{Requester, WaitingRequest};
use crate::process::{Drain, Process, Work};
use crate::task::scheduled::ScheduledId;

impl<R> Process<R> {
    pub(super) fn request(
        &mut self,
        now: StepTime,
        request: LeaderRequest,
        reply: R,
        out: &mut Vec<Output<R>>,
    ) {
        if self.leader() != Leader::Unknown {
            self.send_request(now, request, Requester::Caller(reply), out);
        } else if let Some(reply) = self.requests.wait(now.mono, request, reply) {
            out.push(Output::Reply { reply, result: Err(CommandFailure::NotProposed) });
        }
    }

    /// Sends a request to the leader, and returns its token.
    pub(super) fn send_request(
        &mut self,
        now: StepTime,
        request: LeaderRequest,
        requester: Requester<R>,
        out: &mut Vec<Output<R>>,
    ) -> Token {
        let token = self.requests.issue_for(requester);
        match self.leader() {
            Leader::This => self.take_request(now, token, request, out),
            // An older leader could not decode the message, and would close the link.
            Leader::Peer(to)
                if self.search.version_of(to).is_some_and(|it| it < request.since()) =>
            {
                let refused = Refused::NeedsUpgrade { needed: request.since() };
                self.reply(now, token, Err(CommandFailure::Refused(refused)), out);
            }
            Leader::Peer(to) => {
                out.push(Output::Send { to, message: Message::Request { id: token, request } });
            }
            Leader::Unknown => self.reply(now, token, Err(CommandFailure::NotProposed), out),
        }
        token
    }

    /// Takes a request, while this process leads.
    pub(super) fn take_request(
        &mut self,
        now: StepTime,
        token: Token,
        request: LeaderRequest,
        out: &mut Vec<Output<R>>,
    ) {
        let needed = request.since();
        match request {
            _ if self.replica().is_some_and(|replica| replica.state().version() < needed) => {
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
            LeaderRequest::Propose(command) => {
                self.propose(token, SectionKind::Command, command.encode().into())
            }
        }
    }

    /// There is a leader: sends the requests that have waited for a leader.
    pub(super) fn send_waiting(&mut self, now: StepTime, out: &mut Vec<Output<R>>) {
        self.refuse_expired(now, out);
        for WaitingRequest { request, reply, .. } in self.requests.take_waiting() {
            self.send_request(now, request, Requester::Caller(reply), out);
        }
    }

    pub(super) fn refuse_expired(&mut self, now: StepTime, out: &mut Vec<Output<R>>) {
        while let Some(reply) = self.requests.take_expired(now.mono) {
            out.push(Output::Reply { reply, result: Err(CommandFailure::NotProposed) });
        }
    }

    pub(super) fn change_replicas(
        &mut self,
        now: StepTime,
        change: MembershipChange,
        reply: R,
        out: &mut Vec<Output<R>>,
    ) {
        let token = self.requests.issue_for(Requester::Caller(reply));
        match self.leader() {
            Leader::This => {
                self.step_replica(now, ReplicaInput::ChangeMembership { token, change }, out)
            }
            _ => self.reply(now, token, Err(CommandFailure::NotProposed), out),
        }
    }

    pub(super) fn edit_state(
        &mut self,
        now: StepTime,
        group: GroupId,
        edit: StateEdit,
        reply: R,
        out: &mut Vec<Output<R>>,
    ) {
        let token = self.requests.issue_for(Requester::Caller(reply));
        match self.leader() {
            Leader::This => self.work.push_back(Work::EditState(token, group, edit)),
            _ => self.reply(now, token, Err(CommandFailure::NotProposed), out),
        }
    }

    /// Asks the leader to add this node to the cluster, or adds the nodes that have asked.
    pub(super) fn join_cluster(&mut self, now: StepTime, out: &mut Vec<Output<R>>) {
        let Some(replica) = self.replica() else {
            return;
        };
        match self.leader() {
            Leader::This => {
                // The change is repeated until it is applied.
                if let Some(change) = replica.growth(&self.joining) {
                    let token = self.requests.issue();
                    self.step_replica(now, ReplicaInput::ChangeMembership { token, change }, out);
                }
            }
            Leader::Peer(to) if !replica.is_member() => {
                out.push(Output::Send { to, message: Message::JoinCluster });
            }
            Leader::Peer(_) | Leader::Unknown => {}
        }
    }

    /// Passes the result of a request to its requester.
    pub(super) fn reply(
        &mut self,
        now: StepTime,
        token: Token,
        result: CommandResult,
        out: &mut Vec<Output<R>>,
    ) {
        if let Some(requester) = self.requests.take(token) {
            self.reply_to(now, token, requester, result, out);
        }
    }

    pub(super) fn reply_to(
        &mut self,
        now: StepTime,
        token: Token,
        requester: Requester<R>,
        result: CommandResult,
        out: &mut Vec<Output<R>>,
    ) {
        match requester {
            Requester::Caller(reply) => out.push(Output::Reply { reply, result }),
            Requester::Join(group) => self.join_replied(now, group, token, result, out),
            Requester::Leave(group) => match result {
                Ok(_) | Err(CommandFailure::Refused(_)) => self.memberships.forget(group),
                Err(CommandFailure::NotProposed | CommandFailure::Unknown) => {
                    self.memberships.retry_to_leave(group, now.mono);
                }
            },
            Requester::CrashReport => self.crash_report_replied(now, &result, out),
            Requester::Releaser => self.scheduled_removed(now, result, out),
            Requester::Ticker => self.ticker.replied(),
            Requester::PeerCommand(to, id) => {
                out.push(Output::Send { to, message: Message::CommandReply { id, result } });
            }
            // Batches are answered by an effect. Only a malformed section has no effect, and our
            // sections are valid.
            Requester::PeerBatch(..) => {}
        }
    }

    pub(super) fn join_group(
        &mut self,
        now: StepTime,
        group: GroupId,
        declaration: Declaration,
        reply: R,
        out: &mut Vec<Output<R>>,
    ) {
        if let Some((reply, result)) = self.memberships.add(group, declaration, reply) {
            out.push(Output::Reply { reply, result });
        }
        self.join_due_groups(now, out);
    }

    pub(super) fn join_due_groups(&mut self, now: StepTime, out: &mut Vec<Output<R>>) {
        self.report_crash(now, out);
        // A new node first receives the log: its services need the topics.
        let is_new = self.replica().is_some_and(|replica| !replica.is_member());
        while !is_new
            && self.leader() != Leader::Unknown
            && self.poison_events.is_empty()
            && let Some((group, n_removals)) = self.memberships.next_due(now.mono)
        {
            let command = Command::JoinGroup {
                group,
                node: self.node,
                incarnation: self.incarnation,
                n_removals,
            };
            let token = self.send_request(now, command.into(), Requester::Join(group), out);
            self.memberships.joining(group, token, now.mono);
        }
    }

    /// Removes the last process of this node from the groups that this process has not joined. It also
    /// removes the instances in other processes, which cannot reach a node without a failure detector.
    pub(super) fn leave_former_groups(&mut self, now: StepTime) {
        let is_due = self.leave_former_at.is_some_and(|at| at <= now.mono);
        let Some(replica) = self.replica.as_ref().filter(|_| is_due) else { return };
        if self.search.leader() != Leader::This {
            return;
        }
        self.leave_former_at = None;
        let node = self.node;
        let current = self.incarnation;
        let former = replica.state().memberships().filter(
            |&(_, ProcessId { node: member, incarnation })| {
                replica.state().instance(member).is_some_and(|it| it.host.is_none())
                    || (member == node && incarnation < current)
            },
        );
        for (group, ProcessId { node, incarnation }) in former.collect::<Vec<_>>() {
            self.propose_command(Command::LeaveGroup { group, node, incarnation });
        }
    }

    /// Reports the events that the last process of this node was handling when it crashed, if the
    /// report is due.
    fn report_crash(&mut self, now: StepTime, out: &mut Vec<Output<R>>) {
        let is_due = !self.poison_events.is_empty() && now.mono >= self.report_crash_at;
        if !is_due || self.leader() == Leader::Unknown {
            return;
        }
        self.report_crash_at = now.mono + REPLY_TIMEOUT;
        let command = Command::ReportCrash { events: self.poison_events.clone() };
        self.send_request(now, command.into(), Requester::CrashReport, out);
    }

    fn crash_report_replied(
        &mut self,
        now: StepTime,
        result: &CommandResult,
        out: &mut Vec<Output<R>>,
    ) {
        match result {
            Ok(_) | Err(CommandFailure::Refused(_)) => {
                if !mem::take(&mut self.poison_events).is_empty() {
                    out.push(Output::CrashReported);
                }
                self.join_due_groups(now, out);
            }
            Err(CommandFailure::NotProposed | CommandFailure::Unknown) => {
                self.report_crash_at = now.mono + RETRY_INTERVAL;
            }
        }
    }

    fn join_replied(
        &mut self,
        now: StepTime,
        group: GroupId,
        token: Token,
        result: CommandResult,
        out: &mut Vec<Output<R>>,
    ) {
        match self.memberships.replied(group, token, &result, now.mono) {
            JoinOutcome::Up { declaration, reply } => {
                self.work.push_back(Work::Joined(group, declaration));
                out.extend(reply.is_none().then_some(Output::Note(Note::Rejoined(group))));
                if self.drain != Drain::No {
                    self.memberships.leave(group);
                }
                out.extend(reply.map(|reply| Output::Reply { reply, result }));
            }
            JoinOutcome::Removed { n_removals } => {
                self.work.push_back(Work::JoinRefused { group, n_removals });
            }
            JoinOutcome::Refused(reply) => out.push(Output::Reply { reply, result }),
            JoinOutcome::Deleted => out.push(Output::Note(Note::GroupDeleted(group))),
            JoinOutcome::Forbidden(forbidden) => {
                out.push(Output::Note(Note::RejoinForbidden(group, forbidden)))
            }
            JoinOutcome::Rejoined => out.push(Output::Note(Note::Rejoined(group))),
            JoinOutcome::Nothing => {}
        }
    }
}
