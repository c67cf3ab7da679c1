//! Takes the reports of [healthy batches](crate::dispatcher::events::healthy_batch), and takes these batches apart.
//!
//! Only the common case is handled here. In any other, the batch is taken apart, and the rules for tracked events apply.

use tidings_core::worker_batches::{BatchReport, Delivery, Outcome};
use tidings_types::limits::OUTCOMES_DELAY_MAX;
use tidings_types::seam::millis;

use crate::dispatcher::events::healthy_batch::{HealthyBatch, HealthyId, HealthyStage};
use crate::dispatcher::events::tracked_events::Stage;
use crate::dispatcher::group::GroupDispatcher;
use crate::dispatcher::keyed_state::key_commits::Rest;
use crate::dispatcher::members::event_types::MemberIdx;
use crate::dispatcher::members::in_flight::MemberBatch;
use crate::dispatcher::scheduler::{ReportedParts, TakenApart};
use crate::dispatcher::turn::TurnContext;

/// The age at which a batch is taken apart. Its events then stop sharing their sections, and operators see why each waits.
const AGE_MAX_MS: u64 = 500;
/// The factor by which a healthy batch may exceed a member's largest batch size. Handler times vary on a busy machine.
const OVERSIZE_FACTOR_MAX: usize = 4;
/// The reports with exceptions in a row after which the scan tracks all events for [`EXCEPTIONS_PAUSE_MS`].
const EXCEPTIONAL_REPORTS_MAX: usize = 8;
const EXCEPTIONS_PAUSE_MS: u64 = 1_000;
/// A key with this many events in one batch is hot: each wait for a commit lowers its throughput.
const BUSY_RUN_EVENTS: u32 = 8;

/// Delays outcomes while healthy batches are in flight, so that they share a log entry. An entry's syncs and messages cost
/// as much as delivering a hundred events.
#[derive(Debug, Default)]
pub(super) struct Gathering {
    /// The healthy events that have succeeded since outcomes were last proposed.
    n_events: usize,
    /// The cluster time until which outcomes wait.
    until_ms: u64,
}

impl Gathering {
    pub(super) fn end_for_busy_key(&mut self, outcomes: &[Outcome]) {
        let mut runs = outcomes.iter().filter_map(|outcome| outcome.change.as_deref());
        if runs.any(|run| run.n_events >= BUSY_RUN_EVENTS) {
            self.until_ms = 0;
        }
    }
}

impl GroupDispatcher {
    /// The time until which outcomes are gathered; `None` if they are proposed in this turn.
    pub(super) fn gathers_until_ms(&self, turn: &TurnContext<'_>) -> Option<u64> {
        let Gathering { n_events, until_ms } = self.gathering;
        let may_wait = turn.now_ms < until_ms && n_events < self.scheduler.window_size() / 4;
        (may_wait && self.scheduler.healthy_in_flight().next().is_some()).then_some(until_ms)
    }

    /// Proposes the gathered transactions. The next ones gather once none of these is left.
    pub(super) fn end_gathering(&mut self, turn: &mut TurnContext<'_>) -> Rest {
        let Self { scheduler, outcome_queue, commits, .. } = self;
        if scheduler.healthy_in_flight().next().is_none()
            || scheduler.events().count(Stage::Done) >= scheduler.window_size() / 4 * 3
        {
            outcome_queue.hurry_healthy();
        }
        let rest = commits.propose(scheduler, outcome_queue, turn);
        let wait_ms = if commits.has_unproposed() { 0 } else { millis(OUTCOMES_DELAY_MAX) };
        self.gathering = Gathering { n_events: 0, until_ms: turn.now_ms + wait_ms };
        rest
    }

    /// The size of new healthy batches; `None` if the group's events must be tracked.
    pub(super) fn healthy_size(&self, may_deliver: bool, turn: &TurnContext<'_>) -> Option<usize> {
        self.common_size(may_deliver, turn).filter(|&size| size >= turn.limits.healthy_events_min)
    }

    /// The batch size that suits all members; `None` if none of them may get a healthy batch.
    fn common_size(&self, may_deliver: bool, turn: &TurnContext<'_>) -> Option<usize> {
        if !may_deliver || !turn.may_merge || !self.scheduler.are_gates_open() {
            return None;
        }
        // The other half of the window is for the events whose commits are under way.
        let n_available = self.scan.n_unread().min(self.scheduler.window_size() as u64 / 2);
        self.members.common_batch_size(n_available as usize, turn.sessions)
    }

    /// Takes apart the batches that are too old, and also the waiting ones unless they may still be delivered.
    pub(super) fn review_healthy(&mut self, may_deliver: bool, turn: &TurnContext<'_>) {
        let may_wait = self.common_size(may_deliver, turn).is_some();
        let is_unfit = |batch: &HealthyBatch| {
            turn.now_ms >= batch.since_ms + AGE_MAX_MS || (batch.sent.is_none() && !may_wait)
        };
        self.take_apart_if(is_unfit, turn);
    }

    /// The deliveries of a waiting batch. If it is too large for this member or for the limits, it is taken apart instead.
    pub(super) fn healthy_deliveries(
        &mut self,
        id: HealthyId,
        member: MemberIdx,
        turn: &TurnContext<'_>,
    ) -> Option<Vec<Delivery>> {
        let n_events_max =
            OVERSIZE_FACTOR_MAX * self.members.get(member).speed.backlog_size(usize::MAX);
        let batch = self.scheduler.deliverable(id).filter(|it| it.events.len() <= n_events_max);
        let deliveries = batch.map(|batch| batch.deliveries(self.outcome_queue.epoch()));
        if deliveries.is_none() {
            self.take_apart(id, turn);
        }
        deliveries
    }

    /// When the oldest batch becomes too old.
    pub(super) fn healthy_wake_ms(&self) -> Option<u64> {
        Some(self.scheduler.healthy_batches().next()?.since_ms + AGE_MAX_MS)
    }

    /// Takes the report of a healthy batch if it has no exceptions. Otherwise the events of its batch are tracked
    /// afterwards, and it returns `false`.
    pub(super) fn report_healthy(
        &mut self,
        batch: MemberBatch,
        report: &BatchReport,
        turn: &TurnContext<'_>,
    ) -> bool {
        let Some(id) = self.scheduler.find_healthy(batch) else { return false };
        let Some(parts) = self.scheduler.report_healthy(id, report) else {
            self.take_apart(id, turn);
            self.n_exceptional_reports += 1;
            if self.n_exceptional_reports >= EXCEPTIONAL_REPORTS_MAX {
                self.scheduler.pause_healthy(EXCEPTIONS_PAUSE_MS);
            }
            return false;
        };
        let ReportedParts { succeeded, running, unused_turn } = parts;
        self.n_exceptional_reports = 0;
        self.note_report(batch.member, report, unused_turn);
        if let Some(healthy) = succeeded.and_then(|id| self.scheduler.healthy_batch(id)) {
            self.gathering.n_events += healthy.events.len();
            if healthy.stage == HealthyStage::Acked {
                self.outcome_queue.ack_healthy(&healthy.events);
            } else if !self.commits.add_batch(healthy) {
                self.take_apart(id, turn);
            }
        }
        if let Some(running) = running {
            self.take_apart(running, turn);
        }
        true
    }

    /// Tracks all events, before a change that knows nothing of healthy batches.
    pub(crate) fn take_all_apart(&mut self, turn: &TurnContext<'_>) {
        self.take_apart_if(|_| true, turn);
    }

    fn take_apart_if(
        &mut self,
        is_selected: impl Fn(&HealthyBatch) -> bool,
        turn: &TurnContext<'_>,
    ) {
        let selected = self.scheduler.healthy_batches().filter(|batch| is_selected(batch));
        self.take_apart_each(&selected.map(|batch| batch.id).collect::<Vec<_>>(), turn);
    }

    pub(super) fn take_apart_each(&mut self, ids: &[HealthyId], turn: &TurnContext<'_>) {
        for &id in ids {
            self.take_apart(id, turn);
        }
    }

    /// Tracks the events of a batch, as if they had been tracked all along.
    fn take_apart(&mut self, id: HealthyId, turn: &TurnContext<'_>) {
        let Some(TakenApart { stage, ids, sent: Some(sent), successes }) =
            self.scheduler.take_apart(id)
        else {
            return;
        };
        if stage == HealthyStage::Acked {
            for id in ids.into_iter().flatten() {
                self.scheduler.await_commit(id, Stage::Done);
            }
            return;
        }
        let is_proposed = self.commits.is_proposed(id);
        for (id, mut outcome) in ids.iter().zip(successes.outcomes()) {
            let &Some(id) = id else { continue };
            if is_proposed {
                self.commits.add_outcome(id, sent.batch, &mut outcome, &mut self.scheduler);
            } else {
                self.take_outcome(id, sent.batch, &mut outcome, turn);
            }
        }
        self.commits.replace_batch(id, ids.into_iter().flatten(), &self.scheduler);
    }
}
