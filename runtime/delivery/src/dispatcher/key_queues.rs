//! Key queues: the tracked events of a group by hash slot, and its batches in flight.
//!
//! Invariant: a slot with deliverable events is offered to its owner, unless a worker is using it.
//! So every change of a slot's queue or of an event goes through this type.

mod suspects;

use crate::slot_scheduler::{HASH_SLOTS, HashSlot};
use tidings_types::layout::records::Event;
use tidings_types::limits::DELIVERY_BYTES_MAX;
use tidings_types::offset::GroupEpoch;

use crate::dispatcher::in_flight::{InFlightBatches, Reported};
use crate::dispatcher::slot_queue::{Eligible, SlotQueue};
use crate::dispatcher::tracked_events::{ArrivedEvent, DeliveryStage, TrackedEvents, TrackedId};
use crate::message::BadMessage;
use crate::slot_scheduler::{MemberIdx, SlotScheduler, WorkerRef};
use crate::worker_batches::{BatchId, BatchReport};

/// Queues, hash slots and in-flight batches of one group.
#[derive(Debug, Default)]
pub(super) struct KeyQueues {
    tracked: TrackedEvents,
    slots: SlotScheduler,
    /// By slot. Empty until the first event, because most groups are idle or have no members.
    queues: Vec<SlotQueue>,
    in_flight: InFlightBatches,
}

impl KeyQueues {
    pub(super) const fn tracked(&self) -> &TrackedEvents {
        &self.tracked
    }

    /// Adds an event. It is queued in its slot, unless it is unread.
    pub(super) fn add(&mut self, arrived: ArrivedEvent, n_deaths: u32) -> TrackedId {
        let (is_read, is_redriven) = (arrived.event.is_some(), arrived.redrive.is_some());
        let id = self.tracked.add(arrived);
        self.tracked.get_mut(id).n_deaths = n_deaths;
        if is_read {
            self.update(id, |queue, _| queue.push(id, is_redriven));
        }
        id
    }

    /// The content of an event that a member has reported was read from the log.
    pub(super) fn event_read(&mut self, id: TrackedId, event: Event, now_ms: u64) {
        self.update(id, |queue, tracked| queue.event_read(id, event, tracked, now_ms));
    }

    /// Takes the next events of the member's slots, as one batch for one of its workers.
    pub(super) fn take_batch(
        &mut self,
        worker_ref: WorkerRef,
        capacity: usize,
        eligible: Eligible,
        now_ms: u64,
    ) -> Vec<Option<TrackedId>> {
        let mut ids = Vec::with_capacity(capacity.min(self.tracked.n_queued().max(1)));
        let mut n_bytes = 0;
        let mut is_full = false;
        while !is_full && ids.len() < capacity {
            let Some((slot, epoch)) = self.slots.next_ready(worker_ref.member_idx) else { break };
            let (queue, tracked) = self.queue(slot);
            let n_before = ids.len();
            while let Some(next) = queue.next(tracked, now_ms, eligible) {
                let n_more = tracked.get(next.id).n_bytes();
                let is_suspect = 0 < tracked.get(next.id).n_deaths;
                is_full = ids.len() == capacity
                    || (!ids.is_empty() && (is_suspect || DELIVERY_BYTES_MAX < n_bytes + n_more));
                if is_full {
                    break;
                }
                n_bytes += n_more;
                queue.take(next, tracked);
                tracked.get_mut(next.id).epoch = epoch;
                ids.push(Some(next.id));
                if is_suspect {
                    is_full = true;
                    break;
                }
            }
            if n_before < ids.len() {
                self.slots.acquire(slot, worker_ref, ids.len() - n_before);
            } else if is_full {
                self.slots.offer(slot);
            }
        }
        ids
    }

    /// A resuming member holds the event at this worker. Without a worker, the member has its
    /// outcome.
    pub(super) fn resume_event(
        &mut self,
        id: TrackedId,
        epoch: GroupEpoch,
        worker_ref: Option<WorkerRef>,
    ) {
        let tracked = self.tracked.get(id);
        let slot = tracked.slot();
        if tracked.stage() == DeliveryStage::Unread {
            // An unread event makes its slot ready, like any new event.
            self.slots.offer(slot);
        }
        let (queue, tracked) = self.queue(slot);
        queue.resume_event(id, tracked);
        tracked.get_mut(id).epoch = epoch;
        if let Some(worker_ref) = worker_ref {
            self.slots.acquire_resumed(slot, worker_ref);
        }
    }

    /// Adds a batch that is at a worker. See [`InFlightBatches::add`].
    pub(super) fn add_in_flight(
        &mut self,
        batch: (BatchId, WorkerRef),
        events: (Vec<Option<TrackedId>>, usize),
        closed: u64,
    ) {
        let tracked = &mut self.tracked;
        self.in_flight.add(batch, events, closed, |id, position| {
            tracked.get_mut(id).position = Some(position)
        });
    }

    /// Applies a report to its batch. See [`InFlightBatches::report`].
    pub(super) fn report(
        &mut self,
        worker_ref: WorkerRef,
        report: &BatchReport,
    ) -> Result<Option<Reported>, BadMessage> {
        let tracked = &self.tracked;
        // The offset must match. Of the other fields only the result is used.
        self.in_flight
            .report(worker_ref, report, |outcome, id| tracked.get(id).offset == outcome.offset)
    }

    /// A worker has stopped. Returns its events without an outcome, which the caller must
    /// [release](Self::release_event).
    pub(super) fn end_worker(&mut self, worker_ref: WorkerRef) -> Vec<TrackedId> {
        self.in_flight.end_worker(worker_ref)
    }

    /// Removes all batches of a member. Returns the events without an outcome, which the caller
    /// must return, and their workers. Outcomes that were reported before stay valid.
    pub(super) fn end_member(&mut self, member_idx: MemberIdx) -> Vec<(TrackedId, WorkerRef)> {
        let (tracked, mut returned) = (&mut self.tracked, Vec::new());
        self.in_flight.remove_member(member_idx, |id, position, worker_ref| {
            tracked.clear_position(id, position);
            returned.extend(worker_ref.map(|worker_ref| (id, worker_ref)));
        });
        returned
    }

    /// See [`InFlightBatches::take_confirmations`].
    pub(super) fn take_confirmations(&mut self) -> Vec<(MemberIdx, Vec<(BatchId, u64)>)> {
        self.in_flight.take_confirmations()
    }

    /// An event returns from a worker. `false` if it was settled meanwhile; then it is removed.
    pub(super) fn release_event(
        &mut self,
        id: TrackedId,
        worker_ref: WorkerRef,
        now_ms: u64,
    ) -> bool {
        let tracked = self.tracked.get(id);
        let is_open = !tracked.is_settled;
        self.slots.release(tracked.slot(), worker_ref);
        if !is_open {
            self.remove(id, now_ms);
        }
        is_open
    }

    /// The event is given up because of this error.
    pub(super) fn set_last_error(&mut self, id: TrackedId, message: &str) {
        self.tracked.get_mut(id).last_error = Some(message.into());
    }

    /// The event succeeded. Later events of its key can be delivered.
    pub(super) fn succeed(&mut self, id: TrackedId, needs_event: bool, now_ms: u64) {
        self.tracked.succeed(id, needs_event);
        self.update(id, |queue, tracked| queue.unblock(id, tracked, now_ms));
    }

    /// The event failed or becomes a dead letter. It blocks its key.
    pub(super) fn block(&mut self, id: TrackedId, stage: DeliveryStage) {
        self.update(id, |queue, tracked| queue.block(id, stage, tracked));
    }

    /// Queues the event again, after its back-off if it has one.
    pub(super) fn requeue(&mut self, id: TrackedId, now_ms: u64) {
        self.close_position(id);
        self.update(id, |queue, tracked| queue.requeue(id, tracked, now_ms));
    }

    /// The event is settled. If it is queued or in flight, it is removed when that ends.
    pub(super) fn settle(&mut self, id: TrackedId, now_ms: u64) {
        match self.tracked.get(id).stage() {
            DeliveryStage::Queued | DeliveryStage::InFlight => {
                self.tracked.get_mut(id).is_settled = true
            }
            DeliveryStage::Done => {
                self.close_position(id);
                self.tracked.remove(id);
            }
            DeliveryStage::Unread
            | DeliveryStage::Blocked
            | DeliveryStage::Failing
            | DeliveryStage::DeadLettering => self.remove(id, now_ms),
        }
    }

    fn remove(&mut self, id: TrackedId, now_ms: u64) {
        self.close_position(id);
        self.update(id, |queue, tracked| {
            queue.unblock(id, tracked, now_ms);
            tracked.remove(id);
        });
    }

    /// The outcome of the event is committed or stale, so it can be confirmed.
    fn close_position(&mut self, id: TrackedId) {
        if let Some(position) = self.tracked.get_mut(id).position.take() {
            self.in_flight.close(position);
        }
    }

    /// The log has counted a failed attempt.
    pub(super) fn set_attempts(
        &mut self,
        id: TrackedId,
        attempts: u32,
        retry_at_ms: u64,
        now_ms: u64,
    ) {
        let tracked = self.tracked.get_mut(id);
        tracked.attempts = attempts;
        tracked.retry_at_ms = retry_at_ms;
        if tracked.stage() == DeliveryStage::Failing {
            self.requeue(id, now_ms);
        }
    }

    /// An operator retries the event now.
    pub(super) fn retry_now(&mut self, id: TrackedId, now_ms: u64) {
        let tracked = self.tracked.get_mut(id);
        tracked.retry_at_ms = 0;
        if tracked.stage() == DeliveryStage::Blocked {
            self.update_key_of(id, now_ms);
        }
    }

    /// Updates the key of an event, which may now be delivered or held back.
    fn update_key_of(&mut self, id: TrackedId, now_ms: u64) {
        let key_hash = self.tracked.get(id).key_hash;
        self.update(id, |queue, tracked| queue.update_key(key_hash, tracked, now_ms));
    }

    /// Updates the keys whose back-off has ended.
    pub(super) fn fire_timers(&mut self, now_ms: u64) {
        while let Some(key_hash) = self.tracked.next_expired_key(now_ms) {
            let slot = HashSlot::of(key_hash);
            let (queue, tracked) = self.queue(slot);
            queue.update_key(key_hash, tracked, now_ms);
            self.offer(slot);
        }
    }

    /// Slots have new owners. The caller must [offer](Self::offer_all) them again.
    pub(super) fn reassign_slots(
        &mut self,
        owners: impl Iterator<Item = (Option<MemberIdx>, GroupEpoch)>,
    ) {
        self.slots.reassign(owners);
    }

    /// The epoch with which the log accepts an outcome of the event. It is newer than that of the
    /// delivery if another member has taken over the slot since.
    pub(super) fn epoch(&self, id: TrackedId) -> GroupEpoch {
        self.slots.epoch(self.tracked.get(id).slot())
    }

    /// Whether a slot of this member may have deliverable events.
    pub(super) fn has_ready(&self, member_idx: MemberIdx) -> bool {
        self.slots.has_ready(member_idx)
    }

    /// Whether no other worker uses the slot of this key.
    pub(super) fn can_resume_at(&self, key_hash: u64, worker_ref: WorkerRef) -> bool {
        self.slots.can_acquire(HashSlot::of(key_hash), worker_ref)
    }

    /// Offers each slot with deliverable events to its owner.
    pub(super) fn offer_all(&mut self) {
        HashSlot::all().for_each(|slot| self.offer(slot));
    }

    fn offer(&mut self, slot: HashSlot) {
        if self.queues.get(slot.idx()).is_some_and(SlotQueue::has_events) {
            self.slots.offer(slot);
        }
    }

    /// Changes the queue of the event's slot, and offers the slot.
    fn update(&mut self, id: TrackedId, change: impl FnOnce(&mut SlotQueue, &mut TrackedEvents)) {
        let slot = self.tracked.get(id).slot();
        let (queue, tracked) = self.queue(slot);
        change(queue, tracked);
        self.offer(slot);
    }

    fn queue(&mut self, slot: HashSlot) -> (&mut SlotQueue, &mut TrackedEvents) {
        if self.queues.is_empty() {
            self.queues.resize_with(HASH_SLOTS, SlotQueue::default);
        }
        let queue = self.queues.get_mut(slot.idx());
        (queue.expect("a slot is a byte and there are 256 queues"), &mut self.tracked)
    }

    /// Planted bug: an event is lost if no worker has free capacity.
    pub(super) fn drop_one(&mut self, member_idx: MemberIdx, now_ms: u64) {
        let Some((slot, _)) = self.slots.next_ready(member_idx) else { return };
        let (queue, tracked) = self.queue(slot);
        if let Some(next) = queue.next(tracked, now_ms, Eligible::All) {
            queue.take(next, tracked);
            queue.unblock(next.id, tracked, now_ms);
            tracked.set_stage(next.id, DeliveryStage::Unread);
        }
        self.offer(slot);
    }
}
