//! Handlers with steps: they open and record them with the real requests, and feed the [model](crate::check::jobs).
//!
//! I50: no step starts before the earlier events of its key are committed. I51: every job ends, and its steps with it.
//!
//! ```text
//!   open ─▶ call ─▶ record ─▶ call ─▶ record ─▶ the ending of any other handler
//!                          └▶ failure between two steps
//! ```

use std::mem;

use tidings_core::worker_batches::{Delivery, DeliveryResult};
use tidings_core::{CommandFailure, CommandResult, Input};
use tidings_types::derived_id::{event_identity, event_tag};
use tidings_types::effect::CommandReply;
use tidings_types::id::GroupId;
use tidings_types::layout::acks::FailureClass;
use tidings_types::layout::command::DeadReason;
use tidings_types::offset::TopicOffset;
use tidings_types::step::{Step, StepAction, StepHistory, StepRequest, StepResult};

use crate::check::group_model::Place;
use crate::event_queue::ProcessEvent;
use crate::node::Caller;
use crate::payload;
use crate::simulation::entries::unavailable;
use crate::simulation::stateful::result_without_handler;
use crate::simulation::{MS, Simulation};
use crate::workers::{GroupEvent, HANDLER_TIMEOUT, HandlerEnding, Job, WorkerKey};
use crate::workload::EventType;

const TIMEOUT_US: u64 = HANDLER_TIMEOUT.as_micros() as u64;
/// How long a handler waits for its steps. It ends its call shortly before its timeout, which would use an attempt.
const PATIENCE_US: u64 = TIMEOUT_US / 10 * 9;
/// The pause before a request is repeated.
const RETRY_US: u64 = 20 * MS;

impl Simulation {
    /// Whether the handler of an event has steps.
    pub(crate) fn is_job(&self, group: GroupId, delivery: &Delivery) -> bool {
        let workload = &self.plan.workload;
        workload.job_percent > 0
            && workload.is_job(payload::decode(delivery.event.payload()).event)
            && !workload.is_batched(EventType::of(delivery.event.kind()))
            && !(self.plan.has_state(group) && result_without_handler(delivery).is_some())
    }

    /// Starts a handler with steps. Its worker reports the other events of its batch, and asks for the recorded steps.
    pub(crate) fn start_job(&mut self, at: usize, key: WorkerKey, delivery: &Delivery) {
        let number = payload::decode(delivery.event.payload()).event;
        let job = Job {
            started_us: self.now_us,
            names: self.plan.workload.step_names(number, at, self.node(at).start),
            n_confirmed: self.jobs.confirmed(GroupEvent::of(key.group, delivery)).len(),
            unhandled: Vec::new(),
            n_calls: 1,
            request: Some(StepAction::Open {
                identity: event_identity(&delivery.event),
                from_step: 0,
            }),
        };
        let now = self.mono(at);
        let Some(worker) = self.worker(at, key) else { return };
        worker.run += 1;
        worker.job = Some(job);
        let run = worker.run;
        if let Some(report) = worker.batches.report_others(now) {
            self.send_report(at, key, report);
        }
        self.schedule(at, PATIENCE_US, ProcessEvent::JobOverdue { worker: key, run });
        self.continue_job(at, key, run);
    }

    /// The job of this run of a worker, and its delivery as the retry policy sees it. `None` once its steps are over.
    fn job(&mut self, at: usize, key: WorkerKey, run: u64) -> Option<(&mut Job, Delivery)> {
        let worker = self.worker(at, key).filter(|worker| worker.run == run)?;
        Some((worker.job.as_mut()?, worker.batches.running()?.delivery.clone()))
    }

    /// Sends the request of a job if it has one, and otherwise goes on with its next step.
    pub(crate) fn continue_job(&mut self, at: usize, key: WorkerKey, run: u64) {
        let Some((job, delivery)) = self.job(at, key, run) else { return };
        if let Some(action) = job.request.clone() {
            let event = delivery.address();
            let request =
                StepRequest { group: key.group, event, attempt: delivery.attempt, action };
            let reply = Caller::Handler { worker: key, run };
            return self.send_input(at, Input::Request { request: request.into(), reply });
        }
        let history = StepHistory { n_calls: job.n_calls, ..StepHistory::default() };
        let tag = event_tag(&delivery.event);
        if let Some(&name) = job.names.last()
            && !job.unhandled.is_empty()
        {
            let step = Step {
                name: name.to_owned(),
                input_hash: None,
                result: StepResult::Running { is_after_failure: true },
                started_ms: 0,
                duration_ms: 0,
                attempt: delivery.attempt,
                history,
            };
            job.request = Some(StepAction::Record { step, tag });
            return self.continue_job(at, key, run);
        }
        let n_confirmed = job.n_confirmed;
        let Some(name) = job.names.pop() else {
            let (ending, takes_us) = self.handler_ending(at, key.group, &delivery);
            return self.end_steps(at, key, delivery, ending, takes_us);
        };
        // A cancelling job may give up before any step. That settles it as cancelled if it has a cancelled step.
        let is_cancelling = self.cancellations.is_cancelling(GroupEvent::of(key.group, &delivery));
        if is_cancelling && self.rng.percent(50) {
            let message = "the event was cancelled".to_owned();
            let result =
                DeliveryResult::DeadLetter { reason: DeadReason::Fatal, message, trace: None };
            return self.end_steps(at, key, delivery, HandlerEnding::Returns(result), 0);
        }
        if let Some(ending) = self.ending_between_steps(&delivery) {
            return self.end_steps(at, key, delivery, ending, 0);
        }
        self.check_call(key.group, &delivery, name, n_confirmed);
        let is_slow = !self.is_calm && self.rng.percent(15);
        let takes_us = self.rng.below(if is_slow { 150 * MS } else { 2 * MS });
        // Most results need a row, and the others stay in memory.
        let number = self.rng.number();
        let number = number.max(1).to_string().repeat(1 + number as usize % 8);
        let step = Step {
            name: name.to_owned(),
            input_hash: Some(delivery.offset.get()),
            // The handler catches a final failure.
            result: if is_cancelling {
                StepResult::Cancelled
            } else if self.rng.percent(10) {
                StepResult::Failed(number)
            } else {
                StepResult::Value(number.into())
            },
            started_ms: self.now(at).wall_ms,
            duration_ms: takes_us / MS,
            attempt: delivery.attempt,
            history,
        };
        let Some((job, _)) = self.job(at, key, run) else { return };
        job.request = Some(StepAction::Record { step, tag });
        self.schedule(at, takes_us, ProcessEvent::Job { worker: key, run });
    }

    /// How a handler ends before its next step, if it fails there.
    fn ending_between_steps(&mut self, delivery: &Delivery) -> Option<HandlerEnding> {
        match self.rng.below(100) {
            _ if self.is_calm => None,
            0 if self.plan.handlers.kill > 0 => Some(HandlerEnding::EndsProcess),
            0..4 => Some(HandlerEnding::Crashes),
            4..20 => Some(HandlerEnding::Returns(self.failed(delivery, FailureClass::Error))),
            _ => None,
        }
    }

    /// Checks that a handler may call a step.
    fn check_call(
        &mut self,
        group: GroupId,
        delivery: &Delivery,
        name: &'static str,
        n_confirmed: usize,
    ) {
        let event = GroupEvent::of(group, delivery);
        self.trace.line(self.now_us, || format!("{event:?} calls the step {name}"));
        let called = self.jobs.call(event, name, n_confirmed);
        self.stats.steps += 1;
        self.stats.repeated_steps += u64::from(called == Ok(true));
        self.require(called.map(drop));
        let place = Place::of(delivery.topic, delivery.offset);
        if let Some(earlier) = self.group_model(group).and_then(|it| it.earlier_of_key(place)) {
            let what = format!("I50: {event:?} calls {name} before {earlier:?} is committed");
            self.require(Err(what));
        }
    }

    /// Handles the reply to the request of a job.
    pub(crate) fn job_reply(&mut self, at: usize, key: WorkerKey, run: u64, result: CommandResult) {
        let Some((job, delivery)) = self.job(at, key, run) else { return };
        let event = GroupEvent::of(key.group, &delivery);
        let reply = match result {
            Ok(reply) => reply,
            Err(CommandFailure::NotProposed | CommandFailure::Unknown) => {
                return self.schedule(at, RETRY_US, ProcessEvent::Job { worker: key, run });
            }
            Err(CommandFailure::Refused(refused)) => {
                self.trace.line(self.now_us, || format!("{event:?} has no steps: {refused}"));
                return self.abandon_steps(at, key, delivery);
            }
        };
        let checked = match (job.request.take(), reply) {
            (Some(StepAction::Open { .. }), CommandReply::StepsOpened(opened)) => {
                let n_names = job.names.len();
                for step in &opened.steps {
                    job.n_calls = job.n_calls.max(step.history.n_calls + 1);
                    job.names.retain(|name| step.name != *name || !step.result.is_finished());
                    job.see(step);
                }
                let n_replayed = n_names - job.names.len();
                self.stats.replayed_steps += n_replayed as u64;
                self.jobs.open(event, &opened)
            }
            (Some(StepAction::Record { step, .. }), CommandReply::StepRecorded { earlier })
                if !step.result.is_finished() =>
            {
                // A replaced attempt's record came first, so this one starts over.
                if earlier.is_some() {
                    return self.abandon_steps(at, key, delivery);
                }
                let failures = mem::take(&mut job.unhandled);
                self.jobs.confirm_handled(event, failures)
            }
            (Some(StepAction::Record { step, .. }), CommandReply::StepRecorded { earlier }) => {
                let step = earlier.map_or(step, |earlier| *earlier);
                job.see(&step);
                if step.attempt == delivery.attempt
                    && let Some(worker) = self.worker(at, key)
                {
                    worker.batches.renew_attempts(delivery.address());
                }
                self.jobs.confirm(event, &step)
            }
            (request, reply) => Err(format!("{request:?} of {event:?} gets {reply:?}")),
        };
        self.require(checked);
        self.schedule(at, 0, ProcessEvent::Job { worker: key, run });
    }

    /// Ends a job that has waited too long for its steps. That needs a fault.
    pub(crate) fn job_overdue(&mut self, at: usize, key: WorkerKey, run: u64) {
        let quiet_from_us = self.quiet_from_us().filter(|_| !self.plan.may_lack_capacity());
        let Some((job, delivery)) = self.job(at, key, run) else { return };
        if quiet_from_us.is_some_and(|from_us| from_us <= job.started_us) {
            let event = GroupEvent::of(key.group, &delivery);
            let what = format!("I51: {event:?} gets no reply, although there is no fault: {job:?}");
            return self.fail(what);
        }
        self.abandon_steps(at, key, delivery);
    }

    /// Ends a call that cannot use its steps. That uses no attempt.
    fn abandon_steps(&mut self, at: usize, key: WorkerKey, delivery: Delivery) {
        self.stats.abandoned_steps += 1;
        // The checks of scheduling do not know this kind of failure.
        self.disturb();
        self.end_steps(at, key, delivery, HandlerEnding::Returns(unavailable()), 0);
    }

    /// Lets a handler end after `takes_us`, but not after its timeout.
    fn end_steps(
        &mut self,
        at: usize,
        key: WorkerKey,
        delivery: Delivery,
        ending: HandlerEnding,
        takes_us: u64,
    ) {
        let now_us = self.now_us;
        let Some(worker) = self.worker(at, key) else { return };
        let job = worker.job.take().expect("the caller has found the job");
        worker.endings = vec![(delivery, ending)];
        let run = worker.run;
        let left_us = (job.started_us + TIMEOUT_US).saturating_sub(now_us);
        self.schedule(at, takes_us.min(left_us), ProcessEvent::Handled { worker: key, run });
    }

    /// Checks that a replica keeps no steps of an event that it has just settled.
    pub(crate) fn check_steps_ended(&mut self, at: usize, event: GroupEvent) {
        let Some(replica) = self.node(at).replica() else { return };
        let GroupEvent { group, topic, offset } = event;
        let steps = replica.state().steps().of_event(group, TopicOffset::new(topic, offset));
        if !steps.is_empty() {
            let what = format!("I51: {} has settled {event:?}, and keeps {steps:?}", self.id(at));
            self.fail(what);
        }
    }
}
