//! Worker reports: each result becomes an outcome for the log, or queues the event again.

use std::mem;

use tidings_types::effect::given_up_ms;
use tidings_types::layout::acks::{FailedAttempt, FailureClass, cut_message};
use tidings_types::layout::command::DeadReason;
use tidings_types::seam::millis;

use crate::dispatcher::breaker::AttemptResult;
use crate::dispatcher::group::GroupDispatcher;
use crate::dispatcher::interface::{Notice, Output};
use crate::dispatcher::pending_proposals::StepContext;
use crate::dispatcher::tracked_events::{TrackedEvent, TrackedId};
use crate::message::BadMessage;
use crate::slot_scheduler::{MemberIdx, WorkerRef};
use crate::worker_batches::{BatchReport, DeliveryResult, Outcome};

impl GroupDispatcher {
    /// A worker has stopped. Its events return without an attempt.
    pub(super) fn worker_down(&mut self, worker_ref: WorkerRef, step: &StepContext<'_>) {
        self.members.remove_worker(worker_ref);
        for id in self.queues.end_worker(worker_ref) {
            self.release_event(id, worker_ref, &mut DeliveryResult::NotStarted, step);
        }
    }

    /// All events at the member's workers return without an attempt. Outcomes that were reported
    /// before stay valid.
    pub(super) fn return_all_events(&mut self, member_idx: MemberIdx, step: &StepContext<'_>) {
        self.members.reset_workers(member_idx);
        for (id, worker_ref) in self.queues.end_member(member_idx) {
            self.release_event(id, worker_ref, &mut DeliveryResult::NotStarted, step);
        }
    }

    /// Applies a report.
    ///
    /// # Errors
    /// If it does not continue its batch. Then nothing of it is applied.
    pub(super) fn report(
        &mut self,
        worker_ref: WorkerRef,
        mut report: BatchReport,
        step: &mut StepContext<'_>,
    ) -> Result<(), BadMessage> {
        let Some((ids, n_events)) = self.queues.report(worker_ref, &report)? else { return Ok(()) };
        if let Some(worker) = self.members.worker(worker_ref) {
            worker.remove(ids.len());
            if report.is_last {
                worker.batch_ended(n_events, report.duration);
            }
        }
        for (id, outcome) in ids.into_iter().zip(&mut report.outcomes) {
            if let Some(id) = id {
                self.release_event(id, worker_ref, &mut outcome.result, step);
            }
        }
        self.notify_outcomes(worker_ref, report.outcomes, step);
        Ok(())
    }

    /// Emits outcomes for logs, metrics and the delivery history.
    pub(super) fn notify_outcomes(
        &self,
        worker_ref: WorkerRef,
        outcomes: Vec<Outcome>,
        step: &mut StepContext<'_>,
    ) {
        if !outcomes.is_empty() {
            let (group, member, worker) =
                (step.group, self.members.node(worker_ref.member_idx), worker_ref.worker);
            step.out.push(Output::Notify(Notice::Outcomes { group, member, worker, outcomes }));
        }
    }

    fn release_event(
        &mut self,
        id: TrackedId,
        worker_ref: WorkerRef,
        result: &mut DeliveryResult,
        step: &StepContext<'_>,
    ) {
        let delivery_id = self.queues.tracked().get(id).delivery_id;
        if self.queues.release_event(id, worker_ref, step.now_ms) {
            self.apply_result(id, result, step);
        } else {
            self.breaker.attempt_ended(delivery_id, false, AttemptResult::NotStarted, step.now_ms);
        }
    }

    /// Turns the result of an event that has returned into an outcome, or queues the event again.
    pub(super) fn apply_result(
        &mut self,
        id: TrackedId,
        result: &mut DeliveryResult,
        step: &StepContext<'_>,
    ) {
        let Self { queues, outcome_queue, .. } = self;
        let now_ms = step.now_ms;
        let tracked = queues.tracked().get(id);
        self.breaker.attempt_ended(
            tracked.delivery_id,
            tracked.attempts == 0,
            attempt_result(result),
            now_ms,
        );
        match result {
            DeliveryResult::Done | DeliveryResult::Skipped { .. } | DeliveryResult::Ignored => {
                outcome_queue.succeed(id, queues, now_ms)
            }
            DeliveryResult::DoneEmitting(emitted) if emitted.is_empty() => {
                outcome_queue.succeed(id, queues, now_ms);
            }
            DeliveryResult::DoneEmitting(emitted) => {
                outcome_queue.succeed_emitting(id, mem::take(emitted), queues, step);
            }
            DeliveryResult::Retry { after, class, message } => {
                let retry_at_ms = now_ms.saturating_add(millis(*after));
                let failed_attempt = failed_attempt(tracked, *class, retry_at_ms, message);
                outcome_queue.fail(id, failed_attempt, queues);
            }
            DeliveryResult::GiveUp { reason, class, message } => {
                let retry_at_ms = given_up_ms(*reason);
                let failed_attempt = failed_attempt(tracked, *class, retry_at_ms, message);
                queues.set_last_error(id, &failed_attempt.message);
                outcome_queue.fail(id, failed_attempt, queues);
            }
            DeliveryResult::DeadLetter { reason, message } => {
                outcome_queue.dead_letter(id, (*reason, message), Vec::new(), queues, step);
            }
            DeliveryResult::Reacted(emitted) => match tracked.final_error() {
                Some(error) => {
                    let why = (error.reason, error.message.as_str());
                    outcome_queue.dead_letter(id, why, mem::take(emitted), queues, step);
                }
                None => queues.requeue(id, now_ms),
            },
            DeliveryResult::NotStarted => queues.requeue(id, now_ms),
        }
    }
}

fn failed_attempt(
    tracked: &TrackedEvent,
    class: FailureClass,
    retry_at_ms: u64,
    message: &str,
) -> FailedAttempt {
    FailedAttempt {
        offset: tracked.offset,
        epoch: tracked.epoch,
        class,
        is_counted: true,
        retry_at_ms,
        message: cut_message(message).to_owned(),
    }
}

const fn attempt_result(result: &DeliveryResult) -> AttemptResult {
    match result {
        DeliveryResult::Done | DeliveryResult::DoneEmitting(_) => AttemptResult::Succeeded,
        // These say something about the event, or are intended. They do not mean that the handler,
        // or what it needs, is down.
        DeliveryResult::Skipped { .. }
        | DeliveryResult::Ignored
        | DeliveryResult::Retry { class: FailureClass::RetryIn, .. }
        | DeliveryResult::GiveUp { reason: DeadReason::Fatal, .. }
        | DeliveryResult::DeadLetter {
            reason: DeadReason::Fatal | DeadReason::Undecodable, ..
        } => AttemptResult::Neutral,
        DeliveryResult::Retry { .. }
        | DeliveryResult::GiveUp { .. }
        | DeliveryResult::DeadLetter { .. } => AttemptResult::Failed,
        // The reaction to a dead letter is no attempt.
        DeliveryResult::Reacted(_) | DeliveryResult::NotStarted => AttemptResult::NotStarted,
    }
}
