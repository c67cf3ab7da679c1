//! Log scan: merges the subscriptions of a group in the order of the log.
//!
//! The scan continues only while the next event of every subscription is known. So events with the
//! same key keep their order across topics, and a topic that cannot be read stops the scan.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem;
use std::ops::Range;

use tidings_log::Block;
use tidings_types::cell::LogPlace;
use tidings_types::effect::{Accepted, OffsetRange, SubscriptionSnapshot};
use tidings_types::id::TopicId;
use tidings_types::layout::Malformed;
use tidings_types::layout::records::{Event, Events, Records};
use tidings_types::limits::READ_CHUNK_BYTES;
use tidings_types::offset::{Offset, TopicOffset};
use tidings_types::ownership::CellFilter;

use crate::dispatcher::failures::event_history::EventHistory;
use crate::dispatcher::outcomes::gaps::Gaps;
use crate::dispatcher::turn::TurnContext;
use crate::output::PauseReason;
use crate::task::{EventRead, ReadResult};

/// The maximum size of the fetched events of one group that are not scanned yet. Each subscription may exceed it by one
/// read.
const FETCHED_BYTES_MAX: usize = 8 * READ_CHUNK_BYTES;
/// The smallest size of a read. With smaller reads, a group with many topics would decompress each chunk of the archive
/// many times.
const READ_BYTES_MIN: usize = READ_CHUNK_BYTES / 8;
/// The maximum number of concurrent reads of one scan.
const READS_IN_FLIGHT_MAX: usize = 8;
/// Pause after a read that found nothing although there are events.
pub(crate) const PAUSE_AFTER_END_MS: u64 = 20;
/// Pause after a failed read.
pub(crate) const PAUSE_AFTER_FAILURE_MS: u64 = 1_000;
/// The size from which a section is shared with its log entry. A smaller section is copied, so that it does not keep a
/// large log entry in memory.
const SHARED_SECTION_BYTES_MIN: usize = 64 << 10;

/// The next unsettled event of a subscription.
#[derive(Debug)]
pub(crate) struct ScannedEvent {
    pub(crate) at: TopicOffset,
    pub(crate) event: Event,
    pub(crate) history: Option<Box<EventHistory>>,
}

/// All subscriptions of a group.
#[derive(Debug, Default)]
pub(crate) struct LogScan {
    subscriptions: BTreeMap<TopicId, SubscriptionReader>,
    /// Subscriptions with fetched events, by the place of the next event in the log.
    fetched: BTreeSet<(LogPlace, TopicId)>,
    /// Subscriptions whose next event must be read first.
    behind: BTreeSet<TopicId>,
    n_reads_in_flight: usize,
    fetched_bytes: usize,
    pub(crate) cell_filters: BTreeMap<TopicId, CellFilter>,
    /// The events that these filters have left out, until their acks are committed.
    pub(crate) filtered: Gaps,
}

impl LogScan {
    /// Adds a subscription. A known subscription keeps its state, which is newer.
    pub(crate) fn add_subscription(&mut self, snapshot: &SubscriptionSnapshot) {
        let topic = snapshot.topic;
        self.subscriptions.entry(topic).or_insert_with(|| SubscriptionReader::new(snapshot));
        self.update_behind(topic);
    }

    /// Removes a subscription. The result of a read that is still running will be ignored.
    pub(crate) fn remove_subscription(&mut self, topic: TopicId, turn: &mut TurnContext<'_>) {
        let Some(removed) = self.subscriptions.remove(&topic) else { return };
        self.fetched.retain(|&(_, other)| other != topic);
        self.behind.remove(&topic);
        self.fetched_bytes -= removed.fetched_bytes();
        self.n_reads_in_flight -= usize::from(removed.reading_from.is_some());
        if removed.is_failing {
            turn.report_resume(PauseReason::ReadFailed {
                topic,
                at: removed.fetched,
                message: String::new(),
            });
        }
    }

    /// Takes new events of a topic. Unless it `may_keep` them, they are read again later.
    pub(crate) fn accept(&mut self, accepted: &Accepted, may_keep: bool) {
        let has_capacity = may_keep && self.fetched_bytes < FETCHED_BYTES_MAX;
        let topic = accepted.offset_range.topic;
        self.change(topic, |subscription| subscription.accept(accepted, has_capacity));
        self.update_behind(topic);
    }

    /// The next unsettled event, if it is fetched.
    pub(crate) fn next(&mut self, turn: &mut TurnContext<'_>) -> Option<ScannedEvent> {
        while self.behind.is_empty() {
            let &(place, topic) = self.fetched.first()?;
            if let Some(scanned) = self.change(topic, |subscription| subscription.scan(turn))? {
                if self.cell_filters.get(&topic).is_none_or(|it| it.accepts(&scanned.event, place))
                {
                    return Some(scanned);
                }
                let offset = scanned.at.offset;
                self.filtered.add(topic, offset..offset.next());
            }
        }
        None
    }

    /// Starts the reads that the scan waits for.
    pub(crate) fn request_reads(&mut self, turn: &mut TurnContext<'_>) {
        let max_bytes = (FETCHED_BYTES_MAX / self.subscriptions.len().max(1))
            .clamp(READ_BYTES_MIN, READ_CHUNK_BYTES);
        for &topic in &self.behind {
            if self.n_reads_in_flight < READS_IN_FLIGHT_MAX
                && let Some(subscription) = self.subscriptions.get_mut(&topic)
                && let Some(from) = subscription.begin_read(turn.now_ms)
            {
                self.n_reads_in_flight += 1;
                turn.out.reads.push(EventRead { group: turn.group, topic, from, max_bytes });
            }
        }
    }

    /// Takes the result of a read.
    pub(crate) fn end_read(
        &mut self,
        TopicOffset { topic, offset: from }: TopicOffset,
        result: ReadResult,
        gaps: &mut Gaps,
        turn: &mut TurnContext<'_>,
    ) {
        if self.subscriptions.get(&topic).is_some_and(|it| it.is_reading_from(from)) {
            self.n_reads_in_flight -= 1;
            self.change(topic, |subscription| subscription.end_read(result, gaps, turn));
            self.update_behind(topic);
        }
    }

    /// Drops the events that are fetched and not scanned. They will be read again.
    pub(crate) fn drop_fetched(&mut self) {
        while let Some(&(_, topic)) = self.fetched.first() {
            self.change(topic, SubscriptionReader::drop_fetched);
        }
    }

    /// When reads that failed or found nothing are repeated.
    pub(crate) fn wakes_ms(&self) -> impl Iterator<Item = u64> {
        let behind = self.behind.iter().filter_map(|topic| self.subscriptions.get(topic));
        behind.map(SubscriptionReader::read_after_ms)
    }

    /// The size of the sections that are fetched and not scanned to their end.
    pub(crate) const fn fetched_bytes(&self) -> usize {
        self.fetched_bytes
    }

    pub(crate) const fn is_reading(&self) -> bool {
        self.n_reads_in_flight > 0
    }

    pub(crate) fn has_unread(&self) -> bool {
        !self.fetched.is_empty() || !self.behind.is_empty()
    }

    pub(crate) fn has_unread_in(&self, topic: TopicId) -> bool {
        self.subscriptions.get(&topic).is_some_and(|it| it.n_unread() > 0)
    }

    pub(crate) fn n_unread(&self) -> u64 {
        self.subscriptions.values().map(SubscriptionReader::n_unread).sum()
    }

    /// Whether the event certainly does not exist. Nothing is known of a topic that the group does not read,
    /// or no longer reads.
    pub(crate) fn is_beyond_end(&self, topic: TopicId, offset: Offset) -> bool {
        self.subscriptions.get(&topic).is_some_and(|subscription| !subscription.has(offset))
    }

    /// Notes settled events, which the scan will skip.
    pub(crate) fn settle(&mut self, topic: TopicId, offsets: Range<Offset>) {
        if let Some(subscription) = self.subscriptions.get_mut(&topic) {
            subscription.settle(offsets);
            self.update_behind(topic);
        }
    }

    /// Whether an event is neither scanned nor settled.
    pub(crate) fn is_ahead(&self, TopicOffset { topic, offset }: TopicOffset) -> bool {
        self.subscriptions.get(&topic).is_some_and(|it| it.is_ahead(offset))
    }

    /// See [`SubscriptionReader::history_ahead`].
    pub(crate) fn history_ahead(
        &mut self,
        TopicOffset { topic, offset }: TopicOffset,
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
        let before = subscription.log_place();
        let bytes_before = subscription.fetched_bytes();
        let result = change(subscription);
        self.fetched_bytes = self.fetched_bytes + subscription.fetched_bytes() - bytes_before;
        let after = subscription.log_place();
        if before != after {
            if let Some(before) = before {
                self.fetched.remove(&(before, topic));
            }
            if let Some(after) = after {
                self.fetched.insert((after, topic));
            }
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

/// Reads one subscription of a group.
///
/// ```text
///   offsets:   tracked or settled │ fetched, not scanned │ not fetched │
///              0                 next                 fetched         end
/// ```
///
/// Events from `next` on can already be settled or have failed: under an earlier leader, or at a
/// member that has resumed. `settled_ahead` and `histories` keep that until `next` reaches them.
#[derive(Debug)]
struct SubscriptionReader {
    topic: TopicId,
    /// The next event to scan.
    next: Offset,
    /// The next event to fetch.
    fetched: Offset,
    /// The end of the topic as of the last effect: its next offset.
    end: Offset,
    sections: VecDeque<FetchedSection>,
    sections_bytes: usize,
    /// Start of the current read.
    reading_from: Option<Offset>,
    /// The time before which no read starts.
    read_after_ms: u64,
    /// Whether the last read failed, and the pause was reported.
    is_failing: bool,
    /// Settled ranges from `next` on: start to end.
    settled_ahead: BTreeMap<Offset, Offset>,
    /// The histories of events from `next` on.
    histories: BTreeMap<Offset, Box<EventHistory>>,
}

#[derive(Debug)]
struct FetchedSection {
    log_place: LogPlace,
    /// The offsets of `events`.
    offsets: Range<Offset>,
    n_bytes: usize,
    events: Events,
}

impl SubscriptionReader {
    fn new(snapshot: &SubscriptionSnapshot) -> Self {
        let acked = snapshot.acked.iter().map(|it| (it.start, it.start.plus(it.len.into())));
        let failed = snapshot.failed.iter();
        let failed =
            failed.map(|it| (it.offset, EventHistory::of_earlier_term(it.failures).into()));
        Self {
            topic: snapshot.topic,
            next: snapshot.floor,
            fetched: snapshot.floor,
            end: snapshot.end,
            sections: VecDeque::new(),
            sections_bytes: 0,
            reading_from: None,
            read_after_ms: 0,
            is_failing: false,
            settled_ahead: acked.collect(),
            histories: failed.collect(),
        }
    }

    /// Takes new events of the topic. They are taken without a read if there is capacity and everything before them is
    /// fetched.
    fn accept(&mut self, accepted: &Accepted, has_capacity: bool) {
        let OffsetRange { first, n_events, .. } = accepted.offset_range;
        self.end = self.end.max(first.plus(n_events.into()));
        if has_capacity && self.fetched == first && !self.is_reading() {
            let log_place = LogPlace { index: accepted.index, at: accepted.at };
            self.add_fetched(first, log_place, &accepted.records);
        }
    }

    /// The place in the log of the next fetched event.
    fn log_place(&self) -> Option<LogPlace> {
        self.sections.front().map(|section| section.log_place)
    }

    /// Whether the next event exists and is not fetched.
    fn is_behind(&self) -> bool {
        self.sections.is_empty() && self.fetched < self.end
    }

    /// Events that are not scanned yet, including settled events.
    const fn n_unread(&self) -> u64 {
        self.end.since(self.next)
    }

    const fn read_after_ms(&self) -> u64 {
        self.read_after_ms
    }

    const fn fetched_bytes(&self) -> usize {
        self.sections_bytes
    }

    const fn is_reading(&self) -> bool {
        self.reading_from.is_some()
    }

    fn is_reading_from(&self, from: Offset) -> bool {
        self.reading_from == Some(from)
    }

    /// Starts a read if one is needed and allowed now. Returns its first offset.
    fn begin_read(&mut self, now_ms: u64) -> Option<Offset> {
        if !self.is_behind() || self.is_reading() || now_ms < self.read_after_ms {
            return None;
        }
        self.reading_from = Some(self.fetched);
        self.reading_from
    }

    /// Skips settled events that would be fetched next: the log may have purged them.
    fn skip_settled(&mut self) {
        if !self.sections.is_empty() || self.is_reading() {
            return;
        }
        while let Some(range) = self.settled_ahead.first_entry()
            && *range.key() <= self.fetched
        {
            self.fetched = self.fetched.max(range.remove());
        }
        self.next = self.fetched;
    }

    /// Takes the result of a read.
    fn end_read(&mut self, result: ReadResult, gaps: &mut Gaps, turn: &mut TurnContext<'_>) {
        self.reading_from = None;
        let added = match result {
            ReadResult::Blocks(blocks) => self.take_blocks(&blocks, gaps),
            ReadResult::End => return self.read_after_ms = turn.now_ms + PAUSE_AFTER_END_MS,
            ReadResult::Failed(message) => Err(message),
        };
        match added {
            Err(message) => self.report_failure(message, turn),
            Ok(()) if mem::take(&mut self.is_failing) => {
                let topic = self.topic;
                let at = self.next;
                let message = String::new();
                turn.report_resume(PauseReason::ReadFailed { topic, at, message });
            }
            Ok(()) => {}
        }
    }

    /// Takes the blocks of a read. The log can be ahead of the effects that the dispatcher has seen. Such blocks are
    /// left out: earlier events of another topic may still be unknown.
    fn take_blocks(&mut self, blocks: &[Block], gaps: &mut Gaps) -> Result<(), String> {
        for block in blocks {
            let Range { start, end } = block.offsets();
            if self.end <= start || (self.end < end && !block.is_gap()) {
                break;
            }
            if self.fetched < start {
                return Err("the read skipped events".to_owned());
            }
            if self.fetched < end && block.is_gap() {
                self.skip_gap(end.min(self.end), gaps);
            } else if self.fetched < end {
                let log_place = LogPlace { index: block.index, at: block.at };
                self.add_fetched(start, log_place, &block.records);
            }
        }
        Ok(())
    }

    /// Passes a gap up to `end`. Its settled offsets get no second ack, which would settle a redriven dead letter.
    fn skip_gap(&mut self, end: Offset, gaps: &mut Gaps) {
        let start = mem::replace(&mut self.fetched, end);
        let before = self.settled_ahead.range(..start).next_back();
        let mut next = start;
        for (&first, &last) in before.into_iter().chain(self.settled_ahead.range(start..end)) {
            gaps.add(self.topic, next..first);
            next = next.max(last);
        }
        gaps.add(self.topic, next..end);
        self.settle(start..end);
    }

    /// Reports that events cannot be read. The same read is repeated later: no event is ever
    /// skipped.
    fn report_failure(&mut self, message: String, turn: &mut TurnContext<'_>) {
        self.read_after_ms = turn.now_ms + PAUSE_AFTER_FAILURE_MS;
        if !mem::replace(&mut self.is_failing, true) {
            let topic = self.topic;
            let at = self.next;
            turn.report_pause(PauseReason::ReadFailed { topic, at, message });
        }
    }

    fn add_fetched(&mut self, first: Offset, log_place: LogPlace, records: &Records) {
        let n_bytes = records.events_bytes();
        let is_shared = n_bytes >= SHARED_SECTION_BYTES_MIN;
        let events = if is_shared { records.events() } else { records.detached().events() };
        self.fetched = first.plus(records.n_events.into());
        self.sections_bytes += n_bytes;
        let offsets = first..self.fetched;
        self.sections.push_back(FetchedSection { log_place, offsets, n_bytes, events });
    }

    /// Scans the next event of the first fetched section. `None` if that event is settled.
    ///
    /// If its bytes are malformed, all fetched events are dropped and fetched again.
    fn scan(&mut self, turn: &mut TurnContext<'_>) -> Option<ScannedEvent> {
        let section = self.sections.front_mut()?;
        let offset = section.offsets.start;
        let event = section.events.next();
        section.offsets.start = offset.next();
        if section.offsets.is_empty() {
            self.sections_bytes -= section.n_bytes;
            self.sections.pop_front();
        }
        let missing = Malformed { what: "records section", why: "an event is missing" };
        let event = match event.unwrap_or(Err(missing)) {
            Ok(event) => event,
            Err(malformed) => {
                self.drop_fetched();
                self.report_failure(malformed.to_string(), turn);
                return None;
            }
        };
        if offset < self.next {
            return None;
        }
        self.next = offset.next();
        let at = TopicOffset::new(self.topic, offset);
        let history = self.histories.remove(&offset);
        (!self.is_settled_ahead(offset)).then_some(ScannedEvent { at, event, history })
    }

    fn drop_fetched(&mut self) {
        self.sections.clear();
        self.sections_bytes = 0;
        self.fetched = self.next;
    }

    /// Remembers settled offsets from `next` on. Ranges never overlap, so one lookup decides
    /// whether an offset is settled.
    fn settle(&mut self, offsets: Range<Offset>) {
        let mut start = offsets.start.max(self.next);
        let mut end = offsets.end.min(self.end);
        if end <= start {
            return;
        }
        while let Some((&offset, _)) = self.histories.range(start..end).next() {
            self.histories.remove(&offset);
        }
        while let Some((&first, &last)) = self.settled_ahead.range(..=end).next_back()
            && start <= last
        {
            self.settled_ahead.remove(&first);
            start = start.min(first);
            end = end.max(last);
        }
        self.settled_ahead.insert(start, end);
    }

    fn has(&self, offset: Offset) -> bool {
        offset < self.end
    }

    /// The history of an event that is neither scanned nor settled, to read or change it. `None` for
    /// all other events.
    fn history_ahead(&mut self, offset: Offset) -> Option<&mut EventHistory> {
        if !self.is_ahead(offset) {
            return None;
        }
        Some(&mut **self.histories.entry(offset).or_default())
    }

    fn is_ahead(&self, offset: Offset) -> bool {
        let range = self.settled_ahead.range(..=offset).next_back();
        let is_settled = range.is_some_and(|(_, &end)| offset < end);
        self.next <= offset && self.has(offset) && !is_settled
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
        subscription.history_ahead(offset(7)).unwrap().n_crashes = 1;
        subscription.settle(offset(6)..offset(9));
        subscription.settle(offset(12)..offset(14));
        subscription.skip_settled();
        assert_eq!(subscription.next, offset(5), "the first event is not settled");
        subscription.settle(offset(5)..offset(6));
        subscription.skip_settled();
        assert_eq!(subscription.begin_read(0), Some(offset(9)));
        subscription.settle(offset(9)..offset(12));
        subscription.skip_settled();
        assert_eq!(subscription.next, offset(9), "during a read");
        subscription.reading_from = None;
        subscription.skip_settled();
        assert_eq!((subscription.next, subscription.histories.len()), (offset(14), 0));
        subscription.settle(offset(14)..offset(30));
        subscription.skip_settled();
        assert_eq!((subscription.begin_read(0), subscription.n_unread()), (None, 0));
    }
}
