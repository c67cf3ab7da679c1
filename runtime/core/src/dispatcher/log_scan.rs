//! Log scan: merges the subscriptions of a group in the order of the log.
//!
//! The scan continues only while the next event of every subscription is known. So events with the
//! same key keep their order across topics, and a topic that cannot be read stops the scan.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use tidings_types::effect::{Accepted, SubscriptionSnapshot};
use tidings_types::id::TopicId;
use tidings_types::limits::READ_STEP_BYTES;
use tidings_types::offset::Offset;

use crate::dispatcher::event_history::EventHistory;
use crate::dispatcher::step::StepContext;
use crate::dispatcher::subscription_reader::{LogOrder, ScannedEvent, SubscriptionReader};
use crate::task::{EventRead, ReadResult};

/// Fetched events of one group that are not scanned yet. Each subscription may exceed it by one block.
const FETCHED_BYTES_MAX: usize = 8 * READ_STEP_BYTES;
/// Concurrent reads of one scan.
const READS_IN_FLIGHT_MAX: usize = 8;

/// All subscriptions of a group.
#[derive(Debug, Default)]
pub(super) struct LogScan {
    subscriptions: BTreeMap<TopicId, SubscriptionReader>,
    /// Subscriptions with fetched events, by the place of the next event in the log.
    fetched: BTreeSet<(LogOrder, TopicId)>,
    /// Subscriptions whose next event must be read first.
    behind: BTreeSet<TopicId>,
    n_reads_in_flight: usize,
    fetched_bytes: usize,
}

impl LogScan {
    /// Adds a subscription. A known one keeps its state, which is newer.
    pub(super) fn add_subscription(&mut self, snapshot: &SubscriptionSnapshot) {
        let topic = snapshot.topic;
        self.subscriptions.entry(topic).or_insert_with(|| SubscriptionReader::new(snapshot));
        self.update_behind(topic);
    }

    /// New events of a topic. Unless the group `is_served`, they are read again later.
    pub(super) fn accept(&mut self, accepted: &Accepted, is_served: bool) {
        let has_capacity = is_served && self.fetched_bytes < FETCHED_BYTES_MAX;
        let topic = accepted.offset_range.topic;
        self.change(topic, |subscription| subscription.accept(accepted, has_capacity));
        self.update_behind(topic);
    }

    /// The next unsettled event, if it is fetched.
    pub(super) fn next(&mut self, step: &mut StepContext<'_>) -> Option<ScannedEvent> {
        while self.behind.is_empty() {
            let &(_, topic) = self.fetched.first()?;
            if let Some(scanned) = self.change(topic, |subscription| subscription.scan(step))? {
                return Some(scanned);
            }
        }
        None
    }

    /// Starts the reads that the scan waits for.
    pub(super) fn request_reads(&mut self, step: &mut StepContext<'_>) {
        let max_bytes = READ_STEP_BYTES.min(FETCHED_BYTES_MAX / self.subscriptions.len().max(1));
        for &topic in &self.behind {
            if self.n_reads_in_flight < READS_IN_FLIGHT_MAX
                && let Some(subscription) = self.subscriptions.get_mut(&topic)
                && let Some(from) = subscription.begin_read(step.now_ms)
            {
                self.n_reads_in_flight += 1;
                step.out.reads.push(EventRead { group: step.group, topic, from, max_bytes });
            }
        }
    }

    /// The result of a read.
    pub(super) fn end_read(
        &mut self,
        (topic, from): (TopicId, Offset),
        result: ReadResult,
        step: &mut StepContext<'_>,
    ) {
        if self.subscriptions.get(&topic).is_some_and(|it| it.is_reading_from(from)) {
            self.n_reads_in_flight -= 1;
            self.change(topic, |subscription| subscription.end_read(result, step));
            self.update_behind(topic);
        }
    }

    /// When reads that failed or found nothing are repeated.
    pub(super) fn wakes_ms(&self) -> impl Iterator<Item = u64> {
        let behind = self.behind.iter().filter_map(|topic| self.subscriptions.get(topic));
        behind.map(SubscriptionReader::read_after_ms)
    }

    pub(super) fn has_unread(&self) -> bool {
        !self.fetched.is_empty() || !self.behind.is_empty()
    }

    pub(super) fn n_unread(&self) -> u64 {
        self.subscriptions.values().map(SubscriptionReader::n_unread).sum()
    }

    /// Whether the group subscribes to the topic and the event exists.
    pub(super) fn has(&self, topic: TopicId, offset: Offset) -> bool {
        self.subscriptions.get(&topic).is_some_and(|subscription| subscription.has(offset))
    }

    /// The scan will skip these events.
    pub(super) fn settle(&mut self, topic: TopicId, offsets: Range<Offset>) {
        if let Some(subscription) = self.subscriptions.get_mut(&topic) {
            subscription.settle(offsets);
            self.update_behind(topic);
        }
    }

    /// See [`SubscriptionReader::history_ahead`].
    pub(super) fn history_ahead(
        &mut self,
        (topic, offset): (TopicId, Offset),
    ) -> Option<&mut EventHistory> {
        self.subscriptions.get_mut(&topic)?.history_ahead(offset)
    }

    /// Changes the fetched events of a subscription, and keeps its place in the merge.
    fn change<R>(
        &mut self,
        topic: TopicId,
        change: impl FnOnce(&mut SubscriptionReader) -> R,
    ) -> Option<R> {
        let subscription = self.subscriptions.get_mut(&topic)?;
        let (before, bytes_before) = (subscription.log_order(), subscription.fetched_bytes());
        let result = change(subscription);
        self.fetched_bytes = self.fetched_bytes + subscription.fetched_bytes() - bytes_before;
        let after = subscription.log_order();
        if before != after {
            before.into_iter().for_each(|before| _ = self.fetched.remove(&(before, topic)));
            self.fetched.extend(after.map(|after| (after, topic)));
            self.update_behind(topic);
        }
        Some(result)
    }

    fn update_behind(&mut self, topic: TopicId) {
        let Some(subscription) = self.subscriptions.get_mut(&topic) else { return };
        subscription.skip_settled();
        if subscription.is_behind() {
            self.behind.insert(topic);
        } else {
            self.behind.remove(&topic);
        }
    }
}
