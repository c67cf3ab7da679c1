//! Tracked events: every event of one group that is read and not settled, and its stage.
//!
//! ```text
//!   Queued ──▶ InFlight ─┬▶ Done ───────────▶ settled
//!     ▲ │                ├▶ DeadLettering ──▶ settled
//!     │ ▼                └▶ Failing ──▶ Blocked ──▶ InFlight …   (a retry)
//!   Blocked   (behind a blocked event of the same key)
//! ```
//!
//! A resuming member can report an event that this leader has not read yet. Such an event is
//! `Unread` if it is not in flight.
//!
//! Invariants: the counts per stage match the table, so limits are checked without a scan. Each
//! event that can be delivered has its content.

mod given_up;

mod suspects;

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::num::NonZeroU32;
use std::sync::Arc;

use crate::slot_scheduler::HashSlot;
use tidings_types::effect::NEVER_MS;
use tidings_types::id::TopicId;
use tidings_types::layout::records::Event;
use tidings_types::limits::{
    DELIVERY_EVENTS_MAX, GROUP_BLOCKED_EVENTS_MAX, GROUP_IN_FLIGHT_EVENTS_MAX,
    GROUP_QUEUED_EVENTS_MAX, RESUME_BATCHES_MAX,
};
use tidings_types::offset::{GroupEpoch, Offset};

use crate::worker_batches::Delivery;

/// Index of an event in [`TrackedEvents`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct TrackedId(u32);

/// Index of a batch in [`InFlightBatches`](crate::dispatcher::in_flight::InFlightBatches).
pub(super) type InFlightIdx = u32;

/// The batch of an event and its position in it, as one number to save memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BatchPosition(NonZeroU32);

impl BatchPosition {
    pub(super) fn new(batch: InFlightIdx, position: u32) -> Self {
        let number = (batch + 1) * POSITIONS + position;
        Self(NonZeroU32::new(number).expect("batches count from 1 here"))
    }

    pub(super) const fn batch(self) -> InFlightIdx {
        self.0.get() / POSITIONS - 1
    }

    pub(super) const fn bit(self) -> u64 {
        1 << (self.0.get() % POSITIONS)
    }
}

/// Positions in a batch.
const POSITIONS: u32 = u64::BITS;
const _: () = assert!(DELIVERY_EVENTS_MAX <= POSITIONS as usize, "each position has a bit");
const _: () = assert!(
    RESUME_BATCHES_MAX * 1_000 < (u32::MAX / POSITIONS) as usize,
    "the batch indexes of 1,000 members fit"
);

/// The stage of an event between its read and its settlement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DeliveryStage {
    /// Neither read nor in flight.
    Unread,
    /// In the queue of its hash slot.
    Queued,
    /// In back-off, or behind a blocked event of the same key.
    Blocked,
    /// At a worker.
    InFlight,
    /// Succeeded. The ack is not committed yet.
    Done,
    /// Becomes a dead letter, which is not committed yet.
    DeadLettering,
    /// An attempt failed, which is not committed yet.
    Failing,
}

const N_STAGES: usize = 7;

/// An event that is not settled.
#[derive(Debug)]
pub(super) struct TrackedEvent {
    /// `None` after a success, and until an event is read that a member has reported.
    pub(super) event: Option<Event>,
    /// The event may be delivered again, so its content must be kept, or added once it is read.
    pub(super) needs_event: bool,
    pub(super) key_hash: u64,
    /// Order of delivery within a key. Redriven events come before all queued ones.
    pub(super) order: u64,
    /// Number of the redrive, if the event was a dead letter before.
    pub(super) redrive: Option<u64>,
    pub(super) topic: TopicId,
    pub(super) offset: Offset,
    /// Failed attempts that are committed.
    pub(super) attempts: u32,
    /// No attempt starts before this time.
    pub(super) retry_at_ms: u64,
    /// Text of the last error, once the event is given up.
    pub(super) last_error: Option<Box<str>>,
    /// Processes that died while they handled it. If there are any, the event is a suspect.
    pub(super) n_deaths: u32,
    /// Slot epoch of the last delivery.
    pub(super) epoch: GroupEpoch,
    /// Number of the last delivery in this group. It tells the outcome of this delivery from that
    /// of an earlier one: an event can be delivered again, or fail again, before the reply to a
    /// proposal arrives.
    pub(super) delivery_id: u64,
    /// Settled while it was queued or in flight. It is removed when that ends.
    pub(super) is_settled: bool,
    /// Position in the batch of the last delivery, until the outcome is committed or can no longer
    /// count.
    pub(super) position: Option<BatchPosition>,
    stage: DeliveryStage,
}

impl TrackedEvent {
    pub(super) const fn slot(&self) -> HashSlot {
        HashSlot::of(self.key_hash)
    }

    pub(super) const fn is_redriven(&self) -> bool {
        self.redrive.is_some()
    }

    pub(super) const fn stage(&self) -> DeliveryStage {
        self.stage
    }

    /// Whether a member has reported it and it is not read yet.
    pub(super) const fn is_unread(&self) -> bool {
        self.needs_event && self.event.is_none()
    }

    pub(super) fn delivery(&self) -> Delivery {
        Delivery {
            given_up: self.final_error().map(Arc::new),
            topic: self.topic,
            offset: self.offset,
            epoch: self.epoch,
            attempt: self.attempts.saturating_add(1),
            n_uncounted: 0,
            failing_for: std::time::Duration::ZERO,
            n_deaths: self.n_deaths,
            event: self.event.clone().expect("a queued event has its content"),
        }
    }

    /// Size of the event; 0 if a member has reported it and it is not read yet.
    pub(super) fn n_bytes(&self) -> usize {
        self.event.as_ref().map_or(0, Event::encoded_bytes)
    }
}

/// An event to track.
#[derive(Debug)]
pub(super) struct ArrivedEvent {
    /// `None` if a member reports the event before it is read.
    pub(super) event: Option<Event>,
    pub(super) key_hash: u64,
    pub(super) topic: TopicId,
    pub(super) offset: Offset,
    pub(super) attempts: u32,
    pub(super) retry_at_ms: u64,
    pub(super) redrive: Option<u64>,
}

/// Redriven events have lower orders, all others have higher ones.
const FIRST_ORDER: u64 = 1 << 63;

/// The tracked events of one group. Rows are reused.
#[derive(Debug, Default)]
pub(super) struct TrackedEvents {
    rows: Vec<Option<TrackedEvent>>,
    free: Vec<TrackedId>,
    n_arrived: u64,
    n_deliveries: u64,
    /// Redriven events that are queued.
    n_redriven: usize,
    counts: [usize; N_STAGES],
    /// End of back-off and key hash. Outdated entries are harmless.
    timers: BinaryHeap<Reverse<(u64, u64)>>,
    /// Suspects that could be delivered now, if they were not held back.
    held: Vec<TrackedId>,
    /// The suspect that is delivered, or can be.
    released: Option<TrackedId>,
}

impl TrackedEvents {
    /// Adds an event as queued, or as unread if it has no content.
    pub(super) fn add(&mut self, arrived: ArrivedEvent) -> TrackedId {
        let ArrivedEvent { event, key_hash, topic, offset, attempts, retry_at_ms, redrive } =
            arrived;
        let is_redriven = redrive.is_some();
        let stage = if event.is_some() { DeliveryStage::Queued } else { DeliveryStage::Unread };
        let first_order = if is_redriven { 0 } else { FIRST_ORDER };
        let tracked = TrackedEvent {
            event,
            needs_event: true,
            key_hash,
            order: first_order + self.n_arrived,
            redrive,
            topic,
            offset,
            attempts,
            retry_at_ms,
            last_error: None,
            n_deaths: 0,
            epoch: GroupEpoch::ZERO,
            delivery_id: 0,
            is_settled: false,
            position: None,
            stage,
        };
        self.n_arrived += 1;
        self.n_redriven += usize::from(is_redriven);
        *self.count_mut(stage) += 1;
        if let Some(id) = self.free.pop() {
            let row = self.rows.get_mut(id.0 as usize).expect("a free row is a row");
            *row = Some(tracked);
            return id;
        }
        let id = TrackedId(u32::try_from(self.rows.len()).expect("a group's events are bounded"));
        self.rows.push(Some(tracked));
        id
    }

    /// Adds the content of an event that a member has reported. Only now does it get its order,
    /// after the earlier events of its topic.
    pub(super) fn set_event(&mut self, id: TrackedId, event: Event) {
        let order = FIRST_ORDER + self.n_arrived;
        self.n_arrived += 1;
        let tracked = self.get_mut(id);
        assert!(tracked.is_unread(), "an event is read once");
        tracked.order = order;
        tracked.event = Some(event);
    }

    pub(super) fn remove(&mut self, id: TrackedId) {
        let row = self.rows.get_mut(id.0 as usize).expect("an id is of this table");
        let tracked = row.take().expect("an id is removed once");
        *self.count_mut(tracked.stage) -= 1;
        let was_queued = tracked.is_redriven() && tracked.stage == DeliveryStage::Queued;
        self.n_redriven -= usize::from(was_queued);
        self.free.push(id);
        self.held.retain(|&held| held != id);
        self.released.take_if(|released| *released == id);
    }

    pub(super) fn get(&self, id: TrackedId) -> &TrackedEvent {
        let row = self.rows.get(id.0 as usize).and_then(Option::as_ref);
        row.expect("ids are dropped before their event is removed")
    }

    /// Whether this delivery has an outcome that is not committed.
    pub(super) fn awaits_commit(&self, id: TrackedId, delivery_id: u64) -> bool {
        let has_outcome = |tracked: &TrackedEvent| {
            matches!(
                tracked.stage,
                DeliveryStage::Done | DeliveryStage::DeadLettering | DeliveryStage::Failing
            )
        };
        let tracked = self.rows.get(id.0 as usize).and_then(Option::as_ref);
        tracked.is_some_and(|tracked| tracked.delivery_id == delivery_id && has_outcome(tracked))
    }

    pub(super) fn get_mut(&mut self, id: TrackedId) -> &mut TrackedEvent {
        let row = self.rows.get_mut(id.0 as usize).and_then(Option::as_mut);
        row.expect("ids are dropped before their event is removed")
    }

    /// Wakes the key when the event's back-off ends. A paused event has no timer: it waits for an
    /// operator.
    pub(super) fn start_timer(&mut self, id: TrackedId) {
        let tracked = self.get(id);
        let timer = (tracked.retry_at_ms, tracked.key_hash);
        if timer.0 < NEVER_MS {
            self.timers.push(Reverse(timer));
        }
    }

    /// Takes a key whose back-off has ended.
    pub(super) fn next_expired_key(&mut self, now_ms: u64) -> Option<u64> {
        let &Reverse((_, key_hash)) = self.timers.peek().filter(|timer| timer.0.0 <= now_ms)?;
        self.timers.pop();
        Some(key_hash)
    }

    pub(super) fn next_timer_ms(&self) -> Option<u64> {
        self.timers.peek().map(|&Reverse((at_ms, _))| at_ms)
    }

    /// Clears the position of the event, if it is still this one.
    pub(super) fn clear_position(&mut self, id: TrackedId, position: BatchPosition) {
        if let Some(Some(tracked)) = self.rows.get_mut(id.0 as usize) {
            tracked.position.take_if(|other| *other == position);
        }
    }

    /// The event succeeded. Its content is dropped, unless it may have to be delivered again.
    pub(super) fn succeed(&mut self, id: TrackedId, needs_event: bool) {
        self.set_stage(id, DeliveryStage::Done);
        if !needs_event {
            let tracked = self.get_mut(id);
            tracked.event = None;
            tracked.needs_event = false;
        }
    }

    pub(super) fn set_stage(&mut self, id: TrackedId, stage: DeliveryStage) {
        self.n_deliveries += u64::from(stage == DeliveryStage::InFlight);
        let n_deliveries = self.n_deliveries;
        let tracked = self.get_mut(id);
        if stage == DeliveryStage::InFlight {
            tracked.delivery_id = n_deliveries;
        }
        let before = std::mem::replace(&mut tracked.stage, stage);
        let is_suspect = 0 < tracked.n_deaths;
        if tracked.is_redriven() {
            self.n_redriven += usize::from(stage == DeliveryStage::Queued);
            self.n_redriven -= usize::from(before == DeliveryStage::Queued);
        }
        if is_suspect && stage == DeliveryStage::InFlight {
            self.released.get_or_insert(id);
        } else if before == DeliveryStage::InFlight {
            self.released.take_if(|released| *released == id);
        }
        *self.count_mut(before) -= 1;
        *self.count_mut(stage) += 1;
    }

    pub(super) fn n_queued(&self) -> usize {
        self.count(DeliveryStage::Queued)
    }

    pub(super) fn n_in_flight(&self) -> usize {
        self.count(DeliveryStage::InFlight)
    }

    /// Events in back-off, and events blocked by them.
    pub(super) fn n_blocked(&self) -> usize {
        self.count(DeliveryStage::Blocked) + self.count(DeliveryStage::Failing)
    }

    /// Delivered and not settled, without blocked events.
    pub(super) fn n_unsettled(&self) -> usize {
        self.count(DeliveryStage::InFlight)
            + self.count(DeliveryStage::Done)
            + self.count(DeliveryStage::DeadLettering)
    }

    /// Events with an outcome that is not committed. While the quota of dead letters is used up,
    /// events that wait for it do not count.
    pub(super) fn n_uncommitted(&self, is_quota_full: bool) -> usize {
        let n_dead_lettering =
            if is_quota_full { 0 } else { self.count(DeliveryStage::DeadLettering) };
        self.count(DeliveryStage::Done) + n_dead_lettering + self.count(DeliveryStage::Failing)
    }

    /// How many more events can be added. Queued events and those in flight can still become
    /// blocked, so all of them together must fit into the limit of blocked events.
    pub(super) fn capacity(&self) -> usize {
        // Redriven events are limited by the quota of dead letters.
        let n_queued = self.n_queued() - self.n_redriven;
        let n_blockable = self.n_blocked() + n_queued + self.n_in_flight();
        let queue_capacity = GROUP_QUEUED_EVENTS_MAX.saturating_sub(n_queued);
        queue_capacity.min(GROUP_BLOCKED_EVENTS_MAX.saturating_sub(n_blockable))
    }

    /// How many more events can be delivered. Events that wait for the quota of dead letters do not
    /// count, because redriven events must still be delivered to free it.
    pub(super) fn n_deliverable(&self, is_quota_full: bool) -> usize {
        let n_waiting_for_quota =
            if is_quota_full { self.count(DeliveryStage::DeadLettering) } else { 0 };
        GROUP_IN_FLIGHT_EVENTS_MAX.saturating_sub(self.n_unsettled() - n_waiting_for_quota)
    }

    fn count(&self, stage: DeliveryStage) -> usize {
        *self.counts.get(stage as usize).expect("each stage has its count")
    }

    fn count_mut(&mut self, stage: DeliveryStage) -> &mut usize {
        self.counts.get_mut(stage as usize).expect("each stage has its count")
    }
}
