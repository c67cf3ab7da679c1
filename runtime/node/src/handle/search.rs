//! Searches a topic from its newest event back.

use std::collections::VecDeque;
use std::time::Duration;

use tidings_types::layout::records::Event;
use tidings_types::name::TopicName;
use tidings_types::offset::Offset;

use crate::error::ReadError;
use crate::handle::NodeHandle;
use crate::handle::lookup::Span;
use crate::handle::read::StoredEvent;

/// Time limit of one search. The caller continues where it ended.
const SEARCH_MAX: Duration = Duration::from_secs(1);
/// Events that are read in one step: few at first, because they can be large.
const STEP_FIRST: u64 = 64;
const STEP_MAX: u64 = 1_000;
/// Size of the found events that are in memory together.
const FOUND_BYTES_MAX: usize = 8 << 20;

/// Which events to find. All conditions must hold.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventFilter {
    pub key: Option<String>,
    /// The event's type.
    pub kind: Option<String>,
    /// Text in id, key or payload, in upper or lower case.
    pub text: Option<String>,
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

impl EventFilter {
    fn matches(&self, event: &Event) -> bool {
        let has = |bytes: &[u8], text: &String| {
            String::from_utf8_lossy(bytes).to_lowercase().contains(text.as_str())
        };
        self.key.as_ref().is_none_or(|key| key.as_bytes() == event.key())
            && self.kind.as_ref().is_none_or(|kind| kind == event.kind())
            && self.text.as_ref().is_none_or(|text| {
                has(event.payload(), text)
                    || has(event.key(), text)
                    || event.id().eq_ignore_ascii_case(text)
            })
    }
}

impl NodeHandle {
    /// Finds the newest events before this offset, or the newest of all.
    ///
    /// # Errors
    /// If the topic does not exist, or the log cannot be read.
    pub async fn search(
        &self,
        topic: &TopicName,
        before: Option<Offset>,
        filter: &EventFilter,
        limit: usize,
    ) -> Result<SearchPage, ReadError> {
        let view = self.find_topic_view(topic).await?;
        let text = filter.text.as_ref().map(|text| text.to_lowercase());
        let filter = EventFilter { text, ..filter.clone() };
        let deadline = self.shared.clock.now() + SEARCH_MAX;
        let end = before.unwrap_or(view.end).min(view.end);
        let span = Span { topic: view.id, start: view.start, end };
        self.search_back(span, |event| filter.matches(event), limit, deadline).await
    }

    /// The newest events of the span that match. Ends early at the deadline, and when the events
    /// that it has found are large.
    pub(super) async fn search_back(
        &self,
        Span { topic, start: oldest, mut end }: Span,
        matches: impl Fn(&Event) -> bool,
        limit: usize,
        deadline: Duration,
    ) -> Result<SearchPage, ReadError> {
        let mut events: Vec<(Offset, Event)> = Vec::new();
        let (mut n_bytes, mut step, mut is_cut) = (0, STEP_FIRST, false);
        while oldest < end && events.len() < limit && n_bytes < FOUND_BYTES_MAX && !is_cut {
            if deadline <= self.shared.clock.now() {
                break;
            }
            let start = Offset::new(end.get().saturating_sub(step)).max(oldest);
            let mut found = VecDeque::new();
            let collect = |StoredEvent { offset, event, .. }| {
                if offset < end && matches(&event) {
                    n_bytes += event.encoded_bytes();
                    found.push_back((offset, event));
                }
                // The newest events are wanted, and they come last.
                let is_too_much = |n_found, n_bytes| {
                    1 < n_found && (limit < events.len() + n_found || FOUND_BYTES_MAX < n_bytes)
                };
                while is_too_much(found.len(), n_bytes) {
                    is_cut = true;
                    n_bytes -= found.pop_front().map_or(0, |(_, event)| event.encoded_bytes());
                }
                (end <= offset.next()).then_some(())
            };
            self.scan(topic, start, collect).await?;
            let first_kept = found.front().map(|(offset, _)| *offset);
            end = first_kept.filter(|_| is_cut).unwrap_or(start);
            events.extend(found.into_iter().rev());
            step = STEP_MAX.min(2 * step);
        }
        Ok(SearchPage { events, searched_to: end })
    }
}
