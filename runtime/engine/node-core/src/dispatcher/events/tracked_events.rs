//! Tracked events: every event of one group that is read and not settled, and its stage.
//!
//! ```text
//!   Waiting ──▶ InFlight ─┬▶ Done ───────────▶ settled
//!     ▲                   ├▶ DeadLettering ──▶ settled
//!     ├── not started ────┤
//!     └──── Failing ◀─────┘
//! ```
//!
//! An event without its payload is *deferred*: only its position is in memory, and the payload is
//! read from the log again when the event can start.
//!
//! Invariant: the counts of events and bytes match the table and the healthy batches together, so limits are checked
//! without a scan.

use std::mem;
use std::num::{NonZeroU32, NonZeroU64};

use tidings_types::id::{TopicId, TypeHash};
use tidings_types::layout::records::Event;
use tidings_types::limits::DELIVERY_EVENTS_MAX;
use tidings_types::offset::{Offset, TopicOffset};

use crate::dispatcher::events::payload_store::{PayloadId, PayloadStore};
use crate::dispatcher::events::slots::{SlotId, Slots};
use crate::dispatcher::failures::event_history::EventHistory;
use crate::dispatcher::fairness::priority_classes::PriorityClass;

/// Identifies an event in [`TrackedEvents`] until it is removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TrackedId(NonZeroU32);

impl TrackedId {
    pub(crate) fn of(idx: usize) -> Self {
        let number = u32::try_from(idx + 1).ok().and_then(NonZeroU32::new);
        Self(number.expect("a group's events are bounded"))
    }

    const fn idx(self) -> usize {
        self.0.get() as usize - 1
    }
}

/// Identifies a key in the [key table](crate::dispatcher::events::key_table) while it has tracked events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct KeyId(pub(crate) u32);

/// Identifies a locked key in the [key commits](crate::dispatcher::keyed_state::key_commits).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LockId(pub(crate) SlotId);

/// The index of an [in-flight batch](crate::dispatcher::members::in_flight) and a position in it, as one
/// number to save memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchPosition(NonZeroU32);

impl BatchPosition {
    pub(crate) fn new(batch_idx: usize, position: usize) -> Self {
        let number = u32::try_from((batch_idx + 1) * DELIVERY_EVENTS_MAX + position);
        Self(number.ok().and_then(NonZeroU32::new).expect("a group's batches are bounded"))
    }

    pub(crate) const fn batch_idx(self) -> usize {
        self.0.get() as usize / DELIVERY_EVENTS_MAX - 1
    }

    pub(crate) const fn position(self) -> usize {
        self.0.get() as usize % DELIVERY_EVENTS_MAX
    }
}

/// The stage of an event between its read and its settlement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The event is in the queue of its key.
    Waiting,
    /// The event is at a member.
    InFlight,
    /// The event succeeded. The ack is not committed yet.
    Done,
    /// The event becomes a dead letter, which is not committed yet.
    DeadLettering,
    /// An attempt failed, which is not committed yet.
    Failing,
    /// In a stateful group: the outcome is with the [key commits](crate::dispatcher::keyed_state::key_commits), which never
    /// use [`Stage::Done`]. The event stays in the queue of its key.
    Reported,
}

const N_STAGES: usize = 6;

/// An event that is not settled.
#[derive(Debug)]
pub(crate) struct TrackedEvent {
    pub(crate) topic: TopicId,
    pub(crate) offset: Offset,
    pub(crate) key: KeyId,
    /// The type of the event. It is known once the event has had its payload, or a member has resumed it.
    pub(crate) type_hash: TypeHash,
    /// The place of the event in the order of delivery. `None` if a resuming member has reported the event, and this
    /// leader has not read it yet.
    pub(crate) order: Option<Order>,
    /// The next event in the queue of the key.
    pub(crate) next: Option<TrackedId>,
    pub(crate) history: Option<Box<EventHistory>>,
    /// Number of the last delivery in this group. It tells the outcome of this delivery from the
    /// outcome of an earlier delivery: an event can fail again before the reply to a proposal
    /// arrives.
    pub(crate) delivery_id: u32,
    /// Position in the batch of the last delivery, until the outcome is committed or can no longer
    /// count.
    pub(crate) position: Option<BatchPosition>,
    /// Whether the event was settled while it was in flight. It is removed when it returns.
    pub(crate) is_settled: bool,
    /// Whether a handler may have begun an earlier delivery in this term, even if no attempt was counted.
    pub(crate) may_have_run: bool,
    payload: Option<PayloadId>,
    /// The bytes that the payload counts for. A redriven event shares the memory of its dead letter.
    n_bytes: u32,
    stage: Stage,
    /// The priority class of the event. Only the key table changes it, because it counts the events of each class.
    pub(crate) class: PriorityClass,
}

/// The place of an event in the order of delivery.
pub(crate) type Order = NonZeroU64;

const _: () = assert!(size_of::<TrackedEvent>() <= 64, "a group can have a million of them");

impl TrackedEvent {
    /// Whether nothing has failed since the attempt with this number started.
    pub(crate) fn is_current(&self, attempt: u32) -> bool {
        self.history().map(|history| history.failures).unwrap_or_default().is_current(attempt)
    }

    pub(crate) const fn address(&self) -> TopicOffset {
        TopicOffset::new(self.topic, self.offset)
    }

    pub(crate) const fn stage(&self) -> Stage {
        self.stage
    }

    pub(crate) const fn is_deferred(&self) -> bool {
        self.payload.is_none()
    }

    pub(crate) fn history(&self) -> Option<&EventHistory> {
        self.history.as_deref()
    }

    pub(crate) fn redrive(&self) -> Option<u64> {
        self.history()?.redrive
    }

    /// Failed attempts that are committed.
    pub(crate) fn attempts(&self) -> u32 {
        self.history().map_or(0, |history| history.failures.attempts)
    }

    pub(crate) fn n_crashes(&self) -> u32 {
        self.history().map_or(0, |history| history.n_crashes)
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.history().is_some_and(EventHistory::has_failed)
    }

    pub(crate) fn must_run_alone(&self) -> bool {
        self.history().is_some_and(|history| history.must_run_alone)
    }

    pub(crate) fn is_given_up(&self) -> bool {
        self.history().is_some_and(|history| history.given_up().is_some())
    }

    pub(crate) const fn n_bytes(&self) -> usize {
        self.n_bytes as usize
    }
}

/// Payloads in memory.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Payloads {
    pub(crate) n_events: usize,
    pub(crate) n_bytes: usize,
}

/// The tracked events of one group.
#[derive(Debug, Default)]
pub(crate) struct TrackedEvents {
    events: Slots<TrackedEvent>,
    store: PayloadStore,
    counts: [usize; N_STAGES],
    /// Payloads of waiting events.
    cached: Payloads,
    /// Payloads of all other events.
    delivered: Payloads,
    n_deliveries: u32,
    /// The events that are only counted here, because they are in healthy batches.
    n_healthy: usize,
}

impl TrackedEvents {
    /// Adds a waiting event without a payload.
    pub(crate) fn add(
        &mut self,
        TopicOffset { topic, offset }: TopicOffset,
        key: KeyId,
        history: Option<Box<EventHistory>>,
    ) -> TrackedId {
        *self.count_mut(Stage::Waiting) += 1;
        TrackedId::of(self.events.insert(TrackedEvent {
            topic,
            offset,
            key,
            type_hash: TypeHash::default(),
            order: None,
            next: None,
            history,
            delivery_id: 0,
            position: None,
            is_settled: false,
            may_have_run: false,
            payload: None,
            n_bytes: 0,
            stage: Stage::Waiting,
            class: PriorityClass::Normal,
        }))
    }

    pub(crate) fn remove(&mut self, id: TrackedId) {
        self.drop_payload(id);
        let stage = self.events.remove(id.idx()).stage;
        *self.count_mut(stage) -= 1;
    }

    /// The events that are at a member, or whose outcome is not committed. It visits every event.
    pub(crate) fn delivered(&self) -> impl Iterator<Item = TopicOffset> {
        let events = self.events.iter().map(|(_, event)| event);
        events.filter(|event| event.stage != Stage::Waiting).map(TrackedEvent::address)
    }

    /// The event with this id; `None` if it was removed, unless another event has its id now.
    pub(crate) fn find_mut(&mut self, id: TrackedId) -> Option<&mut TrackedEvent> {
        self.events.get_mut(id.idx())
    }

    pub(crate) fn get(&self, id: TrackedId) -> &TrackedEvent {
        self.events.get(id.idx()).expect("ids are dropped before their event is removed")
    }

    pub(crate) fn get_mut(&mut self, id: TrackedId) -> &mut TrackedEvent {
        self.find_mut(id).expect("ids are dropped before their event is removed")
    }

    /// Whether this delivery has an outcome that is not committed.
    pub(crate) fn awaits_commit(&self, id: TrackedId, delivery_id: u32) -> bool {
        self.events.get(id.idx()).is_some_and(|tracked| {
            let has_outcome = !matches!(tracked.stage, Stage::Waiting | Stage::InFlight);
            has_outcome && tracked.delivery_id == delivery_id
        })
    }

    /// Sets the stage. An event that stops waiting starts a new delivery.
    pub(crate) fn set_stage(&mut self, id: TrackedId, stage: Stage) {
        let n_bytes = self.get(id).n_bytes();
        let before = mem::replace(&mut self.get_mut(id).stage, stage);
        if before == Stage::Waiting {
            self.n_deliveries = self.n_deliveries.wrapping_add(1);
            self.get_mut(id).delivery_id = self.n_deliveries;
        }
        *self.count_mut(before) -= 1;
        *self.count_mut(stage) += 1;
        self.payloads_mut(before).remove(n_bytes);
        self.payloads_mut(stage).add(n_bytes);
    }

    /// The payload of an event; `None` if the event is deferred.
    pub(crate) fn payload(&self, id: TrackedId) -> Option<&Event> {
        self.get(id).payload.as_ref().map(|payload| self.store.get(payload))
    }

    /// Gives a deferred event its payload.
    pub(crate) fn set_payload(&mut self, id: TrackedId, event: &Event) {
        let (payload, n_bytes) = match self.get(id).redrive() {
            Some(_) => (self.store.insert(event.clone()), 0),
            None => (self.store.insert_copy(event), event.encoded_bytes()),
        };
        let tracked = self.get_mut(id);
        debug_assert!(tracked.is_deferred(), "an event has one payload");
        tracked.payload = Some(payload);
        tracked.type_hash = event.type_hash();
        tracked.n_bytes = n_bytes as u32;
        let stage = tracked.stage;
        self.payloads_mut(stage).add(n_bytes);
    }

    pub(crate) fn drop_payload(&mut self, id: TrackedId) {
        let tracked = self.get_mut(id);
        let Some(payload) = tracked.payload.take() else { return };
        let stage = tracked.stage;
        let n_bytes = mem::take(&mut tracked.n_bytes);
        self.payloads_mut(stage).remove(n_bytes as usize);
        self.store.remove(payload);
    }

    pub(crate) fn len(&self) -> usize {
        self.events.len() + self.n_healthy
    }

    /// Counts the events of a healthy batch.
    pub(crate) fn add_healthy(&mut self, stage: Stage, Payloads { n_events, n_bytes }: Payloads) {
        self.n_healthy += n_events;
        *self.count_mut(stage) += n_events;
        let payloads = self.payloads_mut(stage);
        payloads.n_events += n_events;
        payloads.n_bytes += n_bytes;
    }

    /// Undoes [`Self::add_healthy`].
    pub(crate) fn remove_healthy(
        &mut self,
        stage: Stage,
        Payloads { n_events, n_bytes }: Payloads,
    ) {
        self.n_healthy -= n_events;
        *self.count_mut(stage) -= n_events;
        let payloads = self.payloads_mut(stage);
        payloads.n_events -= n_events;
        payloads.n_bytes -= n_bytes;
    }

    pub(crate) fn count(&self, stage: Stage) -> usize {
        *self.counts.get(stage as usize).expect("each stage has its count")
    }

    /// Events that are at a member, or whose outcome is not committed.
    pub(crate) fn n_delivered(&self) -> usize {
        self.len() - self.count(Stage::Waiting)
    }

    /// The payloads of waiting events.
    pub(crate) const fn cached(&self) -> Payloads {
        self.cached
    }

    /// The size of the payloads of events that do not wait.
    pub(crate) const fn delivered_bytes(&self) -> usize {
        self.delivered.n_bytes
    }

    pub(crate) fn check_invariants(&self) {
        assert_eq!(self.counts.iter().sum::<usize>(), self.len(), "each event is in one stage");
        assert!(
            self.cached.n_events <= self.count(Stage::Waiting),
            "only the payloads of waiting events are cached"
        );
        assert!(
            self.delivered.n_events <= self.n_delivered(),
            "only the payloads of delivered events count as delivered"
        );
    }

    fn count_mut(&mut self, stage: Stage) -> &mut usize {
        self.counts.get_mut(stage as usize).expect("each stage has its count")
    }

    const fn payloads_mut(&mut self, stage: Stage) -> &mut Payloads {
        match stage {
            Stage::Waiting => &mut self.cached,
            _ => &mut self.delivered,
        }
    }
}

impl Payloads {
    fn add(&mut self, n_bytes: usize) {
        self.n_events += usize::from(n_bytes > 0);
        self.n_bytes += n_bytes;
    }

    fn remove(&mut self, n_bytes: usize) {
        self.n_events -= usize::from(n_bytes > 0);
        self.n_bytes -= n_bytes;
    }
}
