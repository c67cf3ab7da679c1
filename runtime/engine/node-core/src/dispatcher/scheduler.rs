//! Scheduler: decides for each key of a group whether its next event may start.
//!
//! The next event of a key passes these gates, in this order. At the first gate that is closed, the
//! key waits in a [`Queue`], and no other key waits for it.
//!
//! ```text
//!   back-off ─▶ circuit breaker ─▶ poison events ─▶ tenant's limit ─▶ payload ─▶ handler ─▶ row ─▶ ready
//! ```
//!
//! [`Scheduler::place`] decides where a key waits. Every change of an event ends with it.
//! [`gates`] has the rules, [`cache`] decides which payloads are in memory, and [`batch`] takes ready
//! events. [`routes`] says which members suit an event, and [`blame`] which failures use an attempt. [`shares`] puts
//! events into classes, and says which class is next. While all gates are open, [`healthy`] keeps most events in a compact
//! form.

mod backlog;
mod batch;
mod blame;
mod cache;
mod claims;
mod gates;
mod healthy;
mod routes;
mod rows;
mod shares;
mod waits;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use tidings_core::declaration::{Declaration, Limit, TenantLimit};
use tidings_core::session::{BadMessage, Positions};
use tidings_core::worker_batches::{BatchId, BatchReport, DeliveryResult};
use tidings_types::effect::{FailureRecord, RedrivenEvent};
use tidings_types::erasure::ErasureScope;
use tidings_types::filter::EventFilters;
use tidings_types::id::{TopicId, TypeHash};
use tidings_types::layout::records::{Event, Records};
use tidings_types::limits::GIVEN_UP_EVENTS_MAX;
use tidings_types::offset::{Offset, TopicOffset};

use crate::dispatcher::events::key_table::{AttemptKind, KeyTable};
use crate::dispatcher::events::log_scan::ScannedEvent;
use crate::dispatcher::events::offset_index::OffsetIndex;
use crate::dispatcher::events::tracked_events::{
    KeyId, Stage, TrackedEvent, TrackedEvents, TrackedId,
};
use crate::dispatcher::failures::breaker::CircuitBreakers;
use crate::dispatcher::failures::breaker_names::BreakerNames;
use crate::dispatcher::failures::event_history::EventHistory;
use crate::dispatcher::failures::member_health::MemberHealth;
use crate::dispatcher::failures::tail::Successes;
use crate::dispatcher::fairness::budget::Budget;
use crate::dispatcher::fairness::local_limit::{CellShare, LocalLimit};
use crate::dispatcher::fairness::priority_classes::{ClassTurns, Priorities, PriorityClass};
use crate::dispatcher::fairness::tenants::{Rounds, Tenants};
use crate::dispatcher::fairness::token_bucket::TokenBucket;
use crate::dispatcher::fairness::window::Window;
use crate::dispatcher::members::event_types::{EventTypes, MemberIdx};
use crate::dispatcher::members::in_flight::{InFlightBatches, Reported, SentBatch};
use crate::held_keys::HeldKeys;

pub(super) use batch::BatchSize;
pub(super) use blame::Blame;
pub(super) use claims::Resumable;
pub(super) use healthy::{ReportedParts, TakenApart};
pub(super) use routes::Candidate;

/// The unsettled events of one group, from their read until their settlement.
#[derive(Debug, Default)]
pub(super) struct Scheduler {
    table: KeyTable,
    index: OffsetIndex,
    batches: InFlightBatches,
    healthy: healthy::Healthy,
    window: Window,
    pub(super) types: EventTypes,
    pub(super) held_keys: HeldKeys,
    claims: claims::Claims,
    breakers: CircuitBreakers,
    breaker_names: BreakerNames,
    successes: Successes,
    health: MemberHealth,
    candidates: Vec<Candidate>,
    tenants: Tenants,
    rounds: BTreeMap<(AttemptKind, PriorityClass), Rounds>,
    priorities: Priorities,
    class_turns: BTreeMap<AttemptKind, ClassTurns>,
    /// The monotonic time of the first turn.
    first_mono_ms: Option<u64>,
    /// The limit of the whole group, and the tokens of its rate.
    limit: LocalLimit,
    bucket: TokenBucket,
    /// The part of the declared limits that this cluster gets.
    pub(super) cell_share: CellShare,
    /// Events that are given up and have their turn to become a dead letter.
    given_up: BTreeSet<TrackedId>,
    poison_events: PoisonEvents,
    unread: UnreadEvents,
    cache: cache::Cache,
    /// The rows in memory; `None` unless the group is stateful.
    rows: Option<rows::Rows>,
    filling: batch::Filling,
    /// Whether a batch was taken since the gates were last opened.
    has_delivered: bool,
    turn: CurrentTurn,
}

/// The state of the events that precede a running event in its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EarlierEvents {
    Committed,
    /// Their successes are on their way to the log.
    Pending,
    /// One of them is cancelled or delivered again, so the running handler may have seen a state that is never committed.
    Repeated,
}

/// The gate of the possible poison events.
#[derive(Debug, Default)]
struct PoisonEvents {
    /// The events that have their turn, each with the time until which other such events wait for it.
    turns: BTreeMap<TrackedId, u64>,
    /// Whether the events wait for a node to restart.
    are_held: bool,
    /// Whether the latest turn ended before its event could start, for example because all workers were busy.
    was_turn_unused: bool,
    /// How long the turn of an event with one crash lasts; `None` until the workers are known.
    first_turn_ms: Option<u64>,
    /// How many events were waiting when they were last released without an isolation.
    n_released: usize,
    /// When a crash identified a poison event, unless a process has crashed since.
    found_ms: Option<u64>,
}

/// The events that members have reported, and that are not read yet.
#[derive(Debug, Default)]
struct UnreadEvents {
    n_events: usize,
    /// How many of them are running and not settled. All tenants wait until these are read, because their tenants are not
    /// known. A settled event is never read.
    n_in_flight: usize,
}

/// The times and the limits of the current turn.
#[derive(Debug, Default)]
struct CurrentTurn {
    /// Keys that may still leave a closed gate in this turn.
    n_moves_left: usize,
    /// Cluster time of this turn.
    now_ms: u64,
    /// Monotonic time since the first turn, which token buckets and tenants use.
    mono_ms: u64,
    budget: Budget,
    small_event_bytes_max: usize,
}

impl Scheduler {
    /// Sets the times and the budget of a turn. Must be called first in each turn.
    pub(super) fn start_turn(
        &mut self,
        now_ms: u64,
        mono_ms: u64,
        budget: Budget,
        small_event_bytes_max: usize,
    ) {
        let mono_ms = mono_ms.saturating_sub(*self.first_mono_ms.get_or_insert(mono_ms));
        self.turn = CurrentTurn {
            n_moves_left: gates::MOVES_PER_TURN,
            now_ms,
            mono_ms,
            budget,
            small_event_bytes_max,
        };
        self.review_overdraft();
    }

    /// The cluster time at which a monotonic time is about to come.
    const fn cluster_ms(&self, mono_ms: u64) -> u64 {
        self.turn.now_ms.saturating_add(mono_ms.saturating_sub(self.turn.mono_ms))
    }

    pub(super) fn check_invariants(&self) {
        self.events().check_invariants();
        assert!(self.unread.n_events <= self.events().len(), "each unread event is tracked");
        assert!(
            self.unread.n_in_flight <= self.unread.n_events,
            "the unread events in flight are among the unread events"
        );
        assert!(
            self.given_up.len() <= GIVEN_UP_EVENTS_MAX,
            "the turns to become a dead letter stay within their limit"
        );
    }

    /// The memory that the group uses.
    pub(super) fn usage(&self) -> Budget {
        let events = self.events();
        let payload_bytes = events.cached().n_bytes + events.delivered_bytes();
        Budget { payload_bytes, n_events: events.len() }
    }

    pub(super) const fn events(&self) -> &TrackedEvents {
        &self.table.events
    }

    pub(super) fn get(&self, id: TrackedId) -> &TrackedEvent {
        self.events().get(id)
    }

    /// The payload of an event; `None` if the event is deferred.
    pub(super) fn payload(&self, id: TrackedId) -> Option<&Event> {
        self.events().payload(id)
    }

    pub(super) fn find(&self, event: TopicOffset) -> Option<TrackedId> {
        self.index.find(event)
    }

    pub(super) fn key_hash(&self, id: TrackedId) -> u64 {
        self.table.key(self.get(id).key).hash
    }

    /// The member that got the key of an event last.
    pub(super) fn member_of(&self, id: TrackedId) -> MemberIdx {
        self.table.key(self.get(id).key).member
    }

    pub(super) const fn batches(&self) -> &InFlightBatches {
        &self.batches
    }

    /// Events whose key waits for something other than a worker, or a read.
    pub(super) const fn n_blocked(&self) -> usize {
        self.table.queues().n_blocked_events()
    }

    /// Takes the declarations of the members that serve the group. The strictest limits apply.
    pub(super) fn declare(
        &mut self,
        remembered: &EventFilters,
        members: &[(MemberIdx, &Declaration)],
    ) {
        // Without members nothing is delivered. The limits must still hold after a restart.
        if members.is_empty() {
            return;
        }
        let queues = self.table.queues();
        let mut changed: Vec<_> = queues.restricted().flat_map(|it| queues.keys(it)).collect();
        self.types.update(remembered, members);
        let declarations = members.iter().map(|(_, declaration)| declaration);
        let limits = declarations.clone().map(|declaration| declaration.limit);
        let limit =
            LocalLimit::new(limits.fold(Limit::default(), Limit::strictest), self.cell_share);
        if limit.rate != self.limit.rate {
            self.bucket.change_rate(limit.rate, self.turn.mono_ms);
        }
        self.limit = limit;
        let tenant_limit = declarations.filter_map(|it| it.tenant_limit).reduce(|first, other| {
            TenantLimit { limit: first.limit.strictest(other.limit), ..first }
        });
        if self.tenants.set_limit(tenant_limit, self.cell_share, self.turn.mono_ms) {
            self.claims.forget_tenants();
            changed = self.table.all_keys();
            for &key in &changed {
                let found = self.table.key_mut(key);
                found.tenant = None;
                found.has_permit = false;
                found.turn = None;
                // A key in flight passes no gate, but it counts against the new limit.
                if let Some(id) = found.first()
                    && let Some(event) = self.payload(id).cloned()
                {
                    self.learn_from(id, &event);
                }
            }
        }
        for key in changed {
            self.place(key);
        }
        self.declare_priorities(members);
    }

    /// Adds the next event of the log.
    pub(super) fn add_scanned(&mut self, scanned: ScannedEvent) {
        let ScannedEvent { at, event, history } = scanned;
        let reported = self.index.find_inserted(at).filter(|&id| self.get(id).order.is_none());
        self.unread.n_events -= usize::from(reported.is_some());
        let id = reported.unwrap_or_else(|| {
            let id = self.table.track(at, event.key_hash, history);
            self.index.push(at, id);
            id
        });
        self.unread.n_in_flight -= usize::from(self.get(id).stage() == Stage::InFlight);
        self.table.append(id, &event);
        self.offer_payload(id, &event, false);
    }

    /// Adds a dead letter that was redriven, unless it is tracked already.
    pub(super) fn add_redriven(&mut self, dead_letter: &RedrivenEvent) {
        let &RedrivenEvent { topic, offset, number, failures, .. } = dead_letter;
        let records = Records::parse(dead_letter.records.clone());
        let event = records.ok().and_then(|records| records.events().next());
        let at = TopicOffset { topic, offset };
        let (Some(Ok(event)), None) = (event, self.find(at)) else { return };
        let history =
            EventHistory { redrive: Some(number), ..EventHistory::of_earlier_term(failures) };
        let id = self.table.track(at, event.key_hash, Some(Box::new(history)));
        self.index.insert(at, id);
        let key = self.get(id).key;
        let overtaken = self.table.key(key).first();
        self.table.insert_redriven(id, &event);
        if let Some(overtaken) = overtaken
            && self.table.key(key).first() == Some(id)
            && self.get(overtaken).stage() == Stage::Waiting
        {
            self.end_turns(overtaken);
        }
        self.update_class(id, &event);
        self.place(key);
    }

    /// Adds an event that a resuming member reports before it was read here. It gets its place in
    /// the queue of its key when it is read.
    pub(super) fn add_unread(
        &mut self,
        at: TopicOffset,
        key_hash: u64,
        history: Option<Box<EventHistory>>,
    ) -> TrackedId {
        let id = self.table.track(at, key_hash, history);
        self.index.insert(at, id);
        self.unread.n_events += 1;
        id
    }

    /// The number of events that were [added](Self::add_unread) and are neither read nor settled.
    pub(super) const fn n_unread(&self) -> usize {
        self.unread.n_events
    }

    /// Whether an event of this key is at a member.
    pub(super) fn is_key_in_flight(&self, key_hash: u64) -> bool {
        self.table.find_key(key_hash).is_some_and(|key| self.table.key(key).n_in_flight() > 0)
    }

    /// Whether these events of one key are the first events of its queue, in this order.
    pub(super) fn are_next(&self, ids: impl Iterator<Item = TrackedId>) -> bool {
        let mut ids = ids.peekable();
        let first = ids.peek().and_then(|&id| self.table.key(self.get(id).key).first());
        let mut queued = self.table.queue_from(first);
        ids.all(|id| queued.next() == Some(id))
    }

    /// How far the events are that precede an event in flight in its key.
    pub(super) fn earlier_events(&self, id: TrackedId) -> EarlierEvents {
        let key = self.table.key(self.get(id).key);
        // An earlier event that was cancelled has left the queue, although this handler has seen its row.
        if self.get(id).position.is_some_and(|it| self.batches.has_failed_key(it, key.hash)) {
            return EarlierEvents::Repeated;
        }
        let mut is_pending = key.has_uncommitted();
        if self.get(id).order.is_none() {
            // An event that is not read yet has no place in the queue of its key.
            is_pending |= key.n_in_flight() > 1;
            is_pending |= key.lock.is_some();
        } else {
            for earlier in self.table.queue_from(key.first()).take_while(|&other| other != id) {
                if !matches!(self.get(earlier).stage(), Stage::InFlight | Stage::Reported) {
                    return EarlierEvents::Repeated;
                }
                is_pending = true;
            }
        }
        if is_pending { EarlierEvents::Pending } else { EarlierEvents::Committed }
    }

    /// Marks an event as in flight at a resuming member, which holds the event or its outcome.
    pub(super) fn resume_event(&mut self, id: TrackedId, member: MemberIdx) {
        let key = self.get(id).key;
        self.assign_key(key, member);
        self.set_stage(id, Stage::InFlight);
        if self.get(id).n_crashes() > 0 {
            self.start_poison_event(id);
        }
        self.place(key);
    }

    /// Takes the type of an event from a resuming member, because its outcome does not wait for its payload.
    pub(super) fn resume_type(&mut self, id: TrackedId, type_hash: TypeHash) {
        let tracked = self.table.events.get_mut(id);
        if tracked.is_deferred() {
            tracked.type_hash = type_hash;
        }
    }

    /// Tracks a settled event that a resuming member still runs, so that its key waits for the end of the handler.
    pub(super) fn resume_settled(
        &mut self,
        at: TopicOffset,
        key_hash: u64,
        member: MemberIdx,
    ) -> TrackedId {
        let id = self.table.track(at, key_hash, None);
        self.table.events.get_mut(id).is_settled = true;
        self.unread.n_events += 1;
        self.resume_event(id, member);
        id
    }

    /// Adds a batch that is at a member.
    pub(super) fn add_batch(&mut self, sent: SentBatch) {
        let first = sent.events.iter().flatten().next();
        let class = first.map(|&id| self.table.key(self.get(id).key).class()).unwrap_or_default();
        self.batches.add(sent, class, self.turn.now_ms, &mut self.table.events);
    }

    /// See [`InFlightBatches::report`].
    pub(super) fn report(
        &mut self,
        member: MemberIdx,
        report: &BatchReport,
    ) -> Result<Option<Reported>, BadMessage> {
        self.batches.report(member, report, &self.table.events)
    }

    /// Takes the result of an event in flight; see [`FailedKeys`](tidings_core::worker_batches::FailedKeys). A worker
    /// applies the same rule, but it does not know which of its successes the leader has refused.
    pub(super) fn keep_order(&mut self, id: TrackedId, result: &mut DeliveryResult) {
        let key_hash = self.key_hash(id);
        let position = self.get(id).position;
        let position = position.expect("an event in flight is in a batch");
        self.batches.failed_keys(position).keep_order(key_hash, result);
    }

    /// Lets all events at a member return without an attempt. Outcomes that it has reported stay valid.
    pub(super) fn return_all_events(&mut self, member: MemberIdx) {
        for id in self.batches.remove_member(member, &mut self.table.events) {
            self.requeue(id);
        }
    }

    /// See [`InFlightBatches::take_confirmations`].
    pub(super) fn take_confirmations(&mut self) -> BTreeMap<MemberIdx, Vec<(BatchId, Positions)>> {
        self.batches.take_confirmations(&mut self.window, self.turn.now_ms)
    }

    /// Moves an event whose outcome goes to the log to this stage. Unless it is done, it blocks its key until the
    /// outcome is committed.
    pub(super) fn await_commit(&mut self, id: TrackedId, stage: Stage) {
        assert!(!self.get(id).is_settled, "a settled event gets no further outcome");
        self.set_stage(id, stage);
        self.place(self.get(id).key);
    }

    /// Lets the event wait again, unless it was settled while it was in flight.
    pub(super) fn requeue(&mut self, id: TrackedId) {
        self.table.events.get_mut(id).may_have_run = true;
        self.requeue_unstarted(id);
    }

    /// Like [`requeue`](Self::requeue), if the delivery has had no effect that the log lacks.
    pub(super) fn requeue_unstarted(&mut self, id: TrackedId) {
        if self.get(id).is_settled {
            return self.remove(id);
        }
        self.close_position(id);
        self.set_stage(id, Stage::Waiting);
        self.place(self.get(id).key);
    }

    /// Drops the payload of an event whose dead letter has a copy of it.
    pub(super) fn defer(&mut self, id: TrackedId) {
        self.table.defer(id);
    }

    /// Settles events. An event that is in flight keeps its key until it returns. Returns whether
    /// one of the events was redriven.
    pub(super) fn settle(&mut self, topic: TopicId, offsets: Range<Offset>) -> bool {
        self.settle_healthy(topic, &offsets);
        let mut ids = Vec::new();
        let mut has_redriven = false;
        self.index.remove(topic, offsets, &mut ids);
        for id in ids {
            let tracked = self.table.events.get_mut(id);
            has_redriven |= tracked.redrive().is_some();
            tracked.is_settled = true;
            if tracked.stage() == Stage::InFlight {
                self.unread.n_in_flight -= usize::from(tracked.order.is_none());
            } else {
                self.remove(id);
            }
        }
        has_redriven
    }

    /// Forgets the payloads of erased keys, which are read again before they are delivered. Any error text may quote
    /// them.
    pub(super) fn forget_erased(&mut self, scope: &ErasureScope) {
        self.breakers.forget_errors();
        self.health.forget_errors();
        for digest in &scope.keys {
            if let Some(key) = self.table.find_key(digest.hash) {
                self.table.key_mut(key).has_stale_payloads = true;
                self.place(key);
            }
        }
    }

    /// Takes the failed attempts that the log has recorded.
    pub(super) fn set_failures(&mut self, id: TrackedId, failures: FailureRecord) {
        self.history_mut(id).failures = failures;
        match self.get(id).stage() {
            Stage::Failing => self.requeue(id),
            _ => self.place(self.get(id).key),
        }
    }

    /// Changes the history of an event. An attempt that is in flight or not committed is not touched.
    pub(super) fn change_history(&mut self, id: TrackedId, change: impl FnOnce(&mut EventHistory)) {
        change(self.history_mut(id));
        self.place(self.get(id).key);
    }

    fn history_mut(&mut self, id: TrackedId) -> &mut EventHistory {
        self.table.events.get_mut(id).history.get_or_insert_default()
    }

    /// Notes the facts that only the payload contains: the tenant of the key, and the breaker of a
    /// failed event.
    fn learn_from(&mut self, id: TrackedId, event: &Event) {
        let tracked = self.table.events.get_mut(id);
        let key = tracked.key;
        let topic = tracked.topic;
        if let Some(history) = tracked.history.as_mut().filter(|it| it.has_failed()) {
            history.breaker.get_or_insert_with(|| self.breaker_names.of_failure(topic, event));
        }
        let key = self.table.key_mut(key);
        if key.tenant.is_none() {
            key.tenant = self.tenants.of(event.key());
            if let Some(tenant) = key.tenant
                && key.n_in_flight() > 0
            {
                self.tenants.key_started(tenant);
            }
        }
    }

    /// Sets the stage of an event, and keeps the counts of running work. The caller places the key.
    fn set_stage(&mut self, id: TrackedId, stage: Stage) {
        let tracked = self.get(id);
        let key = tracked.key;
        let awaits_read = tracked.order.is_none() && !tracked.is_settled;
        let starts = stage == Stage::InFlight;
        let ends = tracked.stage() == Stage::InFlight;
        self.table.set_stage(id, stage);
        if awaits_read {
            self.unread.n_in_flight =
                self.unread.n_in_flight + usize::from(starts) - usize::from(ends);
        }
        let key = self.table.key(key);
        match (key.tenant, key.n_in_flight()) {
            (Some(tenant), 1) if starts => self.tenants.key_started(tenant),
            (Some(tenant), 0) if ends => self.tenants.key_ended(tenant),
            _ => {}
        }
        if ends {
            // A dead letter keeps its turn until it is committed.
            let keeps_turn = stage == Stage::DeadLettering && self.given_up.contains(&id);
            self.end_turns(id);
            if keeps_turn {
                self.given_up.insert(id);
            }
        }
    }

    fn remove(&mut self, id: TrackedId) {
        let key = self.get(id).key;
        self.unread.n_events -= usize::from(self.get(id).order.is_none());
        self.close_position(id);
        self.set_stage(id, Stage::Done);
        self.end_turns(id);
        self.table.untrack(id);
        self.place(key);
        self.remove_key_if_unused(key);
    }

    fn remove_key_if_unused(&mut self, key: KeyId) {
        if self.table.key(key).is_unused() {
            self.forget_row(key);
            self.table.remove(key);
        }
    }

    /// Closes the position of an event whose outcome is committed or stale, so that it can be confirmed.
    fn close_position(&mut self, id: TrackedId) {
        if let Some(position) = self.table.events.get_mut(id).position.take() {
            self.batches.close(position);
        }
    }
}
