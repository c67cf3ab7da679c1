//! Runs the releaser and the ticker while this process leads: starts reads, proposes their commands, and replies.

use std::time::Duration;

use tidings_log::DiskSpace;
use tidings_replica::StepTime;
use tidings_types::cron::ScheduleRequest;
use tidings_types::effect::{CommandReply, Refused};
use tidings_types::id::Token;
use tidings_types::layout::command::Command;
use tidings_types::layout::entry::SectionKind;
use tidings_types::limits::{SCHEDULED_STEP_BYTES, TICK};
use tidings_types::name::CredentialName;

use crate::message::{CommandFailure, CommandResult};
use crate::output::Output;
use crate::process::leader::Leader;
use crate::process::requests::Requester;
use crate::process::{Process, ticker};
use crate::task::Task;
use crate::task::scheduled::{EventOwner, Found, ScheduledId};

impl<R> Process<R> {
    /// Starts to read the events that are due or cancelled, or notes when the next event is due.
    pub(super) fn run_releaser(&mut self, now: StepTime, out: &mut Vec<Output<R>>) {
        let leads = self.leader() == Leader::This;
        let Some(replica) = self.replica.as_deref().filter(|_| leads) else { return };
        let release_bytes = || match replica.reader().space() {
            // The log must have room for publishers and outcomes, too.
            DiskSpace::Available => SCHEDULED_STEP_BYTES.min(replica.uncommitted_bytes_max() / 8),
            DiskSpace::PublishPaused | DiskSpace::DeliveryPaused => 0,
        };
        let read = self.releaser.start(now, replica.state(), release_bytes);
        out.extend(read.map(|read| Output::Run(Task::ReadScheduled(read))));
        let after_ms = self.releaser.next_ms().and_then(|at_ms| at_ms.checked_sub(now.wall_ms));
        // The next tick looks again: also for events that wait for disk space.
        let is_soon = |after: &Duration| *after > Duration::ZERO && *after < TICK;
        if let Some(after) = after_ms.map(Duration::from_millis).filter(is_soon) {
            self.wake_before(now.mono + after);
        }
    }

    /// Takes a request to cancel scheduled events. Its reply follows when they are removed. With a `credential`,
    /// only the events of that credential are cancelled.
    pub(super) fn cancel_scheduled(
        &mut self,
        now: StepTime,
        token: Token,
        mut id: ScheduledId,
        credential: Option<CredentialName>,
        out: &mut Vec<Output<R>>,
    ) {
        if let Some(name) = credential {
            id.owner = self.replica().and_then(|replica| EventOwner::find(replica.state(), &name));
            if id.owner.is_none() {
                let refused = CommandFailure::Refused(Refused::NoSuchCredential { name });
                return self.reply(now, token, Err(refused), out);
            }
        }
        let commit = self.replica().map(|replica| replica.status().commit).unwrap_or_default();
        if let Some(result) = self.releaser.cancel(token, id, commit) {
            self.reply(now, token, result, out);
        }
    }

    /// Proposes to remove the events that a read has found. `None`: the read has failed.
    pub(super) fn scheduled_read(
        &mut self,
        now: StepTime,
        found: Option<Found>,
        out: &mut Vec<Output<R>>,
    ) {
        let Some(replica) = self.replica.as_deref() else { return };
        let Some(mut found) = found else {
            let replies = self.releaser.read_failed(now.mono, replica.state());
            return replies.into_iter().for_each(|(token, it)| self.reply(now, token, it, out));
        };
        self.releaser.leave_held(now.mono, &mut found, self.dispatcher.held_keys());
        if let Some(command) = self.releaser.found(now.wall_ms, found) {
            let token = self.requests.issue_for(Requester::Releaser);
            self.propose(token, SectionKind::Command, command.encode().into());
        }
    }

    /// Takes the result of the releaser's command, which was applied, refused or lost.
    pub(super) fn scheduled_removed(
        &mut self,
        now: StepTime,
        result: CommandResult,
        out: &mut Vec<Output<R>>,
    ) {
        let Some(replica) = self.replica.as_deref() else { return };
        for (token, result) in self.releaser.replied(now.mono, result, replica.state()) {
            self.reply(now, token, result, out);
        }
    }

    /// Proposes the ticks that are due. Like scheduled events, they wait while the disk is full.
    pub(super) fn run_ticker(&mut self, now: StepTime, out: &mut Vec<Output<R>>) {
        let leads = self.leader() == Leader::This;
        let Some(replica) = self.replica.as_deref().filter(|_| leads) else { return };
        if self.is_stopping || replica.reader().space() != DiskSpace::Available {
            return;
        }
        for request in self.ticker.start(now, replica.state(), &self.dispatcher) {
            self.send_request(now, request, Requester::Ticker, out);
        }
    }

    /// Takes a request about a cron schedule, and proposes it with its times.
    pub(super) fn request_cron(
        &mut self,
        now: StepTime,
        token: Token,
        request: ScheduleRequest,
        out: &mut Vec<Output<R>>,
    ) {
        let state = self.replica().expect("a leader has a replica").state();
        match ticker::plan(request, now.wall_ms, state) {
            Ok(Some(change)) => self.take_request(now, token, Command::from(change).into(), out),
            Ok(None) => self.reply(now, token, Ok(CommandReply::Done), out),
            Err(refused) => self.reply(now, token, Err(CommandFailure::Refused(refused)), out),
        }
    }
}
