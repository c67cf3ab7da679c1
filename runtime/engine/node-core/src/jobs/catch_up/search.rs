//! The search of a catch-up, in two passes over the log.
//!
//! The first finds the passed-over events. The second reads all the group's topics from there on, to find the keys that
//! have moved on. Memory grows only with the events found, and only the newest [`CATCH_UP_EVENTS_MAX`] are kept.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use tidings_log::Block;
use tidings_state_machine::StateMachine;
use tidings_types::cell::LogPlace;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::catch_up::{CatchUpFate, FoundEvents, TopicType};
use tidings_types::layout::records::Event;
use tidings_types::limits::CATCH_UP_EVENTS_MAX;
use tidings_types::offset::{Offset, TopicOffset};

use crate::task::passed_over::TopicRead;

/// How much earlier the second pass starts, because a later entry can have an earlier wall time.
const CLOCK_SLACK_MS: u64 = 60_000;

/// Orders the events of all topics.
type Position = (LogPlace, Offset);

#[derive(Debug)]
pub(super) struct Search {
    group: GroupId,
    /// The offsets among which the events of each type lie.
    due: BTreeMap<TopicType, Range<Offset>>,
    /// The unsettled events whose handlers may have begun.
    started: BTreeSet<TopicOffset>,
    /// What the current pass has yet to read. The last item is next.
    reads: Vec<TopicRead>,
    found: VecDeque<Found>,
    /// The wall time at which the earliest found event was stored.
    earliest_ms: u64,
    /// The last handled event of each found key; `None` in the first pass.
    last_handled: Option<BTreeMap<u64, Position>>,
}

#[derive(Debug)]
struct Found {
    of: TopicType,
    position: Position,
    key_hash: u64,
    fate: CatchUpFate,
}

impl Search {
    pub(super) fn new(
        state: &StateMachine,
        group: GroupId,
        started: BTreeSet<TopicOffset>,
    ) -> Self {
        let due = state.passed_over().due(group);
        let mut by_topic: BTreeMap<TopicId, Range<Offset>> = BTreeMap::new();
        for events in due.iter().filter(|events| !events.offsets.is_empty()) {
            let all = by_topic.entry(events.of.topic).or_insert_with(|| events.offsets.clone());
            *all = all.start.min(events.offsets.start)..all.end.max(events.offsets.end);
        }
        let read = |(topic, offsets)| TopicRead { topic, offsets, since_ms: None };
        Self {
            group,
            due: due.into_iter().map(|events| (events.of, events.offsets)).collect(),
            started,
            reads: by_topic.into_iter().map(read).collect(),
            found: VecDeque::new(),
            earliest_ms: u64::MAX,
            last_handled: None,
        }
    }

    pub(super) fn n_found(&self) -> usize {
        self.found.len()
    }

    /// The next read; `None` once the search is complete.
    pub(super) fn next_read(&mut self, state: &StateMachine) -> Option<TopicRead> {
        while let Some(read) = self.reads.last_mut() {
            let start = state.retention().retained_start(read.topic).unwrap_or(read.offsets.end);
            read.offsets.start = read.offsets.start.max(start);
            if !read.offsets.is_empty() {
                return Some(read.clone());
            }
            self.reads.pop();
        }
        if self.last_handled.is_some() || self.found.is_empty() {
            return None;
        }
        self.begin_second_pass(state);
        self.next_read(state)
    }

    fn begin_second_pass(&mut self, state: &StateMachine) {
        let keys = self.found.iter().map(|found| (found.key_hash, Position::default()));
        self.last_handled = Some(keys.collect());
        let since_ms = Some(self.earliest_ms.saturating_sub(CLOCK_SLACK_MS));
        for TopicOffset { topic, offset: settled_end } in
            state.passed_over().settled_ends(self.group)
        {
            let later = TopicOffset::range(topic, settled_end..Offset::new(u64::MAX));
            let last_started = self.started.range(later).next_back();
            let end = last_started.map_or(settled_end, |event| event.offset.next());
            self.reads.push(TopicRead { topic, offsets: Offset::ZERO..end, since_ms });
        }
    }

    /// Takes the blocks of the read that [`Self::next_read`] returned last.
    pub(super) fn take(&mut self, state: &StateMachine, blocks: &[Block]) {
        let Some(TopicRead { topic, offsets, .. }) = self.reads.pop() else { return };
        let cell_filter = state.groups().cell_filter_of(self.group, topic);
        for block in blocks {
            let place = LogPlace { index: block.index, at: block.at };
            for (offset, event) in block.events().filter(|(offset, _)| offsets.contains(offset)) {
                if cell_filter.as_ref().is_some_and(|filter| !filter.accepts(&event, place)) {
                    continue;
                }
                let at = TopicOffset::new(topic, offset);
                if self.last_handled.is_some() {
                    self.note_if_handled(state, at, place, &event);
                } else if self.note_if_passed_over(state, at, place, &event) {
                    self.earliest_ms = self.earliest_ms.min(block.stored_ms);
                }
            }
        }
        if let Some(last) = blocks.last() {
            self.reads.push(TopicRead { topic, offsets: last.end()..offsets.end, since_ms: None });
        }
    }

    /// Returns whether the event is one that the search looks for.
    fn note_if_passed_over(
        &mut self,
        state: &StateMachine,
        at: TopicOffset,
        place: LogPlace,
        event: &Event,
    ) -> bool {
        let of = TopicType { topic: at.topic, type_hash: event.type_hash() };
        if !self.due.get(&of).is_some_and(|offsets| offsets.contains(&at.offset)) {
            return false;
        }
        let Some(fate) = state.passed_over().fate_of(self.group, at, event) else { return false };
        if self.found.len() >= CATCH_UP_EVENTS_MAX
            && let Some(Found { of, position: (_, dropped), .. }) = self.found.pop_front()
            && let Some(offsets) = self.due.get_mut(&of)
        {
            offsets.start = dropped.next();
        }
        let position = (place, at.offset);
        self.found.push_back(Found { of, position, key_hash: event.key_hash, fate });
        true
    }

    fn note_if_handled(
        &mut self,
        state: &StateMachine,
        at: TopicOffset,
        place: LogPlace,
        event: &Event,
    ) {
        let last = self.last_handled.as_mut().and_then(|keys| keys.get_mut(&event.key_hash));
        if let Some(last) = last
            && (self.started.contains(&at)
                || state.passed_over().has_handled(self.group, at, event.type_hash()))
        {
            *last = (place, at.offset).max(*last);
        }
    }

    /// The result of a complete search.
    pub(super) fn into_found(self) -> Vec<FoundEvents> {
        let last_handled = self.last_handled.unwrap_or_default();
        let mut by_type: BTreeMap<TopicType, Vec<(Offset, CatchUpFate)>> = BTreeMap::new();
        for Found { of, position, key_hash, mut fate } in self.found {
            let has_moved_on = last_handled.get(&key_hash).is_some_and(|&last| last > position);
            if has_moved_on && fate == CatchUpFate::Deliver {
                fate = CatchUpFate::DeadLetter;
            }
            let (_, offset) = position;
            by_type.entry(of).or_default().push((offset, fate));
        }
        let of_type = |(of, offsets): (TopicType, Range<Offset>)| {
            FoundEvents::new(of, offsets.start, by_type.remove(&of).unwrap_or_default())
        };
        self.due.into_iter().map(of_type).collect()
    }
}
