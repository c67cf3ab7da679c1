//! Gates: why the next event of a key waits, and when its key may pass.

use tidings_types::layout::acks::NextAttempt;
use tidings_types::limits::{
    CRASH_RAMP_UP, EVENT_CRASHES_MAX, GIVEN_UP_EVENTS_MAX, POISON_EVENT_ALONE_MAX,
};
use tidings_types::seam::millis;

use super::routes::ROUTE_CHECK_MS;
use super::{PoisonEvents, Scheduler};
use crate::dispatcher::events::key_table::{AttemptKind, Place, Queue};
use crate::dispatcher::events::tracked_events::{KeyId, Stage, TrackedId};
use crate::dispatcher::failures::breaker_names::BreakerId;
use crate::dispatcher::failures::event_history::EventHistory;
use crate::dispatcher::failures::run_times::RunTimes;
use crate::dispatcher::fairness::priority_classes::PriorityClass;
use crate::dispatcher::members::event_types::Restriction;

/// The maximum number of keys that leave a closed gate in one turn. The end of an outage can release a million keys,
/// and heartbeats must not wait for that.
pub(super) const MOVES_PER_TURN: usize = 4_096;
/// The maximum number of keys that are ready for the members that accept one restricted type. Further keys wait without
/// their payloads, so that a slow canary cannot fill the memory that other members need.
const READY_FOR_TYPE_MAX: usize = 256;
/// The position of the crashes in a rank. The rank of a possible poison event is its number of crashes, followed by its
/// order.
const CRASHES_SHIFT: u32 = 56;
/// The first rank of the possible poison events that have missed a turn. They queue behind all others.
const MISSED_TURN_RANK: u64 = u64::MAX << CRASHES_SHIFT;
/// The shortest turn of a possible poison event.
const POISON_TURN_MIN_MS: u64 = 100;
/// The fewest turns into which a ramp-up after repeated crashes is divided.
const RAMP_TURNS_MIN: usize = 8;
/// How often that ramp-up doubles at most.
const RAMP_DOUBLINGS_MAX: u8 = 4;
/// The time within which the log normally applies a change of crash counts.
const CRASH_COMMIT_MS: u64 = 1_000;

const fn at(queue: Queue, rank: u64) -> Option<Place> {
    Some(Place { queue, rank })
}

/// The queues through which a key goes that has waited in [`Queue::Handler`].
const fn queues_after_handler(restriction: Restriction) -> [Queue; 4] {
    [
        Queue::ReadyFor(restriction),
        Queue::Load(AttemptKind::First),
        Queue::Load(AttemptKind::Retry),
        Queue::Row(Some(restriction)),
    ]
}

impl Scheduler {
    /// Moves a key to the queue that its next event belongs in.
    pub(super) fn place(&mut self, key: KeyId) {
        let place = self.find_place(key);
        if let Some(Place { queue: Queue::ReadyFor(restriction), .. }) = place {
            self.make_room_for(restriction, key);
        }
        self.move_key(key, place);
    }

    /// Moves a key to a place. The rank of that place counts within the key's class. If the key is blocked there, it
    /// gives up its permit, its turns and its row.
    fn move_key(&mut self, key: KeyId, mut place: Option<Place>) {
        let before = self.table.key(key).place();
        if let Some(place) = place.as_mut().filter(|place| place.queue.has_classes()) {
            place.rank = self.table.key(key).class().rank(place.rank);
        }
        self.table.move_to(key, place);
        let is_blocked = place.is_some_and(|place| place.queue.is_blocked());
        if place.is_none() || is_blocked {
            self.return_permit(key);
            self.table.key_mut(key).turn = None;
        }
        if is_blocked
            && before != place
            && let Some(Place { queue, .. }) = place
        {
            self.evict_if_crowded(key);
            if self.table.key(key).lock.is_none() {
                self.forget_row(key);
            }
            match (queue, self.table.key(key).first()) {
                (Queue::Tenant(tenant), _) => self.tenants.wake(tenant),
                (Queue::PoisonEvent, _) if !self.poison_events.are_held => {}
                (_, None) => {}
                // The event may wait for days, and must not keep other events from their turn.
                (_, Some(first)) => self.end_turns(first),
            }
        }
    }

    /// The first gate that is closed. The key takes the turns and the permit that it needs on its way.
    fn find_place(&mut self, key: KeyId) -> Option<Place> {
        let id = self.table.key(key).first()?;
        if self.table.key(key).n_in_flight() > 0 {
            return None;
        }
        let hash = self.table.key(key).hash;
        if self.table.key(key).lock.is_some()
            || self.held_keys.contains(hash)
            || self.healthy.is_busy(hash)
        {
            return None;
        }
        let tracked = self.get(id);
        if tracked.stage() != Stage::Waiting {
            return None;
        }
        let order = tracked.order?.get();
        if self.rows.as_ref().is_some_and(|rows| rows.needs_capacity(hash, order)) {
            return at(Queue::StateLimit, order);
        }
        let kind = AttemptKind::of(tracked);
        let needs_breaker = tracked.history().is_some_and(|history| history.breaker.is_none());
        if std::mem::take(&mut self.table.key_mut(key).has_stale_payloads) {
            self.table.evict(key);
        }
        let needs_tenant =
            self.tenants.separator().is_some() && self.table.key(key).tenant.is_none();
        if (needs_breaker || needs_tenant)
            && let Some(event) = self.payload(id).cloned()
        {
            self.learn_from(id, &event);
        }
        if self.claims.holds(hash) {
            return self.claimed_place(id, kind);
        }
        if kind == AttemptKind::Retry
            && let Some(place) = self.failure_gate(key, id, order)
        {
            return Some(place);
        }
        if let Some(place) = self.tenant_gate(key, id, order) {
            return Some(place);
        }
        let has_tenants = self.tenants.separator().is_some();
        let turn = if has_tenants { Some(self.take_turn(key, kind)) } else { None };
        self.unblocked_place(key, id, kind, order, turn)
    }

    fn take_turn(&mut self, key: KeyId, kind: AttemptKind) -> u64 {
        let key = self.table.key_mut(key);
        let turn_kind = (kind, key.class());
        if key.turn_kind.replace(turn_kind) != Some(turn_kind) {
            key.turn = None;
        }
        let turn = key.turn.get_or_insert_with(|| {
            let n_permits = key.tenant.map_or(0, |tenant| self.tenants.n_permits(tenant));
            self.rounds.entry(turn_kind).or_default().next_turn(n_permits)
        });
        turn.get()
    }

    /// The gates after the limit of the tenant. The keys of a class are ranked by their turn if the group has tenants, and
    /// otherwise by their age.
    fn unblocked_place(
        &self,
        key: KeyId,
        id: TrackedId,
        kind: AttemptKind,
        order: u64,
        turn: Option<u64>,
    ) -> Option<Place> {
        let tracked = self.get(id);
        let found = self.table.key(key);
        let Some(event) = self.payload(id) else {
            return at(Queue::Load(kind), turn.unwrap_or(order));
        };
        // Retries have rounds of their own. In a queue with first attempts, they go first.
        let rank = turn.map_or(order, |turn| if kind == AttemptKind::First { turn } else { 0 });
        let restriction = self.restriction_with(id, event);
        // If the member and the leader crashed together, the uncommitted events would be handled
        // again. Another member must not have handled later events of the key by then.
        if found.has_uncommitted() {
            let may_stay = restriction.is_none_or(|it| self.types.is_accepted_by(it, found.member))
                && !self.needs_isolation(id)
                && self.may_stay(id, found.member);
            return if may_stay { at(Queue::ReadyAt(found.member), rank) } else { None };
        }
        let ready = match (restriction, self.route(id)) {
            (Some(it), _) if !self.has_capacity_for(it, key, rank) => {
                return at(Queue::Handler(it), order);
            }
            _ if self.rows.is_some() && self.row_of(id).is_none() => {
                return at(Queue::Row(restriction), rank);
            }
            _ if self.needs_isolation(id) => return at(Queue::Isolation, order),
            (Some(it), None) => return at(Queue::ReadyFor(it), rank),
            (_, Some(route)) => Queue::Routed(kind, route),
            (None, None) => Queue::Ready(kind),
        };
        if kind != AttemptKind::Retry {
            return at(ready, rank);
        }
        match tracked.history() {
            // Other possible poison events wait for this event, so it goes first.
            Some(history) if history.n_crashes > 0 => at(ready, 0),
            Some(history) => match history.failures.next {
                NextAttempt::At(at_ms) => at(ready, turn.unwrap_or(at_ms)),
                // An event that is given up has no back-off, so it goes before the retries that had one.
                NextAttempt::GivenUp(_) | NextAttempt::Paused => at(ready, 1),
            },
            None => at(ready, rank),
        }
    }

    /// The gates of an event that has failed.
    fn failure_gate(&mut self, key: KeyId, id: TrackedId, order: u64) -> Option<Place> {
        let tracked = self.table.events.get(id);
        let history = tracked.history()?;
        let &EventHistory { failures, n_crashes, breaker, last_failure, .. } = history;
        if history.given_up().is_some() {
            // A redriven event has its part of the quota of dead letters already.
            let has_turn = history.redrive.is_some() || self.given_up.contains(&id);
            if !has_turn {
                if self.given_up.len() >= GIVEN_UP_EVENTS_MAX || !self.is_next(Queue::GivenUp, key)
                {
                    return at(Queue::GivenUp, order);
                }
                self.given_up.insert(id);
            }
        } else if failures.next == NextAttempt::Paused {
            return at(Queue::Paused, order);
        } else if let NextAttempt::At(at_ms) = failures.next
            && self.turn.now_ms < at_ms
        {
            return at(Queue::BackOff, at_ms);
        } else if let Some((breaker, failure)) = breaker.zip(last_failure)
            && self.breakers.holds(breaker, failure)
            && !self.breakers.is_probe(breaker, tracked.address())
        {
            return at(Queue::Breaker(breaker), failure.0);
        }
        if n_crashes == 0 || self.poison_events.turns.contains_key(&id) {
            return None;
        }
        // Only the first isolation after a restart is sure to find an idle process. It goes to the likeliest cause.
        // Of the other events, those with few crashes are probably harmless, so they go first.
        let run_times = history.measured_run_times();
        let rank = if history.needs_isolation() {
            run_times.map_or(order, RunTimes::suspicion_rank)
        } else if let Some(missed_turn_ms) = history.missed_turn_ms {
            MISSED_TURN_RANK | missed_turn_ms
        } else {
            u64::from(n_crashes.min(u8::MAX.into())) << CRASHES_SHIFT
                | run_times.map_or(order, |it| it.restart_rank(order))
        };
        at(Queue::PoisonEvent, rank)
    }

    fn tenant_gate(&mut self, key: KeyId, id: TrackedId, order: u64) -> Option<Place> {
        // A member that has resumed since the key got its permit may have brought running events of the tenant.
        if let Some(tenant) = self.table.key(key).tenant
            && (self.unread.n_in_flight > 0 || self.tenants.is_over_limit(tenant))
        {
            self.return_permit(key);
        }
        let found = self.table.key(key);
        let tenant = found.tenant?;
        if found.has_permit || !self.is_limited(id) {
            return None;
        }
        let class = found.class();
        let has_permit = self.unread.n_in_flight == 0
            && self.is_next(Queue::Tenant(tenant), key)
            && self.tenants.try_permit(tenant, key, class, self.turn.mono_ms);
        let found = self.table.key_mut(key);
        found.has_permit = has_permit;
        found.lifted_to = None;
        if has_permit { None } else { at(Queue::Tenant(tenant), order) }
    }

    /// Whether an event with this rank may be ready for the members that accept its type. Each class has capacity for one, and
    /// an event may take the capacity of a later event.
    fn has_capacity_for(&self, restriction: Restriction, key: KeyId, rank: u64) -> bool {
        let class = self.table.key(key).class();
        let last = || self.table.queues().last_in(Queue::ReadyFor(restriction), class);
        self.types.is_accepted(restriction)
            && (self.has_free_capacity_for(restriction, key)
                || last().is_none_or(|(last_rank, _)| class.rank(rank) <= last_rank))
    }

    /// Whether one more key may be ready for the members that accept a type.
    ///
    /// The payloads of that key do not count. The key was let in because there was capacity without them, and
    /// would otherwise lose them and be let in again for ever.
    fn has_free_capacity_for(&self, restriction: Restriction, key: KeyId) -> bool {
        let n_bytes_max = self.turn.budget.cache_bytes() + self.table.key(key).payload_bytes();
        self.table.queues().len(Queue::ReadyFor(restriction)) < READY_FOR_TYPE_MAX
            && self.events().cached().n_bytes < n_bytes_max
    }

    /// Sends the last ready key of a type back to its gate, if this key takes its capacity.
    fn make_room_for(&mut self, restriction: Restriction, key: KeyId) {
        let ready = Queue::ReadyFor(restriction);
        let entering = self.table.key(key);
        if entering.place().is_none_or(|place| place.queue != ready)
            && !self.has_free_capacity_for(restriction, key)
            && let Some((_, last)) = self.table.queues().last_in(ready, entering.class())
            && let Some(order) = self.table.key(last).first().and_then(|id| self.get(id).order)
        {
            self.move_key(last, at(Queue::Handler(restriction), order.get()));
        }
    }

    /// Whether the limits of the author apply to an event, as far as that is known without its
    /// payload.
    pub(super) fn is_limited(&self, id: TrackedId) -> bool {
        !self.get(id).is_given_up()
            && self.payload(id).is_none_or(|it| self.types.has_handler(self.get(id).topic, it))
    }

    /// Whether no other key is ahead of this key in a queue.
    fn is_next(&self, queue: Queue, key: KeyId) -> bool {
        self.next_in(queue).is_none_or(|(_, next)| next == key)
    }

    /// The rank and the id of the key that leaves a queue next. No class can keep the others at a gate for ever.
    fn next_in(&self, queue: Queue) -> Option<(u64, KeyId)> {
        let first = || self.table.queues().first(queue);
        match queue {
            Queue::Tenant(tenant) => self.next_of_tenant(tenant),
            Queue::Handler(restriction) => self.first_left_out(restriction).or_else(first),
            _ => first(),
        }
    }

    pub(super) fn return_permit(&mut self, key: KeyId) {
        let found = self.table.key_mut(key);
        if let Some(tenant) = found.tenant
            && found.has_permit
        {
            found.has_permit = false;
            self.tenants.return_permit(tenant, key);
        }
    }

    /// Ends the event's turn as a probe, as a possible poison event or as a dead letter.
    pub(super) fn end_turns(&mut self, id: TrackedId) {
        if self.get(id).history().is_some() {
            self.given_up.remove(&id);
            self.poison_events.turns.remove(&id);
            self.end_probes(id);
        }
    }

    /// Lets the keys pass whose gate has opened. Returns whether there were any.
    pub(crate) fn open_gates(&mut self) -> bool {
        let n_moves_before = self.turn.n_moves_left;
        self.let_pass(Queue::BackOff, |_| true);
        self.let_pass(Queue::GivenUp, |_| true);
        let has_delivered = std::mem::take(&mut self.has_delivered);
        for queue in self.type_queues() {
            match queue {
                Queue::Breaker(breaker) => self.open_breaker_gate(breaker),
                Queue::Handler(restriction) => {
                    self.let_pass(queue, |this| this.wants_more_for(restriction));
                    if has_delivered {
                        self.let_one_pass_the_backlog(restriction);
                    }
                }
                _ => {}
            }
        }
        while self.turn.n_moves_left > 0
            && self.unread.n_in_flight == 0
            && let Some(tenant) = self.tenants.next_due(self.turn.mono_ms)
        {
            let queue = Queue::Tenant(tenant);
            self.let_pass(queue, |_| true);
            self.lift_permit_holder(tenant);
            match self.turn.n_moves_left {
                0 => self.tenants.wake(tenant),
                _ => self.tenants.rest(
                    tenant,
                    !self.table.queues().is_empty(queue),
                    self.turn.mono_ms,
                ),
            }
        }
        self.turn.n_moves_left < n_moves_before
    }

    /// The queues of circuit breakers and of restricted types.
    fn type_queues(&self) -> Vec<Queue> {
        let queues = self.table.queues().iter(Queue::PoisonEvent..).map(|(queue, _)| queue);
        queues.take_while(|queue| !matches!(queue, Queue::Tenant(_))).collect()
    }

    /// Places the first keys of a queue again, until one of them stays there.
    fn let_pass(&mut self, queue: Queue, is_open: impl Fn(&Self) -> bool) {
        while self.turn.n_moves_left > 0
            && let Some(first) = self.next_in(queue)
            && is_open(self)
        {
            self.place(first.1);
            if self.next_in(queue) == Some(first) {
                return;
            }
            self.turn.n_moves_left -= 1;
        }
    }

    /// Lets the keys pass that a circuit breaker no longer holds, and starts its next probe. The queue is in the order
    /// of the last failures. So the retries that a success has released come first, and probes take turns.
    fn open_breaker_gate(&mut self, breaker: BreakerId) {
        let queue = Queue::Breaker(breaker);
        self.let_pass(queue, |_| true);
        if self.breakers.next_probe_ms(breaker).is_some_and(|at_ms| at_ms <= self.turn.now_ms)
            && self.turn.n_moves_left > 0
            && let Some((_, key)) = self.table.queues().first(queue)
            && let Some(probe) = self.table.key(key).first().map(|id| self.get(id))
        {
            self.breakers.start_probe(breaker, probe.address());
            self.place(key);
            self.turn.n_moves_left -= 1;
        }
    }

    /// Whether another key that waits for a member with this type should get its payload back.
    fn wants_more_for(&self, restriction: Restriction) -> bool {
        let queues = queues_after_handler(restriction);
        let n_keys: usize = queues.into_iter().map(|queue| self.table.queues().len(queue)).sum();
        let n_keys_max = if self.has_cache_capacity() { READY_FOR_TYPE_MAX } else { 1 };
        self.types.is_accepted(restriction)
            && (n_keys < n_keys_max || self.first_left_out(restriction).is_some())
    }

    /// Lets one key that waits for a member with this type pass, although a backlog fills the queues for reads. It may
    /// cost a read, so it happens once for each delivery, and only while no other key holds memory for certain members.
    fn let_one_pass_the_backlog(&mut self, restriction: Restriction) {
        if self.turn.n_moves_left > 0
            && self.types.is_accepted(restriction)
            && self.table.queues().restricted().next().is_none()
            && let Some((_, key)) = self.next_in(Queue::Handler(restriction))
        {
            self.place(key);
            self.turn.n_moves_left -= 1;
        }
    }

    /// The first key that waits for a member with this type while no key of its class is on its way there.
    fn first_left_out(&self, restriction: Restriction) -> Option<(u64, KeyId)> {
        let queues = self.table.queues();
        let mut classes = PriorityClass::ALL.into_iter().filter(|&class| {
            let mut later = queues_after_handler(restriction).into_iter();
            queues.are_classes_used() && later.all(|it| queues.counts_in(it, class).n_keys == 0)
        });
        classes.find_map(|class| queues.first_in(Queue::Handler(restriction), class))
    }

    /// Holds or releases the possible poison events. While possible poison events are held, none of them starts. So
    /// they give up the turns that they have taken, because other events may need a turn as a probe or as a dead
    /// letter.
    pub(crate) fn hold_poison_events(&mut self, is_held: bool) {
        if std::mem::replace(&mut self.poison_events.are_held, is_held) || !is_held {
            return;
        }
        let queued = self.table.queues().keys(Queue::PoisonEvent);
        let queued = queued.filter_map(|key| self.table.key(key).first());
        let turns = self.poison_events.turns.keys().copied();
        let held: Vec<_> =
            queued.chain(turns.filter(|&id| self.get(id).stage() == Stage::Waiting)).collect();
        for id in held {
            let key = self.get(id).key;
            self.end_turns(id);
            self.table.move_to(key, None);
            self.place(key);
        }
    }

    /// Gives possible poison events their turn, if `may_start`. An event that has run for too long
    /// loses its turn. So does an event that no worker has taken, because other workers may be free for other events.
    ///
    /// When a process is killed, all events that it runs become possible poison events. So up to
    /// `n_at_once` events with one crash have their turn together, and long jobs pass it on so that
    /// `n_turns` fit into [`CRASH_RAMP_UP`]. From its second crash on, an event has the turn alone.
    pub(crate) fn open_poison_event_gate(
        &mut self,
        may_start: bool,
        n_at_once: usize,
        n_turns: usize,
    ) {
        self.set_first_turn(millis(CRASH_RAMP_UP).checked_div(n_turns as u64));
        if !self.runs_poison_events() && !self.has_waiting_poison_events() {
            self.poison_events.was_turn_unused = false;
        }
        let is_overdue = |(_, until_ms): &(&TrackedId, &u64)| **until_ms <= self.turn.now_ms;
        let overdue: Vec<_> =
            self.poison_events.turns.iter().filter(is_overdue).map(|(&id, _)| id).collect();
        for id in overdue {
            let was_unused = self.get(id).stage() == Stage::Waiting;
            self.poison_events.was_turn_unused = was_unused;
            if was_unused {
                self.history_mut(id).missed_turn_ms = Some(self.turn.now_ms);
            }
            self.poison_events.turns.remove(&id);
            self.place(self.get(id).key);
        }
        while may_start
            && !self.poison_events.are_held
            && let Some((_, key)) = self.table.queues().first(Queue::PoisonEvent)
            && let Some(id) = self.table.key(key).first()
        {
            let has_company = self.poison_events.turns.len() < n_at_once
                && self
                    .poison_events
                    .turns
                    .keys()
                    .chain([&id])
                    .all(|&id| self.get(id).n_crashes() == 1 && self.run_times(id).is_none());
            if !self.poison_events.turns.is_empty() && !has_company {
                return;
            }
            self.start_poison_event(id);
            self.place(key);
        }
    }

    /// Also shortens the current turns, because a new process announces its workers one by one.
    fn set_first_turn(&mut self, turn_ms: Option<u64>) {
        let before = std::mem::replace(&mut self.poison_events.first_turn_ms, turn_ms);
        let Some(turn_ms) = turn_ms.filter(|_| turn_ms != before) else { return };
        let end_ms = self.turn.now_ms + turn_ms.max(POISON_TURN_MIN_MS);
        for (id, until_ms) in self.poison_events.turns.clone() {
            if self.get(id).n_crashes() == 1 && self.run_times(id).is_none() {
                self.poison_events.turns.insert(id, until_ms.min(end_ms));
            }
        }
    }

    pub(super) fn start_poison_event(&mut self, id: TrackedId) {
        let PoisonEvents { first_turn_ms, n_released, .. } = self.poison_events;
        let turn_ms = if self.get(id).n_crashes() != 1 {
            millis(POISON_EVENT_ALONE_MAX)
        } else if let Some(run_times) = self.run_times(id) {
            // The further apart the jobs start, the more the next crash tells about its cause.
            let n_doublings = if self.has_found_poison() { 0 } else { run_times.n_samples - 1 };
            let ramp_ms = millis(CRASH_RAMP_UP) << n_doublings.min(RAMP_DOUBLINGS_MAX);
            ramp_ms / n_released.max(RAMP_TURNS_MIN) as u64
        } else {
            first_turn_ms.unwrap_or(millis(CRASH_RAMP_UP))
        };
        self.poison_events.turns.insert(id, self.turn.now_ms + turn_ms.max(POISON_TURN_MIN_MS));
        self.history_mut(id).missed_turn_ms = None;
    }

    pub(crate) fn run_times(&self, id: TrackedId) -> Option<RunTimes> {
        self.get(id).history()?.measured_run_times()
    }

    /// Whether the latest crash has identified a poison event, which probably caused the earlier crashes too.
    pub(crate) const fn has_found_poison(&self) -> bool {
        self.poison_events.found_ms.is_some()
    }

    /// Notes an event's new number of crashes.
    pub(crate) fn note_crash_count(&mut self, n_crashes: u32) {
        let now_ms = self.turn.now_ms;
        if n_crashes >= EVENT_CRASHES_MAX {
            self.poison_events.found_ms = Some(now_ms);
        } else if n_crashes == EVENT_CRASHES_MAX - 1 {
            self.poison_events.found_ms.take_if(|found_ms| *found_ms + CRASH_COMMIT_MS < now_ms);
        }
    }

    /// Returns the events that wait for an isolation behind this one, which keeps the turn until the log has taken
    /// their last crash back.
    pub(crate) fn release_suspects(&mut self, first: TrackedId) -> Vec<TrackedId> {
        let turns = [(first, self.turn.now_ms + CRASH_COMMIT_MS)].into();
        let before = std::mem::replace(&mut self.poison_events.turns, turns);
        for id in before.into_keys().chain([first]) {
            self.place(self.get(id).key);
        }
        self.poison_events.n_released = self.table.queues().len(Queue::PoisonEvent);
        let keys = self.table.queues().keys(Queue::PoisonEvent);
        let ids = keys.filter_map(|key| self.table.key(key).first());
        ids.filter(|&id| self.needs_isolation(id)).collect()
    }

    /// Lets an event that has its turn keep it until this time.
    pub(crate) fn extend_turn(&mut self, id: TrackedId, until_ms: u64) {
        self.poison_events.turns.entry(id).and_modify(|end_ms| *end_ms = until_ms);
    }

    pub(crate) fn needs_isolation(&self, id: TrackedId) -> bool {
        self.get(id).history().is_some_and(EventHistory::needs_isolation)
    }

    /// The event that has passed all gates, and waits for a process of its own.
    pub(crate) fn awaiting_isolation(&mut self) -> Option<TrackedId> {
        loop {
            let (_, key) = self.table.queues().first(Queue::Isolation)?;
            // A gate may have closed since the key came here.
            self.place(key);
            if self.table.key(key).place().is_some_and(|it| it.queue == Queue::Isolation) {
                return self.table.key(key).first();
            }
        }
    }

    /// Whether a possible poison event of this group has its turn.
    pub(crate) fn runs_poison_events(&self) -> bool {
        !self.poison_events.turns.is_empty()
    }

    /// Whether the events that have their turn probably cannot start. That can last as long as the group's longest job,
    /// so other groups must not wait for them.
    pub(crate) fn are_poison_events_stalled(&self) -> bool {
        self.poison_events.was_turn_unused
            && self
                .poison_events
                .turns
                .keys()
                .all(|&id| self.get(id).stage() == Stage::Waiting && self.get(id).n_crashes() == 1)
    }

    pub(crate) fn has_waiting_poison_events(&self) -> bool {
        !self.table.queues().is_empty(Queue::PoisonEvent)
    }

    /// The times at which a gate opens by itself.
    pub(crate) fn gate_wakes_ms(&self) -> impl Iterator<Item = u64> {
        let probes_ms = self.type_queues().into_iter().filter_map(|queue| match queue {
            Queue::Breaker(breaker) => self.breakers.next_probe_ms(breaker),
            _ => None,
        });
        let times = [
            (self.turn.n_moves_left == 0).then_some(self.turn.now_ms + 1),
            self.table.queues().first(Queue::BackOff).map(|(at_ms, _)| at_ms),
            self.tenants.next_timer_ms().map(|at_ms| self.cluster_ms(at_ms)),
            self.poison_events.turns.values().copied().min(),
            self.table.queues().has_routed().then_some(self.turn.now_ms + ROUTE_CHECK_MS),
        ];
        times.into_iter().flatten().chain(probes_ms)
    }
}
