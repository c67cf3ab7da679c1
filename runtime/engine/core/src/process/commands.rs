//! Commands and group joins of this process: sends them to the leader, and passes on the results.

use std::mem;

use tidings_types::effect::Refused;
use tidings_types::id::{GroupId, Token};
use tidings_types::layout::command::Command;
use tidings_types::leader_request::LeaderRequest;
use tidings_types::seam::TurnTime;

use crate::declaration::Declaration;
use crate::message::{CommandFailure, CommandResult, Message};
use crate::output::{Note, Output};
use crate::process::leader::Leader;
use crate::process::memberships::{JoinOutcome, REPLY_TIMEOUT, RETRY_INTERVAL};
use crate::process::requests::{Requester, WaitingRequest};
use crate::process::{Drain, Process, Work};

impl<R> Process<R> {
    pub(super) fn request(
        &mut self,
        now: TurnTime,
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
        now: TurnTime,
        request: LeaderRequest,
        requester: Requester<R>,
        out: &mut Vec<Output<R>>,
    ) -> Token {
        let token = self.requests.issue_for(requester);
        match self.leader_id() {
            // An older leader could not decode the message, and would close the link.
            Some(to) if self.search.version_of(to).is_some_and(|it| it < request.since()) => {
                let refused = Refused::NeedsUpgrade { needed: request.since() };
                self.reply(now, token, Err(CommandFailure::Refused(refused)), out);
            }
            Some(to) => {
                out.push(Output::Send { to, message: Message::Request { id: token, request } });
            }
            None => self.reply(now, token, Err(CommandFailure::NotProposed), out),
        }
        token
    }

    /// There is a leader: sends the requests that have waited for a leader.
    pub(super) fn send_waiting(&mut self, now: TurnTime, out: &mut Vec<Output<R>>) {
        self.refuse_expired(now, out);
        for WaitingRequest { request, reply, .. } in self.requests.take_waiting() {
            self.send_request(now, request, Requester::Caller(reply), out);
        }
    }

    pub(super) fn refuse_expired(&mut self, now: TurnTime, out: &mut Vec<Output<R>>) {
        while let Some(reply) = self.requests.take_expired(now.mono) {
            out.push(Output::Reply { reply, result: Err(CommandFailure::NotProposed) });
        }
    }

    /// Passes the result of a request to its requester.
    pub(super) fn reply(
        &mut self,
        now: TurnTime,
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
        now: TurnTime,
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
        }
    }

    pub(super) fn join_group(
        &mut self,
        now: TurnTime,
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

    pub(super) fn join_due_groups(&mut self, now: TurnTime, out: &mut Vec<Output<R>>) {
        self.report_crash(now, out);
        // A new node first receives the log: its services need the topics.
        while !self.cluster_view.is_outside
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

    /// Reports the events that the last process of this node was handling when it crashed, if the
    /// report is due.
    fn report_crash(&mut self, now: TurnTime, out: &mut Vec<Output<R>>) {
        let is_due = !self.poison_events.is_empty() && now.mono >= self.report_crash_at;
        if !is_due || self.leader() == Leader::Unknown {
            return;
        }
        self.report_crash_at = now.mono + REPLY_TIMEOUT;
        let command = Command::ReportCrash {
            events: self.poison_events.clone(),
            may_be_late: true,
            client: None,
        };
        self.send_request(now, command.into(), Requester::CrashReport, out);
    }

    fn crash_report_replied(
        &mut self,
        now: TurnTime,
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
        now: TurnTime,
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
