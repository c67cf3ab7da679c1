//! Searches a topic from its newest event back.

use std::collections::VecDeque;
use std::time::Duration;

use tidings_state_machine::{StateMachine, TopicView};
use tidings_types::id::TopicId;
use tidings_types::layout::records::Event;
use tidings_types::offset::Offset;

use crate::error::ReadError;
use crate::storage::reader::{EventReader, StoredEvent};

/// Events that are read in one step: few at first, because they can be large.
const STEP_FIRST: u64 = 64;
const STEP_MAX: u64 = 1_000;
const SPARSE_STEP_MAX: u64 = 32 * STEP_MAX;
/// Size of the found events that are in memory together.
const FOUND_BYTES_MAX: usize = 8 << 20;
/// Time limit of a lookup that a caller has asked for.
pub const LOOKUP_MAX: Duration = Duration::from_secs(3);

/// The retained events of one topic.
#[derive(Clone, Copy, Debug)]
pub struct Span {
    pub topic: TopicId,
    pub start: Offset,
    pub end: Offset,
}

impl Span {
    /// The retained events of a topic; `None` if the topic does not exist.
    pub fn of(state: &StateMachine, topic: TopicId) -> Option<Self> {
        state.topic(topic).map(|TopicView { start, end, .. }| Self { topic, start, end })
    }
}

/// The events that one search has found.
#[derive(Clone, Debug)]
pub struct SearchPage {
    /// The newest first.
    pub events: Vec<(Offset, Event)>,
    /// All events from this offset on were searched. Older events may match too, unless it is the
    /// start of the topic.
    pub searched_to: Offset,
}

impl EventReader {
    /// The newest events of the span that match. Ends early at the deadline, and when the events
    /// that it has found are large.
    pub async fn search_back(
        &self,
        Span { topic, start: oldest, mut end }: Span,
        matches: impl Fn(&Event) -> bool,
        limit: usize,
        deadline: Duration,
    ) -> Result<SearchPage, ReadError> {
        let mut events: Vec<(Offset, Event)> = Vec::new();
        let mut n_bytes = 0;
        let mut step = STEP_FIRST;
        let mut is_cut = false;
        while oldest < end && events.len() < limit && n_bytes < FOUND_BYTES_MAX && !is_cut {
            if self.replica.clock.now() >= deadline {
                break;
            }
            let start = Offset::new(end.get().saturating_sub(step)).max(oldest);
            let mut found = VecDeque::new();
            let mut n_read = 0;
            let collect = |StoredEvent { offset, event, .. }| {
                n_read += 1;
                if offset < end && matches(&event) {
                    n_bytes += event.encoded_bytes();
                    found.push_back((offset, event));
                }
                // The newest events are wanted, and they come last.
                let is_too_much = |n_found, n_bytes| {
                    n_found > 1 && (events.len() + n_found > limit || n_bytes > FOUND_BYTES_MAX)
                };
                while is_too_much(found.len(), n_bytes) {
                    is_cut = true;
                    n_bytes -= found.pop_front().map_or(0, |(_, event)| event.encoded_bytes());
                }
                (offset.next() >= end).then_some(())
            };
            self.scan(topic, start, collect).await?;
            let first_kept = found.front().map(|(offset, _)| *offset);
            end = first_kept.filter(|_| is_cut).unwrap_or(start);
            events.extend(found.into_iter().rev());
            // Gaps cost nothing, so steps through a compacted topic can be longer.
            let step_max = if n_read < STEP_MAX / 2 { SPARSE_STEP_MAX } else { STEP_MAX };
            step = step_max.min(2 * step);
        }
        Ok(SearchPage { events, searched_to: end })
    }
}
