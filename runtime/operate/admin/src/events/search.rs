//! Searches a topic from its newest event back, and finds an event by its id.
//!
//! The time in a UUIDv7 is usually close to the time at which the event was stored, so the events
//! of that time are read first. That is only a hint, because callers can choose ids, and an emitted event
//! has the time of the first event of its chain. All topics are
//! then read from their newest event back, until the event is found or the time is up.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::time::Duration;

use tidings_actors::error::CallError;
use tidings_node::error::ReadError;
use tidings_node::storage::reader::StoredEvent;
use tidings_node::storage::reader::search::{LOOKUP_MAX, SearchPage, Span};
use tidings_state_machine::{StateMachine, TopicView};
use tidings_types::event::id_time_ms;
use tidings_types::id::TopicId;
use tidings_types::layout::headers;
use tidings_types::layout::records::Event;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::Offset;

use crate::error::FindError;
use crate::events::Events;

/// Time limit of one search. The caller continues where it ended.
const SEARCH_MAX: Duration = Duration::from_secs(1);

/// How far the stored time is from the time in the id: for nearly all events, and for events that
/// had to wait or come from a machine with another clock.
const HINT_SLACKS_MS: [u64; 2] = [500, 60_000];
/// How long one topic is read before the next topic has its turn. A large topic must not use up the
/// time of the other topics.
const TURN: Duration = Duration::from_millis(20);
/// The number of events after which the clock is read again.
const EVENTS_PER_CHECK: u64 = 256;
/// The number of topics whose indexes are searched together.
const TOPICS_PER_CHECK: usize = 128;

/// Which events to find. All conditions must hold.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventFilter {
    pub key: Option<String>,
    /// The event's type.
    pub kind: Option<String>,
    /// Text in id, key or payload, in upper or lower case.
    pub text: Option<String>,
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

/// The event whose handler has emitted another event, or has set its timer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cause<'a> {
    pub(crate) id: &'a str,
    /// The group whose handler has handled the cause.
    pub(crate) group: &'a str,
}

impl<'a> Cause<'a> {
    /// The cause that the headers of an event name, if the event was emitted.
    pub(crate) fn of(event: &'a Event) -> Option<Self> {
        if event.headers().is_empty() {
            return None;
        }
        let headers = headers::parse(event.headers()).ok()?;
        let get =
            |wanted| headers.iter().find(|(name, _)| *name == wanted).map(|&(_, value)| value);
        Some(Self { id: get(headers::CAUSE)?, group: get(headers::SOURCE)? })
    }
}

impl Events<'_> {
    /// Finds the newest events before this offset, or the newest of all.
    ///
    /// # Errors
    /// If the topic does not exist, or the log cannot be read.
    pub async fn search(
        self,
        topic: &TopicName,
        before: Option<Offset>,
        filter: &EventFilter,
        limit: usize,
    ) -> Result<SearchPage, ReadError> {
        let view = self.reader.topic(topic).await?;
        let text = filter.text.as_ref().map(|text| text.to_lowercase());
        let filter = EventFilter { text, ..filter.clone() };
        let deadline = self.node.now() + SEARCH_MAX;
        let end = before.unwrap_or(view.end).min(view.end);
        let span = Span { topic: view.id, start: view.start, end };
        self.reader.search_back(span, |event| filter.matches(event), limit, deadline).await
    }

    /// The retained events of all topics that have any.
    pub(crate) async fn spans(self) -> Result<Vec<Span>, CallError> {
        let query = |state: &StateMachine| {
            let filled = state.retention().retained().filter(|(_, events)| !events.is_empty());
            filled
                .map(|(topic, events)| Span { topic, start: events.start, end: events.end })
                .collect()
        };
        self.node.read_state(query).await
    }

    /// Finds an event by its id, within a time limit. [`FindError::NotFound`] means that all events
    /// were read.
    pub(crate) async fn find_event(
        self,
        id: &str,
        limit: Duration,
    ) -> Result<StoredEvent, FindError> {
        self.find_event_in(self.spans().await?, id, limit).await
    }

    /// Finds the cause of an event that was stored at the wall time `stored_ms`.
    ///
    /// Other topics and later events can have the same id. So the topics of the group are read first, back from
    /// that time.
    pub(crate) async fn find_cause(
        self,
        cause: Cause<'_>,
        stored_ms: u64,
        limit: Duration,
    ) -> Result<StoredEvent, FindError> {
        let deadline = self.node.now() + limit;
        let spans = self.spans_of_group_until(cause.group, stored_ms).await?;
        match self.find_event_in(spans, cause.id, limit).await {
            Err(FindError::NotFound { .. }) => {
                self.find_event(cause.id, deadline.saturating_sub(self.node.now())).await
            }
            found => found,
        }
    }

    /// The events of the topics of a group that were stored until this wall time.
    pub(crate) async fn spans_of_group_until(
        self,
        group: &str,
        stored_ms: u64,
    ) -> Result<Vec<Span>, FindError> {
        let mut spans = self.spans_of_group(group).await?;
        for Span { topic, start, end } in &mut spans {
            *end = self.reader.first_stored_since(*topic, *start..*end, stored_ms + 1).await?;
        }
        Ok(spans)
    }

    /// The retained events of the topics of a group; empty if no group has this name.
    async fn spans_of_group(self, name: &str) -> Result<Vec<Span>, CallError> {
        let name = GroupName::new(name).ok();
        let query = move |state: &StateMachine| {
            let subscriptions = state.group(&name?)?.subscriptions;
            Some(subscriptions.iter().filter_map(|it| Span::of(state, it.topic)).collect())
        };
        Ok(self.node.read_state(query).await?.unwrap_or_default())
    }

    /// The offset of an event of this topic with this id. The search takes at most 3 s.
    ///
    /// # Errors
    /// If the topic or the event does not exist, the search runs out of time, or the log cannot be read.
    pub async fn find_offset(self, topic: &TopicName, id: &str) -> Result<Offset, FindError> {
        let TopicView { id: topic, start, end, .. } = self.reader.topic(topic).await?;
        Ok(self.find_event_in(vec![Span { topic, start, end }], id, LOOKUP_MAX).await?.offset)
    }

    async fn find_event_in(
        self,
        spans: Vec<Span>,
        id: &str,
        limit: Duration,
    ) -> Result<StoredEvent, FindError> {
        let started = self.node.now();
        if let Some(found) = self.find_by_hint(&spans, id, started + limit / 2).await? {
            return Ok(found);
        }
        let has_id = |_, event: &Event| event.id() == id;
        self.find_in_turns(spans, format!("event {id}"), has_id, started, limit).await
    }

    /// Reads the spans in turns, from their newest events back, until an event matches. Errors name it as `what`.
    pub(crate) async fn find_in_turns(
        self,
        spans: Vec<Span>,
        what: String,
        matches: impl Fn(TopicId, &Event) -> bool,
        started: Duration,
        limit: Duration,
    ) -> Result<StoredEvent, FindError> {
        let mut unread: VecDeque<_> = spans.into_iter().filter(|it| it.start < it.end).collect();
        while let Some(span) = unread.pop_front() {
            let now = self.node.now();
            if now >= started + limit {
                return Err(FindError::Incomplete { what, limit });
            }
            let matches = |event: &Event| matches(span.topic, event);
            let page = match self.reader.search_back(span, matches, 1, now + TURN).await {
                // Retention has just deleted the oldest events. The other events are still unread.
                Err(ReadError::BelowStart { start, .. }) => {
                    let start = Offset::new(start).max(span.start.next());
                    unread.extend((start < span.end).then_some(Span { start, ..span }));
                    continue;
                }
                page => page?,
            };
            if let Some(&(offset, _)) = page.events.first()
                && let Some(found) = self.reader.stored_event_at(span.topic, offset).await?
            {
                return Ok(found);
            }
            if page.searched_to > span.start {
                unread.push_back(Span { end: page.searched_to, ..span });
            }
        }
        Err(FindError::NotFound { what })
    }

    /// Looks among the events that were stored around the time in the id, if it has one.
    async fn find_by_hint(
        self,
        spans: &[Span],
        id: &str,
        deadline: Duration,
    ) -> Result<Option<StoredEvent>, ReadError> {
        let Some(time_ms) = id_time_ms(id) else { return Ok(None) };
        for slack_ms in HINT_SLACKS_MS {
            let times = time_ms.saturating_sub(slack_ms)..=time_ms + slack_ms;
            let is_it = |stored: StoredEvent| (stored.event.id() == id).then_some(stored);
            if let Some(found) = self.scan_stored_within(spans, times, deadline, is_it).await? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Reads the events that were stored within these wall times, until `each` returns a value or the
    /// deadline has come. It ends at the first later event, so it can miss events if a clock was set
    /// back.
    pub(crate) async fn scan_stored_within<T>(
        self,
        spans: &[Span],
        times: RangeInclusive<u64>,
        deadline: Duration,
        mut each: impl FnMut(StoredEvent) -> Option<T>,
    ) -> Result<Option<T>, ReadError> {
        for spans in spans.chunks(TOPICS_PER_CHECK) {
            if self.node.now() >= deadline {
                break;
            }
            let topics: Vec<_> = spans.iter().map(|span| span.topic).collect();
            let active = self.reader.active_topics(topics, times.clone()).await?;
            for &span in spans {
                if active.contains(&span.topic)
                    && let Some(found) =
                        self.scan_span_within(span, times.clone(), deadline, &mut each).await?
                {
                    return Ok(Some(found));
                }
            }
        }
        Ok(None)
    }

    async fn scan_span_within<T>(
        self,
        Span { topic, start, end }: Span,
        times: RangeInclusive<u64>,
        deadline: Duration,
        mut each: impl FnMut(StoredEvent) -> Option<T>,
    ) -> Result<Option<T>, ReadError> {
        let is_late = || self.node.now() >= deadline;
        if is_late() {
            return Ok(None);
        }
        let first = self.reader.first_stored_since(topic, start..end, *times.start()).await?;
        let mut n_read = 0_u64;
        let each = |stored: StoredEvent| {
            n_read += 1;
            let is_over = stored.stored_ms > *times.end()
                || (n_read.is_multiple_of(EVENTS_PER_CHECK) && is_late());
            if is_over { Some(None) } else { each(stored).map(Some) }
        };
        Ok(self.reader.scan(topic, first, each).await?.flatten())
    }
}

#[cfg(test)]
mod tests {
    use tidings_node::testkit::TestOptions;
    use tidings_types::event::NewEvent;

    use super::*;
    use crate::node_test::TestNode;

    /// Only a lookup that has read everything may say that an event does not exist.
    #[tokio::test(start_paused = true)]
    async fn lookup_that_runs_out_of_time_is_incomplete() {
        let TestNode { core, admin } = TestNode::start(TestOptions::default()).await;
        let publisher = core.handle.publisher();
        let topic = publisher.topic(&TopicName::new("users").unwrap()).await.unwrap();
        let event =
            NewEvent { id: "e-1", kind: "a.v1", key: b"", time_ms: 0, headers: b"", payload: b"1" };
        publisher.publish_all(topic, &[event], &[]).await.unwrap();
        let find = async |id, limit| admin.events().find_event(id, limit).await.map(|it| it.offset);
        assert_eq!(find("e-1", LOOKUP_MAX).await, Ok(Offset::ZERO));
        assert!(matches!(find("e-2", LOOKUP_MAX).await, Err(FindError::NotFound { .. })));
        assert!(matches!(find("e-1", Duration::ZERO).await, Err(FindError::Incomplete { .. })));
    }
}
