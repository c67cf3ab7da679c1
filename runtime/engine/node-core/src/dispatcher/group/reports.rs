//! Reports: turns the results of handlers into acks, retries and dead letters.

use std::iter::once;
use std::mem;
use std::time::Duration;

use tidings_core::session::BadMessage;
use tidings_core::worker_batches::{BatchReport, DeliveryResult, Outcome, Outcomes};
use tidings_types::id::WorkerId;
use tidings_types::layout::acks::{AckKind, FailureClass, NextAttempt};
use tidings_types::layout::command::DeadReason;
use tidings_types::limits::{BREAKER_PROBE_INTERVAL, EVENT_CRASHES_MAX};
use tidings_types::seam::millis;

use crate::dispatcher::events::key_table::AttemptKind;
use crate::dispatcher::events::tracked_events::TrackedId;
use crate::dispatcher::failures::event_history::{EventHistory, FailedAt};
use crate::dispatcher::failures::tail::FailurePlace;
use crate::dispatcher::group::GroupDispatcher;
use crate::dispatcher::members::event_types::MemberIdx;
use crate::dispatcher::members::in_flight::{MemberBatch, Reported};
use crate::dispatcher::scheduler::Blame;
use crate::dispatcher::turn::TurnContext;
use crate::output::Notice;

impl GroupDispatcher {
    /// Applies a report.
    ///
    /// # Errors
    /// If the report does not continue its batch. Then no part of the report is applied.
    pub(crate) fn report(
        &mut self,
        member_idx: MemberIdx,
        worker: WorkerId,
        report: BatchReport,
        turn: &mut TurnContext<'_>,
    ) -> Result<(), BadMessage> {
        let batch = MemberBatch { member: member_idx, batch: report.batch };
        if self.report_healthy(batch, &report, turn) {
            self.notify_outcomes(member_idx, worker, report.outcomes, turn);
            return Ok(());
        }
        let reported = self.scheduler.report(member_idx, &report)?;
        let Some(Reported { ended, returned, unused_turn }) = reported else { return Ok(()) };
        self.note_report(member_idx, &report, unused_turn);
        let mut outcomes = report.outcomes.into_vec();
        self.gathering.end_for_busy_key(&outcomes);
        for (id, outcome) in ended.into_iter().zip(&mut outcomes) {
            if let Some(id) = id {
                // The later events of its key have seen a row that will never be committed.
                if self.is_stateful() && self.scheduler.get(id).is_settled {
                    outcome.result = DeliveryResult::NotStarted;
                }
                self.scheduler.keep_order(id, &mut outcome.result);
                match outcome.result {
                    // The key pauses. With one crash fewer, an operator's retry runs the event again, in isolation.
                    DeliveryResult::Retry { class: FailureClass::ProcessCrashed, .. } => {
                        self.retract_crash(id, EVENT_CRASHES_MAX - 1, turn);
                    }
                    DeliveryResult::Retry { .. } => self.note_survived(id, turn),
                    _ => {}
                }
                self.take_outcome(id, batch, outcome, turn);
            }
        }
        for id in returned {
            self.scheduler.requeue_unstarted(id);
        }
        self.notify_outcomes(member_idx, worker, Outcomes::listed(outcomes), turn);
        Ok(())
    }

    /// Learns from a report how fast its member is, and whose turn it is.
    pub(super) fn note_report(
        &mut self,
        member_idx: MemberIdx,
        report: &BatchReport,
        unused_turn: Option<AttemptKind>,
    ) {
        // A batch that never started keeps its turn. After a panic, the next batch meets a worker that has ended.
        if let Some(kind) = unused_turn {
            self.is_turn_of_first = kind == AttemptKind::First;
        }
        let member = self.members.get_mut(member_idx);
        if report.n_returned > 0 {
            member.speed.batch_returned(!report.duration.is_zero(), member.n_workers);
        } else if report.is_last {
            member.speed.batch_ended(report.outcomes.len(), report.duration);
        }
    }

    /// Emits outcomes for logs, metrics and the delivery history.
    pub(crate) fn notify_outcomes(
        &self,
        member_idx: MemberIdx,
        worker: WorkerId,
        outcomes: Outcomes,
        turn: &mut TurnContext<'_>,
    ) {
        if !outcomes.is_empty() {
            let group = turn.group;
            let member = self.members.get(member_idx).node;
            turn.out.notices.push(Notice::Outcomes { group, member, worker, outcomes });
        }
    }

    /// Takes the outcome of an event in flight. In a stateful group a success waits for its validation. So does a
    /// failure behind an unsettled event of its key, because its handler has seen a row that may never be committed.
    pub(crate) fn take_outcome(
        &mut self,
        id: TrackedId,
        batch: MemberBatch,
        outcome: &mut Outcome,
        turn: &TurnContext<'_>,
    ) {
        // This attempt has not seen its run's cancellation, which must not wait behind a backoff or a paused key.
        if matches!(outcome.result, DeliveryResult::Retry { .. })
            && self.commits.has_interrupted(id, &self.scheduler)
        {
            outcome.result = DeliveryResult::NotStarted;
        }
        let must_wait = self.is_stateful()
            && !self.scheduler.get(id).is_settled
            && (outcome.result.is_success()
                || outcome.result == DeliveryResult::Checkpoint
                || (outcome.result != DeliveryResult::NotStarted
                    && !self.scheduler.are_next(once(id))));
        if !must_wait {
            outcome.change = None;
            if outcome.result == DeliveryResult::NotStarted && outcome.duration.is_zero() {
                return self.scheduler.requeue_unstarted(id);
            }
            return self.apply_result(id, &mut outcome.result, turn);
        }
        if matches!(outcome.result, DeliveryResult::Done | DeliveryResult::DoneEmitting(_)) {
            self.scheduler.note_success(id, turn.wall_ms);
        }
        self.commits.add_outcome(id, batch, outcome, &mut self.scheduler);
    }

    /// Turns the result of an event into an outcome, or lets the event wait again.
    pub(super) fn apply_result(
        &mut self,
        id: TrackedId,
        result: &mut DeliveryResult,
        turn: &TurnContext<'_>,
    ) {
        let tracked = self.scheduler.get(id);
        // A failure in the log would undo the decision to give the event up.
        let repeats_reaction =
            matches!(result, DeliveryResult::Retry { class: FailureClass::Unavailable, .. })
                && tracked.is_given_up();
        if tracked.is_settled || repeats_reaction {
            return self.scheduler.requeue(id);
        }
        let is_counted = self.judge(id, result, turn.wall_ms);
        let Self { scheduler, outcome_queue, .. } = self;
        match result {
            DeliveryResult::DoneEmitting(emitted) if !emitted.is_empty() => {
                outcome_queue.succeed_emitting(id, emitted.clone(), scheduler, turn);
            }
            DeliveryResult::Done | DeliveryResult::DoneEmitting(_) => {
                outcome_queue.ack(id, AckKind::Handled, scheduler)
            }
            DeliveryResult::Skipped { .. } => outcome_queue.ack(id, AckKind::Skipped, scheduler),
            DeliveryResult::Ignored => outcome_queue.ack(id, AckKind::Ignored, scheduler),
            DeliveryResult::Retry { after, class, message } => {
                let next = NextAttempt::after(turn.now_ms, millis(*after));
                outcome_queue.fail(id, *class, message, next, is_counted, scheduler);
            }
            DeliveryResult::GiveUp { reason, class, message, trace } => {
                outcome_queue.hold_trace(id, trace.as_ref(), scheduler);
                outcome_queue.fail(
                    id,
                    *class,
                    message,
                    NextAttempt::GivenUp(*reason),
                    true,
                    scheduler,
                );
            }
            DeliveryResult::DeadLetter { reason, message, trace } => {
                outcome_queue.hold_trace(id, trace.as_ref(), scheduler);
                outcome_queue.dead_letter(id, *reason, message, Vec::new(), scheduler, turn);
            }
            DeliveryResult::Reacted(emitted) => {
                match scheduler.get(id).history().and_then(EventHistory::final_error) {
                    Some(error) => {
                        outcome_queue.dead_letter(
                            id,
                            error.reason,
                            &error.message,
                            emitted.clone(),
                            scheduler,
                            turn,
                        );
                    }
                    None => scheduler.requeue(id),
                }
            }
            DeliveryResult::NotStarted => scheduler.requeue(id),
            DeliveryResult::Checkpoint => scheduler.requeue_unstarted(id),
        }
    }

    /// Tells the scheduler of a result, and returns whether a failure uses an attempt. If the
    /// worker has taken a failure that does not count for the last attempt, it becomes a retry.
    fn judge(&mut self, id: TrackedId, result: &mut DeliveryResult, wall_ms: u64) -> bool {
        const EXHAUSTED: DeadReason = DeadReason::AttemptsExhausted;
        let (class, message, back_off) = match result {
            DeliveryResult::Done | DeliveryResult::DoneEmitting(_) => {
                self.scheduler.note_success(id, wall_ms);
                return true;
            }
            DeliveryResult::Retry {
                class: FailureClass::RetryIn | FailureClass::UnreadableState,
                ..
            } => {
                // The worker has chosen the time. As a probe, the event would take every turn.
                self.scheduler.change_history(id, |history| {
                    history.last_failure = None;
                    history.failed_at = FailedAt::default();
                });
                return false;
            }
            // Only an operator's retry of the paused event clears the failure, so a breaker must not hold it back.
            DeliveryResult::Retry { class: FailureClass::StepFailed, .. } => return true,
            // No handler ran, and the crashes have used their attempts already.
            DeliveryResult::Retry { class: FailureClass::ProcessCrashed, .. } => return false,
            DeliveryResult::Retry { after, class, message } => {
                (*class, message, Some(*after).filter(|&after| millis(after) < u64::MAX))
            }
            DeliveryResult::GiveUp { reason: EXHAUSTED, class, message, .. } => {
                (*class, message, None)
            }
            DeliveryResult::DeadLetter { reason: EXHAUSTED, message, .. } => {
                (FailureClass::Error, message, None)
            }
            // The other results say something about the event, or are intended. They do not mean that
            // the handler, or a system that it needs, is down.
            _ => return true,
        };
        let is_outage = matches!(class, FailureClass::Unavailable | FailureClass::StateFull);
        let place = if is_outage {
            FailurePlace::Outage
        } else {
            self.scheduler.failure_place(id, self.scan.n_unread())
        };
        let after =
            match self.scheduler.note_failure(id, place, message, back_off.is_none(), wall_ms) {
                Blame::Event => return !is_outage,
                Blame::Unknown => back_off.unwrap_or(BREAKER_PROBE_INTERVAL),
                Blame::Member { has_substitute: true } => Duration::ZERO,
                Blame::Member { .. } => back_off.unwrap_or_default().max(BREAKER_PROBE_INTERVAL),
            };
        *result = DeliveryResult::Retry { after, class, message: mem::take(message) };
        false
    }
}
