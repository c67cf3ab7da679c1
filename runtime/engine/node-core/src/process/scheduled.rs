//! Runs the releaser and the ticker while this process leads: starts reads, proposes their commands, and replies.

use std::time::Duration;

use tidings_core::{CommandFailure, CommandResult};
use tidings_log::DiskSpace;
use tidings_types::cron::ScheduleRequest;
use tidings_types::effect::{CommandReply, Refused};
use tidings_types::id::Token;
use tidings_types::layout::command::Command;
use tidings_types::layout::entry::SectionKind;
use tidings_types::limits::{SCHEDULED_STEP_BYTES, TICK};
use tidings_types::name::CredentialName;
use tidings_types::seam::StepTime;

use crate::output::NodeOutput;
use crate::process::requests::Requester;
use crate::process::{NodeProcess, ticker};
use crate::task::Task;
use crate::task::scheduled::{EventOwner, Found, ScheduledId};

impl<R> NodeProcess<R> {
    /// Starts to read the events that are due or cancelled, or notes when the next event is due.
    pub(super) fn run_releaser(&mut self, now: StepTime, out: &mut Vec<NodeOutput<R>>) {
        if !self.leads() {
            return;
        }
        let replica = &self.replica;
        let release_bytes = || match replica.reader().space() {
            // The log must have room for publishers and outcomes, too.
            DiskSpace::Available => SCHEDULED_STEP_BYTES.min(replica.uncommitted_bytes_max() / 8),
            DiskSpace::PublishPaused | DiskSpace::DeliveryPaused => 0,
        };
        let read = self.schedules.releaser.start(now, replica.state(), release_bytes);
        out.extend(read.map(|read| NodeOutput::Run(Task::ReadScheduled(read))));
        let after_ms =
            self.schedules.releaser.next_ms().and_then(|at_ms| at_ms.checked_sub(now.wall_ms));
        // The next tick looks again: also for events that wait for disk space.
        let is_soon = |after: &Duration| *after > Duration::ZERO && *after < TICK;
        if let Some(after) = after_ms.map(Duration::from_millis).filter(is_soon) {
            self.process.wake_before(now.mono + after);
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
        out: &mut Vec<NodeOutput<R>>,
    ) {
        if let Some(name) = credential {
            id.owner = EventOwner::find(self.replica.state(), &name);
            if id.owner.is_none() {
                let refused = CommandFailure::Refused(Refused::NoSuchCredential { name });
                return self.reply(now, token, Err(refused), out);
            }
        }
        let commit = self.replica.status().commit;
        if let Some(result) = self.schedules.releaser.cancel(token, id, commit) {
            self.reply(now, token, result, out);
        }
    }

    /// Proposes to remove the events that a read has found. `None`: the read has failed.
    pub(super) fn scheduled_read(
        &mut self,
        now: StepTime,
        found: Option<Found>,
        out: &mut Vec<NodeOutput<R>>,
    ) {
        let Some(mut found) = found else {
            let replies = self.schedules.releaser.read_failed(now.mono, self.replica.state());
            return replies.into_iter().for_each(|(token, it)| self.reply(now, token, it, out));
        };
        self.schedules.releaser.leave_held(
            now.mono,
            &mut found,
            self.delivery.dispatcher.held_keys(),
        );
        if let Some(command) = self.schedules.releaser.found(now.wall_ms, found) {
            let token = self.requests.issue_for(Requester::Releaser);
            self.propose(token, SectionKind::Command, command.encode().into());
        }
    }

    /// Takes the result of the releaser's command, which was applied, refused or lost.
    pub(super) fn scheduled_removed(
        &mut self,
        now: StepTime,
        result: CommandResult,
        out: &mut Vec<NodeOutput<R>>,
    ) {
        for (token, result) in
            self.schedules.releaser.replied(now.mono, result, self.replica.state())
        {
            self.reply(now, token, result, out);
        }
    }

    /// Proposes the ticks that are due. Like scheduled events, they wait while the disk is full.
    pub(super) fn run_ticker(&mut self, now: StepTime, out: &mut Vec<NodeOutput<R>>) {
        let replica = &self.replica;
        if !self.leads()
            || self.process.is_stopping()
            || replica.reader().space() != DiskSpace::Available
        {
            return;
        }
        for request in self.schedules.ticker.start(now, replica.state(), &self.delivery.dispatcher)
        {
            let token = self.requests.issue_for(Requester::Ticker);
            self.take_request(now, token, request, out);
        }
    }

    /// Takes a request about a cron schedule, and proposes it with its times.
    pub(super) fn request_cron(
        &mut self,
        now: StepTime,
        token: Token,
        request: ScheduleRequest,
        out: &mut Vec<NodeOutput<R>>,
    ) {
        match ticker::plan(request, now.wall_ms, self.replica.state()) {
            Ok(Some(change)) => self.take_request(now, token, Command::from(change).into(), out),
            Ok(None) => self.reply(now, token, Ok(CommandReply::Done), out),
            Err(refused) => self.reply(now, token, Err(CommandFailure::Refused(refused)), out),
        }
    }
}
