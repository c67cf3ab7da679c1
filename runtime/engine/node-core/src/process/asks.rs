//! Runs the answerer and the sweeper while this process leads, and checks the successes that ask or answer a ticket.

use std::time::Duration;

use tidings_core::session::ToLeader;
use tidings_core::worker_batches::DeliveryResult;
use tidings_log::DiskSpace;
use tidings_types::id::GroupId;
use tidings_types::layout::acks::{FailureClass, cut_message};
use tidings_types::layout::entry::SectionKind;
use tidings_types::limits::{RETRY_DELAY_MAX, RETRY_DELAY_MIN, TICK};
use tidings_types::offset::TopicOffset;
use tidings_types::seam::StepTime;

use crate::output::NodeOutput;
use crate::process::NodeProcess;
use crate::process::requests::Requester;
use crate::task::Task;
use crate::task::complete_asks::FoundAsks;

impl<R> NodeProcess<R> {
    /// Proposes the commands of the answerer, and notes when its next deadline is.
    pub(super) fn run_answerer(&mut self, now: StepTime) {
        if !self.leads() {
            return;
        }
        let replica = &self.replica;
        let held = self.delivery.dispatcher.held_keys();
        let has_space = || replica.reader().space() == DiskSpace::Available;
        for (job, command) in self.schedules.answerer.start(now, replica.state(), held, has_space) {
            let token = self.requests.issue_for(Requester::Answerer(job));
            self.propose(token, SectionKind::Command, command.encode().into());
        }
        // The next tick looks again.
        if let Some(after) = self.schedules.answerer.idle_time(now).filter(|&after| after < TICK) {
            self.process.wake_before(now.mono + after);
        }
    }

    /// Starts the next read of the sweeper. If that has to wait, the next tick looks again.
    pub(super) fn run_sweeper(&mut self, now: StepTime, out: &mut Vec<NodeOutput<R>>) {
        if self.leads() {
            let read = self.schedules.sweeper.start(now.mono, self.replica.state());
            out.extend(read.map(|read| NodeOutput::Run(Task::ReadAsks(read))));
        }
    }

    /// Proposes to discard the unneeded asks among those that a read has found. `None`: the read has failed.
    pub(super) fn asks_read(&mut self, now: StepTime, found: Option<FoundAsks>) {
        let found = found.filter(|_| self.leads());
        if let Some(command) = self.schedules.sweeper.found(now.mono, found, self.replica.state()) {
            let token = self.requests.issue_for(Requester::Sweeper);
            self.propose(token, SectionKind::Command, command.encode().into());
        }
    }

    /// Replaces the successes in a message of any member by failures, if the replicated state objects to them. The log
    /// itself drops such sections from the reaction to a dead letter.
    pub(super) fn check_successes(&self, message: &mut ToLeader) {
        match message {
            ToLeader::Report { group, report, .. } => {
                for outcome in &mut report.outcomes {
                    let event = TopicOffset::new(outcome.topic, outcome.offset);
                    self.check_success(*group, event, outcome.attempt, &mut outcome.result);
                }
            }
            ToLeader::Resume(resume) => {
                for batch in &mut resume.batches {
                    for resumed in &mut batch.events {
                        let event = TopicOffset::new(resumed.topic, resumed.offset);
                        if let Some(result) = &mut resumed.result {
                            self.check_success(batch.group, event, resumed.attempt, result);
                        }
                    }
                }
            }
            _ => {}
        }
    }

    fn check_success(
        &self,
        group: GroupId,
        event: TopicOffset,
        attempt: u32,
        result: &mut DeliveryResult,
    ) {
        let DeliveryResult::DoneEmitting(sections) = &*result else { return };
        let room_bytes = || self.replica.state_room_bytes(group);
        if let Err(objection) =
            self.replica.state().check_success(group, event, sections, room_bytes)
        {
            let is_temporary = objection.is_temporary();
            *result = DeliveryResult::Retry {
                after: back_off(attempt),
                class: if is_temporary { FailureClass::Unavailable } else { FailureClass::Error },
                message: cut_message(&objection.to_string()).to_owned(),
            };
        }
    }
}

/// The wait after an objection. It starts short, because a service that starts a moment later is the usual cause.
fn back_off(attempt: u32) -> Duration {
    RETRY_DELAY_MAX.min(RETRY_DELAY_MIN.saturating_mul(attempt.saturating_pow(2)))
}
