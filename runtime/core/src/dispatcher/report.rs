//! Reports: each result becomes an outcome for the log, or the event waits again.

use std::mem;

use tidings_types::id::WorkerId;
use tidings_types::layout::acks::{FailureClass, NextAttempt};
use tidings_types::layout::command::DeadReason;
use tidings_types::limits::BREAKER_PROBE_INTERVAL;
use tidings_types::seam::millis;

use crate::dispatcher::event_history::EventHistory;
use crate::dispatcher::event_types::MemberIdx;
use crate::dispatcher::group::GroupDispatcher;
use crate::dispatcher::in_flight::Reported;
use crate::dispatcher::step::StepContext;
use crate::dispatcher::tracked_events::TrackedId;
use crate::output::Notice;
use crate::session::BadMessage;
use crate::worker_batches::{BatchReport, DeliveryResult, Outcome};

impl GroupDispatcher {
    /// Applies a report.
    ///
    /// # Errors
    /// If the report does not continue its batch. Then no part of the report is applied.
    pub(super) fn report(
        &mut self,
        (member_idx, worker): (MemberIdx, WorkerId),
        mut report: BatchReport,
        step: &mut StepContext<'_>,
    ) -> Result<(), BadMessage> {
        let Some(Reported { ended, returned }) = self.scheduler.report(member_idx, &report)? else {
            return Ok(());
        };
        let speed = &mut self.members.get_mut(member_idx).speed;
        if 0 < report.n_returned {
            speed.batch_returned(!report.duration.is_zero());
        } else if report.is_last {
            speed.batch_ended(ended.len(), report.duration);
        }
        for (id, outcome) in ended.into_iter().zip(&mut report.outcomes) {
            id.into_iter().for_each(|id| self.apply_result(id, &mut outcome.result, step));
        }
        returned.into_iter().for_each(|id| self.scheduler.requeue(id));
        self.notify_outcomes((member_idx, worker), report.outcomes, step);
        Ok(())
    }

    /// Emits outcomes for logs, metrics and the delivery history.
    pub(super) fn notify_outcomes(
        &self,
        (member_idx, worker): (MemberIdx, WorkerId),
        outcomes: Vec<Outcome>,
        step: &mut StepContext<'_>,
    ) {
        if !outcomes.is_empty() {
            let (group, member) = (step.group, self.members.get(member_idx).node);
            step.out.notices.push(Notice::Outcomes { group, member, worker, outcomes });
        }
    }

    /// Turns the result of an event in flight into an outcome, or lets the event wait again.
    pub(super) fn apply_result(
        &mut self,
        id: TrackedId,
        result: &mut DeliveryResult,
        step: &StepContext<'_>,
    ) {
        if self.scheduler.get(id).is_settled {
            return self.scheduler.requeue(id);
        }
        let is_counted = self.judge(id, result);
        let Self { scheduler, outcome_queue, .. } = self;
        match result {
            DeliveryResult::DoneEmitting(emitted) if !emitted.is_empty() => {
                outcome_queue.succeed_emitting(id, mem::take(emitted), scheduler, step);
            }
            DeliveryResult::Done
            | DeliveryResult::DoneEmitting(_)
            | DeliveryResult::Skipped { .. }
            | DeliveryResult::Ignored => outcome_queue.succeed(id, scheduler),
            DeliveryResult::Retry { after, class, message } => {
                let next = NextAttempt::after(step.now_ms, millis(*after));
                outcome_queue.fail(id, (*class, message), (next, is_counted), scheduler);
            }
            DeliveryResult::GiveUp { reason, class, message } => {
                outcome_queue.fail(
                    id,
                    (*class, message),
                    (NextAttempt::GivenUp(*reason), true),
                    scheduler,
                );
            }
            DeliveryResult::DeadLetter { reason, message } => {
                outcome_queue.dead_letter(id, (*reason, message), Vec::new(), scheduler, step);
            }
            DeliveryResult::Reacted(emitted) => {
                match scheduler.get(id).history().and_then(EventHistory::final_error) {
                    Some(error) => {
                        let why = (error.reason, error.message.as_str());
                        outcome_queue.dead_letter(id, why, mem::take(emitted), scheduler, step);
                    }
                    None => scheduler.requeue(id),
                }
            }
            DeliveryResult::NotStarted => scheduler.requeue(id),
        }
    }

    /// Tells the circuit breaker of a result, and returns whether a failure uses an attempt. If the
    /// worker has taken a failure that does not count for the last attempt, it becomes a retry.
    fn judge(&mut self, id: TrackedId, result: &mut DeliveryResult) -> bool {
        const EXHAUSTED: DeadReason = DeadReason::AttemptsExhausted;
        let (class, message, is_last) = match result {
            DeliveryResult::Done | DeliveryResult::DoneEmitting(_) => {
                self.scheduler.note_success(id);
                return true;
            }
            DeliveryResult::Retry { class: FailureClass::RetryIn, .. } => {
                // The handler has chosen the time. As a probe, the event would take every turn.
                self.scheduler.change_history(id, |history| history.last_failure = None);
                return false;
            }
            DeliveryResult::Retry { after, class, message } => {
                (*class, message, millis(*after) == u64::MAX)
            }
            DeliveryResult::GiveUp { reason: EXHAUSTED, class, message } => (*class, message, true),
            DeliveryResult::DeadLetter { reason: EXHAUSTED, message } => {
                (FailureClass::Error, message, true)
            }
            // The other results say something about the event, or are intended. They do not mean that
            // the handler, or a system that it needs, is down.
            _ => return true,
        };
        let is_counted = self.scheduler.note_failure(id, message);
        if is_last && !is_counted {
            let (after, message) = (BREAKER_PROBE_INTERVAL, mem::take(message));
            *result = DeliveryResult::Retry { after, class, message };
        }
        is_counted
    }
}
