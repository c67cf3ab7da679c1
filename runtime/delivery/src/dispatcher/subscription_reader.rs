//! Subscription reader: how far a group has read one topic, and which of its events are tracked.
//!
//! ```text
//!   offsets:   tracked or settled │ fetched, not pulled │ not fetched │
//!              0                 next                fetched         end
//! ```
//!
//! Events from `next` on can already be settled or have failed attempts: under an earlier leader,
//! or at a member that has resumed. `settled_ahead` and `failed_ahead` keep that until `next`
//! reaches them.

use std::collections::{BTreeMap, VecDeque};
use std::mem;

use tidings_types::effect::{Accepted, OffsetRange, SubscriptionSnapshot};
use tidings_types::id::TopicId;
use tidings_types::layout::Malformed;
use tidings_types::layout::records::{Events, Records};
use tidings_types::limits::READ_STEP_BYTES;
use tidings_types::offset::Offset;

use crate::dispatcher::interface::{PauseReason, ReadResult};
use crate::dispatcher::offset_map::OffsetMap;
use crate::dispatcher::pending_proposals::StepContext;
use crate::dispatcher::tracked_events::{ArrivedEvent, TrackedId};

/// Maximum bytes that one subscription has fetched and not pulled yet. One block may exceed it.
const FETCHED_BYTES_MAX: usize = 4 * READ_STEP_BYTES;
/// Pause after a read that found nothing although there are events.
const PAUSE_AFTER_END_MS: u64 = 20;
/// Pause after a failed read.
const PAUSE_AFTER_FAILURE_MS: u64 = 1_000;

/// Reads one subscription of a group.
#[derive(Debug)]
pub(super) struct SubscriptionReader {
    topic: TopicId,
    /// The next event to pull.
    next: Offset,
    /// The next event to fetch.
    fetched: Offset,
    /// The end of the topic: its next offset.
    end: Offset,
    sections: VecDeque<FetchedSection>,
    sections_bytes: usize,
    /// Start of the current read.
    reading_from: Option<Offset>,
    /// No read starts before this time.
    read_after_ms: u64,
    /// The last read failed, and the pause was reported.
    is_failing: bool,
    /// It is in the group's queue of subscriptions.
    is_queued: bool,
    /// Tracked events. Those from `next` on were reported by a resuming member and are not read
    /// yet.
    offset_map: OffsetMap,
    /// Settled ranges from `next` on: start to end.
    settled_ahead: BTreeMap<Offset, Offset>,
    /// Failed attempts and next retry time of events from `next` on.
    failed_ahead: BTreeMap<Offset, (u32, u64)>,
}

#[derive(Debug)]
struct FetchedSection {
    next: Offset,
    n_bytes: usize,
    events: Events,
}

impl SubscriptionReader {
    pub(super) fn new(snapshot: &SubscriptionSnapshot) -> Self {
        let mut subscription = Self {
            topic: snapshot.topic,
            next: snapshot.floor,
            fetched: snapshot.floor,
            end: snapshot.end,
            sections: VecDeque::new(),
            sections_bytes: 0,
            reading_from: None,
            read_after_ms: 0,
            is_failing: false,
            is_queued: false,
            offset_map: OffsetMap::default(),
            settled_ahead: BTreeMap::new(),
            failed_ahead: BTreeMap::new(),
        };
        for range in &snapshot.acked {
            subscription.settle_ahead(range.start, range.start.plus(range.len.into()));
        }
        for failed in &snapshot.failed {
            subscription.record_failure(
                failed.offset,
                failed.failures.attempts,
                failed.failures.retry_at_ms,
            );
        }
        subscription
    }

    fn extend_to(&mut self, end: Offset) {
        self.end = self.end.max(end);
    }

    /// New events of the topic. They are taken without a read if there is capacity and everything
    /// before them is fetched. Returns their size in bytes.
    pub(super) fn accept(&mut self, accepted: &Accepted, has_capacity: bool) -> usize {
        let OffsetRange { first, n_events, .. } = accepted.offset_range;
        self.extend_to(first.plus(n_events.into()));
        let has_capacity = has_capacity && self.sections_bytes < FETCHED_BYTES_MAX;
        if !has_capacity || self.fetched != first || self.is_reading() {
            return 0;
        }
        match Records::parse(accepted.records.clone()) {
            Ok(records) => self.add_fetched(first, &records),
            // Reading it from the log will report the error.
            Err(_) => 0,
        }
    }

    /// Whether there are events to pull or to fetch.
    fn has_events(&self) -> bool {
        self.next < self.end
    }

    /// Marks it as queued. `false` if it has no events, or is queued already.
    pub(super) fn enqueue(&mut self) -> bool {
        self.has_events() && !mem::replace(&mut self.is_queued, true)
    }

    pub(super) const fn dequeue(&mut self) {
        self.is_queued = false;
    }

    pub(super) const fn read_after_ms(&self) -> u64 {
        self.read_after_ms
    }

    pub(super) fn has_fetched(&self) -> bool {
        !self.sections.is_empty()
    }

    pub(super) const fn fetched_bytes(&self) -> usize {
        self.sections_bytes
    }

    /// Whether all fetched events are pulled and more can be fetched now.
    pub(super) fn needs_read(&self, now_ms: u64) -> bool {
        let can_read = self.read_after_ms <= now_ms && !self.is_reading();
        can_read && !self.has_fetched() && self.fetched < self.end
    }

    const fn is_reading(&self) -> bool {
        self.reading_from.is_some()
    }

    pub(super) fn is_reading_from(&self, from: Offset) -> bool {
        self.reading_from == Some(from)
    }

    /// Skips settled events that would be fetched next: the log may have purged them.
    pub(super) fn skip_settled(&mut self) {
        if self.has_fetched() || self.is_reading() {
            return;
        }
        while let Some(range) = self.settled_ahead.first_entry()
            && *range.key() <= self.fetched
        {
            self.fetched = self.fetched.max(range.remove());
        }
        if self.next < self.fetched {
            self.next = self.fetched;
            self.failed_ahead = self.failed_ahead.split_off(&self.next);
        }
    }

    /// Starts a read and returns its first offset.
    pub(super) fn begin_read(&mut self) -> Offset {
        assert!(!self.is_reading(), "one read at a time");
        self.reading_from = Some(self.fetched);
        self.fetched
    }

    /// The result of a read. Returns whether it succeeded; otherwise the next read has to wait.
    pub(super) fn end_read(&mut self, result: ReadResult, step: &mut StepContext<'_>) -> bool {
        let added = match result {
            ReadResult::Blocks(blocks) => self.take_blocks(&blocks),
            ReadResult::End => {
                self.end_failed_read(step.now_ms + PAUSE_AFTER_END_MS);
                return false;
            }
            ReadResult::Failed(message) => Err(message),
        };
        match added {
            Err(message) => self.report_failure(message, step),
            Ok(()) if mem::take(&mut self.is_failing) => {
                let (topic, at, message) = (self.topic, self.next, String::new());
                step.report_resume(PauseReason::ReadFailed { topic, at, message });
            }
            Ok(()) => {}
        }
        !self.is_failing
    }

    fn take_blocks(&mut self, blocks: &[(OffsetRange, Records)]) -> Result<(), String> {
        self.reading_from = None;
        for (offset_range, records) in blocks {
            let end = offset_range.first.plus(offset_range.n_events.into());
            if self.fetched < offset_range.first {
                return Err("the read skipped events".to_owned());
            }
            if self.fetched < end {
                self.extend_to(end);
                self.add_fetched(offset_range.first, records);
            }
        }
        Ok(())
    }

    /// Reports that events cannot be read. The same read is repeated later: no event is ever
    /// skipped.
    pub(super) fn report_failure(&mut self, message: String, step: &mut StepContext<'_>) {
        self.end_failed_read(step.now_ms + PAUSE_AFTER_FAILURE_MS);
        if !mem::replace(&mut self.is_failing, true) {
            step.report_pause(PauseReason::ReadFailed {
                topic: self.topic,
                at: self.next,
                message,
            });
        }
    }

    const fn end_failed_read(&mut self, retry_at_ms: u64) {
        self.reading_from = None;
        self.read_after_ms = retry_at_ms;
    }

    fn add_fetched(&mut self, first: Offset, records: &Records) -> usize {
        let n_bytes = records.events_bytes();
        self.fetched = first.plus(records.n_events.into());
        self.sections_bytes += n_bytes;
        self.sections.push_back(FetchedSection { next: first, n_bytes, events: records.events() });
        n_bytes
    }

    /// The next event that is not settled, or `None` when all fetched events are pulled.
    ///
    /// # Errors
    /// If the bytes are malformed. All fetched events are then dropped and fetched again.
    pub(super) fn next_event(&mut self) -> Result<Option<ArrivedEvent>, Malformed> {
        while let Some(section) = self.sections.front_mut() {
            let event = match section.events.next() {
                Some(Ok(event)) => event,
                Some(Err(malformed)) => {
                    self.drop_fetched();
                    return Err(malformed);
                }
                None => {
                    self.sections_bytes -= section.n_bytes;
                    self.sections.pop_front();
                    continue;
                }
            };
            let offset = section.next;
            section.next = offset.next();
            if offset < self.next {
                continue;
            }
            self.next = offset.next();
            if self.is_settled_ahead(offset) {
                self.failed_ahead.remove(&offset);
                continue;
            }
            let failed = self.failed_ahead.remove(&offset);
            let (attempts, retry_at_ms) = failed.unwrap_or_default();
            return Ok(Some(ArrivedEvent {
                key_hash: event.key_hash,
                event: Some(event),
                topic: self.topic,
                offset,
                attempts,
                retry_at_ms,
                redrive: None,
            }));
        }
        Ok(None)
    }

    fn drop_fetched(&mut self) {
        self.sections.clear();
        self.sections_bytes = 0;
        self.fetched = self.next;
    }

    /// Tracks the event. `track` returns its id, and gets the id that it already has, if any.
    pub(super) fn track(
        &mut self,
        arrived: ArrivedEvent,
        track: impl FnOnce(Option<TrackedId>, ArrivedEvent) -> TrackedId,
    ) -> TrackedId {
        self.offset_map.track(arrived.offset, |id| track(id, arrived))
    }

    pub(super) fn find(&self, offset: Offset) -> Option<TrackedId> {
        self.offset_map.get(offset)
    }

    /// Settles the events in the range `start..end`, and calls `each` for the tracked ones.
    pub(super) fn settle(&mut self, start: Offset, end: Offset, each: impl FnMut(TrackedId)) {
        self.settle_ahead(start, end);
        self.offset_map.remove(start, end, each);
    }

    /// Remembers settled offsets from `next` on. Ranges never overlap, so one lookup decides
    /// whether an offset is settled.
    fn settle_ahead(&mut self, start: Offset, end: Offset) {
        let (mut start, mut end) = (start.max(self.next), end);
        if start >= end {
            return;
        }
        while let Some((&first, &last)) = self.settled_ahead.range(..=end).next_back()
            && start <= last
        {
            self.settled_ahead.remove(&first);
            (start, end) = (start.min(first), end.max(last));
        }
        self.settled_ahead.insert(start, end);
    }

    /// Whether an event that exists and is not tracked is settled.
    pub(super) fn is_settled(&self, offset: Offset) -> bool {
        let ahead = self.settled_ahead.range(..=offset).next_back();
        offset < self.next || ahead.is_some_and(|(_, &end)| offset < end)
    }

    pub(super) fn has(&self, offset: Offset) -> bool {
        offset < self.end
    }

    /// Failed attempts and next retry time of an event that is not read yet.
    pub(super) fn failed_ahead(&self, offset: Offset) -> (u32, u64) {
        self.failed_ahead.get(&offset).copied().unwrap_or_default()
    }

    /// An operator retries an event that is not read yet.
    pub(super) fn retry_now(&mut self, offset: Offset) {
        if let Some((_, retry_at_ms)) = self.failed_ahead.get_mut(&offset) {
            *retry_at_ms = 0;
        }
    }

    /// Records a failed attempt, if the event is not read yet.
    pub(super) fn record_failure(&mut self, offset: Offset, attempts: u32, retry_at_ms: u64) {
        if self.next <= offset {
            self.failed_ahead.insert(offset, (attempts, retry_at_ms));
        }
    }

    /// Whether the offset is settled. Drops ranges that end before it.
    fn is_settled_ahead(&mut self, offset: Offset) -> bool {
        while let Some(range) = self.settled_ahead.first_entry() {
            if offset < *range.key() {
                return false;
            }
            if offset < *range.get() {
                return true;
            }
            range.remove();
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Settled events can be purged at any time, so they must not be read: the read would fail
    /// forever and stop the group. The test settles events that were never read.
    #[test]
    fn read_starts_after_settled_events() {
        let offset = Offset::new;
        let snapshot = SubscriptionSnapshot {
            topic: TopicId::new(1),
            floor: offset(5),
            acked: Vec::new(),
            failed: Vec::new(),
            end: offset(30),
        };
        let mut subscription = SubscriptionReader::new(&snapshot);
        subscription.extend_to(snapshot.end);
        subscription.record_failure(offset(7), 1, 0);
        subscription.settle_ahead(offset(6), offset(9));
        subscription.settle_ahead(offset(12), offset(14));
        subscription.skip_settled();
        assert_eq!(subscription.next, offset(5), "the first event is not settled");
        subscription.settle_ahead(offset(5), offset(6));
        subscription.skip_settled();
        assert_eq!((subscription.next, subscription.begin_read()), (offset(9), offset(9)));
        subscription.settle_ahead(offset(9), offset(12));
        subscription.skip_settled();
        assert_eq!(subscription.next, offset(9), "during a read");
        subscription.end_failed_read(0);
        subscription.skip_settled();
        assert_eq!((subscription.next, subscription.failed_ahead(offset(7))), (offset(14), (0, 0)));
        subscription.settle_ahead(offset(14), offset(30));
        subscription.skip_settled();
        assert!(!subscription.needs_read(0) && !subscription.has_events());
    }
}
