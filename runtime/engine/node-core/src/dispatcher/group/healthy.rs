//! Moves [healthy batches](crate::dispatcher::events::healthy_batch) from their report to the log, and takes them apart.
//!
//! Only the common case is handled here. In any other, the batch is taken apart, and the rules for tracked events apply.

use std::collections::BTreeMap;

use tidings_core::worker_batches::{BatchReport, Delivery};

use crate::dispatcher::events::healthy_batch::{HealthyBatch, HealthyId, HealthyStage};
use crate::dispatcher::events::tracked_events::{LockId, Stage};
use crate::dispatcher::group::GroupDispatcher;
use crate::dispatcher::keyed_state::key_commits::PROPOSED_BYTES_TARGET;
use crate::dispatcher::keyed_state::merging::merge_healthy;
use crate::dispatcher::members::event_types::MemberIdx;
use crate::dispatcher::members::in_flight::MemberBatch;
use crate::dispatcher::outcomes::pending_proposals::{PendingProposal, ProposedBatch};
use crate::dispatcher::scheduler::TakenApart;
use crate::dispatcher::turn::TurnContext;

/// The age at which a batch is taken apart. Its events then stop sharing their sections, and operators see why each waits.
const AGE_MAX_MS: u64 = 500;
/// How many times as large as a member's own batches a healthy one may be. The times of handlers vary on a busy machine.
const OVERSIZE_FACTOR_MAX: usize = 8;
/// The reports with exceptions in a row after which the scan tracks all events for [`EXCEPTIONS_PAUSE_MS`].
const EXCEPTIONAL_REPORTS_MAX: usize = 8;
const EXCEPTIONS_PAUSE_MS: u64 = 1_000;

/// The healthy batches of one group on their way into the log.
#[derive(Debug, Default)]
pub(super) struct HealthyCommits {
    /// The size of their proposed transactions.
    proposed_bytes: usize,
    /// The keys of batches that were taken apart while their transactions were proposed. A key has one proposal at a time.
    awaiting_replies: BTreeMap<HealthyId, Vec<LockId>>,
    n_exceptional_reports: usize,
}

impl GroupDispatcher {
    /// The size of new healthy batches; `None` if the group's events must be tracked.
    pub(super) fn healthy_size(&self, may_deliver: bool, turn: &TurnContext<'_>) -> Option<usize> {
        self.common_size(may_deliver, turn).filter(|&size| size >= turn.limits.healthy_events_min)
    }

    /// The batch size that suits all members; `None` if none of them may get a healthy batch.
    fn common_size(&self, may_deliver: bool, turn: &TurnContext<'_>) -> Option<usize> {
        let is_allowed = may_deliver && turn.may_merge && self.scheduler.are_gates_open();
        is_allowed.then(|| self.members.common_batch_size(turn.sessions)).flatten()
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
        let n_events_max = OVERSIZE_FACTOR_MAX * self.members.get(member).speed.batch_size();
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

    /// Takes a report if all events of a healthy batch have succeeded. Otherwise the events of its batch are tracked
    /// afterwards, and it returns `false`.
    pub(super) fn report_healthy(
        &mut self,
        batch: MemberBatch,
        report: &BatchReport,
        turn: &TurnContext<'_>,
    ) -> bool {
        let Some(id) = self.scheduler.find_healthy(batch) else { return false };
        let is_plain = report.outcomes.exceptions().len() == 0;
        if is_plain
            && report.is_last
            && report.n_returned == 0
            && let Some(healthy) = self.scheduler.succeed_healthy(id, report.outcomes.successes())
        {
            if healthy.stage == HealthyStage::Acked {
                self.outcome_queue.ack_healthy(&healthy.events);
            }
            self.healthy.n_exceptional_reports = 0;
            return true;
        }
        self.take_apart(id, turn);
        self.healthy.n_exceptional_reports += usize::from(!is_plain);
        if self.healthy.n_exceptional_reports >= EXCEPTIONAL_REPORTS_MAX {
            self.scheduler.pause_healthy(EXCEPTIONS_PAUSE_MS);
        }
        false
    }

    /// Proposes a merged transaction for each reported batch, as far as the log's queue allows.
    pub(super) fn propose_healthy(&mut self, turn: &mut TurnContext<'_>) {
        while self.healthy.proposed_bytes < PROPOSED_BYTES_TARGET {
            let is_reported = |batch: &&HealthyBatch| batch.stage == HealthyStage::Reported;
            let Some(batch) = self.scheduler.healthy_batches().find(is_reported) else { return };
            let id = batch.id;
            let Some(merged) = merge_healthy(turn.group, self.outcome_queue.epoch(), batch) else {
                self.take_apart(id, turn);
                continue;
            };
            let growth_bytes =
                merged.writes.iter().map(|(key, write)| write.growth_bytes(key)).sum();
            if !self.commits.capacity.allows_all(growth_bytes) {
                self.take_apart(id, turn);
                continue;
            }
            if let Some(joined) = batch.successes.joined().filter(|it| it.records.is_compressed()) {
                turn.out.decompressed.push(joined.records.clone());
            }
            let body = merged.encode();
            let proposed = ProposedBatch { id, n_bytes: body.len(), growth_bytes };
            self.commits.capacity.proposed(growth_bytes);
            self.healthy.proposed_bytes += proposed.n_bytes;
            self.scheduler.propose_healthy(id);
            turn.propose(PendingProposal::Healthy(proposed), body);
        }
    }

    /// Takes any reply to the proposal of a batch. If the log has applied it, its effects have settled the batch already.
    pub(super) fn healthy_proposal_ended(
        &mut self,
        proposed: ProposedBatch,
        turn: &TurnContext<'_>,
    ) {
        self.healthy.proposed_bytes -= proposed.n_bytes;
        self.commits.capacity.ended(proposed.growth_bytes);
        self.take_apart(proposed.id, turn);
        for lock in self.healthy.awaiting_replies.remove(&proposed.id).unwrap_or_default() {
            self.commits.validate_again(lock, &mut self.scheduler);
        }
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
        for id in selected.map(|batch| batch.id).collect::<Vec<_>>() {
            self.take_apart(id, turn);
        }
    }

    /// Tracks the events of a batch, as if they had been tracked all along.
    pub(super) fn take_apart(&mut self, id: HealthyId, turn: &TurnContext<'_>) {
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
        // Without state, a second proposal is harmless: the log refuses it if it has applied the first.
        for (id, mut outcome) in ids.iter().zip(successes.outcomes()) {
            if let &Some(id) = id {
                self.take_outcome(id, sent.batch, &mut outcome, turn);
            }
        }
        if stage == HealthyStage::Proposed && self.is_stateful() {
            let locks = self.commits.take_last_locked(ids.iter().flatten().count());
            self.healthy.awaiting_replies.insert(id, locks);
        }
    }
}
