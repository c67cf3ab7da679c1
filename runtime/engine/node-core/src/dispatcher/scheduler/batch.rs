//! Batches: takes the ready events for a member, in their order, within the limits of the group.

use std::sync::Arc;
use std::time::Duration;

use tidings_core::declaration::{Batching, Declaration};
use tidings_core::worker_batches::Delivery;
use tidings_types::layout::records::Event;
use tidings_types::layout::row::row_bytes;
use tidings_types::limits::{
    BATCH_HANDLER_BYTES_MAX, DELIVERY_BYTES_MAX, GROUP_IN_FLIGHT_EVENTS_MAX,
};
use tidings_types::offset::GroupEpoch;
use tidings_types::seam::millis;

use super::Scheduler;
use super::routes::Access;
use crate::dispatcher::events::key_table::{AttemptKind, Queue, Route};
use crate::dispatcher::events::tracked_events::{KeyId, Stage, TrackedId};
use crate::dispatcher::failures::event_history::EventHistory;
use crate::dispatcher::failures::member_health::Handlers;
use crate::dispatcher::fairness::local_limit::LocalLimit;
use crate::dispatcher::fairness::priority_classes::{PerClass, PriorityClass};
use crate::dispatcher::members::event_types::MemberIdx;

/// How many events a batch may have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BatchSize {
    /// A worker handles the events one after the other. The last key may fill the batch up to `n_with_last_key`.
    Adaptive { n_events: usize, n_with_last_key: usize },
    /// A handler takes all events in one call.
    Fixed(Batching),
}

/// The state of first attempts that wait until there are enough of them for a full batch.
#[derive(Debug, Default)]
pub(super) struct Filling {
    classes: PerClass<ClassFilling>,
    /// Whether a free worker is waiting for a full batch.
    pub(super) is_waiting: bool,
}

/// The wait of one class for a full batch. A batch has only keys of one class.
#[derive(Debug, Default)]
struct ClassFilling {
    /// Since when first attempts are ready.
    since_ms: Option<u64>,
    /// The order up to which events were read before a wait ended. If a limit or an earlier event of their key has kept
    /// these events out of that batch, they do not wait again.
    waited_order: u64,
}

/// A batch that is being filled, and the capacity that it has left.
struct OpenBatch {
    ids: Vec<TrackedId>,
    n_events_max: usize,
    n_bytes: usize,
    n_bytes_max: usize,
    /// Events that the rate of the group allows.
    n_tokens: u64,
}

impl Scheduler {
    /// Whether the author has limited the group or its tenants.
    pub(crate) fn has_limits(&self) -> bool {
        self.limit != LocalLimit::default() || self.tenants.separator().is_some()
    }

    /// See [`Window::set_least`](crate::dispatcher::fairness::window::Window::set_least).
    pub(crate) fn set_least_window(&mut self, n_events_min: usize, n_at_workers: usize) {
        self.window.set_least(n_events_min, n_at_workers);
    }

    /// The events that may be at members or uncommitted.
    pub(crate) fn window_size(&self) -> usize {
        self.window.n_events()
    }

    /// Whether the limits of the author and of memory allow another batch.
    pub(crate) fn may_start_batch(&self) -> bool {
        self.events().n_delivered() < self.window.n_events()
            && !self.is_out_of_memory()
            && !self.is_at_limit()
            && !self.is_at_limit_with_claims()
    }

    pub(super) const fn is_out_of_memory(&self) -> bool {
        self.events().delivered_bytes() >= self.turn.budget.in_flight_bytes()
    }

    /// Whether ready events wait for memory. Another group may free some at any time.
    pub(crate) fn waits_for_memory(&self) -> bool {
        self.is_out_of_memory() && (self.is_any_ready() || self.awaits_overdraft())
    }

    fn is_any_ready(&self) -> bool {
        let queues = self.table.queues();
        queues.has_ready(Queue::Ready(AttemptKind::First)..)
            || !queues.is_empty(Queue::Isolation)
            || self.ready_healthy().is_some()
    }

    /// Whether the group has reached its concurrency or its rate. A worker runs one call at a time, so the concurrency
    /// is the number of batches.
    pub(super) fn is_at_limit(&self) -> bool {
        let LocalLimit { concurrency, rate } = self.limit;
        concurrency.is_some_and(|max| self.batches.n_running() >= max.get() as usize)
            || self.bucket.n_tokens(rate, self.turn.mono_ms) == 0
    }

    /// The event with which the next batch for this kind of attempt in this class would start.
    pub(crate) fn peek(
        &mut self,
        member: MemberIdx,
        kind: AttemptKind,
        class: PriorityClass,
    ) -> Option<TrackedId> {
        let key = self.next_key(member, kind, class)?;
        self.table.key(key).first().filter(|&id| self.payload(id).is_some())
    }

    /// See [`Declaration::is_batched`].
    pub(crate) fn is_batched(&self, id: TrackedId, declaration: &Declaration) -> bool {
        if declaration.batched.is_empty() {
            return false;
        }
        self.payload(id).is_some_and(|it| {
            declaration.is_batched(self.types.shown(self.get(id).topic), it.kind())
        })
    }

    /// Whether the first attempts in a class wait until there are enough of them for a full batch.
    pub(crate) fn waits_to_fill(
        &mut self,
        member: MemberIdx,
        class: PriorityClass,
        size: BatchSize,
    ) -> bool {
        let BatchSize::Fixed(Batching { size, wait }) = size else { return false };
        let kind = AttemptKind::First;
        let queues = self.table.queues();
        let routed =
            || self.routes_of(member, kind, class).map(|(route, _)| Queue::Routed(kind, route));
        let ready = || self.queues_of(member, kind).chain(routed());
        let n_ready: usize = ready().map(|queue| queues.counts_in(queue, class).n_events).sum();
        let firsts =
            ready().filter_map(|queue| self.table.key(queues.first_in(queue, class)?.1).first());
        let &ClassFilling { since_ms, waited_order } = self.filling.classes.get(class);
        // A more urgent event waits behind an event that is lifted.
        let is_overdue = firsts.map(|id| self.get(id)).any(|first| {
            first.class > class || first.order.is_some_and(|it| it.get() <= waited_order)
        });
        let is_cache_full = self.events().cached().n_bytes >= self.turn.budget.cache_bytes() / 2;
        let may_wait = n_ready < size && !is_cache_full && !is_overdue;
        let due_ms = since_ms.unwrap_or(self.turn.now_ms).saturating_add(millis(wait));
        if may_wait && due_ms <= self.turn.now_ms {
            self.filling.classes.get_mut(class).waited_order = self.table.last_order();
        }
        self.filling.is_waiting = may_wait && self.turn.now_ms < due_ms;
        self.filling.is_waiting
    }

    /// Takes the events of the next batch, and marks them as in flight.
    pub(crate) fn take_batch(
        &mut self,
        member: MemberIdx,
        kind: AttemptKind,
        class: PriorityClass,
        size: BatchSize,
    ) -> Vec<TrackedId> {
        let mut batch = self.open_batch(size);
        let n_events = match size {
            BatchSize::Adaptive { n_events, .. } => n_events.min(batch.n_events_max),
            BatchSize::Fixed(_) => batch.n_events_max,
        };
        while batch.ids.len() < n_events
            && let Some(key) = self.next_key(member, kind, class)
            && self.take_events(member, key, &mut batch)
        {}
        self.note_batch_taken(kind, class, batch.ids.len(), batch.n_bytes);
        if (kind, class) == (AttemptKind::First, PriorityClass::Normal) {
            self.healthy.n_overtaking = 0;
        }
        // Events for a handler of single events must not start the wait of a batch again.
        if matches!(size, BatchSize::Fixed(_)) {
            self.filling.classes.get_mut(class).since_ms = None;
        }
        batch.ids
    }

    pub(super) fn note_batch_taken(
        &mut self,
        kind: AttemptKind,
        class: PriorityClass,
        n_events: usize,
        n_bytes: usize,
    ) {
        self.count_delivered(n_events, n_bytes);
        self.has_delivered = true;
        self.class_turns.entry(kind).or_default().take(class);
    }

    /// Takes an event that waits for its isolation as a batch of its own, and marks it as in flight.
    pub(crate) fn take_isolated(&mut self, member: MemberIdx, id: TrackedId) -> Vec<TrackedId> {
        let mut batch = self.open_batch(BatchSize::Adaptive { n_events: 1, n_with_last_key: 1 });
        self.take_events(member, self.get(id).key, &mut batch);
        self.count_delivered(batch.ids.len(), batch.n_bytes);
        batch.ids
    }

    /// The deliveries of a batch that was just taken.
    pub(crate) fn deliveries(&self, ids: &[TrackedId], epoch: GroupEpoch) -> Vec<Delivery> {
        let mut deliveries: Vec<_> = ids.iter().map(|&id| self.delivery(id, epoch)).collect();
        let mut last_key = None;
        for (delivery, &id) in deliveries.iter_mut().zip(ids).take_while(|_| self.rows.is_some()) {
            if last_key.replace(self.get(id).key) != Some(self.get(id).key) {
                delivery.row = self.row_of(id).cloned().map(Into::into);
            }
        }
        deliveries
    }

    fn delivery(&self, id: TrackedId, epoch: GroupEpoch) -> Delivery {
        let tracked = self.get(id);
        let failures = tracked.history().map(|history| history.failures).unwrap_or_default();
        let since_ms = if failures.attempts > 0 { failures.since_ms } else { self.turn.now_ms };
        let claimed_epoch = self.claimed_epoch(tracked.address());
        Delivery {
            topic: tracked.topic,
            offset: tracked.offset,
            epoch: claimed_epoch.unwrap_or(epoch),
            attempt: failures.attempts.saturating_add(1),
            n_uncounted: failures.n_uncounted,
            is_claimed: claimed_epoch.is_some(),
            redrive_tag: tracked.redrive().map_or(0, |number| (number % 255) as u8 + 1),
            failing_for: Duration::from_millis(self.turn.now_ms.saturating_sub(since_ms)),
            n_crashes: tracked.n_crashes(),
            given_up: tracked.history().and_then(EventHistory::final_error).map(Arc::new),
            event: self.payload(id).expect("a ready event has its payload").clone(),
            row: None,
            has_steps: false,
            priority: tracked.class.priority(),
        }
    }

    /// Ends the deliveries of a turn. Returns when ready events that wait for the rate of the group,
    /// or for a batch that waits as long as one of `waits`, can start.
    pub(crate) fn end_deliveries<W: Iterator<Item = Duration>>(
        &mut self,
        waits: W,
    ) -> impl Iterator<Item = u64> + use<W> {
        let is_any_ready = self.is_any_ready();
        let queues = self.table.queues();
        let starts_ms = PriorityClass::ALL.map(|class| {
            let is_ready = if queues.are_classes_used() {
                queues.has_ready_in(class)
            } else {
                is_any_ready && class == PriorityClass::Normal
            };
            let filling = self.filling.classes.get_mut(class);
            filling.since_ms = is_ready.then_some(filling.since_ms.unwrap_or(self.turn.now_ms));
            filling.since_ms
        });
        self.filling.is_waiting &= is_any_ready;
        let token_ms = match self.limit.rate {
            Some(rate) if is_any_ready => self.bucket.more_than_ms(0, rate),
            _ => None,
        };
        let token_ms = token_ms.map(|at_ms| self.cluster_ms(at_ms));
        let ends_ms = move |wait: Duration| {
            starts_ms
                .into_iter()
                .flatten()
                .map(move |since_ms| since_ms.saturating_add(millis(wait)))
        };
        waits.flat_map(ends_ms).chain(token_ms)
    }

    fn open_batch(&self, size: BatchSize) -> OpenBatch {
        let rate = self.limit.rate;
        let (n_events, n_bytes, n_tokens) = match size {
            BatchSize::Adaptive { n_with_last_key: n_events, .. } => {
                (n_events, DELIVERY_BYTES_MAX, self.bucket.n_tokens(rate, self.turn.mono_ms))
            }
            BatchSize::Fixed(Batching { size, .. }) => {
                let n_tokens = self.bucket.n_tokens_for_batch(rate, self.turn.mono_ms);
                (size, BATCH_HANDLER_BYTES_MAX, n_tokens)
            }
        };
        let events = self.events();
        let n_events_max = n_events.min(GROUP_IN_FLIGHT_EVENTS_MAX - events.n_delivered());
        let n_bytes_max =
            n_bytes.min(self.turn.budget.in_flight_bytes() - events.delivered_bytes());
        let ids = Vec::with_capacity(n_events_max.min(events.count(Stage::Waiting)));
        OpenBatch { ids, n_events_max, n_bytes: 0, n_bytes_max, n_tokens }
    }

    /// The queues from which a member takes the events for a kind of attempt.
    fn queues_of(&self, member: MemberIdx, kind: AttemptKind) -> impl Iterator<Item = Queue> {
        let restricted =
            self.types.may_restrict().then(|| self.table.queues().ready_restrictions());
        let accepted = restricted
            .into_iter()
            .flatten()
            .filter(move |&it| self.types.is_accepted_by(it, member));
        let others = accepted.map(Queue::ReadyFor).chain([Queue::ReadyAt(member)]);
        [Queue::Ready(kind)].into_iter().chain(others.filter(move |_| kind == AttemptKind::First))
    }

    /// The routes from which a member may take an event in a class now, each with its first key.
    fn routes_of(
        &self,
        member: MemberIdx,
        kind: AttemptKind,
        class: PriorityClass,
    ) -> impl Iterator<Item = (Route, (u64, KeyId))> {
        let routes = self.table.queues().routes_in(kind, class);
        routes.filter(move |&(route, (_, key))| self.access(member, route, key).is_some())
    }

    /// The first key in a class that this member may take.
    fn next_key(
        &mut self,
        member: MemberIdx,
        kind: AttemptKind,
        class: PriorityClass,
    ) -> Option<KeyId> {
        loop {
            let firsts = self
                .queues_of(member, kind)
                .filter_map(|it| self.table.queues().first_in(it, class));
            let (_, key) = if self.table.queues().has_routed() {
                firsts.chain(self.routes_of(member, kind, class).map(|(_, first)| first)).min()?
            } else {
                firsts.min()?
            };
            // A gate may have closed since the key became ready.
            let place = self.table.key(key).place();
            self.place(key);
            if self.table.key(key).place() == place {
                return Some(key);
            }
        }
    }

    /// Adds the next events of a ready key to the batch. Returns whether other keys may follow.
    fn take_events(&mut self, member: MemberIdx, key: KeyId, batch: &mut OpenBatch) -> bool {
        let first = self.table.key(key).first().expect("a ready key has an event");
        assert_eq!(self.table.key(key).n_in_flight(), 0, "a key is in one batch at a time");
        let probed = self.probed_route(member, key);
        let is_alone = probed.is_some() || self.get(first).n_crashes() > 0;
        batch.n_bytes += self.row_of(first).map_or(0, |row| row_bytes(row));
        if !self.fits(first, batch) || (is_alone && !batch.ids.is_empty()) {
            return false;
        }
        if let Some(Route { breaker, .. }) = probed {
            let event = self.get(first).address();
            self.history_mut(first).breaker = Some(breaker);
            self.health.start_probe(Handlers { breaker, member }, event, self.turn.now_ms);
        }
        if let Some(turn) = self.table.key_mut(key).turn.take() {
            let turn_kind = (AttemptKind::of(self.get(first)), self.table.key(key).class());
            self.rounds.entry(turn_kind).or_default().start(turn);
        }
        let has_permit = self.table.key(key).has_permit;
        self.return_permit(key);
        self.table.move_to(key, None);
        self.assign_key(key, member);
        self.take_event(first, batch);
        if self.get(first).n_crashes() > 0 {
            let now_ms = self.turn.now_ms;
            self.history_mut(first).run_times.get_or_insert_default().start(now_ms);
        }
        // An event that has failed will probably fail again, and then its followers would return.
        let tracked = self.get(first);
        let goes_alone = is_alone || tracked.has_failed() || tracked.must_run_alone();
        let mut next = if goes_alone { None } else { tracked.next };
        while let Some(id) = next
            && self.fits(id, batch)
            && self.may_follow(id, member, has_permit)
        {
            self.take_event(id, batch);
            next = self.get(id).next;
        }
        !is_alone
    }

    /// The route of a ready key, if the member gets its event as a probe.
    fn probed_route(&self, member: MemberIdx, key: KeyId) -> Option<Route> {
        let Queue::Routed(_, route) = self.table.key(key).place()?.queue else { return None };
        (self.access(member, route, key) == Some(Access::Probe)).then_some(route)
    }

    /// Whether the event has its payload, and the batch has capacity for it. The first event always fits.
    fn fits(&self, id: TrackedId, batch: &OpenBatch) -> bool {
        let Some(event) = self.payload(id) else { return false };
        batch.ids.is_empty()
            || (batch.ids.len() < batch.n_events_max
                && batch.n_bytes + event.encoded_bytes() <= batch.n_bytes_max
                && (batch.n_tokens > 0 || !self.is_limited(id)))
    }

    /// Whether an event would pass all gates as soon as the earlier events of its key have succeeded.
    fn may_follow(&self, id: TrackedId, member: MemberIdx, has_permit: bool) -> bool {
        let tracked = self.get(id);
        let restriction = self.restriction(id);
        if let Some(tenant) = self.table.key(tracked.key).tenant
            && self.is_limited(id)
            && !(has_permit && self.tenants.has_token(tenant, self.turn.mono_ms))
        {
            return false;
        }
        tracked.stage() == Stage::Waiting
            && !tracked.has_failed()
            // Another key with the same hash has another row.
            && (self.rows.is_none() || (self.row_of(id).is_some() && !tracked.must_run_alone()))
            && restriction.is_none_or(|it| self.types.is_accepted_by(it, member))
            && self.may_stay(id, member)
    }

    fn take_event(&mut self, id: TrackedId, batch: &mut OpenBatch) {
        assert_eq!(self.get(id).stage(), Stage::Waiting, "only a waiting event is delivered");
        if self.has_limits() && self.is_limited(id) {
            batch.n_tokens = batch.n_tokens.saturating_sub(1);
            self.bucket.take(self.limit.rate, self.turn.mono_ms);
            if let Some(tenant) = self.table.key(self.get(id).key).tenant {
                self.tenants.take_token(tenant, self.turn.mono_ms);
            }
        }
        batch.n_bytes += self.payload(id).map_or(0, Event::encoded_bytes);
        batch.ids.push(id);
        self.set_stage(id, Stage::InFlight);
    }
}
