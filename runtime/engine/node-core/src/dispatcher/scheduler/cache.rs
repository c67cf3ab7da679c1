//! Payload cache: which waiting events are in memory, and how far the log is read.
//!
//! The scan reads ahead until the cache has enough events. If none of them can start, it continues
//! past the full cache and keeps only the positions of events that must wait. Such a deferred event is
//! read again when it is the next one of its key.
//!
//! | events | are cached while the cache is below |
//! |---|---|
//! | of a blocked key | a quarter |
//! | behind another event of their key | half; or full, up to an equal share for each worker |
//! | that can start | full; and always one, if no other event is ready |
//! | that can start, in a [priority class](crate::dispatcher::fairness::priority_classes) with few ready keys | one and a half times full; twice, for its first key |
//!
//! An event can overtake others only once it is read, and with it all earlier events, because one of them may have its
//! key. So the scan reads as far as the budget allows if handlers have priorities. Otherwise it reads up to each timer or
//! tick, if [that is worth its cost](Scheduler::weigh_due_scan).

use std::mem;
use tidings_log::Block;

use tidings_types::layout::records::Event;
use tidings_types::limits::{READ_AHEAD_EVENTS, READ_CHUNK_BYTES, READ_PAST_AFTER};
use tidings_types::offset::TopicOffset;
use tidings_types::seam::millis;

use super::Scheduler;
use crate::dispatcher::events::key_table::{AttemptKind, Queue};
use crate::dispatcher::events::log_scan::{PAUSE_AFTER_END_MS, PAUSE_AFTER_FAILURE_MS};
use crate::dispatcher::events::tracked_events::{KeyId, Stage, TrackedId};
use crate::dispatcher::fairness::priority_classes::PriorityClass;
use crate::dispatcher::outcomes::gaps::Gaps;
use crate::dispatcher::turn::TurnContext;
use crate::output::PauseReason;
use crate::task::{EventRead, ReadResult};

/// The ready keys that a class may have although other classes fill the cache.
const CLASS_RESERVE_KEYS: usize = 256;
/// The largest backlog that the scan reads at once for the sake of a timer or a tick.
const SMALL_BACKLOG_EVENTS: usize = 8 * READ_AHEAD_EVENTS;
/// A group is slow if its cache takes this long to turn over. A second read of each event then costs it no throughput.
const SLOW_TURNOVER_MS: u64 = 500;
/// The bytes that a read for a retry covers for each key that waits for such a read.
const READ_BYTES_PER_RETRY: usize = 64;

/// A read of a deferred event.
#[derive(Debug)]
struct Load {
    kind: AttemptKind,
    class: PriorityClass,
    from: TopicOffset,
}

/// The reads of deferred events, and how fast the cache empties.
#[derive(Debug, Default)]
pub(super) struct Cache {
    /// The workers of all members.
    n_workers: usize,
    /// The current read for each kind of attempt and each class.
    loads: Vec<Load>,
    /// The time before which no read starts.
    load_after_ms: u64,
    /// The event whose read has failed and was reported.
    unreadable: Option<TopicOffset>,
    /// The number of events that were delivered since `turned_over_ms`.
    n_delivered: usize,
    /// The size of these events.
    delivered_bytes: usize,
    /// When as many events as the scan reads ahead were last delivered.
    turned_over_ms: u64,
    /// The time until which the cache is known to empty quickly by itself.
    flows_until_ms: u64,
    /// When a group with a large backlog counts as slow, unless its cache turns over before.
    slow_at_ms: Option<u64>,
    /// Whether the scan may read past the cache for the sake of timers and ticks.
    may_scan_for_due: bool,
    /// The size of an event that can start, but needs more than the group's share. Nothing is read while it waits.
    awaited_bytes: Option<usize>,
    /// Whether one such event may use the [overdraft](crate::dispatcher::fairness::overdraft).
    has_permit: bool,
}

impl Scheduler {
    /// Forgets a large event's wait if the group's share now suffices for it.
    pub(super) fn review_overdraft(&mut self) {
        if !self.awaits_overdraft() {
            self.cache.awaited_bytes = None;
        }
    }

    pub(crate) const fn set_workers(&mut self, n_workers: usize) {
        self.cache.n_workers = n_workers;
    }

    pub(super) const fn n_workers(&self) -> usize {
        self.cache.n_workers
    }

    /// Whether a large event waits for memory.
    pub(crate) fn awaits_overdraft(&self) -> bool {
        self.cache.awaited_bytes.is_some_and(|n_bytes| n_bytes > self.turn.budget.payload_bytes)
    }

    /// Whether that event could be delivered if it had a permit.
    pub(crate) fn wants_permit(&self) -> bool {
        self.awaits_overdraft() && !self.is_out_of_memory()
    }

    pub(crate) const fn has_permit(&self) -> bool {
        self.cache.has_permit
    }

    pub(crate) const fn grant_permit(&mut self) {
        self.cache.awaited_bytes = None;
        self.cache.has_permit = true;
    }

    /// Gives a permit back, unless a read may bring its event.
    pub(crate) const fn return_unused_permit(&mut self, is_scan_reading: bool) {
        self.cache.has_permit &= is_scan_reading || !self.cache.loads.is_empty();
    }

    /// Whether an event may be cached despite its size. One that `can_start` uses the permit, or waits for one.
    fn admit_size(&mut self, n_bytes: usize, can_start: bool) -> bool {
        if n_bytes <= self.turn.budget.payload_bytes.max(self.turn.small_event_bytes_max) {
            return true;
        }
        if can_start && !self.cache.has_permit {
            self.cache.awaited_bytes = Some(n_bytes);
        }
        can_start && mem::take(&mut self.cache.has_permit)
    }

    /// Whether the group may read no further event. Events that members have reported before they were read do
    /// not count: they can start again only once the scan has reached them.
    pub(crate) fn is_full(&self) -> bool {
        self.events().len() >= self.turn.budget.n_events + self.unread.n_events
    }

    /// Decides whether timers and ticks may overtake a backlog with this number of unread events.
    ///
    /// The scan must reach them with half of the reading limit, so that it never causes a problem in the status. Most
    /// events are then read twice, which a large backlog may cost only a slow group.
    pub(crate) fn weigh_due_scan(&mut self, may_deliver: bool, n_unread: u64) {
        let n_events = self.events().len() as u64 + n_unread;
        let is_in_reach = may_deliver && n_events < self.turn.budget.n_events as u64 / 2;
        let now_ms = self.turn.now_ms;
        let cache = &mut self.cache;
        if is_in_reach && n_events > SMALL_BACKLOG_EVENTS as u64 {
            let slow_at_ms = *cache.slow_at_ms.get_or_insert(now_ms + SLOW_TURNOVER_MS);
            cache.may_scan_for_due = slow_at_ms <= now_ms;
        } else {
            cache.slow_at_ms = None;
            cache.may_scan_for_due = is_in_reach;
        }
    }

    /// Whether the scan should add another event. While it `is_filling` a batch, it also adds events
    /// for which the cache has capacity. It `seeks_due` while a timer or a tick is not read.
    pub(crate) fn wants_event(&self, may_deliver: bool, is_filling: bool, seeks_due: bool) -> bool {
        let n_unblocked = self.events().count(Stage::Waiting).saturating_sub(self.n_blocked());
        let reads_ahead = n_unblocked < self.window.n_read_ahead()
            && self.events().cached().n_bytes < self.turn.budget.cache_bytes() / 2;
        if self.is_full() || self.awaits_overdraft() {
            return false;
        }
        if reads_ahead || (may_deliver && self.priorities.are_used()) {
            return true;
        }
        // Fast handlers reach the next events sooner than the scan and a second read would.
        if !may_deliver || self.turn.now_ms < self.cache.flows_until_ms {
            return false;
        }
        // With tenants, any unread event may be next.
        if self.tenants.separator().is_some() {
            return true;
        }
        if self.cache.may_scan_for_due {
            let n_due = self.table.n_in_class(PriorityClass::Due);
            let hides_events_behind_due = n_due > 0 && n_unblocked < READ_AHEAD_EVENTS + n_due;
            if seeks_due || hides_events_behind_due {
                return true;
            }
        }
        (self.is_starved(AttemptKind::First) || (is_filling && self.has_cache_capacity()))
            && self.table.queues().is_empty(Queue::Load(AttemptKind::First))
    }

    /// Counts delivered events, to know how fast the cache empties.
    pub(super) fn count_delivered(&mut self, n_events: usize, n_bytes: usize) {
        let cache = &mut self.cache;
        cache.n_delivered += n_events;
        cache.delivered_bytes += n_bytes;
        let bytes_max = (self.turn.budget.cache_bytes() / 2).max(READ_CHUNK_BYTES);
        if cache.n_delivered >= READ_AHEAD_EVENTS || cache.delivered_bytes >= bytes_max {
            if self.turn.now_ms < cache.turned_over_ms + millis(READ_PAST_AFTER) {
                cache.flows_until_ms = self.turn.now_ms + millis(READ_PAST_AFTER);
            }
            cache.n_delivered = 0;
            cache.delivered_bytes = 0;
            cache.turned_over_ms = self.turn.now_ms;
            cache.slow_at_ms = None;
        }
    }

    /// Takes an event that was read. Caches it if it is `needed` or there is capacity for it.
    pub(super) fn offer_payload(&mut self, id: TrackedId, event: &Event, is_needed: bool) {
        self.learn_from(id, event);
        self.update_class(id, event);
        let key = self.get(id).key;
        let found = self.table.key(key);
        if found.first_deferred() != Some(id) {
            return;
        }
        let is_first = found.first() == Some(id);
        let is_blocked = found.is_blocked() && !(is_first && self.has_got_its_handler(id, event));
        let has_capacity = if is_blocked {
            self.has_capacity_for_blocked()
        } else if is_first {
            is_needed || self.has_capacity_for_first(id) || self.is_starved(AttemptKind::First)
        } else {
            self.has_capacity_behind(key, event.encoded_bytes())
        };
        let has_capacity =
            has_capacity && self.admit_size(event.encoded_bytes(), is_first && !is_blocked);
        if has_capacity {
            self.table.cache(id, event);
        } else if is_first {
            self.table.keep_name(key, event);
        }
        // Without its payload, a key that waits for a handler would be read again and again.
        if is_first && (has_capacity || !is_blocked) {
            self.place(key);
        }
    }

    /// Whether all members now have the handler for which an event has waited. Only the event tells its type, so its
    /// key would otherwise need a read of its own to find that out.
    fn has_got_its_handler(&self, id: TrackedId, event: &Event) -> bool {
        let tracked = self.get(id);
        let place = self.table.key(tracked.key).place();
        place.is_some_and(|it| matches!(it.queue, Queue::Handler(_)))
            && self.restriction_with(id, event).is_none()
    }

    /// Evicts the payloads of a key that was blocked, if the cache is crowded. It keeps its payloads only if other keys
    /// do not need the memory.
    pub(super) fn evict_if_crowded(&mut self, key: KeyId) {
        if !self.has_capacity_for_blocked() {
            self.table.evict(key);
        }
    }

    pub(super) const fn has_cache_capacity(&self) -> bool {
        self.events().cached().n_bytes < self.turn.budget.cache_bytes()
    }

    const fn is_cache_half_empty(&self) -> bool {
        let cached = self.events().cached();
        cached.n_events < 2 * READ_AHEAD_EVENTS
            && cached.n_bytes < self.turn.budget.cache_bytes() / 2
    }

    const fn has_capacity_for_blocked(&self) -> bool {
        let cached = self.events().cached();
        cached.n_events < READ_AHEAD_EVENTS && cached.n_bytes < self.turn.budget.cache_bytes() / 4
    }

    /// Whether the cache has capacity for an event that is the next one of its key.
    fn has_capacity_for_first(&self, id: TrackedId) -> bool {
        if self.is_cache_half_empty() {
            return true;
        }
        let tracked = self.get(id);
        let class = self.table.key(tracked.key).class();
        // While the scan reads past the cache, the newest events must leave its capacity to the older ones.
        let would_overtake = tracked.order.is_some_and(|it| it.get() == self.table.last_order())
            && self.tenants.separator().is_none()
            && self.table.queues().counts_in(Queue::Load(AttemptKind::First), class).n_keys > 0;
        !would_overtake
            && (self.has_cache_capacity()
                || self.is_class_short(AttemptKind::First, class, CLASS_RESERVE_KEYS))
    }

    /// Whether fewer than `n_keys_min` keys of a class have their payload, and its reserve has memory for another one.
    fn is_class_short(&self, kind: AttemptKind, class: PriorityClass, n_keys_min: usize) -> bool {
        let queues = self.table.queues();
        if class == PriorityClass::Normal && !queues.are_classes_used() {
            return false;
        }
        let with_payloads = queues.unbound(kind).chain([Queue::Row(None)]);
        let n_keys: usize = with_payloads.map(|queue| queues.counts_in(queue, class).n_keys).sum();
        let cache_bytes = self.turn.budget.cache_bytes();
        let reserve_bytes = if n_keys == 0 { cache_bytes } else { cache_bytes / 2 };
        n_keys < n_keys_min && self.events().cached().n_bytes < cache_bytes + reserve_bytes
    }

    fn has_capacity_behind(&self, key: KeyId, n_bytes: usize) -> bool {
        let share = self.turn.budget.cache_bytes() / (2 * self.cache.n_workers.max(1));
        let is_within_quota = self.table.key(key).payload_bytes() + n_bytes <= share;
        self.is_cache_half_empty() || (is_within_quota && self.has_cache_capacity())
    }

    /// Whether a free worker might find nothing to start, and there is memory to change that.
    fn is_starved(&self, kind: AttemptKind) -> bool {
        let queues = self.table.queues();
        let has_memory = self.events().cached().n_bytes < 2 * self.turn.budget.cache_bytes();
        queues.is_empty(Queue::Ready(kind))
            && (kind == AttemptKind::Retry || self.healthy.waiting().next().is_none())
            && queues.routes(kind).all(|(route, _)| route.restriction.is_some())
            && queues.is_empty(Queue::Row(None))
            && (has_memory || !queues.has_ready(Queue::ReadyAt(0)..))
    }

    /// Reads the oldest deferred event for each kind of attempt and each class that could start.
    pub(crate) fn request_loads(&mut self, turn: &mut TurnContext<'_>) {
        for kind in [AttemptKind::First, AttemptKind::Retry] {
            for &class in self.table.queues().classes() {
                if let Some(from) = self.next_load(kind, class) {
                    self.cache.loads.push(Load { kind, class, from });
                    turn.out.reads.push(EventRead {
                        group: turn.group,
                        topic: from.topic,
                        from: from.offset,
                        max_bytes: self.load_bytes(kind),
                    });
                }
            }
        }
        if self.cache.unreadable.is_some_and(|event| self.find(event).is_none()) {
            self.load_succeeded(turn);
        }
    }

    /// The size of a read. Retries are due at random times, so the events after one retry are of use only if many other
    /// retries are due too. A read always returns the block of its first event.
    fn load_bytes(&self, kind: AttemptKind) -> usize {
        match kind {
            AttemptKind::First => READ_CHUNK_BYTES,
            AttemptKind::Retry => {
                let n_keys = self.table.queues().len(Queue::Load(kind));
                (n_keys * READ_BYTES_PER_RETRY).min(READ_CHUNK_BYTES)
            }
        }
    }

    /// The deferred event that should be read now for a kind of attempt in a class.
    fn next_load(&self, kind: AttemptKind, class: PriorityClass) -> Option<TopicOffset> {
        let queues = self.table.queues();
        let (rank, key) = queues.first_in(Queue::Load(kind), class)?;
        let from = self.get(self.table.key(key).first()?).address();
        let is_reading = |it: &Load| (it.kind == kind && it.class == class) || it.from == from;
        if self.cache.loads.iter().any(is_reading) || self.turn.now_ms < self.cache.load_after_ms {
            return None;
        }
        // Under a steady load, newer events would otherwise keep the cache full for ever.
        let is_overtaken = kind == AttemptKind::First
            && queues.first_ready_in(kind, class).is_some_and(|ready| rank < ready);
        let is_wanted = is_overtaken
            || self.is_cache_half_empty()
            || self.is_starved(kind)
            || self.is_class_short(kind, class, CLASS_RESERVE_KEYS / 2);
        (is_wanted && !self.awaits_overdraft()).then_some(from)
    }

    /// Whether a deferred event is being read from this position.
    pub(crate) fn is_loading(&self, from: TopicOffset) -> bool {
        self.cache.loads.iter().any(|load| load.from == from)
    }

    /// Takes the result of the read of a deferred event. It also brings the payloads of the following events.
    pub(crate) fn end_load(
        &mut self,
        from: TopicOffset,
        result: ReadResult,
        gaps: &mut Gaps,
        turn: &mut TurnContext<'_>,
    ) {
        self.cache.loads.retain(|load| load.from != from);
        let blocks = match result {
            ReadResult::Blocks(blocks) => blocks,
            ReadResult::End => {
                return self.cache.load_after_ms = self.turn.now_ms + PAUSE_AFTER_END_MS;
            }
            ReadResult::Failed(message) => return self.load_failed(from, message, turn),
        };
        let mut is_found = false;
        for block in blocks {
            if block.is_gap() {
                is_found |= block.offset_range.contains(from.offset);
                self.note_gap(&block, gaps);
            }
            for (offset, event) in block.events() {
                let at = TopicOffset::new(from.topic, offset);
                is_found |= at == from;
                if let Some(id) = self.find(at)
                    && self.get(id).order.is_some()
                {
                    self.offer_payload(id, &event, at == from);
                }
            }
        }
        if !is_found {
            self.load_failed(from, "the read did not return the event".to_owned(), turn);
        } else if self.cache.unreadable == Some(from) {
            self.load_succeeded(turn);
        }
    }

    /// Adds the deferred events in a gap to the gaps of the group. They were removed after the scan. They hold up their
    /// keys until they are settled.
    fn note_gap(&self, gap: &Block, gaps: &mut Gaps) {
        for id in self.index.range(gap.offset_range.topic, gap.offsets()) {
            let tracked = self.get(id);
            if tracked.stage() == Stage::Waiting && self.payload(id).is_none() {
                gaps.add(tracked.topic, tracked.offset..tracked.offset.next());
            }
        }
    }

    /// Notes that the read of a deferred event has failed. The same read is repeated later, unless the event was
    /// settled and purged meanwhile.
    fn load_failed(&mut self, event: TopicOffset, message: String, turn: &mut TurnContext<'_>) {
        if self.find(event).is_some() {
            self.cache.load_after_ms = self.turn.now_ms + PAUSE_AFTER_FAILURE_MS;
            if self.cache.unreadable.is_none() {
                self.cache.unreadable = Some(event);
                turn.report_pause(PauseReason::ReadFailed {
                    topic: event.topic,
                    at: event.offset,
                    message,
                });
            }
        }
    }

    fn load_succeeded(&mut self, turn: &mut TurnContext<'_>) {
        if let Some(TopicOffset { topic, offset: at }) = self.cache.unreadable.take() {
            turn.report_resume(PauseReason::ReadFailed { topic, at, message: String::new() });
        }
    }

    /// The times at which a read that has to wait may start.
    pub(crate) fn read_wakes_ms(&self) -> [u64; 3] {
        [self.cache.load_after_ms, self.cache.flows_until_ms, self.cache.slow_at_ms.unwrap_or(0)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dispatcher::fairness::budget::Budget;

    fn may_scan_at(scheduler: &mut Scheduler, now_ms: u64, n_unread: u64) -> bool {
        let budget = Budget { payload_bytes: 1 << 24, n_events: 1_000_000 };
        scheduler.start_turn(now_ms, now_ms, budget, usize::MAX);
        scheduler.weigh_due_scan(true, n_unread);
        scheduler.cache.may_scan_for_due
    }

    #[test]
    fn timers_overtake_a_large_backlog_only_in_a_slow_group() {
        let mut scheduler = Scheduler::default();
        assert!(may_scan_at(&mut scheduler, 0, 10_000));
        for now_ms in (0..2_000).step_by(200) {
            assert!(!may_scan_at(&mut scheduler, now_ms, 400_000));
            scheduler.count_delivered(READ_AHEAD_EVENTS, 0);
        }
        assert!(!may_scan_at(&mut scheduler, 2_000, 400_000));
        assert!(scheduler.read_wakes_ms().contains(&2_500));
        assert!(may_scan_at(&mut scheduler, 2_500, 400_000));
        assert!(!may_scan_at(&mut scheduler, 9_000, 500_000), "they are out of reach");
    }
}
