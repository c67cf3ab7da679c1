//! Group dispatcher: moves the events of one group to its workers, and their outcomes to the log.
//!
//! ```text
//!   read_queue ──pull──▶ queues ──deliver──▶ workers ──report──▶ outcome_queue ──propose──▶ log
//!                          ▲                    │                                            │
//!                          └─── not started ────┘             event forgotten ◀── settle ────┘
//! ```
//!
//! Each part in the picture keeps its own rules. This module has the steps that need several of
//! them.
//!
//! A group dispatcher lives for one term of leadership and starts with a [`GroupSnapshot`]. It
//! delivers nothing until every listed member has resumed or was removed: an event that still runs
//! at one member must not start at another.

mod suspects;

use std::collections::BTreeMap;
use std::mem;

use tidings_types::bugs::{Bug, is_planted};
use tidings_types::effect::{Effect, FailureRecord, GroupSnapshot, OutcomeRefused};
use tidings_types::id::{Incarnation, NodeId, TopicId};
use tidings_types::limits::GROUP_BLOCKED_EVENTS_MAX;
use tidings_types::offset::{GroupEpoch, Offset};

use crate::dispatcher::breaker::{CircuitBreaker, FailureRate};
use crate::dispatcher::group_members::GroupMembers;
use crate::dispatcher::interface::PauseReason;
use crate::dispatcher::key_queues::KeyQueues;
use crate::dispatcher::outcome_queue::OutcomeQueue;
use crate::dispatcher::pending_proposals::StepContext;
use crate::dispatcher::read_queue::ReadQueue;
use crate::dispatcher::slot_queue::Eligible;
use crate::dispatcher::tracked_events::TrackedId;
use crate::message::ToMember;
use crate::slot_scheduler::WorkerRef;
use crate::worker_batches::BatchId;

/// All events of one group, from reading to settling.
#[derive(Debug, Default)]
pub(super) struct GroupDispatcher {
    pub(super) read_queue: ReadQueue,
    pub(super) queues: KeyQueues,
    pub(super) members: GroupMembers,
    pub(super) outcome_queue: OutcomeQueue,
    pub(super) breaker: CircuitBreaker,
    /// Unsettled events that were handled when a process died, and how many died so.
    pub(super) suspects: BTreeMap<(TopicId, Offset), u32>,
    /// Batches before this one were delivered before the last seek of this term. Of those, only
    /// successes still count.
    pub(super) first_batch: BatchId,
    /// Paused by an operator.
    is_paused: bool,
    /// Delivery is suspended for a seek, until the seek is applied or abandoned.
    is_suspended: bool,
    /// The pause for too many blocked events was reported.
    has_too_many_blocked: bool,
    /// The time of the last requested wake-up.
    requested_wake_ms: Option<u64>,
    /// Changed since the last [`advance`](Self::advance).
    is_dirty: bool,
}

impl GroupDispatcher {
    /// Applies a snapshot. Subscriptions that are already known keep their state.
    pub(super) fn apply_snapshot(&mut self, snapshot: &GroupSnapshot, step: &mut StepContext<'_>) {
        let Self { read_queue, queues, .. } = self;
        snapshot
            .subscriptions
            .iter()
            .for_each(|subscription| read_queue.add_subscription(subscription));
        for dead_letter in &snapshot.redriven {
            read_queue.redrive(dead_letter, |arrived| queues.add(arrived, 0));
        }
        self.is_paused = snapshot.is_paused;
        for &(topic, offset, n_deaths) in &snapshot.suspects {
            self.suspect((topic, offset), n_deaths, None, step.now_ms);
        }
        self.reassign_slots(snapshot.epoch, &snapshot.members, &snapshot.removals, step);
    }

    /// Applies an effect of the log on this group.
    pub(super) fn apply_effect(&mut self, effect: &Effect, step: &mut StepContext<'_>) {
        let Self { read_queue, queues, outcome_queue, .. } = self;
        match effect {
            Effect::MembersChanged { epoch, members, removals, .. } => {
                self.reassign_slots(*epoch, members, removals, step);
            }
            &Effect::Settled { topic, range, dead, .. } => {
                let end = range.start.plus(range.len.into());
                self.settle(topic, (range.start, end), step.now_ms);
                if dead {
                    self.outcome_queue.dead_letter_added();
                }
            }
            &Effect::Failed { topic, offset, failures, .. } => {
                let FailureRecord { attempts, retry_at_ms, .. } = failures;
                match read_queue.find(topic, offset) {
                    Some(id) => queues.set_attempts(id, attempts, retry_at_ms, step.now_ms),
                    None => read_queue.record_failure(topic, offset, attempts, retry_at_ms),
                }
            }
            &Effect::Suspected { topic, offset, n_deaths, failures, .. } => {
                let FailureRecord { attempts, retry_at_ms, .. } = failures;
                if read_queue.find(topic, offset).is_none() && 0 < attempts {
                    read_queue.record_failure(topic, offset, attempts, retry_at_ms);
                }
                self.suspect((topic, offset), n_deaths, Some(attempts), step.now_ms);
            }
            &Effect::OutcomeRefused { topic, offset, why, .. } => match why {
                // The event was proposed twice, because the result of the first proposal was
                // unknown.
                OutcomeRefused::AlreadySettled | OutcomeRefused::NoSuchEvent => {
                    self.settle(topic, (offset, offset.next()), step.now_ms);
                }
                // It is proposed again with the new slot epoch.
                OutcomeRefused::StaleEpoch => {}
                OutcomeRefused::DeadLettersFull => outcome_queue.dead_letter_refused(step),
            },
            &Effect::RetryNow { topic, offset, .. } => match read_queue.find(topic, offset) {
                Some(id) => queues.retry_now(id, step.now_ms),
                None => read_queue.retry_now(topic, offset),
            },
            Effect::Redriven { dead_letter, .. } => {
                read_queue.redrive(dead_letter, |arrived| queues.add(arrived, 0));
            }
            Effect::Discarded { .. } => {
                outcome_queue.dead_letter_added();
                outcome_queue.retry_dead_letters();
            }
            &Effect::Paused { is_paused, .. } => {
                self.is_paused = is_paused;
                if !is_paused {
                    self.breaker.close();
                }
                queues.offer_all();
            }
            _ => {}
        }
    }

    /// Settles the events of a topic in the range `start..end`.
    fn settle(&mut self, topic: TopicId, range: (Offset, Offset), now_ms: u64) {
        if !self.suspects.is_empty() {
            self.suspects
                .retain(|&(of, offset), _| of != topic || offset < range.0 || range.1 <= offset);
        }
        let queues = &mut self.queues;
        if self.read_queue.settle(topic, range, |id| queues.settle(id, now_ms)) {
            // A redriven event may have freed quota for other dead letters.
            self.outcome_queue.retry_dead_letters();
        }
    }

    /// Applies changed members and slot owners.
    fn reassign_slots(
        &mut self,
        epoch: GroupEpoch,
        members: &[(NodeId, Incarnation)],
        removals: &[(NodeId, Incarnation, u32)],
        step: &mut StepContext<'_>,
    ) {
        for member_idx in self.members.update(members, removals) {
            self.return_all_events(member_idx, step);
            self.members.send_removed(member_idx, step);
        }
        let member_idx =
            |slot: usize| self.members.find(members.get(slot % members.len().max(1))?.0);
        self.queues.reassign_slots(
            (0..crate::slot_scheduler::HASH_SLOTS).map(|slot| (member_idx(slot), epoch)),
        );
        self.outcome_queue.slots_reassigned();
        self.queues.offer_all();
    }

    /// Suspends delivery, or releases it.
    pub(super) fn set_suspended(&mut self, is_suspended: bool) {
        self.is_suspended = is_suspended;
        self.queues.offer_all();
    }

    /// See [`Dispatcher::is_group_idle`](crate::dispatcher::Dispatcher::is_group_idle).
    pub(super) fn is_group_idle(&self) -> bool {
        let tracked = self.queues.tracked();
        tracked.n_in_flight() == 0 && tracked.n_uncommitted(self.outcome_queue.is_quota_full()) == 0
    }

    /// Marks the group as changed. Returns whether it was not marked before.
    pub(super) const fn mark_dirty(&mut self) -> bool {
        !mem::replace(&mut self.is_dirty, true)
    }

    /// Does everything that the last changes have made possible. Returns when to call it again,
    /// unless that was requested before.
    pub(super) fn advance(&mut self, step: &mut StepContext<'_>) -> Option<u64> {
        self.is_dirty = false;
        self.update_suspect(step);
        self.queues.fire_timers(step.now_ms);
        self.update_pauses(step);
        if self.members.can_deliver(step.sessions) {
            self.read_queue.enqueue_waiting(step.now_ms);
            // Delivering frees capacity for new events, and new events give more to deliver.
            let may_deliver = !self.is_paused && !self.is_suspended;
            // A waiting suspect gets the first free worker. The loop can find more suspects.
            if may_deliver {
                self.release_suspect(step);
            }
            while self.pull(step)
                | (may_deliver && (self.deliver(step) | self.release_suspect(step)))
            {}
        }
        self.outcome_queue.propose(&mut self.queues, step);
        // A member that is not connected gets this when it resumes.
        for (member_idx, batches) in self.queues.take_confirmations() {
            let message = ToMember::Confirmed { group: step.group, batches };
            self.members.send(member_idx, message, step);
        }
        self.next_wake_ms(step)
    }

    fn next_wake_ms(&mut self, step: &StepContext<'_>) -> Option<u64> {
        let now_ms = step.now_ms;
        let timer_ms = self.queues.tracked().next_timer_ms();
        let others = [timer_ms, self.breaker.next_ms(), step.suspect_until_ms()];
        let times = others.into_iter().chain(self.outcome_queue.wakes_ms()).flatten();
        let times = times.chain(self.read_queue.wakes_ms());
        let next_ms = times.filter(|&time| now_ms < time).min();
        let requested_ms = self.requested_wake_ms.filter(|&requested_ms| now_ms < requested_ms);
        let wake_ms = next_ms
            .filter(|&next_ms| requested_ms.is_none_or(|requested_ms| next_ms < requested_ms));
        self.requested_wake_ms = wake_ms.or(requested_ms);
        wake_ms
    }

    /// Reports pauses that start or end. For blocked events a pause starts at 90 % of the limit and
    /// ends at 80 %, so that it does not flap.
    fn update_pauses(&mut self, step: &mut StepContext<'_>) {
        if self.outcome_queue.resume_if_quota(step) {
            self.queues.offer_all();
        }
        if let Some(change) = self.breaker.take_change() {
            let FailureRate { n_failed, n_events } = change.err().unwrap_or_default();
            let reason = PauseReason::BreakerOpen { n_failed, n_events };
            match change {
                Err(_) => step.report_pause(reason),
                Ok(()) => step.report_resume(reason),
            }
        }
        let n_blocked = self.queues.tracked().n_blocked();
        if !self.has_too_many_blocked && GROUP_BLOCKED_EVENTS_MAX / 10 * 9 <= n_blocked {
            self.has_too_many_blocked = true;
            step.report_pause(PauseReason::TooManyBlocked);
        } else if self.has_too_many_blocked && n_blocked < GROUP_BLOCKED_EVENTS_MAX / 10 * 8 {
            self.has_too_many_blocked = false;
            step.report_resume(PauseReason::TooManyBlocked);
        }
    }

    /// Moves fetched events to the queues, as far as there is capacity. Returns whether there were
    /// any.
    fn pull(&mut self, step: &mut StepContext<'_>) -> bool {
        let Self { read_queue, queues, outcome_queue, suspects, .. } = self;
        let now_ms = step.now_ms;
        let mut has_pulled = false;
        // Each subscription without events is tried only once.
        let mut n_left = read_queue.n_ready();
        while 0 < n_left && 0 < queues.tracked().capacity() {
            let capacity = queues.tracked().capacity();
            let (n_pulled, has_more) = read_queue.pull(capacity, step, |found, arrived| {
                let Some(id) = found else {
                    let n_deaths = suspects.get(&(arrived.topic, arrived.offset));
                    return queues.add(arrived, n_deaths.copied().unwrap_or_default());
                };
                let tracked = queues.tracked().get(id);
                if let Some(event) = arrived.event.filter(|_| tracked.is_unread()) {
                    outcome_queue.event_read(tracked.delivery_id, &event);
                    queues.event_read(id, event, now_ms);
                }
                id
            });
            has_pulled |= 0 < n_pulled;
            n_left -= usize::from(n_pulled == 0 || !has_more);
        }
        has_pulled
    }

    /// Delivers as many events as possible. Returns whether there were any.
    fn deliver(&mut self, step: &mut StepContext<'_>) -> bool {
        let mut has_delivered = false;
        for _ in 0..self.members.len() {
            let Some(member_idx) = self.members.next_member(step.sessions) else { continue };
            while self.queues.has_ready(member_idx) {
                let n_deliverable =
                    self.queues.tracked().n_deliverable(self.outcome_queue.is_quota_full());
                let n_max = n_deliverable.min(self.breaker.n_allowed(step.now_ms));
                let Some((worker, worker_incarnation, capacity)) =
                    self.members.next_worker(member_idx, n_max, step.window_bytes)
                else {
                    if is_planted(Bug::DropOnFull) {
                        self.queues.drop_one(member_idx, step.now_ms);
                    }
                    break;
                };
                has_delivered |= self.deliver_to(
                    WorkerRef { member_idx, worker },
                    worker_incarnation,
                    capacity,
                    step,
                );
            }
        }
        has_delivered
    }

    fn deliver_to(
        &mut self,
        worker_ref: WorkerRef,
        worker_incarnation: u64,
        capacity: usize,
        step: &mut StepContext<'_>,
    ) -> bool {
        let eligible =
            if self.outcome_queue.is_quota_full() { Eligible::Redriven } else { Eligible::All };
        let ids = self.queues.take_batch(worker_ref, capacity, eligible, step.now_ms);
        let mut deliveries = Vec::with_capacity(ids.len());
        let mut redriven = Vec::new();
        for (position, &id) in (0..).zip(ids.iter().flatten()) {
            let tracked = self.queues.tracked().get(id);
            if position == 0 {
                self.breaker.delivered(tracked.delivery_id, step.now_ms);
            }
            if is_planted(Bug::CursorBeforeEffect) {
                self.outcome_queue.ack(tracked.topic, tracked.offset);
            }
            redriven.extend(tracked.redrive.map(|number| (position, number)));
            deliveries.push(tracked.delivery());
        }
        if deliveries.is_empty() {
            return false;
        }
        let (group, worker, batch) = (step.group, worker_ref.worker, step.batch_ids.next());
        self.add_in_flight((batch, worker_ref), (ids, 0), 0);
        let message =
            ToMember::Deliver { group, worker, worker_incarnation, batch, deliveries, redriven };
        self.members.send(worker_ref.member_idx, message, step);
        true
    }

    /// Records a batch that is at a worker. The first `n_reported` events have an outcome already,
    /// and the positions in `closed` need no confirmation.
    pub(super) fn add_in_flight(
        &mut self,
        (batch, worker_ref): (BatchId, WorkerRef),
        (ids, n_reported): (Vec<Option<TrackedId>>, usize),
        closed: u64,
    ) {
        if let Some(worker) = self.members.worker(worker_ref) {
            let size =
                |id: &Option<TrackedId>| id.map_or(0, |id| self.queues.tracked().get(id).n_bytes());
            worker.add(ids.iter().skip(n_reported).map(size));
        }
        self.queues.add_in_flight((batch, worker_ref), (ids, n_reported), closed);
    }
}
