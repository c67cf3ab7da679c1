//! Read queue: reads the subscriptions of a group in turn, and finds its tracked events by offset.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};

use tidings_types::effect::{Accepted, RedrivenEvent, SubscriptionSnapshot};
use tidings_types::id::TopicId;
use tidings_types::layout::records::Records;
use tidings_types::limits::READ_STEP_BYTES;
use tidings_types::offset::Offset;

use crate::dispatcher::interface::{Output, ReadResult};
use crate::dispatcher::pending_proposals::StepContext;
use crate::dispatcher::subscription_reader::SubscriptionReader;
use crate::dispatcher::tracked_events::{ArrivedEvent, TrackedId};
use crate::message::ResumeEvent;

/// Events that are taken from one subscription before the next one has its turn.
const PULL_STEP: usize = 256;
/// Limit of fetched events of one group that are not pulled yet. One block may exceed it.
const FETCHED_BYTES_MAX: usize = 8 * READ_STEP_BYTES;
/// Concurrent reads of one group.
const READS_IN_FLIGHT_MAX: usize = 8;

/// All subscriptions of a group.
#[derive(Debug, Default)]
pub(super) struct ReadQueue {
    subscriptions: BTreeMap<TopicId, SubscriptionReader>,
    /// Redriven events by offset. Their subscription has settled them before.
    redriven: BTreeMap<(TopicId, Offset), TrackedId>,
    /// Subscriptions with events to pull or to fetch, the next one first.
    ready: VecDeque<TopicId>,
    /// Subscriptions that wait after a read that failed or found nothing.
    waiting: Vec<TopicId>,
    n_reads_in_flight: usize,
    /// Fetched and not pulled.
    fetched_bytes: usize,
}

impl ReadQueue {
    /// Adds a subscription. A known one keeps its state, which is newer.
    pub(super) fn add_subscription(&mut self, snapshot: &SubscriptionSnapshot) {
        let topic = snapshot.topic;
        self.subscriptions.entry(topic).or_insert_with(|| SubscriptionReader::new(snapshot));
        self.enqueue(topic);
    }

    /// New events of a topic.
    pub(super) fn accept(&mut self, accepted: &Accepted, is_open: bool) {
        let topic = accepted.offset_range.topic;
        let has_capacity = is_open && self.fetched_bytes < FETCHED_BYTES_MAX;
        if let Some(subscription) = self.subscriptions.get_mut(&topic) {
            self.fetched_bytes += subscription.accept(accepted, has_capacity);
            self.enqueue(topic);
        }
    }

    /// Queues the subscription if it has events.
    fn enqueue(&mut self, topic: TopicId) {
        if self.subscriptions.get_mut(&topic).is_some_and(SubscriptionReader::enqueue) {
            self.ready.push_back(topic);
        }
    }

    /// Queues each subscription that has events.
    pub(super) fn enqueue_all(&mut self) {
        let ready =
            self.subscriptions.iter_mut().filter_map(|(&topic, it)| it.enqueue().then_some(topic));
        self.ready.extend(ready);
    }

    /// Queues the subscriptions whose wait is over.
    pub(super) fn enqueue_waiting(&mut self, now_ms: u64) {
        let subscriptions = &self.subscriptions;
        let is_due = |topic: &mut TopicId| {
            subscriptions.get(topic).is_none_or(|it| it.read_after_ms() <= now_ms)
        };
        let due: Vec<_> = self.waiting.extract_if(.., is_due).collect();
        due.into_iter().for_each(|topic| self.enqueue(topic));
    }

    /// When the wait of each waiting subscription ends.
    pub(super) fn wakes_ms(&self) -> impl Iterator<Item = u64> {
        let waiting = self.waiting.iter().filter_map(|topic| self.subscriptions.get(topic));
        waiting.map(SubscriptionReader::read_after_ms)
    }

    pub(super) fn n_ready(&self) -> usize {
        self.ready.len()
    }

    /// Takes up to `n_max` events of the next subscription. Returns how many, and whether the
    /// subscription stays in the queue.
    ///
    /// `track` gets each event and returns its id. If the event was [resumed](Self::track_resumed)
    /// before it was read, `track` also gets the id that it already has.
    pub(super) fn pull(
        &mut self,
        n_max: usize,
        step: &mut StepContext<'_>,
        mut track: impl FnMut(Option<TrackedId>, ArrivedEvent) -> TrackedId,
    ) -> (usize, bool) {
        let topic = self.ready.pop_front();
        let subscription = topic.and_then(|topic| self.subscriptions.get_mut(&topic));
        let (Some(topic), Some(subscription)) = (topic, subscription) else { return (0, false) };
        let n_bytes_before = subscription.fetched_bytes();
        let mut n_pulled = 0;
        while n_pulled < n_max.min(PULL_STEP) {
            match subscription.next_event() {
                Ok(Some(arrived)) => {
                    subscription.track(arrived, &mut track);
                }
                Ok(None) => break,
                Err(malformed) => {
                    subscription.report_failure(malformed.to_string(), step);
                    self.waiting.push(topic);
                    break;
                }
            }
            n_pulled += 1;
        }
        self.fetched_bytes -= n_bytes_before - subscription.fetched_bytes();
        subscription.skip_settled();
        let needs_read = subscription.needs_read(step.now_ms);
        let can_read = self.n_reads_in_flight < READS_IN_FLIGHT_MAX;
        if needs_read && can_read {
            self.n_reads_in_flight += 1;
            let (group, from, max_bytes) = (step.group, subscription.begin_read(), READ_STEP_BYTES);
            step.out.push(Output::Read { group, topic, from, max_bytes });
        }
        let has_more = subscription.has_fetched() || (needs_read && !can_read);
        if has_more {
            self.ready.push_back(topic);
        } else {
            subscription.dequeue();
        }
        (n_pulled, has_more)
    }

    /// The result of a read.
    pub(super) fn end_read(
        &mut self,
        (topic, from): (TopicId, Offset),
        result: ReadResult,
        step: &mut StepContext<'_>,
    ) {
        let subscription = self.subscriptions.get_mut(&topic);
        let Some(subscription) = subscription.filter(|it| it.is_reading_from(from)) else { return };
        let n_bytes_before = subscription.fetched_bytes();
        let has_read = subscription.end_read(result, step);
        self.fetched_bytes += subscription.fetched_bytes() - n_bytes_before;
        self.n_reads_in_flight -= 1;
        if has_read {
            self.enqueue(topic);
        } else {
            self.waiting.push(topic);
        }
    }

    /// Tracks a dead letter that was redriven, unless it is tracked already.
    pub(super) fn redrive(
        &mut self,
        dead_letter: &RedrivenEvent,
        add: impl FnOnce(ArrivedEvent) -> TrackedId,
    ) {
        let &RedrivenEvent { topic, offset, number, failures, .. } = dead_letter;
        let (attempts, retry_at_ms) = (failures.attempts, failures.retry_at_ms);
        let records = Records::parse(dead_letter.records.clone());
        let event = records.ok().and_then(|records| records.events().next());
        let (Some(Ok(event)), Entry::Vacant(entry)) = (event, self.redriven.entry((topic, offset)))
        else {
            return;
        };
        entry.insert(add(ArrivedEvent {
            key_hash: event.key_hash,
            event: Some(event),
            topic,
            offset,
            attempts,
            retry_at_ms,
            redrive: Some(number),
        }));
    }

    /// Tracks an event that a resuming member reports before it was read here. `None` if the event
    /// is settled, or if this delivery no longer counts.
    pub(super) fn track_resumed(
        &mut self,
        event: &ResumeEvent,
        add: impl FnOnce(ArrivedEvent) -> TrackedId,
    ) -> Option<TrackedId> {
        let &ResumeEvent { topic, offset, key_hash, redrive, .. } = event;
        let subscription = self.subscriptions.get_mut(&topic)?;
        let (attempts, retry_at_ms) = subscription.failed_ahead(offset);
        // Redriven events are all tracked, and their subscription has settled them.
        let counts = redrive.is_none() && event.counts_after(attempts);
        if !counts || subscription.is_settled(offset) {
            return None;
        }
        let event = None;
        let arrived =
            ArrivedEvent { event, key_hash, topic, offset, attempts, retry_at_ms, redrive };
        Some(subscription.track(arrived, |_, arrived| add(arrived)))
    }

    /// The id of an event that is tracked.
    pub(super) fn find(&self, topic: TopicId, offset: Offset) -> Option<TrackedId> {
        let redriven = self.redriven.get(&(topic, offset)).copied();
        redriven.or_else(|| self.subscriptions.get(&topic)?.find(offset))
    }

    /// Whether the group subscribes to the topic and the event exists.
    pub(super) fn has(&self, topic: TopicId, offset: Offset) -> bool {
        self.subscriptions.get(&topic).is_some_and(|subscription| subscription.has(offset))
    }

    /// Settles the events in the range `start..end`. Calls `each` for the tracked ones, and returns
    /// whether one of them was redriven.
    pub(super) fn settle(
        &mut self,
        topic: TopicId,
        (start, end): (Offset, Offset),
        mut each: impl FnMut(TrackedId),
    ) -> bool {
        if let Some(subscription) = self.subscriptions.get_mut(&topic) {
            subscription.settle(start, end, &mut each);
        }
        let mut has_redriven = false;
        while let Some((&entry, &id)) = self.redriven.range((topic, start)..(topic, end)).next() {
            self.redriven.remove(&entry);
            each(id);
            has_redriven = true;
        }
        has_redriven
    }

    /// Records a failed attempt of an event that was not read yet.
    pub(super) fn record_failure(
        &mut self,
        topic: TopicId,
        offset: Offset,
        attempts: u32,
        retry_at_ms: u64,
    ) {
        if let Some(subscription) = self.subscriptions.get_mut(&topic) {
            subscription.record_failure(offset, attempts, retry_at_ms);
        }
    }

    /// An operator retries an event that was not read yet.
    pub(super) fn retry_now(&mut self, topic: TopicId, offset: Offset) {
        if let Some(subscription) = self.subscriptions.get_mut(&topic) {
            subscription.retry_now(offset);
        }
    }
}
