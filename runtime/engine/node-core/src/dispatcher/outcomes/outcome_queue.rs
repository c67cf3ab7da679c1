//! Outcome queue: outcomes of a group on their way into the log.
//!
//! Acks and failed attempts of a topic share one section. Each transaction and each dead letter has
//! its own. The acks of all topics are proposed together, and ahead of each transaction. Otherwise a
//! crash could repeat an event after a later event of its key has been settled.
//!
//! Invariant: an outcome is here or proposed until the log has applied or refused it. A lost
//! proposal returns to this queue, and is repeated after a pause.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::sync::Arc;

use bytes::Bytes;
use tidings_types::id::TopicId;
use tidings_types::layout::acks::{
    AckKind, Acks, FailedAttempt, FailureClass, NextAttempt, ack_ranges, cut_message,
};
use tidings_types::layout::command::{DeadLetter, DeadReason};
use tidings_types::layout::records::{emitted_bytes, single_event};
use tidings_types::layout::transaction::Transaction;
use tidings_types::limits::{SECTION_BYTES_MAX, TRANSACTION_BYTES_MAX};
use tidings_types::offset::GroupEpoch;
use tidings_types::stack_trace::StackTrace;

use crate::dispatcher::events::healthy_batch::HealthyEvent;
use crate::dispatcher::events::tracked_events::{Stage, TrackedId};
use crate::dispatcher::failures::held_trace::TraceBudget;
use crate::dispatcher::outcomes::pending_proposals::{
    AckedEvents, LOST_PAUSE_MS, PendingDeadLetter, PendingFailure, PendingOutcomes,
    PendingTransaction,
};
use crate::dispatcher::scheduler::Scheduler;
use crate::dispatcher::turn::TurnContext;
use crate::output::PauseReason;

/// The maximum number of failed attempts in one section. They fit even with the longest messages.
const FAILURES_MAX: usize = 1_024;
/// Maximum number of proposed transactions of one group.
const TRANSACTIONS_IN_FLIGHT_MAX: usize = 1_024;
/// Maximum number of bytes in proposed transactions of one group. One transaction may exceed it.
const TRANSACTION_BYTES_IN_FLIGHT_MAX: usize = 2 * TRANSACTION_BYTES_MAX;
/// Maximum number of proposed dead letters of one group. While the quota is used up it is 1.
const DEAD_LETTERS_IN_FLIGHT_MAX: usize = 64;
/// Pause after a dead letter that was refused or had no effect.
const DEAD_LETTER_PAUSE_MS: u64 = 1_000;
/// The least time between two proposals that have only the failures of events that keep failing. Thousands of such
/// events would otherwise keep the disk syncing, and each healthy event would wait for one of those syncs.
const FAILURE_INTERVAL_MS: u64 = 50;
/// The failed attempts after which an event counts as one that keeps failing.
const FAILURES_UNTIL_GATHERED: u32 = 5;

/// Outcomes of one group that are not committed.
#[derive(Debug, Default)]
pub(crate) struct OutcomeQueue {
    acks: BTreeMap<TopicId, PendingAcks>,
    /// The transactions, in the order of their numbers.
    transactions: VecDeque<PendingTransaction>,
    dead_letters: VecDeque<PendingDeadLetter>,
    /// The epoch with which the log accepts outcomes.
    epoch: GroupEpoch,
    n_acks_in_flight: usize,
    n_transactions_made: u64,
    n_transactions_in_flight: usize,
    transaction_bytes_in_flight: usize,
    n_dead_letters_in_flight: usize,
    /// The time before which nothing is proposed.
    propose_after_ms: u64,
    /// When acks or failures were last proposed.
    acks_proposed_ms: u64,
    /// The time until which the failures in `acks` wait for company. It is never later than their next attempts.
    gather_until_ms: u64,
    /// The time before which no dead letter is proposed.
    dead_letters_after_ms: u64,
    /// Whether the epoch changed while transactions were proposed. The log may refuse these transactions, so new
    /// transactions wait for their results. Otherwise the new transactions could overtake the earlier ones.
    must_keep_order: bool,
    /// Whether the quota of dead letters is used up.
    is_quota_full: bool,
    /// Whether a dead letter was added or discarded since the last refusal.
    may_have_quota: bool,
    traces: TraceBudget,
}

/// Acks and failed attempts of one topic.
#[derive(Debug, Default)]
struct PendingAcks {
    acked: AckedEvents,
    failures: Vec<PendingFailure>,
}

impl OutcomeQueue {
    pub(crate) const fn epoch(&self) -> GroupEpoch {
        self.epoch
    }

    pub(crate) fn check_invariants(&self) {
        assert!(
            self.n_transactions_in_flight <= TRANSACTIONS_IN_FLIGHT_MAX,
            "the proposed transactions stay within their limit"
        );
        assert!(
            self.n_dead_letters_in_flight <= DEAD_LETTERS_IN_FLIGHT_MAX,
            "the proposed dead letters stay within their limit"
        );
        if self.n_transactions_in_flight == 0 {
            assert_eq!(self.transaction_bytes_in_flight, 0, "only proposed transactions count");
            assert!(!self.must_keep_order, "transactions wait only for proposed transactions");
        }
    }

    /// Queues the ack of an event that emitted nothing.
    pub(crate) fn ack(&mut self, id: TrackedId, kind: AckKind, scheduler: &mut Scheduler) {
        scheduler.await_commit(id, Stage::Done);
        let tracked = scheduler.get(id);
        self.gather_until_ms = 0;
        self.pending_acks(tracked.topic).acked.add(tracked.offset, tracked.type_hash, kind);
    }

    /// Queues the acks of a healthy batch that emitted nothing.
    pub(crate) fn ack_healthy(&mut self, events: &[HealthyEvent]) {
        self.gather_until_ms = 0;
        for of_topic in events.chunk_by(|a, b| a.at.topic == b.at.topic) {
            let Some(first) = of_topic.first() else { continue };
            let acked = &mut self.pending_acks(first.at.topic).acked;
            acked.has_healthy = true;
            for healthy in of_topic {
                acked.add(healthy.at.offset, healthy.type_hash, healthy.settled().kind);
            }
        }
    }

    /// Lets the queued acks of healthy batches wait for no other proposal.
    pub(crate) fn hurry_healthy(&mut self) {
        for PendingAcks { acked, .. } in self.acks.values_mut() {
            acked.is_urgent = acked.has_healthy;
        }
    }

    /// Queues the success of an event whose handler has emitted events. They are published in one transaction with the
    /// ack.
    pub(crate) fn succeed_emitting(
        &mut self,
        id: TrackedId,
        emitted: Vec<Bytes>,
        scheduler: &mut Scheduler,
        turn: &TurnContext<'_>,
    ) {
        scheduler.await_commit(id, Stage::Done);
        let tracked = scheduler.get(id);
        let topic = tracked.topic;
        let offset = tracked.offset;
        let epoch = self.epoch;
        let n_bytes = emitted_bytes(&emitted);
        let transaction = Transaction {
            group: turn.group,
            topic,
            offset,
            type_hash: tracked.type_hash,
            epoch,
            emitted,
        };
        let number = self.n_transactions_made;
        let delivery_id = tracked.delivery_id;
        self.n_transactions_made += 1;
        self.transactions.push_back(PendingTransaction {
            id,
            delivery_id,
            number,
            n_bytes,
            transaction,
        });
    }

    /// Queues a failed attempt. The event blocks its key.
    pub(crate) fn fail(
        &mut self,
        id: TrackedId,
        class: FailureClass,
        message: &str,
        next: NextAttempt,
        is_counted: bool,
        scheduler: &mut Scheduler,
    ) {
        let message = cut_message(message).to_owned();
        scheduler.await_commit(id, Stage::Failing);
        if next.given_up().is_some() {
            scheduler.change_history(id, |it| it.last_error = Some(message.as_str().into()));
        }
        let tracked = scheduler.get(id);
        let offset = tracked.offset;
        let epoch = self.epoch;
        if self.acks.is_empty() {
            self.gather_until_ms = self.acks_proposed_ms + FAILURE_INTERVAL_MS;
        }
        self.gather_until_ms = match next {
            NextAttempt::At(at_ms) if tracked.attempts() >= FAILURES_UNTIL_GATHERED => {
                self.gather_until_ms.min(at_ms)
            }
            _ => 0,
        };
        let failed_attempt = FailedAttempt { offset, epoch, class, is_counted, next, message };
        let pending = PendingFailure { id, delivery_id: tracked.delivery_id, failed_attempt };
        self.pending_acks(tracked.topic).failures.push(pending);
    }

    /// Keeps the stack trace of an event's last attempt for its dead letter.
    pub(crate) fn hold_trace(
        &self,
        id: TrackedId,
        trace: Option<&StackTrace>,
        scheduler: &mut Scheduler,
    ) {
        let held = trace.and_then(|trace| self.traces.hold(trace)).map(Arc::new);
        if held.is_some() || scheduler.get(id).history().is_some_and(|it| it.trace.is_some()) {
            scheduler.change_history(id, |history| history.trace = held);
        }
    }

    /// Makes the event a dead letter, with which `emitted` is published. Its key stays blocked until that is committed.
    ///
    /// Without its payload, the event is given up instead, and delivered as such when it is read.
    pub(crate) fn dead_letter(
        &mut self,
        id: TrackedId,
        reason: DeadReason,
        message: &str,
        mut emitted: Vec<Bytes>,
        scheduler: &mut Scheduler,
        turn: &TurnContext<'_>,
    ) {
        let tracked = scheduler.get(id);
        let topic = tracked.topic;
        let offset = tracked.offset;
        let is_given_up = tracked.is_given_up();
        let records = match scheduler.payload(id) {
            Some(event) => single_event(topic, &event.as_new()).to_vec(),
            None if is_given_up => return scheduler.requeue(id),
            None => return self.give_up(id, reason, message, scheduler),
        };
        // Our workers keep this limit. A larger command would be proposed and refused for ever.
        if records.len() + emitted_bytes(&emitted) > SECTION_BYTES_MAX {
            emitted.clear();
        }
        let dead_letter = DeadLetter {
            group: turn.group,
            topic,
            offset,
            epoch: self.epoch,
            reason,
            message: cut_message(message).to_owned(),
            // The last attempt of an event that is given up is counted already.
            attempts: tracked.attempts() + u32::from(!is_given_up),
            records,
            trace: tracked.history().and_then(|it| Some(it.trace.as_ref()?.trace().clone())),
        };
        let pending =
            PendingDeadLetter { id, delivery_id: tracked.delivery_id, dead_letter, emitted };
        match tracked.redrive() {
            // This dead letter has its part of the quota, and must not wait behind dead letters
            // that have no quota.
            Some(_) => self.dead_letters.push_front(pending),
            None => self.dead_letters.push_back(pending),
        }
        scheduler.await_commit(id, Stage::DeadLettering);
    }

    fn give_up(
        &mut self,
        id: TrackedId,
        reason: DeadReason,
        message: &str,
        scheduler: &mut Scheduler,
    ) {
        self.fail(id, FailureClass::Error, message, NextAttempt::GivenUp(reason), true, scheduler);
    }

    /// Gives up the events whose dead letters wait for quota. While the quota is used up, dead letters must not hold
    /// the memory that other keys need. The first dead letter stays, to find out when there is quota again, and so do
    /// the few events whose service has reacted. All other events are given up in the log, and wait for their turn.
    fn park_dead_letters(&mut self, scheduler: &mut Scheduler) {
        for pending in mem::take(&mut self.dead_letters) {
            if !scheduler.events().awaits_commit(pending.id, pending.delivery_id) {
                continue;
            }
            let tracked = scheduler.get(pending.id);
            let is_first = self.dead_letters.is_empty() && self.n_dead_letters_in_flight == 0;
            if is_first || tracked.is_given_up() || tracked.redrive().is_some() {
                scheduler.defer(pending.id);
                self.dead_letters.push_back(pending);
            } else {
                let DeadLetter { reason, message, .. } = &pending.dead_letter;
                self.give_up(pending.id, *reason, message, scheduler);
            }
        }
    }

    fn pending_acks(&mut self, topic: TopicId) -> &mut PendingAcks {
        self.acks.entry(topic).or_default()
    }

    /// Proposes as many outcomes as the limits allow.
    pub(crate) fn propose(&mut self, scheduler: &mut Scheduler, turn: &mut TurnContext<'_>) {
        let now_ms = turn.now_ms;
        if self.is_quota_full {
            self.park_dead_letters(scheduler);
        }
        if now_ms < self.propose_after_ms {
            return;
        }
        let is_due = if self.transactions.is_empty() {
            self.acks.values().any(|pending| pending.acked.has_healthy)
                || (self.n_acks_in_flight == 0 && now_ms >= self.gather_until_ms)
        } else {
            self.may_propose_transaction()
        };
        for (topic, pending_acks) in
            if is_due { mem::take(&mut self.acks) } else { BTreeMap::new() }
        {
            self.propose_acks(topic, pending_acks, scheduler, turn);
        }
        while self.may_propose_transaction() {
            let Some(mut pending) = self.transactions.pop_front() else { break };
            if scheduler.events().awaits_commit(pending.id, pending.delivery_id) {
                pending.transaction.epoch = self.epoch;
                self.n_transactions_in_flight += 1;
                self.transaction_bytes_in_flight += pending.n_bytes;
                let body = pending.transaction.encode();
                turn.propose_outcomes(PendingOutcomes::Transaction(pending), body);
            }
        }
        let n_dead_letters_max = if self.is_quota_full { 1 } else { DEAD_LETTERS_IN_FLIGHT_MAX };
        while self.n_dead_letters_in_flight < n_dead_letters_max
            && now_ms >= self.dead_letters_after_ms
        {
            let Some(mut pending) = self.dead_letters.pop_front() else { break };
            if scheduler.events().awaits_commit(pending.id, pending.delivery_id) {
                pending.dead_letter.epoch = self.epoch;
                self.n_dead_letters_in_flight += 1;
                let body = pending.command(turn.wall_ms).encode().into();
                turn.propose_outcomes(PendingOutcomes::DeadLetter(pending), body);
            }
        }
    }

    const fn may_propose_transaction(&self) -> bool {
        !self.must_keep_order
            && self.n_transactions_in_flight < TRANSACTIONS_IN_FLIGHT_MAX
            && self.transaction_bytes_in_flight < TRANSACTION_BYTES_IN_FLIGHT_MAX
    }

    fn propose_acks(
        &mut self,
        topic: TopicId,
        PendingAcks { mut acked, mut failures }: PendingAcks,
        scheduler: &Scheduler,
        turn: &mut TurnContext<'_>,
    ) {
        // An attempt that was counted meanwhile must not be proposed again: it would count twice.
        failures.retain(|it| scheduler.events().awaits_commit(it.id, it.delivery_id));
        if failures.len() > FAILURES_MAX {
            self.pending_acks(topic).failures = failures.split_off(FAILURES_MAX);
        }
        for pending in &mut failures {
            pending.failed_attempt.epoch = self.epoch;
        }
        if acked.offsets.is_empty() && failures.is_empty() {
            return;
        }
        self.n_acks_in_flight += 1;
        self.acks_proposed_ms = turn.now_ms;
        let acks = Acks {
            group: turn.group,
            topic,
            ranges: ack_ranges(&mut acked.offsets),
            failed_attempts: failures
                .iter()
                .map(|pending| pending.failed_attempt.clone())
                .collect(),
            ignored: acked.ignored.clone(),
            skipped: acked.skipped.clone(),
            handled_types: acked.handled_types.clone(),
            are_gaps: false,
        };
        turn.propose_outcomes(PendingOutcomes::Acks { topic, acked, failures }, acks.encode());
    }

    /// Sets the epoch, after the members have changed. Outcomes stay valid, but the log refuses outcomes that were
    /// proposed with an old epoch.
    pub(crate) fn set_epoch(&mut self, epoch: GroupEpoch) {
        let has_changed = mem::replace(&mut self.epoch, epoch) != epoch;
        self.must_keep_order |= has_changed && self.n_transactions_in_flight > 0;
    }

    /// Takes the reply that a proposal was applied. Its effects came before. An outcome that still waits was refused:
    /// the group has a new epoch, with which it is proposed again, or it is malformed.
    pub(crate) fn proposal_applied(
        &mut self,
        pending: PendingOutcomes,
        scheduler: &mut Scheduler,
        turn: &TurnContext<'_>,
    ) {
        self.proposal_ended(&pending);
        let awaits_commit = |scheduler: &Scheduler, id, delivery_id| {
            scheduler.events().awaits_commit(id, delivery_id)
        };
        match pending {
            PendingOutcomes::Acks { topic, mut failures, .. } => {
                failures.retain(|it| awaits_commit(scheduler, it.id, it.delivery_id));
                for pending in failures {
                    let id = pending.id;
                    let failed_attempt = &pending.failed_attempt;
                    if failed_attempt.epoch == self.epoch {
                        scheduler.requeue(id);
                    } else {
                        self.pending_acks(topic).failures.push(pending);
                    }
                }
            }
            PendingOutcomes::Transaction(pending)
                if awaits_commit(scheduler, pending.id, pending.delivery_id) =>
            {
                if pending.transaction.epoch == self.epoch {
                    // The emitted events cannot be published, and another attempt would emit the
                    // same events.
                    let message = "the emitted events cannot be published";
                    self.dead_letter(
                        pending.id,
                        DeadReason::Unstorable,
                        message,
                        Vec::new(),
                        scheduler,
                        turn,
                    );
                } else {
                    self.put_back(pending);
                }
            }
            PendingOutcomes::DeadLetter(pending)
                if awaits_commit(scheduler, pending.id, pending.delivery_id) =>
            {
                if pending.dead_letter.epoch == self.epoch {
                    self.dead_letters_after_ms =
                        self.dead_letters_after_ms.max(turn.now_ms + DEAD_LETTER_PAUSE_MS);
                }
                self.dead_letters.push_back(pending);
            }
            PendingOutcomes::Transaction(_) | PendingOutcomes::DeadLetter(_) => {}
        }
    }

    /// Queues the outcomes of a proposal again that was refused or may be lost. If it was applied after all, the log
    /// refuses the repeat, which settles the event.
    pub(crate) fn proposal_lost(&mut self, mut pending: PendingOutcomes, now_ms: u64) {
        self.propose_after_ms = now_ms + LOST_PAUSE_MS;
        if let PendingOutcomes::Acks { topic, acked, failures } = &mut pending {
            let pending_acks = self.acks.entry(*topic).or_default();
            pending_acks.acked.append(acked);
            pending_acks.failures.splice(..0, failures.drain(..));
        }
        self.proposal_ended(&pending);
        match pending {
            PendingOutcomes::Acks { .. } => {}
            PendingOutcomes::Transaction(pending) => self.put_back(pending),
            PendingOutcomes::DeadLetter(pending) => self.dead_letters.push_front(pending),
        }
    }

    /// Queues a transaction again, in its place.
    fn put_back(&mut self, pending: PendingTransaction) {
        let idx = self.transactions.partition_point(|other| other.number < pending.number);
        self.transactions.insert(idx, pending);
    }

    fn proposal_ended(&mut self, pending: &PendingOutcomes) {
        match pending {
            PendingOutcomes::Acks { .. } => self.n_acks_in_flight -= 1,
            PendingOutcomes::Transaction(pending) => {
                self.n_transactions_in_flight -= 1;
                self.transaction_bytes_in_flight -= pending.n_bytes;
                self.must_keep_order &= self.n_transactions_in_flight > 0;
            }
            PendingOutcomes::DeadLetter(_) => self.n_dead_letters_in_flight -= 1,
        }
    }

    /// When proposals that have to wait can be made.
    pub(crate) fn wakes_ms(&self) -> [Option<u64>; 3] {
        let has_dead_letters = !self.dead_letters.is_empty();
        let has_any = has_dead_letters || !self.acks.is_empty() || !self.transactions.is_empty();
        [
            has_any.then_some(self.propose_after_ms),
            has_any.then_some(self.gather_until_ms),
            has_dead_letters.then_some(self.dead_letters_after_ms),
        ]
    }

    /// Whether the quota of dead letters is used up.
    pub(crate) const fn is_quota_full(&self) -> bool {
        self.is_quota_full
    }

    /// Notes that the log refused a dead letter, because the quota is used up.
    pub(crate) fn dead_letter_refused(&mut self, turn: &mut TurnContext<'_>) {
        self.dead_letters_after_ms = turn.now_ms + DEAD_LETTER_PAUSE_MS;
        self.may_have_quota = false;
        if !mem::replace(&mut self.is_quota_full, true) {
            turn.report_pause(PauseReason::DeadLettersFull);
        }
    }

    /// Notes that there may be quota for another dead letter.
    pub(crate) const fn dead_letter_added(&mut self) {
        self.may_have_quota = true;
    }

    /// Proposes dead letters again without a pause, because a redriven event has been settled.
    pub(crate) const fn retry_dead_letters(&mut self) {
        self.dead_letters_after_ms = 0;
    }

    /// Ends the pause if dead letters can be added again.
    pub(crate) fn resume_if_quota(&mut self, turn: &mut TurnContext<'_>) {
        let has_dead_letters = !self.dead_letters.is_empty() || self.n_dead_letters_in_flight > 0;
        let is_over = self.is_quota_full && (self.may_have_quota || !has_dead_letters);
        if is_over {
            self.is_quota_full = false;
            turn.report_resume(PauseReason::DeadLettersFull);
        }
    }
}
