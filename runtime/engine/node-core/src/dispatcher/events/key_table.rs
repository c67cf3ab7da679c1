//! Key table: the tracked events of each key, and the reason why its next event waits.
//!
//! ```text
//!   key ─▶ redriven … │ in flight … │ cached … │ deferred …
//!                   ▲                            ▲
//!                   last_redriven                first_deferred
//! ```
//!
//! An event stays in the queue until it has succeeded or is settled. So an event that fails or
//! returns is still ahead of the later events of its key.
//!
//! The keys are sorted into [`KeyQueues`] by that reason. A key is in one of them at most. It is in
//! none while one of its events is at a member, or while the failure of its next event is not
//! committed.
//!
//! Publishers choose the keys. Therefore the hasher of the table has a random seed, and no decision
//! depends on the order of its entries.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher;
use std::iter::successors;
use std::ops::RangeFrom;

use foldhash::fast::RandomState;
use hashbrown::HashTable;
use tidings_types::layout::records::Event;
use tidings_types::layout::row::RowFormat;
use tidings_types::offset::{GroupEpoch, TopicOffset};

use crate::dispatcher::events::slots::{SlotId, Slots};
use crate::dispatcher::events::tracked_events::{
    KeyId, LockId, Order, Stage, TrackedEvent, TrackedEvents, TrackedId,
};
use crate::dispatcher::failures::breaker_names::BreakerId;
use crate::dispatcher::failures::event_history::{EventHistory, FailedAt};
use crate::dispatcher::fairness::budget::ENTRIES_KEPT;
use crate::dispatcher::fairness::priority_classes::{PerClass, PriorityClass};
use crate::dispatcher::fairness::tenants::{TenantId, Turn};
use crate::dispatcher::members::event_types::{MemberIdx, Restriction};

/// The length of its queue from which a key is shown to operators.
const LARGE_KEY_EVENTS: u32 = 16;
/// How much of a key is kept to show it.
const NAME_BYTES_MAX: usize = 96;
/// The boundary between the orders of redriven events and of events from the log. Redriven events have lower orders,
/// and all other events have higher orders.
const FIRST_READ_ORDER: u64 = 1 << 48;

/// A key with tracked events, or with a lock. This record leads to everything that the dispatcher has for the key.
#[derive(Debug, Default)]
pub(crate) struct Key {
    pub(crate) hash: u64,
    first: Option<TrackedId>,
    last: Option<TrackedId>,
    last_redriven: Option<TrackedId>,
    first_deferred: Option<TrackedId>,
    n_queued: u32,
    /// All events of the key, including events that are not in its queue.
    n_tracked: u32,
    n_in_flight: u32,
    n_done: u32,
    payload_bytes: u32,
    place: Option<Place>,
    /// The start of the key. It is kept when no payload may be left to tell it.
    name: Option<Box<str>>,
    /// The member that got the key last.
    pub(crate) member: MemberIdx,
    /// A short hash of that member's client, because instances reuse their IDs; 0 if nobody has had the key.
    pub(crate) client_tag: u32,
    /// The epoch since which only that client has had the key.
    pub(crate) client_since: GroupEpoch,
    /// Whether several clients have had the key in this term.
    pub(crate) has_changed_client: bool,
    /// The tenant of the key; `None` if the group has no limit per tenant, or no payload was read since it got that
    /// limit.
    pub(crate) tenant: Option<TenantId>,
    pub(crate) has_permit: bool,
    /// Whether its cached events may be erased.
    pub(crate) has_stale_payloads: bool,
    /// The turn of a key that has passed the limit of its tenant.
    pub(crate) turn: Option<Turn>,
    /// The kind of attempt and the class in whose rounds it has that turn.
    pub(crate) turn_kind: Option<(AttemptKind, PriorityClass)>,
    /// The queued events of each class.
    n_in_classes: PerClass<u32>,
    /// The class of a more urgent key that waits for the permit of this key.
    pub(crate) lifted_to: Option<PriorityClass>,
    /// In a stateful group, its row if that is loaded.
    pub(crate) row: Option<SlotId>,
    /// The format of the row that was loaded last. It outlasts the row, so that the key can wait without it.
    pub(crate) row_format: RowFormat,
    /// Its [uncommitted changes](crate::dispatcher::keyed_state::key_commits). None of its events starts meanwhile.
    pub(crate) lock: Option<LockId>,
}

impl Key {
    /// The most urgent class of the events that wait for this key.
    pub(crate) fn class(&self) -> PriorityClass {
        let own = PriorityClass::ALL.into_iter().find(|&class| *self.n_in_classes.get(class) > 0);
        let own = own.unwrap_or_default();
        match self.lifted_to {
            Some(class) if self.has_permit => class.min(own),
            _ => own,
        }
    }

    pub(crate) const fn first(&self) -> Option<TrackedId> {
        self.first
    }

    pub(crate) const fn first_deferred(&self) -> Option<TrackedId> {
        self.first_deferred
    }

    pub(crate) const fn n_queued(&self) -> usize {
        self.n_queued as usize
    }

    pub(crate) const fn n_in_flight(&self) -> usize {
        self.n_in_flight as usize
    }

    /// Whether events have succeeded whose acks are not committed.
    pub(crate) const fn has_uncommitted(&self) -> bool {
        self.n_done > 0
    }

    pub(crate) const fn payload_bytes(&self) -> usize {
        self.payload_bytes as usize
    }

    pub(crate) const fn place(&self) -> Option<Place> {
        self.place
    }

    pub(crate) const fn is_unused(&self) -> bool {
        self.n_tracked == 0 && self.lock.is_none()
    }

    pub(crate) fn is_blocked(&self) -> bool {
        self.place.is_some_and(|place| place.queue.is_blocked())
    }
}

/// The keys and the tracked events of one group.
#[derive(Debug, Default)]
pub(crate) struct KeyTable {
    pub(crate) events: TrackedEvents,
    queues: KeyQueues,
    keys: Slots<Key>,
    /// Four bytes for each key, so that the table stays in the processor's cache.
    ids: HashTable<KeyId>,
    hasher: RandomState,
    large: BTreeSet<KeyId>,
    n_ordered: u64,
    /// The queued events of each class.
    n_in_classes: PerClass<usize>,
}

impl KeyTable {
    pub(crate) fn key(&self, key: KeyId) -> &Key {
        self.keys.get(key.0 as usize).expect("ids are dropped before their key is removed")
    }

    pub(crate) fn key_mut(&mut self, key: KeyId) -> &mut Key {
        self.keys.get_mut(key.0 as usize).expect("ids are dropped before their key is removed")
    }

    pub(crate) fn find_key(&self, hash: u64) -> Option<KeyId> {
        self.ids.find(self.hasher.hash_one(hash), |&key| self.key(key).hash == hash).copied()
    }

    /// The key with this hash. A new key stays until [`remove`](Self::remove).
    pub(crate) fn find_or_add(&mut self, hash: u64) -> KeyId {
        let Self { ids, keys, hasher, .. } = self;
        let hash_of = |key: &KeyId| keys.get(key.0 as usize).expect("each id has its key").hash;
        let is_wanted = |key: &KeyId| hash_of(key) == hash;
        let entry =
            ids.entry(hasher.hash_one(hash), is_wanted, |key| hasher.hash_one(hash_of(key)));
        *entry.or_insert_with(|| KeyId(keys.insert(Key { hash, ..Key::default() }) as u32)).get()
    }

    pub(crate) fn all_keys(&self) -> Vec<KeyId> {
        self.keys.iter().map(|(idx, _)| KeyId(idx as u32)).collect()
    }

    /// The keys that have had a long queue.
    pub(crate) fn large_keys(&self) -> impl Iterator<Item = KeyId> {
        self.large.iter().copied()
    }

    /// The keys whose waiting events are behind an event that is in flight or not committed.
    pub(crate) fn n_keys_behind_their_own(&self) -> usize {
        let keys = self.keys.iter().map(|(_, key)| key).filter(|key| key.place.is_none());
        keys.filter(|key| key.n_in_flight.max(1) < key.n_queued).count()
    }

    pub(crate) const fn queues(&self) -> &KeyQueues {
        &self.queues
    }

    /// The start of a key, for operators.
    pub(crate) fn name(&self, key: KeyId) -> Option<Box<str>> {
        let key = self.key(key);
        key.name.clone().or_else(|| self.events.payload(key.first?).map(name_of))
    }

    /// Tracks an event, which is not in the queue of its key yet.
    pub(crate) fn track(
        &mut self,
        event: TopicOffset,
        hash: u64,
        history: Option<Box<EventHistory>>,
    ) -> TrackedId {
        let key = self.find_or_add(hash);
        self.key_mut(key).n_tracked += 1;
        self.events.add(event, key, history)
    }

    /// Forgets an event. Its key remains until [`remove`](Self::remove).
    pub(crate) fn untrack(&mut self, id: TrackedId) {
        self.set_stage(id, Stage::Done);
        let key = self.key_mut(self.events.get(id).key);
        key.n_done -= 1;
        key.n_tracked -= 1;
        self.events.remove(id);
    }

    /// Removes a key that [is unused](Key::is_unused). It must not be in a queue.
    pub(crate) fn remove(&mut self, key: KeyId) {
        let hash = self.hasher.hash_one(self.keys.remove(key.0 as usize).hash);
        self.ids.find_entry(hash, |&other| other == key).expect("each key has its id").remove();
        self.large.remove(&key);
        if self.ids.is_empty() && self.ids.capacity() > ENTRIES_KEPT {
            self.ids = HashTable::new();
        }
    }

    /// Adds an event that was just read at the end of its key's queue, as a deferred event. An event
    /// that has already succeeded only gets its order.
    pub(crate) fn append(&mut self, id: TrackedId, event: &Event) {
        let order = self.next_read_order();
        let tracked = self.events.get_mut(id);
        tracked.order = Some(order);
        let key = tracked.key;
        if tracked.stage() == Stage::Done {
            return;
        }
        self.link_after(self.key(key).last, id);
        let found = self.key_mut(key);
        found.first_deferred.get_or_insert(id);
        if found.n_queued == LARGE_KEY_EVENTS {
            self.keep_name(key, event);
            self.large.insert(key);
        }
    }

    /// Adds an event that was read before all others of its key, with its payload.
    pub(crate) fn prepend(&mut self, id: TrackedId, order: Order, event: &Event) {
        self.events.get_mut(id).order = Some(order);
        self.link_after(self.key(self.events.get(id).key).last_redriven, id);
        self.cache(id, event);
    }

    /// Adds a redriven event ahead of all events of its key that are not redriven.
    pub(crate) fn insert_redriven(&mut self, id: TrackedId, event: &Event) {
        self.events.get_mut(id).order = self.next_order(0);
        self.events.set_payload(id, event);
        let key = self.events.get(id).key;
        self.link_after(self.key(key).last_redriven, id);
        self.key_mut(key).last_redriven = Some(id);
    }

    /// Sets the stage of an event. An event leaves the queue of its key when it is done, and returns
    /// to it if its ack is refused.
    pub(crate) fn set_stage(&mut self, id: TrackedId, stage: Stage) {
        let tracked = self.events.get(id);
        let key = tracked.key;
        let before = tracked.stage();
        let is_read = tracked.order.is_some();
        self.events.set_stage(id, stage);
        let key = self.key_mut(key);
        key.n_in_flight += u32::from(stage == Stage::InFlight);
        key.n_in_flight -= u32::from(before == Stage::InFlight);
        key.n_done += u32::from(stage == Stage::Done);
        key.n_done -= u32::from(before == Stage::Done);
        match (before == Stage::Done, stage == Stage::Done) {
            (false, true) if is_read => self.unlink(id),
            (true, false) if is_read => self.relink(id),
            _ => {}
        }
    }

    /// Moves an event to another class. The caller places its key.
    pub(crate) fn set_class(&mut self, id: TrackedId, class: PriorityClass) {
        let tracked = self.events.get(id);
        let is_queued = tracked.order.is_some() && tracked.stage() != Stage::Done;
        if is_queued {
            self.leave_class(id);
        }
        self.events.get_mut(id).class = class;
        if is_queued {
            self.enter_class(id);
        }
    }

    /// The number of queued events in a class.
    pub(crate) fn n_in_class(&self, class: PriorityClass) -> usize {
        *self.n_in_classes.get(class)
    }

    fn enter_class(&mut self, id: TrackedId) {
        let &TrackedEvent { key, class, .. } = self.events.get(id);
        *self.key_mut(key).n_in_classes.get_mut(class) += 1;
        *self.n_in_classes.get_mut(class) += 1;
    }

    fn leave_class(&mut self, id: TrackedId) {
        let &TrackedEvent { key, class, .. } = self.events.get(id);
        *self.key_mut(key).n_in_classes.get_mut(class) -= 1;
        *self.n_in_classes.get_mut(class) -= 1;
    }

    /// Gives the first deferred event of a key its payload.
    pub(crate) fn cache(&mut self, id: TrackedId, event: &Event) {
        self.events.set_payload(id, event);
        let tracked = self.events.get(id);
        let key = tracked.key;
        let n_bytes = tracked.n_bytes();
        let next = tracked.next;
        let first_deferred = self.deferred_from(next);
        let key = self.key_mut(key);
        key.payload_bytes += n_bytes as u32;
        key.first_deferred = first_deferred;
    }

    /// Defers the cached events of a key that has no event in flight.
    pub(crate) fn evict(&mut self, key: KeyId) {
        let found = self.key(key);
        let first = found.last_redriven.map_or(found.first, |id| self.events.get(id).next);
        let mut next = first;
        while let Some(id) = next
            && let Some(event) = self.events.payload(id)
        {
            if self.key(key).name.is_none() {
                self.key_mut(key).name = Some(name_of(event));
            }
            self.drop_payload(id);
            next = self.events.get(id).next;
        }
        self.key_mut(key).first_deferred = first;
    }

    /// Defers an event that is the first one of its key, apart from redriven events.
    pub(crate) fn defer(&mut self, id: TrackedId) {
        if self.events.get(id).n_bytes() > 0 {
            self.drop_payload(id);
            self.key_mut(self.events.get(id).key).first_deferred = Some(id);
        }
    }

    /// Drops the payload of an event. A redriven event keeps its payload, because the log may not have it any more.
    fn drop_payload(&mut self, id: TrackedId) {
        let tracked = self.events.get(id);
        let key = tracked.key;
        let n_bytes = tracked.n_bytes();
        if n_bytes > 0 {
            self.key_mut(key).payload_bytes -= n_bytes as u32;
            self.events.drop_payload(id);
        }
    }

    pub(crate) fn keep_name(&mut self, key: KeyId, event: &Event) {
        self.key_mut(key).name.get_or_insert_with(|| name_of(event));
    }

    /// Moves a key to another queue, or out of all queues.
    pub(crate) fn move_to(&mut self, key: KeyId, place: Option<Place>) {
        let found = self.key_mut(key);
        let before = std::mem::replace(&mut found.place, place);
        let n_events = found.n_queued();
        if before != place {
            if let Some(before) = before {
                self.queues.remove(before, key, n_events);
            }
            if let Some(place) = place {
                self.queues.insert(place, key, n_events);
            }
        }
    }

    /// The highest order of the events that were read so far.
    pub(crate) const fn last_order(&self) -> u64 {
        FIRST_READ_ORDER + self.n_ordered
    }

    /// The order of the next event from the log.
    pub(crate) const fn next_read_order(&mut self) -> Order {
        self.next_order(FIRST_READ_ORDER).expect("it is above the first order")
    }

    const fn next_order(&mut self, first: u64) -> Option<Order> {
        self.n_ordered += 1;
        Order::new(first + self.n_ordered)
    }

    pub(crate) fn queue_from(&self, first: Option<TrackedId>) -> impl Iterator<Item = TrackedId> {
        successors(first, |&id| self.events.get(id).next)
    }

    fn deferred_from(&self, first: Option<TrackedId>) -> Option<TrackedId> {
        self.queue_from(first).find(|&id| self.events.get(id).is_deferred())
    }

    /// Puts an event behind `previous`, or at the start of the queue.
    fn link_after(&mut self, previous: Option<TrackedId>, id: TrackedId) {
        let key = self.events.get(id).key;
        let next = match previous {
            Some(previous) => self.events.get_mut(previous).next.replace(id),
            None => self.key_mut(key).first.replace(id),
        };
        self.events.get_mut(id).next = next;
        if next.is_none() {
            self.key_mut(key).last = Some(id);
        }
        self.enter_class(id);
        self.resize(key, self.key(key).n_queued + 1);
    }

    /// Takes an event out of its queue. It is nearly always the first event of the queue.
    fn unlink(&mut self, id: TrackedId) {
        self.drop_payload(id);
        let tracked = self.events.get_mut(id);
        let key = tracked.key;
        let next = tracked.next.take();
        let previous = self.queue_from(self.key(key).first).take_while(|&it| it != id).last();
        match previous {
            Some(previous) => self.events.get_mut(previous).next = next,
            None => self.key_mut(key).first = next,
        }
        if self.key(key).first_deferred == Some(id) {
            self.key_mut(key).first_deferred = self.deferred_from(next);
        }
        let found = self.key_mut(key);
        for end in [&mut found.last, &mut found.last_redriven] {
            if *end == Some(id) {
                *end = previous;
            }
        }
        self.leave_class(id);
        self.resize(key, self.key(key).n_queued - 1);
    }

    /// Puts an event back into its queue, in its order.
    fn relink(&mut self, id: TrackedId) {
        let tracked = self.events.get(id);
        let key = tracked.key;
        let order = tracked.order;
        let is_redriven = tracked.redrive().is_some();
        let is_earlier = |other: &TrackedId| self.events.get(*other).order < order;
        let previous = self.queue_from(self.key(key).first).take_while(is_earlier).last();
        let first_deferred = self.key(key).first_deferred.filter(is_earlier);
        self.link_after(previous, id);
        let found = self.key_mut(key);
        if !is_redriven {
            found.first_deferred = first_deferred.or(Some(id));
        } else if found.last_redriven == previous {
            found.last_redriven = Some(id);
        }
    }

    fn resize(&mut self, key: KeyId, n_queued: u32) {
        let key = self.key_mut(key);
        let n_before = std::mem::replace(&mut key.n_queued, n_queued);
        if let Some(place) = key.place {
            self.queues.resize(place, n_before as usize, n_queued as usize);
        }
    }
}

fn name_of(event: &Event) -> Box<str> {
    let name = if event.key().is_empty() { event.id().as_bytes() } else { event.key() };
    String::from_utf8_lossy(name.get(..NAME_BYTES_MAX).unwrap_or(name)).into()
}

/// The kind of an attempt. First attempts and retries take turns, so that neither can occupy all workers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AttemptKind {
    First,
    Retry,
}

impl AttemptKind {
    pub(crate) fn of(event: &TrackedEvent) -> Self {
        if event.has_failed() { Self::Retry } else { Self::First }
    }
}

/// Why an event goes to a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Purpose {
    #[default]
    First,
    Retry,
    /// The event is given up, and its service may react.
    Reaction,
    /// The event is a possible poison event.
    AfterCrash,
}

/// The facts about an event that decide which members suit it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Route {
    pub(crate) purpose: Purpose,
    pub(crate) breaker: BreakerId,
    pub(crate) failed_at: FailedAt,
    pub(crate) restriction: Option<Restriction>,
}

/// The reason why the next event of a key waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Queue {
    /// A free worker of any member.
    Ready(AttemptKind),
    /// A free worker of this member, which has outcomes of the key that are not committed.
    ReadyAt(MemberIdx),
    /// A free worker of a member that this restriction allows.
    ReadyFor(Restriction),
    /// A free worker of a member that suits this route.
    Routed(AttemptKind, Route),
    /// An idle process that takes no other event; see [`isolation`](crate::dispatcher::failures::isolation).
    Isolation,
    /// The payload of the event.
    Load(AttemptKind),
    /// The row of the key, in a stateful group; with the restriction of the event.
    Row(Option<Restriction>),
    /// Capacity for a larger row.
    StateLimit,
    /// The end of its back-off.
    BackOff,
    /// An operator.
    Paused,
    /// The event's turn to become a dead letter.
    GivenUp,
    /// Its turn among the possible poison events.
    PoisonEvent,
    /// The circuit breaker of the event.
    Breaker(BreakerId),
    /// A member that this restriction allows, or a place in [`Queue::ReadyFor`].
    Handler(Restriction),
    /// A permit of its tenant.
    Tenant(TenantId),
}

impl Queue {
    /// Whether keys can stay here for long although workers are free.
    pub(crate) const fn is_blocked(self) -> bool {
        !self.is_ready() && !matches!(self, Self::Isolation | Self::Load(_) | Self::Row(_))
    }

    /// Whether the ranks in this queue begin with a [`PriorityClass`].
    pub(crate) const fn has_classes(self) -> bool {
        self.is_ready()
            || matches!(self, Self::Load(_) | Self::Row(_) | Self::Handler(_) | Self::Tenant(_))
    }

    /// Whether keys wait only for a worker here.
    const fn is_ready(self) -> bool {
        matches!(self, Self::Ready(_) | Self::ReadyAt(_) | Self::ReadyFor(_) | Self::Routed(..))
    }
}

/// The place of a key: its queue, and its rank there. The lowest rank comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) queue: Queue,
    pub(crate) rank: u64,
}

impl Place {
    /// Whether the place is in another class than the normal one.
    fn is_prioritized(self) -> bool {
        PriorityClass::of_rank(self.rank) != PriorityClass::Normal && self.queue.has_classes()
    }
}

/// The keys in one queue.
#[derive(Debug, Default)]
pub(crate) struct QueuedKeys {
    pub(crate) keys: BTreeSet<(u64, KeyId)>,
    /// The events of these keys.
    pub(crate) n_events: usize,
    /// The part of each class, if the queue [has classes](Queue::has_classes).
    classes: PerClass<ClassCounts>,
}

/// The number of keys in one class of a queue, and of their events.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ClassCounts {
    pub(crate) n_keys: usize,
    pub(crate) n_events: usize,
}

impl QueuedKeys {
    /// The ranks and the ids of the keys in a class.
    fn in_class(&self, class: PriorityClass) -> impl DoubleEndedIterator<Item = (u64, KeyId)> {
        let (first, last) = class.ranks().into_inner();
        self.keys.range((first, KeyId(0))..=(last, KeyId(u32::MAX))).copied()
    }

    fn first_in(&self, class: PriorityClass) -> Option<(u64, KeyId)> {
        match self.classes.get(class).n_keys {
            0 => None,
            n_keys if n_keys == self.keys.len() => self.keys.first().copied(),
            _ => self.in_class(class).next(),
        }
    }
}

/// All queues of one group.
#[derive(Debug, Default)]
pub(crate) struct KeyQueues {
    queues: BTreeMap<Queue, QueuedKeys>,
    n_blocked_events: usize,
    n_routed_keys: usize,
    n_prioritized_keys: usize,
}

impl KeyQueues {
    pub(crate) fn insert(&mut self, place: Place, key: KeyId, n_events: usize) {
        let Place { queue, rank } = place;
        let queued = self.queues.entry(queue).or_default();
        queued.keys.insert((rank, key));
        queued.n_events += n_events;
        let counts = queued.classes.get_mut(PriorityClass::of_rank(rank));
        counts.n_keys += 1;
        counts.n_events += n_events;
        self.n_prioritized_keys += usize::from(place.is_prioritized());
        self.n_routed_keys += usize::from(matches!(queue, Queue::Routed(..)));
        self.n_blocked_events += if queue.is_blocked() { n_events } else { 0 };
    }

    pub(crate) fn remove(&mut self, place: Place, key: KeyId, n_events: usize) {
        let Place { queue, rank } = place;
        let queued = self.queues.get_mut(&queue).expect("the key is in this queue");
        queued.keys.remove(&(rank, key));
        queued.n_events -= n_events;
        let counts = queued.classes.get_mut(PriorityClass::of_rank(rank));
        counts.n_keys -= 1;
        counts.n_events -= n_events;
        self.n_prioritized_keys -= usize::from(place.is_prioritized());
        match queue {
            Queue::Routed(..) => self.n_routed_keys -= 1,
            _ if queue.is_blocked() => self.n_blocked_events -= n_events,
            Queue::ReadyFor(_) | Queue::Row(Some(_)) => {}
            // The few other queues are soon needed again.
            _ => return,
        }
        if queued.keys.is_empty() {
            self.queues.remove(&queue);
        }
    }

    /// Updates the counts after the key at this place has got or lost events.
    pub(crate) fn resize(&mut self, Place { queue, rank }: Place, n_before: usize, n_after: usize) {
        let queued = self.queues.get_mut(&queue).expect("the key is in this queue");
        queued.n_events = queued.n_events + n_after - n_before;
        let counts = queued.classes.get_mut(PriorityClass::of_rank(rank));
        counts.n_events = counts.n_events + n_after - n_before;
        if queue.is_blocked() {
            self.n_blocked_events = self.n_blocked_events + n_after - n_before;
        }
    }

    /// The rank and the id of the first key.
    pub(crate) fn first(&self, queue: Queue) -> Option<(u64, KeyId)> {
        self.queues.get(&queue)?.keys.first().copied()
    }

    /// The restrictions with keys in [`Queue::ReadyFor`].
    pub(crate) fn ready_restrictions(&self) -> impl Iterator<Item = Restriction> {
        self.queues.range(Queue::ReadyFor(Restriction::default())..).map_while(|(queue, _)| {
            match *queue {
                Queue::ReadyFor(restriction) => Some(restriction),
                _ => None,
            }
        })
    }

    /// The restrictions with keys in [`Queue::Row`].
    pub(crate) fn row_restrictions(&self) -> impl Iterator<Item = Restriction> {
        self.queues.range(Queue::Row(Some(Restriction::default()))..).map_while(|(queue, _)| {
            match *queue {
                Queue::Row(restriction) => restriction,
                _ => None,
            }
        })
    }

    /// Whether a key waits in another class than the normal one.
    pub(crate) const fn are_classes_used(&self) -> bool {
        self.n_prioritized_keys > 0
    }

    /// The classes in which keys may wait, the most urgent first.
    pub(crate) const fn classes(&self) -> &'static [PriorityClass] {
        if self.are_classes_used() { &PriorityClass::ALL } else { &[PriorityClass::Normal] }
    }

    /// The rank and the id of the first key in a class.
    pub(crate) fn first_in(&self, queue: Queue, class: PriorityClass) -> Option<(u64, KeyId)> {
        self.queues.get(&queue)?.first_in(class)
    }

    /// The rank and the id of the last key in a class.
    pub(crate) fn last_in(&self, queue: Queue, class: PriorityClass) -> Option<(u64, KeyId)> {
        self.queues.get(&queue)?.in_class(class).next_back()
    }

    pub(crate) fn keys_in(
        &self,
        queue: Queue,
        class: PriorityClass,
    ) -> impl Iterator<Item = KeyId> {
        let queued = self.queues.get(&queue).into_iter();
        queued.flat_map(move |queued| queued.in_class(class)).map(|(_, key)| key)
    }

    pub(crate) fn counts_in(&self, queue: Queue, class: PriorityClass) -> ClassCounts {
        self.queues.get(&queue).map(|queued| *queued.classes.get(class)).unwrap_or_default()
    }

    pub(crate) fn keys(&self, queue: Queue) -> impl Iterator<Item = KeyId> {
        self.queues.get(&queue).into_iter().flat_map(|queued| &queued.keys).map(|&(_, key)| key)
    }

    pub(crate) fn len(&self, queue: Queue) -> usize {
        self.queues.get(&queue).map_or(0, |queued| queued.keys.len())
    }

    pub(crate) fn is_empty(&self, queue: Queue) -> bool {
        self.len(queue) == 0
    }

    /// The queues that have keys, in the order of the variants of [`Queue`].
    pub(crate) fn iter(
        &self,
        from: RangeFrom<Queue>,
    ) -> impl Iterator<Item = (Queue, &QueuedKeys)> {
        let queues = self.queues.range(from).filter(|(_, queued)| !queued.keys.is_empty());
        queues.map(|(&queue, queued)| (queue, queued))
    }

    /// Whether a key in one of these queues waits only for a worker.
    pub(crate) fn has_ready(&self, from: RangeFrom<Queue>) -> bool {
        self.iter(from).next().is_some_and(|(queue, _)| queue.is_ready())
    }

    /// Whether a key in this class waits only for a worker.
    pub(crate) fn has_ready_in(&self, class: PriorityClass) -> bool {
        let queues = self.iter(Queue::Ready(AttemptKind::First)..);
        let mut ready = queues.take_while(|(queue, _)| queue.is_ready());
        ready.any(|(_, queued)| queued.classes.get(class).n_keys > 0)
    }

    pub(crate) const fn has_routed(&self) -> bool {
        self.n_routed_keys > 0
    }

    /// The routes that have keys for a kind of attempt, each with the rank and the id of its first key.
    pub(crate) fn routes(&self, kind: AttemptKind) -> impl Iterator<Item = (Route, (u64, KeyId))> {
        let queues = self.has_routed().then(|| self.iter(Queue::Routed(kind, Route::default())..));
        queues.into_iter().flatten().map_while(move |(queue, queued)| match queue {
            Queue::Routed(of, route) if of == kind => Some((route, *queued.keys.first()?)),
            _ => None,
        })
    }

    /// The same for the keys in one class.
    pub(crate) fn routes_in(
        &self,
        kind: AttemptKind,
        class: PriorityClass,
    ) -> impl Iterator<Item = (Route, (u64, KeyId))> {
        self.routes(kind).filter_map(move |(route, _)| {
            Some((route, self.first_in(Queue::Routed(kind, route), class)?))
        })
    }

    /// The queues of the ready keys that are bound to no member and to no version of the service.
    pub(crate) fn unbound(&self, kind: AttemptKind) -> impl Iterator<Item = Queue> {
        let routes = self.routes(kind).filter(|(route, _)| route.restriction.is_none());
        routes.map(move |(route, _)| Queue::Routed(kind, route)).chain([Queue::Ready(kind)])
    }

    /// The queues of the keys that have their payloads, and that only some versions of the service may get.
    pub(crate) fn restricted(&self) -> impl Iterator<Item = Queue> {
        let unblocked = self.iter(Queue::ReadyAt(0)..).map(|(queue, _)| queue);
        unblocked.take_while(|it| !it.is_blocked()).filter(|queue| match queue {
            Queue::Routed(_, route) => route.restriction.is_some(),
            _ => matches!(queue, Queue::ReadyFor(_) | Queue::Row(Some(_))),
        })
    }

    /// The lowest rank of the keys in one class of the [unbound](Self::unbound) queues.
    pub(crate) fn first_ready_in(&self, kind: AttemptKind, class: PriorityClass) -> Option<u64> {
        let firsts = self.unbound(kind).filter_map(|queue| self.first_in(queue, class));
        firsts.map(|(rank, _)| rank).min()
    }

    /// The lowest rank of the ready keys that are bound to no member and to no version of the service.
    pub(crate) fn first_ready(&self, kind: AttemptKind) -> Option<u64> {
        self.unbound(kind).filter_map(|queue| self.first(queue)).map(|(rank, _)| rank).min()
    }

    /// The events of all keys in [blocked](Queue::is_blocked) queues.
    pub(crate) const fn n_blocked_events(&self) -> usize {
        self.n_blocked_events
    }
}
